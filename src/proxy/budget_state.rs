//! Keeps account of the *budgets*, which limit how many instances may be created or replaced. A
//! budget is shared by a *fleet*: the members of a pool, or the proxies of a namespace that are in
//! no pool. An action whose budget is used up is *withheld*. [`budget`] has the rules.
//!
//! This module reserves budgets, and records the recent creates, replacements and losses that the
//! objects do not show. The records are only in memory. After a restart, one more replacement per
//! fleet may begin, and `createsPerHour` counts from zero.
//!
//! A create counts against `createsPerHour` while it is in `BudgetState::creating` or `created`:
//!
//! | event | method | effect |
//! |---|---|---|
//! | it is about to be sent | `try_reserve` | enters `creating` |
//! | its instance is known | `record_created` | moves to `created` |
//! | it has certainly made no instance | `record_create_failure` | leaves `creating`, or else `created` |
//! | its Proxy is deleted without an instance | `cancel_create` | leaves `creating` |
//!
//! A replacement is in `BudgetState::replacing` from `try_reserve` until `confirm_replacement`.
//! [`waking`] chooses the members that ask again after their pool has changed.

mod waking;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};
use parking_lot::Mutex;
use runtime_kit::Clock;

use self::waking::PoolSettings;
pub use self::waking::withheld_members;
use super::budget::{self, Budget, Fleet, FleetMember, Withheld};
use super::failed_creates::{CreateFailure, FailedCreates, Place};

/// How long a reserved replacement counts if the object never shows it.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest fleet whose members are counted anew for each request for a budget. In a larger
/// fleet that would take too long, so a denial is reused for [`DENIAL_LASTS`].
const SMALL_FLEET: usize = 100;
/// How long a large fleet reuses the result that a budget is used up, unless its pool changes.
const DENIAL_LASTS: Duration = Duration::from_secs(1);
/// The reasons of the condition `Withheld` that depend on the state of the other members.
const BECAUSE_OF_OTHERS: [&str; 3] = [
    c::REASON_DISRUPTION_BUDGET,
    c::REASON_REMEDIATION_PAUSED,
    c::REASON_MASS_EXTERNAL_DELETION,
];

/// The budgets of all fleets.
pub(super) struct Budgets {
    proxies: Store<Proxy>,
    pools: Store<ProxyPool>,
    states: Mutex<HashMap<FleetKey, BudgetState>>,
}

/// Which proxies share a budget: the members of a pool, or all proxies of a namespace that are in
/// no pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct FleetKey {
    namespace: Option<String>,
    /// The UID of the pool.
    pool: Option<String>,
}

/// The recent events of a fleet, by the UID of the proxy. Times are monotonic.
#[derive(Debug, Default)]
struct BudgetState {
    /// Reserved replacements that the objects do not show yet.
    replacing: BTreeMap<String, Duration>,
    /// Instances that something other than the operator has deleted.
    lost: BTreeMap<String, Loss>,
    /// Reserved creates whose instance is not known yet.
    creating: BTreeMap<String, Duration>,
    /// The creates whose instance is known.
    created: Vec<SuccessfulCreate>,
    /// The recent failed creates, by the place where they failed.
    failed: HashMap<Place, FailedCreates>,
    /// The last denial of each budget in a large fleet.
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

#[derive(Debug)]
struct SuccessfulCreate {
    reserved_at: Duration,
    proxy_uid: String,
}

/// A budget that was denied because of the other members of a large fleet.
#[derive(Debug)]
struct FleetDenial {
    budget: Budget,
    at: Duration,
    /// The resourceVersion of the pool.
    pool_version: Option<String>,
    withheld: Withheld,
}

impl Budgets {
    pub(super) fn new(proxies: Store<Proxy>, pools: Store<ProxyPool>) -> Self {
        Self {
            proxies,
            pools,
            states: Mutex::default(),
        }
    }

