//! Follows ConfigMap `kube-system/extension-apiserver-authentication`, in which kube-apiserver publishes the CA
//! of its clients, the CA of its front proxy, and the headers that the front proxy sets.
//!
//! The front proxy is kube-apiserver itself, when it passes a user's request on to this server.
//!
//! Authenticators use the current [`DelegatedConfig`] for every request, so a rotation needs no restart.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use arc_swap::{ArcSwap, Guard};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client, runtime::watcher};
use runtime_kit::decode::{RawObject, readable_part};
use runtime_kit::watch::watch_decoded;
use runtime_kit::{Clock, chain};
use tokio::{sync::watch, time::MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::trust::{PROXY_CA, Trust, parse};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";
/// How often the ConfigMap is read, in case the watch misses a change.
const REREAD_INTERVAL: Duration = Duration::from_mins(1);

/// The result of the last read of the ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigState {
    /// The ConfigMap has not been read: not ready.
    Pending,
    /// The ConfigMap has been read.
    Loaded,
    /// The ConfigMap does not exist. Authorities that were read earlier stay valid. Without any, only tokens authenticate.
    Absent,
    /// This server may not read it: not ready.
    Forbidden,
    /// The API server does not respond: not ready.
    Unreachable(String),
}

impl ConfigState {
    /// Whether it is known which authorities the cluster trusts.
    pub fn is_synced(&self) -> bool {
        matches!(self, Self::Loaded | Self::Absent)
    }
}

/// The current authorities and headers, and notifications of changes.
#[derive(Debug)]
pub struct DelegatedConfig {
    trust: ArcSwap<Trust>,
    /// Counts the changes of `trust`.
    revision: watch::Sender<u64>,
    state: watch::Sender<ConfigState>,
    clock: Arc<dyn Clock>,
}

