//! Reads the credentials of proxies from their Secrets.
//!
//! The status of a `Proxy` says which version of which Secret has the credentials that the proxy accepts. Each
//! version is read once, and the proxy gets no leases until then. So a create finds the credentials in memory.
//!
//! After a start, it would take too long to read the Secrets of all proxies first. So the proxies of the first list count
//! as usable while their Secrets are read in the background, and a request that needs one has it read at once.
//!
//! An instance keeps its credentials when their Secret changes. They are then in a copy that the operator has made.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::proxy_credentials::{allows_endpoint, copy_name, original_of};
use crawl_api::proxy_secret::ProxySecret;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use parking_lot::Mutex;
use runtime_kit::shell;
use tokio::sync::Notify;

use super::{ControllerContext, next_work};
use crate::allocator::proxy_auth::ProxyAuth;
use crate::allocator::proxy_info::ProxyInfo;
use crate::cluster::cache::WatchState;
use crate::cluster::lookup::LookupError;

/// The time after which a Secret that could not be used is read again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The delay grows by this time for each proxy that waits, so that many of them do not keep the API server busy.
const RETRY_DELAY_PER_PROXY: Duration = Duration::from_millis(10);
/// The most Secrets that are read in the background at a time. More would delay the reads for which requests wait.
const BACKGROUND_READS: usize = 4;
/// The most Secrets that are read before the controller looks for newer proxies.
const READS_PER_ROUND: usize = 100;

/// Proxies whose credentials must be read.
#[derive(Debug, Default)]
pub struct CredentialReads {
    state: Mutex<State>,
    added: Notify,
    finished: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// By uid of the proxy.
    pending: HashMap<Arc<str>, PendingRead>,
    is_reading: bool,
}

#[derive(Debug)]
struct PendingRead {
    proxy: ProxyInfo,
    /// The monotonic time at which the Secret is read.
    due: Duration,
    has_failed: bool,
}

impl CredentialReads {
    fn add(&self, proxy: ProxyInfo, now: Duration) {
        let read = PendingRead {
            due: now,
            has_failed: false,
            proxy,
        };
        let uid = Arc::clone(&read.proxy.uid);
        self.state.lock().pending.insert(uid, read);
        self.added.notify_one();
    }

    /// Schedules another read after a failure, unless a newer state of the proxy waits already.
    fn retry(&self, proxy: ProxyInfo, now: Duration) {
        let pending = &mut self.state.lock().pending;
        let waiting = u32::try_from(pending.len()).unwrap_or(u32::MAX);
        let delay = RETRY_DELAY + RETRY_DELAY_PER_PROXY.saturating_mul(waiting);
        let uid = Arc::clone(&proxy.uid);
        pending.entry(uid).or_insert(PendingRead {
            proxy,
            due: now + delay,
            has_failed: true,
        });
        self.added.notify_one();
    }

    /// Takes some of the proxies whose reads are due, the latest first, so that a new proxy does not wait for the whole
    /// fleet after a start. These count as running until [`Self::finish_reads`].
    fn start_due(&self, now: Duration) -> Vec<ProxyInfo> {
        let mut state = self.state.lock();
        let reads = state.pending.iter().filter(|(_, read)| read.due <= now);
        let mut uids: Vec<_> = reads
            .map(|(uid, read)| (Reverse(read.due), Arc::clone(uid)))
            .collect();
        if uids.len() > READS_PER_ROUND {
            uids.select_nth_unstable(READS_PER_ROUND);
            uids.truncate(READS_PER_ROUND);
        }
        let reads = uids.iter().filter_map(|(_, uid)| state.pending.remove(uid));
        let due: Vec<_> = reads.map(|read| read.proxy).collect();
        state.is_reading = !due.is_empty();
        due
    }

    fn next_due(&self) -> Option<Duration> {
        let state = self.state.lock();
        state.pending.values().map(|read| read.due).min()
    }

    /// Marks the reads of the last [`Self::start_due`] as finished.
    fn finish_reads(&self) {
        self.state.lock().is_reading = false;
        self.finished.notify_waiters();
    }