    /// Reserves room in a budget, so that no other proxy can get the same room. `cloud_init_failed`
    /// says whether cloud-init failed on the instance that would be replaced.
    ///
    /// # Errors
    /// The budget is used up.
    pub(super) fn try_reserve(
        &self,
        proxy: &Proxy,
        budget: Budget,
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
        match budget {
            Budget::Replace => {
                self.check_fleet(state, &key, pool, budget, elapsed, |fleet, state| {
                    budget::check_disruption(fleet, &uid, &state.reserved_replacements())
                })?;
                state.replacing.insert(uid, elapsed);
            },
            Budget::Remediate => {
                let status = proxy.status.as_ref();
                let failures = status.map_or(&[][..], |status| status.instance_failures.as_slice());
                if cloud_init_failed {
                    let generation = proxy.metadata.generation;
                    budget::check_cloud_init(failures, generation, resumed_at)?;
                }
                self.check_fleet(state, &key, pool, budget, elapsed, |fleet, state| {
                    let in_flight = state.reserved_replacements();
                    budget::check_remediation(fleet, &uid, &in_flight, failures, clock.now())
                })?;
                state.replacing.insert(uid, elapsed);
            },
            Budget::Create => {
                if FleetMember::new(proxy, resumed_at).lost {
                    self.check_fleet(state, &key, pool, budget, elapsed, |fleet, state| {
                        budget::check_recreation(fleet, &self.recreated(state, pool))
                    })?;
                }
                let limits = pool.and_then(|pool| pool.spec.limits.as_ref());
                if let Some(limit) = limits.and_then(|limits| limits.creates_per_hour) {
                    let ages = state.ages_of_creates(&uid, elapsed);
                    budget::check_create_limit(&key.without_members(pool), limit, &ages)?;
                }
                // This comes last, because it records the try.
                if let Some(failed) = state.failed.get_mut(&Place::of(proxy)) {
                    failed.begin_create(&uid, elapsed)?;
                }
                state.creating.insert(uid, elapsed);
            },
        }
        Ok(())
    }

    /// Runs a check that needs all members. A large fleet that has just been denied this budget
    /// gets the same answer again.
    fn check_fleet(
        &self,
        state: &mut BudgetState,
        key: &FleetKey,
        pool: Option<&ProxyPool>,
        budget: Budget,
        elapsed: Duration,
        check: impl FnOnce(&Fleet, &BudgetState) -> Result<(), Withheld>,
    ) -> Result<(), Withheld> {
        let pool_version = pool.and_then(ResourceExt::resource_version);
        let applies = |last: &FleetDenial| {
            last.pool_version == pool_version && elapsed < last.at + DENIAL_LASTS
        };
        state.denials.retain(applies);
        if let Some(last) = state.denials.iter().find(|last| last.budget == budget) {
            return Err(last.withheld.clone());
        }
        let fleet = self.fleet(key, pool);
        let result = check(&fleet, state);
        if let Err(withheld) = &result
            && fleet.members.len() > SMALL_FLEET
            && BECAUSE_OF_OTHERS.contains(&withheld.reason)
        {
            state.denials.push(FleetDenial {
                budget,
                at: elapsed,
                pool_version,
                withheld: withheld.clone(),
            });
        }
        result
    }

    /// Ends the reservation of a replacement. The status of the Proxy shows the replacement by now,
    /// so it counts without a reservation.
    pub(super) fn confirm_replacement(&self, proxy: &Proxy) {
        self.edit(proxy, |state, uid| {
            state.replacing.remove(&uid);
        });
    }

    /// Records that the requested instance exists.
    pub(super) fn record_created(&self, proxy: &Proxy) {
        self.edit(proxy, |state, uid| {
            if let Some(failed) = state.failed.get_mut(&Place::of(proxy)) {
                failed.record_found(&uid);
            }
            let reservation = state.creating.remove(&uid);
            if let Some(reserved_at) = reservation {
                state.created.push(SuccessfulCreate {
                    reserved_at,
                    proxy_uid: uid,
                });
            }
        });
    }

