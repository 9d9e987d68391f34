//! Keeps account of the *allowances*, which limit how many instances may be created or replaced. An
//! allowance is shared by a *fleet*: the members of a pool, or the proxies of a namespace that are in
//! no pool. An action whose allowance is used up is *withheld*. [`allowance`] has the rules.
//!
//! This module reserves allowances, and records the recent creates, replacements and losses that the
//! objects do not show. The records are only in memory. After a restart, one more replacement per
//! fleet may begin. [`creates`] counts the creates for `createsPerHour`.
//!
//! A replacement is in `AllowanceState::replacing` from `try_reserve` until `confirm_replacement`.
//! [`waking`] chooses the members that ask again after their pool has changed.

mod creates;
mod waking;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};
use parking_lot::Mutex;
use runtime_kit::Clock;

use self::creates::RecentCreates;
use self::waking::PoolSettings;
use super::allowance::{self, Allowance, Fleet, FleetMember, Withheld};
use super::early_ends::{EarlyEnds, Recipe};
use super::failed_boots;
use super::failed_creates::{CreateFailure, FailedCreates, Place};
use crate::instance_facts;

/// How long a reserved replacement counts if the object never shows it.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a member that has lost its machine leaves its pool to take back a paid one instead.
const TIME_FOR_SPARE: Duration = Duration::from_secs(30);

/// The largest fleet whose members are counted anew for each request for an allowance. In a larger
/// fleet that would take too long, so a denial is reused for [`DENIAL_LASTS`].
const SMALL_FLEET: usize = 100;
/// How long a large fleet reuses the result that an allowance is used up, unless its pool changes.
const DENIAL_LASTS: Duration = Duration::from_secs(1);
/// The reasons of the condition `Withheld` that depend on the state of the other members.
const BECAUSE_OF_OTHERS: [&str; 3] = [
    c::REASON_DISRUPTION_BUDGET,
    c::REASON_REMEDIATION_PAUSED,
    c::REASON_MASS_EXTERNAL_DELETION,
];

/// The allowances of all fleets.
pub(crate) struct Allowances {
    proxies: Store<Proxy>,
    pools: Store<ProxyPool>,
    states: Mutex<HashMap<FleetKey, AllowanceState>>,
    /// When this process began to act.
    took_over: OnceLock<Timestamp>,
}

/// Which proxies share an allowance: the members of a pool, or all proxies of a namespace that are in
/// no pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct FleetKey {
    namespace: Option<String>,
    /// The UID of the pool.
    pool: Option<String>,
}

/// The recent events of a fleet, by the UID of the proxy. Times are monotonic.
#[derive(Debug, Default)]
struct AllowanceState {
    /// Reserved replacements that the objects do not show yet.
    replacing: BTreeMap<String, Duration>,
    /// Instances that something other than the operator has deleted.
    lost: BTreeMap<String, Loss>,
    /// Until when each of these machines may recover, because it has failed together with many.
    recovering: BTreeMap<String, Duration>,
    creates: RecentCreates,
    /// The recent failed creates, by the place where they failed.
    failed: HashMap<Place, FailedCreates>,
    /// The instances that have ended before they passed a probe.
    early_ends: HashMap<Recipe, EarlyEnds>,
    /// Since when each of these members waits for its pool to take back a surplus one.
    awaiting_spare: BTreeMap<String, Duration>,
    /// The last denial of each allowance in a large fleet.
    denials: Vec<FleetDenial>,
    /// The settings that the pool had when all its waiting members were last woken.
    woken_for: Option<PoolSettings>,
}

/// When an instance was found to be lost.
#[derive(Debug)]
struct Loss {
    monotonic: Duration,
    /// It is compared with [`names::ANNOTATION_RESUME`].
    wall: Timestamp,
}

/// An allowance that was denied because of the other members of a large fleet.
#[derive(Debug)]
struct FleetDenial {
    allowance: Allowance,
    at: Duration,
    /// The resourceVersion of the pool.
    pool_version: Option<String>,
    withheld: Withheld,
}