    /// Whether no read is running, and only repeats of failed reads are scheduled.
    fn has_tried_all(&self) -> bool {
        let state = self.state.lock();
        !state.is_reading && state.pending.values().all(|read| read.has_failed)
    }

    /// Waits until every Secret was read, or could not be.
    pub async fn wait_until_read(&self) {
        loop {
            let finished = self.finished.notified();
            tokio::pin!(finished);
            finished.as_mut().enable();
            if self.has_tried_all() {
                return;
            }
            finished.await;
        }
    }
}

impl ControllerContext {
    /// Passes a new state of a proxy to the allocator. It keeps the known credentials if they still apply, and
    /// otherwise schedules a read of the Secret.
    pub fn observe_proxy(&self, proxy: ProxyInfo) {
        let Some(auth) = &proxy.auth else {
            return self.allocator.observe_proxy(proxy);
        };
        let is_first_list = self.cluster.proxies_and_pools_watch() == WatchState::Starting;
        let credentials = match self.unchanged_auth(&proxy, auth) {
            Some(known) => known.credentials,
            None if is_first_list => auth.credentials.clone(),
            None => Some(auth.secret_content()),
        };
        let must_read = !matches!(credentials, Some(Ok(_)));
        self.allocator.observe_proxy(match credentials {
            Some(credentials) => proxy.clone().with_credentials(credentials),
            None => proxy.clone(),
        });
        if must_read {
            self.credential_reads.add(proxy, self.clock.elapsed());
        }
    }

    /// The login that the allocator has for a proxy, if the new state has the same address, Secret and kind of login.
    fn unchanged_auth(&self, proxy: &ProxyInfo, auth: &ProxyAuth) -> Option<ProxyAuth> {
        let known_proxy = self.allocator.proxy(&proxy.uid)?;
        if known_proxy.endpoint != proxy.endpoint {
            return None;
        }
        known_proxy.auth.filter(|known| {
            known.secret == auth.secret && known.kind == auth.kind && known.session == auth.session
        })
    }

    /// Runs the controller, which reads each Secret when it is due.
    pub(super) async fn read_credentials(self) {
        self.wait_for_lists().await;
        loop {
            let added = self.credential_reads.added.notified();
            let now = self.clock.elapsed();
            let due = self.credential_reads.start_due(now);
            if due.is_empty() {
                match self.credential_reads.next_due() {
                    None => added.await,
                    Some(next) => tokio::select! {
                        () = added => {},
                        () = self.clock.sleep(next.saturating_sub(now)) => {},
                    },
                }
                continue;
            }
            futures::stream::iter(due)
                .for_each_concurrent(BACKGROUND_READS, |proxy| self.read_credentials_of(proxy))
                .await;
            self.credential_reads.finish_reads();
        }
    }

    /// Runs the controller that reads the Secrets for which requests wait.
    pub(super) async fn read_required_secrets(self) {
        let notifiers = self.allocator.notifiers();
        loop {
            let take = || self.allocator.take_required_secrets();
            let proxies = next_work(&notifiers.secrets, take).await;
            self.for_each(proxies, |context, proxy| async move {
                if proxy.has_unread_secret() {
                    context.read_credentials_of(proxy).await;
                }
                notifiers.writes_finished.notify_waiters();
            })
            .await;
        }
    }

