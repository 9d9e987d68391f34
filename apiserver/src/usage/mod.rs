//! The daily sums of requests, bytes and cost, and the budgets that they are compared with.
//!
//! The leader counts in memory, so no request waits for the store. [`storage`] writes the sums that have changed.
//!
//! Requests are reported for a *binding*, which is one assignment of a proxy to a lease. A holder that names itself
//! as a *sender* reports running totals, and the [`ledger`] turns those into their growth. They come in through
//! [`Usage::add_totals`]. All other holders report only their new requests, which come in through [`Usage::add`].
//!
//! Each leasing namespace has a pool's whole `budgetPerDay` for itself. The allocator withholds the proxies, and
//! [`Usage::enforce_budgets`] tells it which budgets are spent.

mod day;
mod ended_namespaces;
mod ledger;
mod metrics;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::Store;
use crawl_api::lease_report::RequestCounts;
use crawl_api::proxy_metrics::RequestTotals;
use crawl_api::usage::{KEPT_DAYS, Money, UsageTotals, day_of, first_day};
use jiff::Timestamp;
use jiff::civil::Date;
use parking_lot::{Mutex, MutexGuard};
use prometheus::Registry;
use runtime_kit::clock::Clock;

use self::day::DaySums;
pub(crate) use self::ended_namespaces::name_if_deleted;
use self::ledger::{Account, Ledger};
use self::metrics::Counters;
use crate::allocator::Allocator;
use crate::allocator::lease::LeaseKey;
use crate::allocator::pool_info::PoolKey;
use crate::cluster::cache::ClusterCache;
use crate::objects::lease::binding::Binding;
use crate::proxy_traffic::totals_of_traffic;

/// A day and a leasing namespace.
type DayKey = (Date, Arc<str>);

pub struct Usage {
    allocator: Allocator,
    cluster: Arc<ClusterCache>,
    store: Arc<dyn Store>,
    clock: Arc<dyn Clock>,
    counters: Counters,
    /// The allocator and the cluster cache are called under this lock, so they must never call into the usage.
    state: Mutex<State>,
    /// Allows only one save at a time. Otherwise a slow save could overwrite newer sums with older ones.
    saving: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    /// The sums are copied on write, so that readers need not hold the lock.
    days: BTreeMap<DayKey, Arc<DaySums>>,
    /// The entries of `days` that have changed since they were last stored.
    unsaved: BTreeSet<DayKey>,
    /// By leasing namespace.
    ledgers: BTreeMap<Arc<str>, Ledger>,
    /// When this process read the stored sums and began to count, on the monotonic clock.
    restored_at: Duration,
    /// When each recently deleted namespace was forgotten, on the monotonic clock.
    deleted_namespaces: BTreeMap<Arc<str>, Duration>,
}

/// A pool's budget, and what one namespace has spent of it today.
#[derive(Clone, Copy)]
struct Budget {
    limit: Money,
    cost: Money,
}

impl Budget {
    /// Whether the limit is reached once `more` is added. A namespace that has spent nothing never reaches it.
    fn is_spent_with(self, more: Money) -> bool {
        let cost = self.cost.saturating_add(more);
        cost >= self.limit && cost > Money::default()
    }

    fn is_spent(self) -> bool {
        self.is_spent_with(Money::default())
    }
}

impl Usage {
    pub fn new(
        allocator: Allocator,
        cluster: Arc<ClusterCache>,
        store: Arc<dyn Store>,
        clock: Arc<dyn Clock>,
        registry: &Registry,
    ) -> Result<Arc<Self>, prometheus::Error> {
        let counters = Counters::register(registry)?;
        let usage = Arc::new(Self {
            allocator,
            cluster,
            store,
            clock,
            counters,
            state: Mutex::default(),
            saving: tokio::sync::Mutex::default(),
        });
        metrics::register_budgets(registry, Arc::clone(&usage))?;
        Ok(usage)
    }

    /// Adds requests to today's sums, at the present price of their pool.
    pub(crate) fn add(&self, binding: &Binding, site: &Arc<str>, requests: RequestTotals) {
        let state = self.state.lock();
        let account = self.account(&state, binding, site);
        self.add_to(state, &binding.lease.namespace, account, requests);
    }

    /// Adds the growth of a sender's running totals, and returns it.
    pub(crate) fn add_totals(
        &self,
        binding: &Binding,
        sender: &str,
        totals: RequestCounts,
    ) -> RequestCounts {
        let namespace = &binding.lease.namespace;
        let mut state = self.state.lock();
        let account = self.account(&state, binding, &binding.target);
        let restored_at = state.restored_at;
        let now = self.clock.elapsed();
        let ledger = state.ledgers.entry(Arc::clone(namespace)).or_default();
        let growth = ledger.advance(binding, sender, totals, &account, restored_at, now);
        self.add_to(state, namespace, account, totals_of_traffic(growth));
        growth
    }

    /// The growth of the totals of a binding since its last renewal. It is `None` if nobody has sent totals.
    pub(crate) fn since_renewal(&self, binding: &Binding) -> Option<RequestCounts> {
        let state = self.state.lock();
        let ledger = state.ledgers.get(&binding.lease.namespace)?;
        ledger.since_renewal(binding)
    }

    /// Starts the count for [`Self::since_renewal`] anew. Call it when a renewal is stored.
    pub(crate) fn note_renewal(&self, lease: &LeaseKey) {
        if let Some(ledger) = self.state.lock().ledgers.get_mut(&lease.namespace) {
            ledger.renew(&lease.uid);
        }
    }

    /// Where the requests of a binding to `site` are added, and at which price.
    fn account(&self, state: &State, binding: &Binding, site: &Arc<str>) -> Account {
        let (_, mut pool) = self.keys_of(binding);
        state.mark_if_deleted(&mut pool, binding);
        Account {
            price: self.price(state, &pool),
            site: Arc::clone(site),
            pool,
        }
    }