impl Allowances {
    pub(crate) fn new(proxies: Store<Proxy>, pools: Store<ProxyPool>) -> Self {
        Self {
            proxies,
            pools,
            states: Mutex::default(),
            took_over: OnceLock::new(),
        }
    }

    /// Counts the creates of earlier processes, as far as the objects show them. Only the first call has an effect, and it
    /// has to come before this process acts.
    pub(crate) fn take_over(&self, clock: &dyn Clock) {
        self.took_over.get_or_init(|| {
            let proxies = self.proxies.state();
            for member in proxies
                .iter()
                .filter(|it| it.is_managed() && it.pool().is_some())
            {
                self.edit(member, |state, _| state.creates.inherit(member, clock));
            }
            clock.now()
        });
    }

    /// Reserves room in an allowance, so that no other proxy can get the same room. `cloud_init_failed`
    /// says whether cloud-init failed on the instance that would be replaced.
    ///
    /// # Errors
    /// The allowance is used up.
    pub(crate) fn try_reserve(
        &self,
        proxy: &Proxy,
        allowance: Allowance,
        cloud_init_failed: bool,
        clock: &dyn Clock,
    ) -> Result<(), Withheld> {
        let key = FleetKey::of(proxy);
        let pool = self.pool_of(proxy);
        let resumed_at = last_resume(proxy, pool.as_deref());
        let uid = proxy.uid().unwrap_or_default();
        let elapsed = clock.elapsed();

        // The lock is held from the checks to the reservation.
        let mut states = self.states.lock();
        let state = states.entry(key.clone()).or_default();
        state.remove_expired(elapsed);
        let pool = pool.as_deref();
        // A machine that has served is replaced as ever. Otherwise a bad update would let the old members die out.
        if let Some(pool) = pool
            && !instance_facts::may_have_served(proxy)
            && let Err(stopped) = allowance::check_pool_buys(pool)
            && !(allowance == Allowance::Create && failed_boots::is_trial(proxy, &self.proxies))
        {
            return Err(stopped);
        }
        match allowance {
            Allowance::Replace => {
                self.check_fleet(state, &key, pool, allowance, elapsed, |fleet, state| {
                    allowance::check_disruption(fleet, &uid, &state.reserved_replacements())
                })?;
                state.replacing.insert(uid, elapsed);
            },
            Allowance::Remediate => {
                let status = proxy.status.as_ref();
                let failures = status.map_or(&[][..], |status| status.instance_failures.as_slice());
                if cloud_init_failed {
                    let generation = proxy.metadata.generation;
                    allowance::check_cloud_init(failures, generation, resumed_at)?;
                }
                let now = clock.now();
                if let Some(at) = resumed_at.filter(|at| self.ends_pause(proxy, *at, now)) {
                    allowance::check_resumed_remediation(proxy, failures, at, now)?;
                } else {
                    let check = |fleet: &Fleet, state: &AllowanceState| {
                        let in_flight = state.reserved_replacements();
                        allowance::check_remediation(fleet, &uid, &in_flight, failures, now)
                    };
                    self.check_fleet(state, &key, pool, allowance, elapsed, check)
                        .inspect_err(|withheld| state.record_pause(proxy, withheld, elapsed))?;
                    let until = state.recovering.get(&uid).copied().unwrap_or_default();
                    allowance::check_time_to_follow(until.saturating_sub(elapsed))?;
                }
                state.replacing.insert(uid, elapsed);
            },
            Allowance::Create => {
                state.creates.record_none_found(&uid);
                if FleetMember::new(proxy, resumed_at).lost {
                    self.check_fleet(state, &key, pool, allowance, elapsed, |fleet, state| {
                        allowance::check_recreation(fleet, &self.recreated(state, pool))
                    })?;
                }
                let limits = pool.and_then(|pool| pool.spec.limits.as_ref());
                if let Some(limit) = limits.and_then(|limits| limits.creates_per_hour) {
                    let ages = state.creates.ages(&uid, elapsed);
                    allowance::check_create_limit(&key.without_members(pool), limit, &ages)?;
                }
                // These come after the limits, because they record the try.
                if let Some(ends) = state.early_ends.get_mut(&Recipe::of(proxy, resumed_at)) {
                    ends.begin_create(&uid, elapsed)?;
                }
                if let Some(failed) = state.failed.get_mut(&Place::of(proxy)) {
                    failed.begin_create(&uid, elapsed)?;
                }
                state.begin_wait_for_spare(proxy, pool, elapsed);
                state.check_wait_for_spare(&uid, elapsed)?;
                state.creates.reserve(uid, elapsed);
            },
        }
        Ok(())
    }

