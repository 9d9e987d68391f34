//! A proxy in memory: the latest state of the object, its used slots, and its *grants record*, which stores its
//! limits and the serial number of its last lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use crawl_api::cooldown::prefix_of;
use jiff::Timestamp;

use super::record_state::RecordState;
use super::record_write::{Effect, RecordWrite};
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::limits::proxy_usage::ProxyUsage;
use crate::allocator::limits::visits::Visits;
use crate::allocator::model::counts::Counts;
use crate::allocator::model::disposition::LeaseDisposition;
use crate::allocator::model::grants_record;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo, exit_id};
use crate::allocator::model::record_op::RecordOp;
use crate::allocator::model::token_floors::TokenFloors;

/// Number of targets for which a proxy keeps the last release.
const MAX_REMEMBERED_RELEASES: usize = 64;

pub(super) type GroupId = u32;

#[derive(Debug)]
pub(crate) struct TrackedProxy {
    pub(super) uid: Arc<str>,
    /// `None` before the watch has delivered the object, and after it was deleted.
    pub(super) info: Option<ProxyInfo>,
    /// Whether its leases stay or must end. This is kept when the object is deleted, until its leases have ended.
    disposition: LeaseDisposition,
    pub(super) record: RecordState,
    pub(super) usage: ProxyUsage,
    /// Whether the controller of `ProxyEndpoint` will read this proxy again without a notification.
    endpoint_polled: bool,
    /// When a holder last reported a successful request, in steps of [`REPORT_STEP`].
    ///
    /// [`REPORT_STEP`]: crawl_api::proxy_endpoint::REPORT_STEP
    last_success: Option<Timestamp>,
    pub(super) groups: Vec<GroupId>,
    /// Its exit IP, or a stand-in while that is unknown, as [`exit_id`] returns it.
    address: Arc<str>,
    /// The exit for which its leases count: its address, or its /64 if its pool says so.
    pub(super) exit: Arc<str>,
    /// The second name of an IPv6 exit: the /64 if `exit` is the address, or the address if `exit` is the /64.
    /// Cooldowns for the alias cover the proxy too.
    pub(super) alias: Option<Arc<str>>,
    /// When its address was first leased for each site, and whether the site has accepted it.
    visits: Visits,
    /// Number of cooldowns of the exit, by target.
    pub(super) cooldowns: Counts,
    /// Number of cooldowns that apply to all namespaces, by target.
    pub(super) shared_cooldowns: Counts,
    /// Number of sessions that remember the exit, by target.
    pub(super) sessions: Counts,
    /// Sequence numbers of the last releases, by target.
    releases: BTreeMap<Arc<str>, u64>,
    last_release: u64,
    /// The sequence number of the latest release that `releases` had no room for.
    forgotten_release: u64,
}

impl TrackedProxy {
    pub(super) fn new(uid: Arc<str>) -> Self {
        Self {
            address: exit_id(None, &uid),
            exit: exit_id(None, &uid),
            alias: None,
            visits: Visits::default(),
            cooldowns: Counts::default(),
            shared_cooldowns: Counts::default(),
            sessions: Counts::default(),
            uid,
            info: None,
            disposition: LeaseDisposition::Keep,
            record: RecordState::default(),
            usage: ProxyUsage::default(),
            endpoint_polled: false,
            last_success: None,
            groups: Vec::new(),
            releases: BTreeMap::new(),
            last_release: 0,
            forgotten_release: 0,
        }
    }

    pub(crate) fn namespace_and_name(&self) -> (&Arc<str>, &Arc<str>) {
        match &self.info {
            Some(info) => (&info.namespace, &info.name),
            None => (&self.record.latest().namespace, &self.record.latest().name),
        }
    }

    pub(crate) fn uid(&self) -> &Arc<str> {
        &self.uid
    }

    pub(crate) fn info(&self) -> Option<&ProxyInfo> {
        self.info.as_ref()
    }

    pub(super) fn pool(&self) -> Option<&PoolKey> {
        self.info()?.pool.as_ref()
    }

    pub(crate) fn exit(&self) -> &Arc<str> {
        &self.exit
    }

    pub(crate) fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// The exits whose cooldowns cover it.
    pub(crate) fn covering_exits(&self) -> impl Iterator<Item = &Arc<str>> {
        std::iter::once(&self.exit).chain(&self.alias)
    }

    pub(crate) fn usage(&self) -> &ProxyUsage {
        &self.usage
    }

    pub(crate) fn record(&self) -> &RecordState {
        &self.record
    }

    pub(crate) fn disposition(&self) -> &LeaseDisposition {
        &self.disposition
    }

    pub(crate) fn is_endpoint_polled(&self) -> bool {
        self.endpoint_polled
    }

    pub(crate) fn last_success(&self) -> Option<Timestamp> {
        self.last_success
    }

    /// The targets for which its exit has cooldowns.
    pub(crate) fn cooldown_targets(&self) -> impl Iterator<Item = &Arc<str>> {
        self.cooldowns.iter().map(|(target, _)| target)
    }

    /// Whether the proxy is known only from the store, because the watch has not delivered it since the server started.
    pub(crate) fn is_unknown(&self) -> bool {
        self.info.is_none() && self.disposition == LeaseDisposition::Keep
    }

