//! The allocator's [`State`], with all methods that decide about leases or change them. The engine does no I/O and
//! reads no clock: the module `handle` locks the state, passes the time in, and runs each *change* through
//! [`State::update`]. Whatever must then be read or written is left in [`ControllerWork`].

pub(super) mod activity;
mod ban_records;
pub(super) mod bans;
mod choice;
mod cooldown_objects;
pub(super) mod decision;
pub(super) mod decision_log;
pub mod demand;
mod exchange;
mod exit_order;
pub(super) mod explain;
mod extra_leases;
mod failures;
pub(super) mod free_slots;
mod giving_way;
pub(super) mod grants;
mod leases;
mod member_selectors;
pub(super) mod memory;
mod moved_cooldowns;
mod namespaces;
mod owner_bans;
mod pool_choice;
pub(super) mod proxies;
pub mod proxy_snapshot;
mod request_counts;
pub(super) mod resync;
mod retry_time;
pub(super) mod rotation;
pub mod session_choice;
mod session_records;
mod site_states;
mod sites;
mod waiters;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::DerefMut;
use std::sync::Arc;
use std::time::Duration;

use crate::allocator::index::lease_index::LeaseIndex;
use crate::allocator::index::proxy_index::ProxyIndex;
use crate::allocator::index::recent_denials::RecentDenials;
use crate::allocator::index::wait_queue::{Position, QueueKey, WaitQueue};
use crate::allocator::limits::ban_history::{BanHistory, BanTimes};
use crate::allocator::limits::ban_record::BanKey;
use crate::allocator::limits::closed_pools::ClosedPools;
use crate::allocator::limits::cooldowns::CooldownKey;
use crate::allocator::limits::exchanges::Exchanges;
use crate::allocator::limits::host_records::HostRecords;
use crate::allocator::limits::quotas::{LeaseLimits, Quotas};
use crate::allocator::limits::recent_requests::RecentRequests;
use crate::allocator::limits::report_limit::ReportLimit;
use crate::allocator::limits::sessions::Sessions;
use crate::allocator::limits::sites::Sites;
use crate::allocator::model::lease::LeaseKey;
use crate::allocator::model::new_members::NewMembers;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::token_floors::TokenFloors;

/// The number of proxies after which long work releases the lock for a moment.
const PROXIES_PER_LOCK: usize = 64;

/// Everything that the allocator knows. Each module of the engine adds the methods for one subject.
#[derive(Debug, Default)]
pub(crate) struct State {
    proxies: ProxyIndex,
    leases: LeaseIndex,
    quotas: Quotas,
    waiting: WaitQueue,
    /// The waiting leases for which there may be a free slot: the next one of each queue, in the order in which they
    /// are tried.
    untried: BTreeMap<waiters::ServingOrder, QueueKey>,
    /// Leases that have joined the queue in the present change.
    arrived: Vec<Position>,
    recent_denials: RecentDenials,
    sessions: Sessions,
    /// The `vendor_session` with which the new sessions of each namespace begin.
    first_vendor_sessions: HashMap<Arc<str>, i64>,
    sites: Sites,
    closed_pools: ClosedPools,
    host_records: HostRecords,
    recent_requests: RecentRequests,
    /// The pools whose budget each namespace has spent.
    spent_budgets: HashMap<Arc<str>, Vec<PoolKey>>,
    /// The monotonic time at which the next day of the budgets begins.
    next_budgets_at: Duration,
    exchanges: Exchanges,
    ban_history: BanHistory,
    report_limit: ReportLimit,
    /// `replaceBanned.trustedNamespaces` of the pools that have any.
    trusted_namespaces: HashMap<PoolKey, Vec<String>>,
    new_members: HashMap<PoolKey, NewMembers>,
    /// Cooldowns that were read at start, and are not yet counted in `report_limit`. They stay here until the pools of
    /// their exits are known.
    uncounted: Vec<CooldownKey>,
    /// Number of writes of each `ProxyCooldown` that have not finished.
    pending_cooldowns: HashMap<CooldownKey, usize>,
    /// Cooldowns whose end a user has changed, so that their objects must be read again. Each has the number of writes
    /// of its object that have finished.
    moved_cooldowns: HashMap<CooldownKey, u64>,
    /// When the next lease may be granted for a target whose new leases are spaced out.
    next_paced_grant: Option<Duration>,
    /// Monotonic time of the present change.
    now: Duration,
    /// Whether the server has just started, and has not yet observed all proxies and pools.
    is_restoring: bool,
    /// The numbers above which new fencing tokens (the serial numbers of a proxy's leases) begin.
    token_floors: TokenFloors,
    work: ControllerWork,
}