    /// Whether a `kubectl px resume` lets this proxy replace its instance although many fail. Up to 0.7.0 it had no such
    /// effect, and an upgrade must replace nothing. So an instance of those releases needs a resume since this process began.
    fn ends_pause(&self, proxy: &Proxy, resumed_at: Timestamp, now: Timestamp) -> bool {
        let is_news = self.took_over.get().is_some_and(|at| *at <= resumed_at);
        (is_news || proxy.boot().is_some())
            && allowance::is_remediation_resumed(proxy, resumed_at, now)
    }

    /// Runs a check that needs all members. A large fleet that has just been denied this allowance
    /// gets the same answer again.
    fn check_fleet(
        &self,
        state: &mut AllowanceState,
        key: &FleetKey,
        pool: Option<&ProxyPool>,
        allowance: Allowance,
        elapsed: Duration,
        check: impl FnOnce(&Fleet, &AllowanceState) -> Result<(), Withheld>,
    ) -> Result<(), Withheld> {
        let pool_version = pool.and_then(ResourceExt::resource_version);
        let applies = |last: &FleetDenial| {
            last.pool_version == pool_version && elapsed < last.at + DENIAL_LASTS
        };
        state.denials.retain(applies);
        if let Some(last) = state
            .denials
            .iter()
            .find(|last| last.allowance == allowance)
        {
            return Err(last.withheld.clone());
        }
        let fleet = self.fleet(key, pool);
        let result = check(&fleet, state);
        if let Err(withheld) = &result
            && fleet.members.len() > SMALL_FLEET
            && BECAUSE_OF_OTHERS.contains(&withheld.reason)
        {
            state.denials.push(FleetDenial {
                allowance,
                at: elapsed,
                pool_version,
                withheld: withheld.clone(),
            });
        }
        result
    }

    /// Ends the reservation of a replacement. The status of the Proxy shows the replacement by now,
    /// so it counts without a reservation.
    pub(crate) fn confirm_replacement(&self, proxy: &Proxy) {
        self.edit(proxy, |state, uid| {
            state.replacing.remove(&uid);
        });
    }

    /// Records that the requested instance exists.
    pub(crate) fn record_created(&self, proxy: &Proxy) {
        self.edit(proxy, |state, uid| {
            if let Some(failed) = state.failed.get_mut(&Place::of(proxy)) {
                failed.record_found(&uid);
            }
            state.creates.record_created(uid);
        });
    }

    /// Records that a new instance runs.
    pub(crate) fn record_running(&self, proxy: &Proxy) {
        self.edit(proxy, |state, _| {
            if let Some(failed) = state.failed.get_mut(&Place::of(proxy)) {
                failed.record_running();
            }
        });
    }

    /// Records a failed create. Releases its reservation if there is no instance.
    pub(crate) fn record_create_failure(
        &self,
        proxy: &Proxy,
        failure: CreateFailure,
        elapsed: Duration,
    ) {
        self.edit(proxy, |state, uid| {
            let failed = state.failed.entry(Place::of(proxy)).or_default();
            let has_earlier_unanswered = failed.is_unanswered(&uid);
            failed.record(&uid, failure, elapsed);
            if has_earlier_unanswered || failure == CreateFailure::NoResponse {
                // The create may have made an instance, so it keeps counting against `createsPerHour`.
                return;
            }
            let was_reserved = state.creates.release(&uid);
            // If no create is reserved, the provider has refused one that it had accepted.
            if !was_reserved && failure == CreateFailure::Refused {
                state.creates.forget_last_created(&uid);
            }
        });
    }