    async fn read_credentials_of(&self, proxy: ProxyInfo) {
        let known = self
            .allocator
            .proxy(&proxy.uid)
            .filter(|known| known.resource_version == proxy.resource_version);
        let (Some(known), Some(auth)) = (known, &proxy.auth) else {
            return; // There is a newer state, which was added if it needs credentials.
        };
        let known_result = known.auth.and_then(|auth| auth.credentials);
        if matches!(known_result, Some(Ok(_))) {
            return; // It was read for a request.
        }
        match self.read_secret(&proxy, auth).await {
            Ok(credentials) => {
                let usable = proxy.with_credentials(Ok(Arc::new(credentials)));
                self.allocator.observe_credentials(usable);
            },
            Err(problem) => {
                let problem: Arc<str> = problem.into();
                let known_problem = known_result.and_then(Result::err);
                if known_problem.as_ref() != Some(&problem) {
                    let namespace = &proxy.namespace;
                    let name = &proxy.name;
                    tracing::warn!(%namespace, %name, ?problem, "a proxy cannot be leased");
                }
                let unusable = proxy.clone().with_credentials(Err(problem));
                self.allocator.observe_credentials(unusable);
                self.credential_reads.retry(proxy, self.clock.elapsed());
            },
        }
    }

    /// Reads the credentials of a proxy. The text of an error says what the user must do.
    async fn read_secret(
        &self,
        proxy: &ProxyInfo,
        auth: &ProxyAuth,
    ) -> Result<ProxySecret, String> {
        let namespace = &proxy.namespace;
        let name = &auth.secret.name;
        let original = self
            .lookup
            .secret(namespace, name)
            .await
            .map_err(|error| describe_failure(namespace, name, &error))?;
        // Only the address of an external proxy is checked.
        let external_endpoint = if auth.is_managed {
            None
        } else {
            proxy.endpoint.as_ref()
        };
        if let Some(secret) = &original
            && !allows_endpoint(secret, &proxy.uid, external_endpoint)
        {
            return Err(format!(
                "Secret {name} does not allow its use for this proxy. The condition Provisioned of proxy {} \
                 says how to allow it",
                proxy.name
            ));
        }
        let version = original.as_ref().and_then(ResourceExt::resource_version);
        let has_changed = version.as_ref() != Some(&auth.secret.resource_version);
        let copy = if auth.is_managed && has_changed {
            self.read_copy(proxy, auth).await?
        } else {
            None
        };
        let secret = copy.or(original).ok_or_else(|| {
            let keys = auth.kind.describe_keys();
            format!("Secret {name} does not exist in namespace {namespace}: create it with {keys}")
        })?;
        ProxySecret::read(&secret, auth.kind, auth.session.as_ref())
            .map_err(|error| error.to_string())
    }

    /// Reads the operator's copy of the version of the Secret that the instance accepts. Returns `None` if there is no
    /// readable copy and the password is not known to have changed (`is_drifted`). The caller then uses the original,
    /// of which perhaps only the metadata has changed.
    async fn read_copy(
        &self,
        proxy: &ProxyInfo,
        auth: &ProxyAuth,
    ) -> Result<Option<Secret>, String> {
        let namespace = &proxy.namespace;
        let name = copy_name(&proxy.name);
        let copy = match self.lookup.secret(namespace, &name).await {
            Ok(copy) => copy,
            // A role may allow only the original, by its name.
            Err(error) if error.is_forbidden() && !auth.is_drifted => None,
            Err(error) => return Err(describe_failure(namespace, &name, &error)),
        };
        let copy = copy.filter(|copy| original_of(copy, &proxy.uid).as_ref() == Some(&auth.secret));
        if copy.is_none() && auth.is_drifted {
            return Err(format!(
                "Secret {} has changed, and Secret {name} has no copy of the password that the instance accepts: \
                 wait until the pool has replaced proxy {}, or undo the change",
                auth.secret.name, proxy.name
            ));
        }
        Ok(copy)
    }
}

/// Says why a Secret was not read, and what to do.
fn describe_failure(namespace: &str, name: &str, error: &LookupError) -> String {
    let text = runtime_kit::chain(error).to_string();
    if !error.is_forbidden() {
        return format!("Secret {name} cannot be read: {text}");
    }
    let account =
        runtime_kit::refused_service_account(&text).unwrap_or("proxy-operator:lease-apiserver");
    format!(
        "lease-apiserver may not read Secret {name}. Allow it: kubectl create rolebinding \
         lease-apiserver-secrets -n {namespace} --clusterrole=lease-apiserver-secrets \
         --serviceaccount={}",
        shell::word(account)
    )
}