    /// Records that a new instance runs.
    pub(super) fn record_running(&self, proxy: &Proxy) {
        self.edit(proxy, |state, _| {
            if let Some(failed) = state.failed.get_mut(&Place::of(proxy)) {
                failed.record_running();
            }
        });
    }

    /// Records a failed create. Releases its reservation if there is no instance.
    pub(super) fn record_create_failure(
        &self,
        proxy: &Proxy,
        failure: CreateFailure,
        elapsed: Duration,
    ) {
        self.edit(proxy, |state, uid| {
            let failed = state.failed.entry(Place::of(proxy)).or_default();
            let has_earlier_unanswered = failed.is_unanswered(&uid);
            failed.record(&uid, failure, elapsed);
            let may_have_made_instance = has_earlier_unanswered
                || matches!(failure, CreateFailure::NoResponse | CreateFailure::NeverRan);
            if may_have_made_instance {
                // The create keeps counting against `createsPerHour`.
                return;
            }
            let was_reserved = state.creating.remove(&uid).is_some();
            // If no create is reserved, the provider has refused one that it had accepted.
            if !was_reserved
                && failure == CreateFailure::Refused
                && let Some(last) = state.created.iter().rposition(|it| it.proxy_uid == uid)
            {
                state.created.remove(last);
            }
        });
    }

    /// Releases the reservation of a create, because the Proxy is deleted and has no instance.
    pub(super) fn cancel_create(&self, proxy: &Proxy) {
        self.edit(proxy, |state, uid| {
            state.creating.remove(&uid);
        });
    }

    /// Records that something other than the operator deleted the instance.
    pub(super) fn record_lost(&self, proxy: &Proxy, clock: &dyn Clock) {
        let loss = Loss {
            monotonic: clock.elapsed(),
            wall: clock.now(),
        };
        self.edit(proxy, |state, uid| {
            state.lost.insert(uid, loss);
        });
    }

    /// Calls `change` with the state of this proxy's fleet and with the proxy's UID.
    fn edit(&self, proxy: &Proxy, change: impl FnOnce(&mut BudgetState, String)) {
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
    fn recreated(&self, state: &BudgetState, pool: Option<&ProxyPool>) -> Vec<String> {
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

impl BudgetState {
    fn remove_expired(&mut self, elapsed: Duration) {
        let within = |at: Duration, window: Duration| elapsed.saturating_sub(at) < window;
        self.replacing
            .retain(|_, at| within(*at, RESERVATION_TIMEOUT));
        self.lost
            .retain(|_, loss| within(loss.monotonic, budget::LOSS_WINDOW));
        self.creating
            .retain(|_, at| within(*at, budget::CREATES_WINDOW));
        // Checking all entries of `created` each time would take too long. They are roughly in the
        // order of their times, so the list is cleaned only when its first entry has expired.
        let is_recent =
            |create: &SuccessfulCreate| within(create.reserved_at, budget::CREATES_WINDOW);
        if self.created.first().is_some_and(|first| !is_recent(first)) {
            self.created.retain(is_recent);
        }
        self.failed
            .retain(|_, failed| failed.remove_expired(elapsed));
    }

    /// The UIDs of the proxies whose replacement the objects do not show yet.
    fn reserved_replacements(&self) -> Vec<String> {
        self.replacing.keys().cloned().collect()
    }

    /// The ages of the creates that count against the limit when this Proxy asks for one.
    fn ages_of_creates(&self, uid: &str, elapsed: Duration) -> Vec<Duration> {
        let created = self.created.iter().map(|create| create.reserved_at);
        // A repeated create has the same instance name, so it makes no second instance.
        let reserved = self
            .creating
            .iter()
            .filter(|(by, _)| *by != uid)
            .map(|(_, at)| *at);
        let ages = created.chain(reserved).map(|at| elapsed.saturating_sub(at));
        ages.filter(|age| *age < budget::CREATES_WINDOW).collect()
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
#[path = "budget_state_tests.rs"]
mod tests;
