//! Logs one line of JSON for each binding that ends: who used which exit, when, and for which site. A *binding* is one
//! assignment of a proxy to a lease, and its *fencing token* is its serial number on that proxy.
//!
//! Every write that takes a proxy from a lease carries a hook, which logs when the write is committed. If the hook is dropped
//! instead, the write may still have been committed. Then `controllers/ended_bindings.rs` reads the lease to find out.
//!
//! The line also has the requests that the holder has reported, so this file counts them for each open binding. Counts
//! that arrive after the line are ignored. Some holders send *running totals*, and mark the last ones. If those have
//! not come, the line says that its counts are incomplete.
//!
//! The line is JSON with every `--log-format`, so that one query works in all installations. Hooks are used instead of a
//! watch of the store, which would decode every renewal, and could not tell why a lease was deleted.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::sync::{Arc, OnceLock};

use aggregated_api::registry::{CommitHook, TxnExtras};
use aggregated_api::store::Revision;
use crawl_api::conditions::api_time;
use crawl_api::lease::ProxyLease;
use crawl_api::lease_report::{LeaseBinding, LeaseReportSpec};
use crawl_api::names::LABEL_CLIENT;
use crawl_api::proxy_metrics::RequestTotals;
use jiff::Timestamp;
use kube::ResourceExt;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;

use crate::allocator::lease::LeaseKey;
use crate::objects::lease::binding::Binding;
use crate::objects::lease::{fields, status};
use crate::proxy_traffic::{counted_result, totals_of_report};

/// The cause of a binding's end if a user has deleted the lease. The other causes that are not named here are reasons
/// of the condition `Bound`.
pub(crate) const DELETED: &str = "Deleted";
/// The cause if the lease was deleted because its pod has ended.
pub(crate) const POD_ENDED: &str = "PodEnded";
/// The cause if a rotating lease has exchanged its exit, or has ended in favour of a waiting lease.
pub(crate) const ROTATED: &str = "Rotated";

/// How many logged bindings are remembered, so that a write which lost the race to end one does not log it again.
const MAX_REMEMBERED: usize = 20_000;

/// Hash of the uids of lease and proxy, and the fencing token. A lease can have several bindings, one after the other.
type Id = u64;

type Output = Box<dyn Fn(&str) + Send + Sync>;

#[derive(Default)]
pub struct BindingLog {
    hasher: RandomState,
    state: Mutex<State>,
    /// Notified when [`Self::take_unconfirmed`] has something.
    pub(crate) unconfirmed_added: Notify,
    output: OnceLock<Output>,
}

#[derive(Default)]
struct State {
    /// The counts of the open bindings. A binding without an entry has none.
    counts: HashMap<Id, Counts>,
    /// The last [`MAX_REMEMBERED`] bindings that were logged. None of them is in `counts` or `unconfirmed`.
    logged: HashSet<Id>,
    /// The same bindings as `logged`, in the order in which they are forgotten.
    oldest_logged_first: VecDeque<Id>,
    /// The bindings that a write with an unknown outcome may have ended.
    unconfirmed: HashMap<Id, EndedBinding>,
}

/// What the holder has reported.
#[derive(Default, Serialize)]
struct Counts {
    ok: i64,
    rate_limited: i64,
    banned: i64,
    refusals: i64,
    errors: i64,
    bytes: i64,
    /// Whether counts are missing: the binding began before this process became the leader, or its holder's last
    /// totals have not come.
    #[serde(rename = "counts_incomplete")]
    incomplete: bool,
    /// Whether the holder has marked its newest running totals as the last. It is `None` if the holder has sent no
    /// totals.
    #[serde(skip)]
    has_last_totals: Option<bool>,
}

/// The fields of a line. `docs/operate/monitoring.md` explains them.
#[derive(Serialize)]
pub(crate) struct EndedBinding {
    #[serde(skip)]
    pub(crate) key: LeaseKey,
    /// Whether the label of the lease says that its client sends totals.
    #[serde(skip)]
    expects_totals: bool,
    namespace: Arc<str>,
    lease: Arc<str>,
    lease_uid: Arc<str>,
    holder: String,
    pod: Option<String>,
    pod_uid: Option<String>,
    session: Option<String>,
    site: Option<String>,
    exit_ip: Option<String>,
    proxy_namespace: String,
    pool: Option<String>,
    proxy: String,
    proxy_uid: String,
    proxy_host: Option<String>,
    vendor_session: Option<i64>,
    token: i64,
    start: Option<Timestamp>,
    end: Timestamp,
    cause: &'static str,
    ended_by: Option<String>,
}