    /// Records that an instance has ended before it passed a probe. One from before `kubectl px resume` does not count.
    pub(crate) fn record_early_end(&self, proxy: &Proxy, clock: &dyn Clock) {
        let resumed_at = last_resume(proxy, self.pool_of(proxy).as_deref());
        // `boot.since` has whole seconds, and a resume lets instances be bought within the same one.
        let lifetime = proxy
            .boot()
            .map(|boot| boot.since.0 + Duration::from_secs(1)..=clock.now());
        if lifetime
            .zip(resumed_at)
            .is_some_and(|(lifetime, at)| lifetime.contains(&at))
        {
            return;
        }
        self.edit(proxy, |state, uid| {
            let ends = state.early_ends.entry(Recipe::of(proxy, resumed_at));
            ends.or_default().record(&uid, clock.elapsed());
        });
    }

    /// Forgets the instances that have ended early, because one like them has passed its first probe.
    pub(crate) fn record_first_probe(&self, proxy: &Proxy) {
        let resumed_at = last_resume(proxy, self.pool_of(proxy).as_deref());
        self.edit(proxy, |state, _| {
            state.early_ends.remove(&Recipe::of(proxy, resumed_at));
        });
    }

    /// Releases the reservation of a create, because the Proxy is deleted and has no instance.
    pub(crate) fn cancel_create(&self, proxy: &Proxy) {
        self.edit(proxy, |state, uid| {
            state.creates.release(&uid);
        });
    }

    /// Records that the instance is gone, before the status shows it. Afterwards the pool may already have taken its spare
    /// back, and not have deleted this member yet.
    pub(crate) fn record_gone(&self, proxy: &Proxy, elapsed: Duration) {
        let pool = self.pool_of(proxy);
        self.edit(proxy, |state, _| {
            state.begin_wait_for_spare(proxy, pool.as_deref(), elapsed);
        });
    }

    /// Records that something other than the operator deleted the instance.
    pub(crate) fn record_lost(&self, proxy: &Proxy, clock: &dyn Clock) {
        let loss = Loss {
            monotonic: clock.elapsed(),
            wall: clock.now(),
        };
        self.edit(proxy, |state, uid| {
            state.lost.insert(uid, loss);
        });
    }

    /// Calls `change` with the state of this proxy's fleet and with the proxy's UID.
    fn edit(&self, proxy: &Proxy, change: impl FnOnce(&mut AllowanceState, String)) {
        let mut states = self.states.lock();
        let state = states.entry(FleetKey::of(proxy)).or_default();
        change(state, proxy.uid().unwrap_or_default());
    }

    /// Collects the members of a fleet from the cache.
    fn fleet(&self, key: &FleetKey, pool: Option<&ProxyPool>) -> Fleet {
        let proxies = self.proxies.state();
        let members = proxies
            .iter()
            .filter(|peer| peer.is_managed() && peer.metadata.deletion_timestamp.is_none())
            .filter(|peer| FleetKey::of(peer) == *key)
            .map(|peer| FleetMember::new(peer, last_resume(peer, pool)))
            .collect();
        Fleet {
            members,
            ..key.without_members(pool)
        }
    }

    /// The proxies that lost an instance and have a new one. Losses before the last `kubectl px
    /// resume` do not count.
    fn recreated(&self, state: &AllowanceState, pool: Option<&ProxyPool>) -> Vec<String> {
        let proxies = self.proxies.state();
        let resumed: HashMap<_, _> = proxies
            .iter()
            .filter_map(|proxy| Some((proxy.metadata.uid.as_deref()?, last_resume(proxy, pool)?)))
            .collect();
        let is_acknowledged =
            |uid: &str, at: Timestamp| resumed.get(uid).is_some_and(|until| at <= *until);
        state
            .lost
            .iter()
            .filter(|(uid, loss)| !is_acknowledged(uid, loss.wall))
            .map(|(uid, _)| uid.clone())
            .collect()
    }

    fn pool_of(&self, proxy: &Proxy) -> Option<Arc<ProxyPool>> {
        let pool = ObjectRef::new(&proxy.pool()?.name);
        self.pools.get(&pool.within(&proxy.namespace()?))
    }
}