    /// Whether it can be forgotten: its object was deleted, it has no leases, and no write is pending.
    pub(crate) fn is_unused(&self) -> bool {
        self.info.is_none() && self.usage.active_leases() == 0 && !self.record.is_writing()
    }

    /// Whether the store must be read before anything is granted.
    pub(crate) fn needs_resync(&self) -> bool {
        self.record.has_failed()
    }

    pub(crate) fn is_accepting(&self) -> bool {
        self.info
            .as_ref()
            .is_some_and(|info| info.accepting.is_ok())
    }

    pub(crate) fn has_free_slot(&self) -> bool {
        self.free_slots() > 0
    }

    pub(crate) fn free_slots(&self) -> usize {
        let info = self
            .info
            .as_ref()
            .filter(|info| info.accepting.is_ok() && !self.needs_resync());
        info.map_or(0, |info| {
            info.max_leases.saturating_sub(self.usage.used_slots())
        })
    }

    /// Number of sessions that remember the exit for a target.
    pub(super) fn sessions_for(&self, target: Option<&str>) -> usize {
        self.sessions.get(Some(ALL_TARGETS)) + self.sessions.get(target)
    }

    /// The targets for which it is in cooldown for all namespaces. If a cooldown applies to all targets, the result
    /// is only [`ALL_TARGETS`].
    pub(crate) fn targets_in_shared_cooldown(&self) -> Counts {
        if self.shared_cooldowns.get(Some(ALL_TARGETS)) == 0 {
            return self.shared_cooldowns.clone();
        }
        let mut all = Counts::default();
        all.add(&ALL_TARGETS.into(), 1);
        all
    }

    /// Derives `address`, `exit` and `alias` from the object. `counts_prefix` says whether its pool counts a /64 as
    /// one exit.
    pub(super) fn update_exit(&mut self, counts_prefix: bool) {
        let exit_ip = self.info.as_ref().and_then(|info| info.exit_ip.as_deref());
        let address = exit_id(exit_ip, &self.uid);
        if address != self.address {
            self.visits = Visits::default();
        }
        self.address = Arc::clone(&address);
        (self.exit, self.alias) = match prefix_of(&address).map(Arc::from) {
            Some(prefix) if counts_prefix => (prefix, Some(address)),
            prefix => (address, prefix),
        };
    }

    /// Sequence number of the last release for a target, or of any release without one; 0 if there is none.
    pub(super) fn last_release(&self, target: Option<&str>) -> u64 {
        match target {
            Some(target) => self.releases.get(target).copied().unwrap_or(0),
            None => self.last_release,
        }
    }

    /// Sequence number of the latest release that may have been for this target. Unlike [`Self::last_release`], it
    /// does not make a proxy look unused just because it has served many other sites since.
    pub(super) fn last_use(&self, target: Option<&str>) -> u64 {
        self.last_release(target).max(self.forgotten_release)
    }

    pub(super) fn remember_release(&mut self, target: Option<&Arc<str>>, sequence: u64) {
        self.last_release = sequence;
        let Some(target) = target else { return };
        self.releases.insert(Arc::clone(target), sequence);
        if self.releases.len() > MAX_REMEMBERED_RELEASES {
            let oldest = self.releases.iter().min_by_key(|(_, sequence)| **sequence);
            if let Some(oldest) = oldest.map(|(target, _)| Arc::clone(target)) {
                self.forgotten_release = self.releases.remove(&oldest).unwrap_or_default();
            }
        }
    }
}

/// Changes that do not affect its rank.
impl TrackedProxy {
    pub(crate) fn set_disposition(&mut self, disposition: LeaseDisposition) {
        self.disposition = disposition;
    }

    pub(crate) fn visits_mut(&mut self) -> &mut Visits {
        &mut self.visits
    }

    pub(crate) fn set_endpoint_polled(&mut self, is_polled: bool) {
        self.endpoint_polled = is_polled;
    }

    pub(crate) fn set_last_success(&mut self, at: Timestamp) {
        self.last_success = Some(at);
    }

    /// Adopts the resourceVersion of `info` if nothing else has changed, and returns whether it did.
    pub(crate) fn update_version(&mut self, info: &ProxyInfo) -> bool {
        let known = self.info.as_mut();
        let Some(known) = known.filter(|known| known.is_same_except_version(info)) else {
            return false;
        };
        known.resource_version = info.resource_version;
        true
    }

    /// Copies the limits of the object into the record. Returns whether the record must be written for it.
    pub(crate) fn update_record(&mut self) -> bool {
        self.record.update(self.info.as_ref())
    }

    pub(crate) fn next_token(&mut self, floors: TokenFloors) -> i64 {
        self.record.next_token(floors.of(self.info.as_ref()))
    }

    pub(crate) fn finish_arrival(&mut self, token: Option<i64>) {
        self.record.finish_arrival(token);
    }

    /// Begins a write of the grants record, and returns it for the transaction.
    pub(crate) fn start_write(&mut self, id: ProxyId, effect: Effect) -> RecordWrite {
        self.update_record();
        let key = grants_record::key(&self.uid);
        let version = self.record.start_write(&effect);
        RecordWrite {
            proxy: id,
            effect,
            compare: (Arc::clone(&key), version),
            op: RecordOp::Put(key, self.record.latest().encode()),
            session: None,
        }
    }

    pub(crate) fn confirm_record_removal(&mut self) {
        self.record.confirm_removal();
    }
}