/// One line of the log. It begins like the lines of `--log-format=json`.
#[derive(Serialize)]
struct Line<'a> {
    timestamp: Timestamp,
    level: &'static str,
    message: &'static str,
    #[serde(flatten)]
    binding: &'a EndedBinding,
    #[serde(flatten)]
    counts: Counts,
    target: &'static str,
}

/// The proxy and the fencing token of a lease that has a proxy now.
fn open_binding(lease: &ProxyLease) -> Option<LeaseBinding> {
    lease.binding().filter(|_| status::has_proxy(lease))
}

impl EndedBinding {
    /// Describes the binding that `lease` has before it ends. Returns `None` if the lease has no proxy.
    pub(crate) fn of(
        lease: &ProxyLease,
        cause: &'static str,
        ended_by: Option<&str>,
        now: Timestamp,
    ) -> Option<Self> {
        let token = open_binding(lease)?.token;
        let status = lease.status.as_ref()?;
        let proxy = status.proxy.clone()?;
        let holder = status::holder(lease).cloned().unwrap_or_default();
        let key = fields::key(lease);
        Some(Self {
            namespace: Arc::clone(&key.namespace),
            lease: Arc::clone(&key.name),
            lease_uid: Arc::clone(&key.uid),
            key,
            expects_totals: lease.labels().contains_key(LABEL_CLIENT),
            holder: holder.username,
            pod: holder.pod_name,
            pod_uid: holder.pod_uid,
            session: lease.spec.session.clone(),
            // Not `spec.target`, which may be a URL with a password.
            site: status.target.clone(),
            exit_ip: status.exit_ip.clone(),
            proxy_namespace: proxy.namespace,
            pool: status::pool(lease).map(Into::into),
            proxy: proxy.name,
            proxy_uid: proxy.uid,
            proxy_host: status.endpoint.as_ref().map(|at| at.host.clone()),
            vendor_session: status.vendor_session,
            token,
            start: status.acquired_at.as_ref().map(|time| time.0),
            end: api_time(now).0,
            cause,
            ended_by: ended_by.map(str::to_owned),
        })
    }

    /// Whether the stored lease still has this binding.
    pub(crate) fn is_open_in(&self, stored: &ProxyLease) -> bool {
        open_binding(stored)
            .is_some_and(|open| open.proxy_uid == self.proxy_uid && open.token == self.token)
    }
}

impl BindingLog {
    /// Passes all further lines to `output` instead of standard error. Returns `false` if they are already redirected.
    pub fn redirect(&self, output: impl Fn(&str) + Send + Sync + 'static) -> bool {
        self.output.set(Box::new(output)).is_ok()
    }

    fn id(&self, lease_uid: &str, proxy_uid: &str, token: i64) -> Id {
        self.hasher.hash_one((lease_uid, proxy_uid, token))
    }

    /// Makes a transaction log the binding that it ends, after the hook that it already has.
    pub(crate) fn log_on_commit(
        self: &Arc<Self>,
        binding: Option<EndedBinding>,
        mut extras: TxnExtras,
    ) -> TxnExtras {
        if binding.is_some() {
            extras.on_commit = Some(Box::new(PendingEnd {
                first: extras.on_commit.take(),
                log: Arc::clone(self),
                binding,
            }));
        }
        extras
    }

    /// Marks the counts of a restored lease as incomplete, because another process has counted its earlier requests.
    pub(crate) fn restore(&self, lease: &ProxyLease) {
        if let Some(open) = open_binding(lease) {
            let id = self.id(fields::uid(lease), &open.proxy_uid, open.token);
            self.count(id, |counts| counts.incomplete = true);
        }
    }

    pub(crate) fn count_requests(&self, binding: &Binding, requests: RequestTotals) {
        if binding.ended_at.is_some() {
            return;
        }
        let id = self.id(&binding.lease.uid, &binding.proxy_uid, binding.token);
        self.count(id, |counts| {
            for (sum, number) in [
                (&mut counts.ok, requests.ok),
                (&mut counts.rate_limited, requests.rate_limited),
                (&mut counts.banned, requests.banned),
                (&mut counts.refusals, requests.refusals),
                (&mut counts.errors, requests.errors),
                (&mut counts.bytes, requests.bytes),
            ] {
                *sum = sum.saturating_add(number);
            }
        });
    }