impl DelegatedConfig {
    /// Trusts nobody until [`DelegatedConfig::run`] has read the ConfigMap. `clock` is used to check whether
    /// certificates have expired.
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            clock,
            trust: ArcSwap::default(),
            revision: watch::Sender::new(0),
            state: watch::Sender::new(ConfigState::Pending),
        })
    }

    /// A configuration that is already loaded, and reads no ConfigMap.
    #[cfg(test)]
    pub(crate) fn fixed(trust: Trust, clock: Arc<dyn Clock>) -> Arc<Self> {
        let config = Self::new(clock);
        config.replace(trust);
        config.state.send_replace(ConfigState::Loaded);
        config
    }

    /// The current authorities and headers.
    pub(crate) fn trust(&self) -> Guard<Arc<Trust>> {
        self.trust.load()
    }

    /// Whether the ConfigMap has been read.
    pub fn state(&self) -> ConfigState {
        self.state.borrow().clone()
    }

    /// Notifies of every change of [`DelegatedConfig::trust`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    /// Waits until [`ConfigState::is_synced`].
    pub async fn wait_until_synced(&self) {
        let mut state = self.state.subscribe();
        if state.wait_for(ConfigState::is_synced).await.is_err() {
            // Unreachable: the sender is a field of self.
            std::future::pending::<()>().await;
        }
    }

    /// Replaces the authorities and headers.
    pub(crate) fn replace(&self, trust: Trust) {
        self.trust.store(Arc::new(trust));
        self.revision.send_modify(|revision| *revision += 1);
    }

    /// Follows the ConfigMap until `stop`, by a watch and by a periodic read. Continues when the cluster forbids it, because
    /// somebody may grant the permission; [`DelegatedConfig::state`] reports it.
    pub async fn run(&self, client: Client, stop: CancellationToken) {
        let api: Api<RawObject<ConfigMap>> = Api::namespaced(client, NAMESPACE);
        // The Role grants access to this name only, so list and watch need a field selector.
        let only_ours = watcher::Config::default().fields(&format!("metadata.name={NAME}"));
        let mut events = watch_decoded(api.clone(), &only_ours, &[]);
        let mut reread = tokio::time::interval(REREAD_INTERVAL);
        reread.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Otherwise the first tick would come at once, although the watch begins with a list anyway.
        reread.reset();
        // Whether the current list has had the ConfigMap. A list that ends without it means that it does not exist.
        let mut listed = false;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                event = events.next() => match event {
                    None => return,
                    Some(Ok(watcher::Event::Init)) => listed = false,
                    Some(Ok(watcher::Event::InitApply(map) | watcher::Event::Apply(map))) => {
                        listed = true;
                        self.load(&readable_part(map).unwrap_or_default());
                    },
                    Some(Ok(watcher::Event::InitDone)) if listed => {},
                    Some(Ok(watcher::Event::InitDone | watcher::Event::Delete(_))) => {
                        self.set_absent();
                    },
                    Some(Err(err)) => self.set_failed(&err, watch_is_forbidden(&err)),
                },
                _ = reread.tick() => match api.get_opt(NAME).await {
                    Ok(Some(map)) => self.load(&map.readable_part().unwrap_or_default()),
                    Ok(None) => self.set_absent(),
                    Err(err) => self.set_failed(&err, is_forbidden(&err)),
                },
            }
        }
    }

    /// Puts the authorities and headers of a ConfigMap that has been read into effect.
    fn load(&self, map: &ConfigMap) {
        let empty = BTreeMap::new();
        let before = self.trust.load_full();
        let after = parse(map.data.as_ref().unwrap_or(&empty), &before, &self.clock);
        if !before.is_same(&after) {
            tracing::info!(
                client_ca = after.client_ca.is_some(),
                front_proxy = after.request_header.is_some(),
                "{NAMESPACE}/{NAME} read"
            );
            if after.request_header.is_none() {
                tracing::warn!(
                    "{NAMESPACE}/{NAME} has no {PROXY_CA}: requests that come through the \
                     aggregator cannot be authenticated; set --requestheader-client-ca-file on \
                     kube-apiserver"
                );
            }
            self.replace(after);
        }
        self.set_state(ConfigState::Loaded);
    }

    fn set_absent(&self) {
        let has_changed = self.set_state(ConfigState::Absent);
        if has_changed {
            tracing::warn!(
                "ConfigMap {NAMESPACE}/{NAME} does not exist: the last known certificate \
                 authorities stay valid, and new ones are not accepted; kube-apiserver creates it \
                 when it starts"
            );
        }
    }

    /// Records that the ConfigMap cannot be read. `forbidden` says whether the cluster has responded with 403.
    fn set_failed(&self, err: &(dyn std::error::Error + 'static), forbidden: bool) {
        // The loaded configuration stays valid, so an interrupted watch must not make the server unready.
        if self.state.borrow().is_synced() {
            tracing::debug!(error = %chain(err), "{NAMESPACE}/{NAME} cannot be followed at the moment");
            return;
        }
        if !forbidden {
            let has_changed = self.set_state(ConfigState::Unreachable(chain(err).to_string()));
            if has_changed {
                tracing::warn!(error = %chain(err), "{NAMESPACE}/{NAME} cannot be read, trying again");
            }
            return;
        }
        let has_changed = self.set_state(ConfigState::Forbidden);
        if has_changed {
            tracing::error!(
                "this server may not read ConfigMap {NAMESPACE}/{NAME}, without which nobody is \
                 authenticated through the aggregator; grant it: kubectl create rolebinding \
                 --namespace {NAMESPACE} NAME --role=extension-apiserver-authentication-reader \
                 --serviceaccount=NAMESPACE:SERVICEACCOUNT"
            );
        }
    }

    /// Sets the state, and returns whether it changed.
    fn set_state(&self, next: ConfigState) -> bool {
        self.state.send_if_modified(|state| {
            let changed = *state != next;
            *state = next;
            changed
        })
    }
}

fn is_forbidden(err: &kube::Error) -> bool {
    matches!(err, kube::Error::Api(status) if status.code == 403)
}

fn watch_is_forbidden(err: &watcher::Error) -> bool {
    match err {
        watcher::Error::InitialListFailed(err)
        | watcher::Error::WatchStartFailed(err)
        | watcher::Error::WatchFailed(err) => is_forbidden(err),
        watcher::Error::WatchError(status) => status.code == 403,
        watcher::Error::NoResourceVersion => false,
    }
}

#[cfg(test)]
mod tests;