impl FleetKey {
    fn of(proxy: &Proxy) -> Self {
        Self {
            namespace: proxy.namespace(),
            pool: proxy.pool().map(|pool| pool.uid.clone()),
        }
    }

    /// The fleet with only its name, for a check that does not need the members.
    fn without_members(&self, pool: Option<&ProxyPool>) -> Fleet {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        let name = match pool {
            Some(pool) => format!("pool {}", pool.name_any()),
            None => format!("namespace {namespace}"),
        };
        let members = Vec::new();
        Fleet { name, members }
    }
}

impl AllowanceState {
    fn remove_expired(&mut self, elapsed: Duration) {
        let within = |at: Duration, window: Duration| elapsed.saturating_sub(at) < window;
        self.replacing
            .retain(|_, at| within(*at, RESERVATION_TIMEOUT));
        self.lost
            .retain(|_, loss| within(loss.monotonic, allowance::LOSS_WINDOW));
        self.recovering.retain(|_, until| elapsed < *until);
        self.creates.remove_expired(elapsed);
        self.early_ends.retain(|_, ends| !ends.is_expired(elapsed));
        self.awaiting_spare
            .retain(|_, at| within(*at, allowance::CREATES_WINDOW));
        self.failed
            .retain(|_, failed| failed.remove_expired(elapsed));
    }

    /// If a machine that has served is kept because many fail, gives it its timeout again from now.
    fn record_pause(&mut self, proxy: &Proxy, withheld: &Withheld, elapsed: Duration) {
        if withheld.reason == c::REASON_REMEDIATION_PAUSED && instance_facts::may_have_served(proxy)
        {
            let timeout = Duration::from_secs(proxy.spec.unhealthy_timeout_seconds.into());
            let uid = proxy.uid().unwrap_or_default();
            self.recovering.insert(uid, elapsed + timeout);
        }
    }

    /// The UIDs of the proxies whose replacement the objects do not show yet.
    fn reserved_replacements(&self) -> Vec<String> {
        self.replacing.keys().cloned().collect()
    }

    /// Begins a wait if this member has lost its machine while its pool keeps paid ones. A new member needs none, because
    /// the pool takes those back before it creates one.
    fn begin_wait_for_spare(
        &mut self,
        member: &Proxy,
        pool: Option<&ProxyPool>,
        elapsed: Duration,
    ) {
        let keeps_paid_machines = pool.is_some_and(|pool| {
            let surplus = pool.status.as_ref().and_then(|it| it.surplus_replicas);
            pool.uses_paid_time() && surplus.is_some()
        });
        if keeps_paid_machines && instance_facts::has_had_instance(member) {
            let uid = member.uid().unwrap_or_default();
            self.awaiting_spare.entry(uid).or_insert(elapsed);
        }
    }

    /// Withholds the create of a waiting member for [`TIME_FOR_SPARE`]. A pool that has a spare deletes the member by then.
    fn check_wait_for_spare(&mut self, uid: &str, elapsed: Duration) -> Result<(), Withheld> {
        let Some(&since) = self.awaiting_spare.get(uid) else {
            return Ok(());
        };
        let wait = (since + TIME_FOR_SPARE).saturating_sub(elapsed);
        if wait.is_zero() {
            self.awaiting_spare.remove(uid);
            return Ok(());
        }
        Err(Withheld {
            reason: c::REASON_AWAITING_SPARE,
            message: "the pool may take back a surplus member whose machine is paid for; otherwise another instance is \
                      created in a moment"
                .into(),
            retry_after: Some(wait),
        })
    }
}

/// The time of the last `kubectl px resume` for the proxy or its pool.
fn last_resume(proxy: &Proxy, pool: Option<&ProxyPool>) -> Option<Timestamp> {
    let read = |annotations: &BTreeMap<String, String>| {
        annotations.get(names::ANNOTATION_RESUME)?.parse().ok()
    };
    let of_pool = pool.and_then(|pool| read(pool.annotations()));
    read(proxy.annotations()).max(of_pool)
}

#[cfg(test)]
#[path = "allowance_state_tests.rs"]
mod tests;
