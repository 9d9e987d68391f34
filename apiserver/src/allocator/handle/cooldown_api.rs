//! The allocator's methods for reported refusals, and for the `ProxyCooldown` objects that follow from them.
//!
//! A cooldown takes effect in memory before its object is stored. The caller gets a pending value for that write. If
//! it is dropped without a commit, a controller reads the object again.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::CommitHook;
use aggregated_api::store::{Op, Revision};
use crawl_api::ban_replacement::MemberBan;
use crawl_api::cooldown::prefix_of;

use super::Allocator;
use super::pending_write::store_op;
use super::shared_state::SharedState;
pub(crate) use crate::allocator::engine::bans::MAX_REPORTED_TARGETS;
pub use crate::allocator::engine::bans::RefusalReport;
use crate::allocator::limits::ban_history::BanTimes;
use crate::allocator::limits::ban_record::{BanKey, BanRecord};
use crate::allocator::limits::cooldowns::{
    Cooldown, CooldownKey, Parties, REPLACEMENT_PREFIX, REPLACEMENT_TIME,
};
use crate::allocator::model::lease::LeaseKey;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::proxy_info::ProxyInfo;

/// A cooldown whose object is being written. If it is dropped without [`Self::finish`], a controller reads the object
/// again.
#[derive(Debug)]
pub struct PendingCooldown {
    state: Arc<SharedState>,
    key: Option<CooldownKey>,
}

impl PendingCooldown {
    /// Reports that the object is stored.
    pub fn finish(mut self) {
        self.end(true);
    }

    fn end(&mut self, committed: bool) {
        if let Some(key) = self.key.take() {
            self.state
                .update(|state| state.finish_cooldown_write(&key, committed));
        }
    }
}

impl CommitHook for PendingCooldown {
    fn committed(self: Box<Self>, _: Revision) {
        self.finish();
    }
}

impl Drop for PendingCooldown {
    fn drop(&mut self) {
        self.end(false);
    }
}

/// A cooldown whose object is being written with another end.
#[derive(Debug)]
pub(crate) struct PendingCooldownMove {
    state: Arc<SharedState>,
    moved: Option<Cooldown>,
}

impl PendingCooldownMove {
    fn end(&mut self, committed: bool) {
        if let Some(moved) = self.moved.take() {
            self.state
                .update(|state| state.finish_moving_cooldown(moved, committed));
        }
    }
}

impl CommitHook for PendingCooldownMove {
    fn committed(mut self: Box<Self>, _: Revision) {
        self.end(true);
    }
}

impl Drop for PendingCooldownMove {
    fn drop(&mut self) {
        self.end(false);
    }
}

/// Reports.
impl Allocator {
    /// Starts or extends a cooldown because of a report. Returns the cooldown, whose object the caller must write, or
    /// `None` if the report changes nothing.
    pub fn report_refusal(&self, report: &RefusalReport) -> Option<(Cooldown, PendingCooldown)> {
        let now = self.0.clock.elapsed();
        let random = rand::random();
        let counted = self
            .0
            .update(|state| state.count_refusal(report, now, random))?;
        let pending = self.pending_cooldown(&counted.key);
        Some((counted, pending))
    }

    /// Whether the reporter has already put the exit in cooldown for [`MAX_REPORTED_TARGETS`], so that its reports
    /// change nothing.
    pub(crate) fn has_reported_too_many(&self, report: &RefusalReport) -> bool {
        self.0.read().has_reported_too_many(report)
    }

    /// Counts a successful request of a lease. Each success after a cooldown undoes one earlier refusal, which
    /// shortens the next cooldown.
    pub fn report_target_success(
        &self,
        exit: &Arc<str>,
        target: &Arc<str>,
        lease_namespace: &Arc<str>,
    ) {
        let now = self.0.clock.elapsed();
        self.0
            .update(|state| state.count_success(exit, target, lease_namespace, now));
    }

    /// Records that a site has accepted the proxy, so that a later ban does not count as the refusal of a new
    /// address.
    pub(crate) fn report_acceptance(&self, proxy_uid: &str, target: &Arc<str>, namespace: &str) {
        self.0
            .update(|state| state.count_acceptance(proxy_uid, target, namespace));
    }