/// Work for the controllers.
#[derive(Debug, Default)]
struct ControllerWork {
    /// Proxies whose stored limits and last token must be read again, because a write has failed.
    resync_proxies: BTreeSet<ProxyId>,
    /// Leases that must be read again.
    resync_leases: BTreeSet<LeaseKey>,
    /// Waiting leases for which a slot is reserved, oldest first.
    bindings: VecDeque<LeaseKey>,
    /// Uids of proxies whose `ProxyEndpoint` may be outdated; `true` if it must be written at once.
    endpoints: BTreeMap<Arc<str>, bool>,
    /// Whether to notify the controller of `endpoints`.
    notify_endpoints: bool,
    /// Proxies whose leases may have outdated conditions.
    conditions: BTreeSet<ProxyId>,
    /// `ProxyCooldown` objects that have ended, or whose last write may have failed.
    cooldowns: BTreeSet<CooldownKey>,
    /// Records of bans whose last write may have failed.
    bans: BTreeSet<BanKey>,
    /// Proxies whose Secret is unread, and for which a request waits.
    secrets: BTreeSet<ProxyId>,
}

/// The result depends on a pending write, or on the read of a Secret. Try again when that has finished.
#[derive(Debug)]
pub(crate) struct WritePending;

/// The locked state, for work that reads all proxies of a pool.
pub(crate) trait LockedState: DerefMut<Target = State> {
    /// Lets others use the state for a moment.
    fn pause(&mut self);
}

impl State {
    pub(crate) fn new(limits: LeaseLimits) -> Self {
        Self {
            quotas: Quotas::new(limits),
            ban_history: BanHistory::new(limits),
            ..Self::default()
        }
    }

    pub(crate) fn ban_times(&self) -> BanTimes {
        self.ban_history.times
    }

    pub(crate) fn set_ban_times(&mut self, times: BanTimes) {
        self.ban_history.times = times;
        self.sites.patience = Some(times.patience);
    }

    pub(crate) fn proxies(&self) -> &ProxyIndex {
        &self.proxies
    }

    pub(crate) fn leases(&self) -> &LeaseIndex {
        &self.leases
    }

    pub(crate) fn waiting(&self) -> &WaitQueue {
        &self.waiting
    }

    pub(crate) fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub(crate) fn sites(&self) -> &Sites {
        &self.sites
    }

    pub(crate) fn sites_mut(&mut self) -> &mut Sites {
        &mut self.sites
    }

    pub(crate) fn has_resync_work(&self) -> bool {
        !self.work.resync_proxies.is_empty() || !self.work.resync_leases.is_empty()
    }

    pub(crate) fn has_binding_work(&self) -> bool {
        !self.work.bindings.is_empty() || self.has_untried_waiters()
    }

    pub(crate) fn has_endpoint_work(&self) -> bool {
        self.work.notify_endpoints
    }

    pub(crate) fn has_condition_work(&self) -> bool {
        !self.work.conditions.is_empty()
    }

    pub(crate) fn has_secret_work(&self) -> bool {
        !self.work.secrets.is_empty()
    }

    pub(crate) fn has_cooldown_work(&self) -> bool {
        // Objects that are being written must wait. Otherwise the controller would wake itself without end.
        let mut outdated = self.work.cooldowns.iter();
        let has_outdated_object = outdated.any(|key| !self.pending_cooldowns.contains_key(key));
        let has_changed_ban =
            self.ban_history.has_changed() || self.proxies.bad_exits().has_changed();
        has_outdated_object || has_changed_ban || !self.work.bans.is_empty()
    }
}