    /// Notes that the holder has sent running totals, and whether they are its last ones.
    pub(crate) fn note_totals(&self, binding: &Binding, are_last: bool) {
        if binding.ended_at.is_none() {
            let id = self.id(&binding.lease.uid, &binding.proxy_uid, binding.token);
            self.count(id, |counts| counts.has_last_totals = Some(are_last));
        }
    }

    pub(crate) fn count_report(&self, binding: &Binding, report: &LeaseReportSpec) {
        let in_traffic = report.in_traffic == Some(true);
        self.count_requests(
            binding,
            totals_of_report(counted_result(report), in_traffic),
        );
    }

    fn count(&self, id: Id, change: impl FnOnce(&mut Counts)) {
        let mut state = self.state.lock();
        if !state.logged.contains(&id) {
            change(state.counts.entry(id).or_default());
        }
    }

    /// The bindings that writes without a known outcome may have ended.
    pub(crate) fn take_unconfirmed(&self) -> Vec<EndedBinding> {
        let unconfirmed = std::mem::take(&mut self.state.lock().unconfirmed);
        unconfirmed.into_values().collect()
    }

    /// Logs a binding that has ended, unless that was done before.
    pub(crate) fn log(&self, binding: &EndedBinding) {
        let id = self.id(&binding.key.uid, &binding.proxy_uid, binding.token);
        let Some(mut counts) = self.state.lock().finish(id) else {
            return;
        };
        // Each reported ban or rate limit is also a refusal, but the totals that count it may not have arrived yet.
        counts.refusals = counts.refusals.max(counts.rate_limited + counts.banned);
        let lacks_last_totals = match counts.has_last_totals {
            Some(are_last) => !are_last,
            None => binding.expects_totals,
        };
        counts.incomplete |= lacks_last_totals;
        let line = Line {
            timestamp: binding.end,
            level: "INFO",
            message: "binding ended",
            binding,
            counts,
            target: module_path!(),
        };
        if let Err(error) = self.write(&line) {
            tracing::error!(%error, lease = &*binding.lease, "an ended binding cannot be logged");
        }
    }

    fn write(&self, line: &Line<'_>) -> std::io::Result<()> {
        if let Some(output) = self.output.get() {
            output(&serde_json::to_string(line)?);
        } else if tracing::enabled!(tracing::Level::INFO) {
            let mut bytes = serde_json::to_vec(line)?;
            bytes.push(b'\n');
            std::io::stderr().write_all(&bytes)?;
        }
        Ok(())
    }
}

impl State {
    /// Takes the counts of a binding. Returns `None` if it is already logged.
    fn finish(&mut self, id: Id) -> Option<Counts> {
        let is_new = self.logged.insert(id);
        if !is_new {
            return None;
        }
        if self.oldest_logged_first.len() == MAX_REMEMBERED
            && let Some(oldest) = self.oldest_logged_first.pop_front()
        {
            self.logged.remove(&oldest);
        }
        self.oldest_logged_first.push_back(id);
        self.unconfirmed.remove(&id);
        Some(self.counts.remove(&id).unwrap_or_default())
    }
}

impl std::fmt::Debug for BindingLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BindingLog").finish_non_exhaustive()
    }
}

/// A write that ends a binding, and has not finished.
struct PendingEnd {
    /// The hook that the write had before, which runs first.
    first: Option<Box<dyn CommitHook>>,
    log: Arc<BindingLog>,
    /// The commit takes it. If it is still here at the drop, the outcome is unknown, and it becomes *unconfirmed*.
    binding: Option<EndedBinding>,
}

impl CommitHook for PendingEnd {
    fn committed(mut self: Box<Self>, revision: Revision) {
        if let Some(first) = self.first.take() {
            first.committed(revision);
        }
        if let Some(binding) = self.binding.take() {
            self.log.log(&binding);
        }
    }
}

impl Drop for PendingEnd {
    fn drop(&mut self) {
        let Some(binding) = self.binding.take() else {
            return;
        };
        let id = self
            .log
            .id(&binding.key.uid, &binding.proxy_uid, binding.token);
        let mut state = self.log.state.lock();
        if !state.logged.contains(&id) {
            state.unconfirmed.insert(id, binding);
            self.log.unconfirmed_added.notify_one();
        }
    }
}