    pub(crate) fn ban_times(&self) -> BanTimes {
        self.0.read().ban_times()
    }

    pub(crate) fn set_ban_times(&self, times: BanTimes) {
        self.0.update(|state| state.set_ban_times(times));
    }

    /// Sets the other namespaces whose bans may replace the members of a pool.
    pub fn set_trusted_namespaces(&self, pool: &PoolKey, names: &[String]) {
        self.0
            .update(|state| state.set_trusted_namespaces(pool, names));
    }

    /// The bans that may replace members of a pool, and the number of those that untrusted namespaces have reported.
    pub(crate) fn member_bans(&self, pool: &PoolKey) -> (Vec<MemberBan>, usize) {
        self.0.update(|state| state.member_bans(pool))
    }

    /// The exit for which a report about an address of a proxy counts. That is the address itself, or its IPv6 /64 if
    /// the proxy's pool counts a whole /64 as one exit.
    pub(crate) fn counted_exit(&self, proxy_uid: &str, address: &Arc<str>) -> Arc<str> {
        let prefix = prefix_of(address).filter(|_| {
            let state = self.0.read();
            let proxy = state.proxies().by_uid(proxy_uid);
            let pool = proxy.and_then(|proxy| state.proxies().pool(proxy.info()?.pool.as_ref()?));
            pool.is_some_and(PoolInfo::counts_prefixes)
        });
        prefix.map_or_else(|| Arc::clone(address), Arc::from)
    }

    /// Whether a proxy of this namespace has the address, and its pool counts the whole /64 as one exit.
    pub(crate) fn counts_prefix_of(&self, address: &str, namespace: &str) -> bool {
        let state = self.0.read();
        let proxies = state.proxies();
        proxies
            .infos_with_exit(address)
            .filter(|info| *info.namespace == *namespace)
            .filter_map(|info| proxies.pool(info.pool.as_ref()?))
            .any(|pool| pool.counts_prefixes() && prefix_of(address).is_some())
    }

    /// Keeps the leases of a namespace away from an exit for some seconds, so that a lease that gives it up gets
    /// another one.
    pub fn avoid_exit(&self, lease: &LeaseKey, exit: &Arc<str>, target: &Arc<str>) {
        let key = CooldownKey {
            namespace: Arc::clone(&lease.namespace),
            name: format!("{REPLACEMENT_PREFIX}{}", lease.uid).into(),
        };
        // This cooldown has no object, so nothing must be written.
        self.restore_cooldown(Cooldown {
            key,
            exit: Arc::clone(exit),
            target: Arc::clone(target),
            ends_at: self.0.clock.elapsed() + REPLACEMENT_TIME,
            shared: false,
            cause: None,
            reporter: None,
            owner_ban: None,
            tenant_ban: None,
        });
    }

    /// Whether the exit of a proxy is in cooldown for some target, for the leases of a namespace.
    pub(crate) fn has_cooldown(&self, proxy: &ProxyInfo, lease_namespace: &str) -> bool {
        let parties = Parties {
            proxy: &proxy.namespace,
            lease: lease_namespace,
        };
        let state = self.0.read();
        let proxies = state.proxies();
        proxies.by_uid(&proxy.uid).is_some_and(|proxy| {
            let mut exits = proxy.covering_exits();
            exits.any(|exit| proxies.cooldowns().has_any(exit, parties))
        })
    }

    /// When the cooldown of the reported exit ends for the reported target; `None` if the exit is not in cooldown.
    pub fn rest_end(&self, report: &RefusalReport) -> Option<Duration> {
        let parties = Parties {
            proxy: &report.proxy_namespace,
            lease: &report.lease_namespace,
        };
        let state = self.0.read();
        let cooldowns = state.proxies().cooldowns();
        cooldowns.end(&report.exit, Some(&report.target), parties)
    }
}

/// `ProxyCooldown` objects.
impl Allocator {
    /// Adds a cooldown whose object the caller writes now.
    pub fn start_cooldown(&self, cooldown: Cooldown) -> PendingCooldown {
        let pending = self.pending_cooldown(&cooldown.key);
        self.0.update(|state| state.start_cooldown(cooldown));
        pending
    }