    /// Adds requests to today's sums. It takes the caller's lock, so that no save can come between a change of the ledger
    /// and that of the sums.
    fn add_to(
        &self,
        mut state: MutexGuard<'_, State>,
        namespace: &Arc<str>,
        Account { pool, site, price }: Account,
        requests: RequestTotals,
    ) {
        let mut more = UsageTotals {
            pages: unsigned(requests.ok),
            refusals: unsigned(requests.refusals),
            errors: unsigned(requests.errors),
            bytes: unsigned(requests.bytes),
            ..UsageTotals::default()
        };
        if more == UsageTotals::default() {
            return;
        }
        let key = (day_of(self.clock.now()), Arc::clone(namespace));
        more.cost = price.for_bytes(more.bytes);
        // The budget is read before the sums grow, to see below whether these very requests have used it up.
        let before = self.budget(&state, &key, &pool);
        self.counters.add(namespace, &pool, more);
        state.unsaved.insert(key.clone());
        Arc::make_mut(state.days.entry(key).or_default()).add(pool, price, &site, more);
        // `enforce_budgets` takes the lock again.
        drop(state);
        // The allocator is told at once if these requests have used up the budget.
        if before.is_some_and(|budget| !budget.is_spent() && budget.is_spent_with(more.cost)) {
            self.enforce_budgets();
        }
    }

    /// Whether the lease's namespace has spent today's budget of the pool, once these bytes are counted.
    pub fn is_spent_with(&self, binding: &Binding, more_bytes: i64) -> bool {
        let (key, pool) = self.keys_of(binding);
        let state = self.state.lock();
        self.budget(&state, &key, &pool).is_some_and(|budget| {
            budget.is_spent_with(self.price(&state, &pool).for_bytes(unsigned(more_bytes)))
        })
    }

    /// Tells the allocator which budgets are spent. Call it after each change of a pool in the cluster cache.
    pub fn enforce_budgets(&self) {
        // The lock is held to the end, so that an older result cannot replace a newer one.
        let state = self.state.lock();
        let now = self.clock.now();
        let spent = self
            .budgets(&state, day_of(now))
            .into_iter()
            .filter_map(|(key, budget)| budget.is_spent().then_some(key));
        let midnight = self.clock.elapsed() + until_midnight(now);
        self.allocator.set_spent_budgets(spent.collect(), midnight);
    }

    /// The sums of all days that are kept.
    pub(crate) fn days(&self) -> Vec<(DayKey, Arc<DaySums>)> {
        let first = first_key(first_day(KEPT_DAYS, self.clock.now()));
        let state = self.state.lock();
        state
            .days
            .range(first..)
            .map(|(key, sums)| (key.clone(), Arc::clone(sums)))
            .collect()
    }

    /// The keys of the sums in which a binding counts today. Proxies without a pool count as a pool with an empty
    /// name.
    fn keys_of(&self, binding: &Binding) -> (DayKey, PoolKey) {
        let pool = PoolKey {
            namespace: Arc::clone(&binding.proxy_namespace),
            name: binding.pool.clone().unwrap_or_default(),
        };
        let namespace = Arc::clone(&binding.lease.namespace);
        ((day_of(self.clock.now()), namespace), pool)
    }

    /// The price per gigabyte of a pool. A pool that was deleted, or is not listed yet after a start, has the price of
    /// its last traffic.
    fn price(&self, state: &State, key: &PoolKey) -> Money {
        let price = match self.cluster.pool(key) {
            Some(pool) => amount(pool.spec.price_per_gb.as_deref()),
            None => state
                .days
                .values()
                .rev()
                .find_map(|sums| sums.last_price(key)),
        };
        price.unwrap_or_default()
    }

    /// The pool's budget with its cost on the day and in the namespace of `key`. It is `None` if the pool is unknown
    /// or has no budget.
    fn budget(&self, state: &State, key: &DayKey, pool: &PoolKey) -> Option<Budget> {
        let limit = amount(self.cluster.pool(pool)?.spec.budget_per_day.as_deref())?;
        let cost = state
            .days
            .get(key)
            .map(|sums| sums.cost(pool))
            .unwrap_or_default();
        Some(Budget { limit, cost })
    }

    /// The budgets of the pools that were used on a day, by leasing namespace and pool.
    fn budgets(&self, state: &State, day: Date) -> BTreeMap<(Arc<str>, PoolKey), Budget> {
        state
            .days
            .range(first_key(day)..)
            .take_while(|((day_of_sums, _), _)| *day_of_sums == day)
            .filter(|((_, namespace), _)| name_if_deleted(namespace).is_none())
            .flat_map(|(key, sums)| sums.pools().map(move |pool| (key, pool)))
            .filter_map(|(key, pool)| {
                let budget = self.budget(state, key, pool)?;
                let (_, namespace) = key;
                Some(((Arc::clone(namespace), pool.clone()), budget))
            })
            .collect()
    }
}

/// The key that sorts before those of all namespaces on a day.
fn first_key(day: Date) -> DayKey {
    (day, Arc::default())
}

/// Reads a field of a pool, whose schema allows only valid amounts.
fn amount(field: Option<&str>) -> Option<Money> {
    field?.parse().ok()
}

fn unsigned(count: i64) -> u64 {
    u64::try_from(count).unwrap_or(0)
}

fn until_midnight(now: Timestamp) -> Duration {
    const DAY_MILLISECONDS: i64 = 86_400_000;
    let passed = now.as_millisecond().rem_euclid(DAY_MILLISECONDS);
    Duration::from_millis(unsigned(DAY_MILLISECONDS - passed))
}