    /// Changes the end of a cooldown whose object the caller writes now.
    pub(crate) fn move_cooldown_end(&self, moved: Cooldown) -> PendingCooldownMove {
        self.0.update(|state| state.start_moving_cooldown(&moved));
        PendingCooldownMove {
            state: Arc::clone(&self.0),
            moved: Some(moved),
        }
    }

    /// The number of writes of a cooldown whose end a user has changed, for [`Self::observe_moved_cooldown`]. It is
    /// `None` if its object need not be read.
    pub(crate) fn moved_cooldown_writes(&self, key: &CooldownKey) -> Option<u64> {
        self.0.read().moved_cooldown_writes(key)
    }

    /// Adopts the stored end of a cooldown that a user has changed. Returns `false` if the object may have changed
    /// since it was read.
    pub(crate) fn observe_moved_cooldown(
        &self,
        key: &CooldownKey,
        writes: u64,
        stored: Option<Cooldown>,
    ) -> bool {
        self.0
            .update(|state| state.observe_moved_cooldown(key, writes, stored))
    }

    fn pending_cooldown(&self, key: &CooldownKey) -> PendingCooldown {
        PendingCooldown {
            state: Arc::clone(&self.0),
            key: Some(key.clone()),
        }
    }

    /// Adds a cooldown that was read at start.
    pub fn restore_cooldown(&self, cooldown: Cooldown) {
        self.0.update(|state| state.restore_cooldown(cooldown));
    }

    /// Number of cooldowns that users of a namespace created for an exit.
    pub fn requested_cooldowns(&self, exit: &str, namespace: &str) -> usize {
        let state = self.0.read();
        let cooldowns = state.proxies().cooldowns();
        let is_counted =
            |cooldown: &Cooldown| cooldown.cause.is_none() && *cooldown.key.namespace == *namespace;
        cooldowns.of_exit(exit, is_counted).sum()
    }

    pub fn cooldown(&self, key: &CooldownKey) -> Option<Cooldown> {
        self.0.read().proxies().cooldowns().get(key).cloned()
    }

    /// Removes a cooldown whose object was deleted.
    pub fn remove_cooldown(&self, key: &CooldownKey) {
        self.0.update(|state| state.remove_cooldown(key));
    }

    /// Removes a cooldown whose object the store does not have, unless that is being written.
    pub fn observe_missing_cooldown(&self, key: &CooldownKey) {
        self.0.update(|state| state.observe_missing_cooldown(key));
    }

    /// Monotonic time at which the caller must call [`Allocator::take_outdated_cooldowns`] at the latest.
    pub fn next_cooldown_end(&self) -> Option<Duration> {
        self.0.read().next_cooldown_end()
    }

    /// Removes cooldowns that have ended. Returns the keys of all objects that must be read or deleted.
    pub fn take_outdated_cooldowns(&self) -> Vec<CooldownKey> {
        let now = self.0.clock.elapsed();
        self.0.update(|state| state.take_outdated_cooldowns(now))
    }

    /// The next [`Allocator::take_outdated_cooldowns`] includes this object again.
    pub fn retry_cooldown(&self, key: CooldownKey) {
        self.0.update(|state| state.retry_cooldown(key));
    }
}

/// The stored records that let the history of bans survive a restart.
impl Allocator {
    /// Adds a record that was read at start, before the cooldowns.
    pub(crate) fn restore_ban(&self, record: BanRecord) {
        self.0
            .update(|state| state.restore_ban(record, self.0.clock.now()));
    }

    /// The writes of outdated records. The caller commits them before it asks again, or calls [`Self::retry_bans`].
    pub(crate) fn take_ban_writes(&self) -> Vec<(BanKey, Op)> {
        let outdated = self
            .0
            .update(|state| state.take_outdated_bans(self.0.clock.now()));
        let writes = outdated.into_iter().map(|(key, record)| {
            let op = store_op(key.write(record.as_ref()));
            (key, op)
        });
        writes.collect()
    }

    pub(crate) fn retry_bans(&self, keys: impl Iterator<Item = BanKey>) {
        self.0.update(|state| state.retry_bans(keys));
    }
}
