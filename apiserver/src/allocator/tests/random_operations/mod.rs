//! Applies random operations to the allocator and to a simple [`reference_model`] of the documented rules. After each
//! operation, both must agree. The other modules each add some operations to the [`Driver`].
//!
//! Every run starts with an empty store, and prints its seed. `ALLOCATOR_SEED` sets the first seed, and
//! `ALLOCATOR_STEPS` the number of steps of all runs together.

mod cooldowns;
mod fleet;
mod leases;
mod reference_model;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crawl_api::pool::LeasePolicy;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::reference_model::{Lease, Model};
use super::setting;
use super::simulation::Simulation;
use crate::allocator::constraints::Candidates;
use crate::allocator::index::lease_index::LeaseIndex;
use crate::allocator::pool_info::{PoolInfo, PoolKey};
use crate::allocator::proxy_info::ProxyInfo;
use crate::allocator::quotas::LeaseLimits;
use crate::allocator::{Allocator, testing};

const DEFAULT_STEPS: u64 = 6_000;
const STEPS_PER_RUN: u64 = 300;
const MAX_PROXIES: usize = 8;
/// The namespaces of the leases. The proxies are in the first one.
const NAMESPACES: [&str; 3] = ["fleet", "crawlers", "others"];
const TARGETS: [Option<&str>; 3] = [None, Some("a.example"), Some("b.example")];
const LIMITS: LeaseLimits = LeaseLimits {
    per_namespace: 12,
    per_pod: 4,
};

/// Applies each operation to both the allocator in `simulation` and the `model`.
struct Driver {
    rng: StdRng,
    simulation: Simulation,
    model: Model,
    /// Limits of `ResourceQuota` objects, by namespace.
    quotas: BTreeMap<&'static str, usize>,
    /// The last position that a lease has got in the order of the queue.
    last_position: u32,
    /// The number in the name of the newest proxy.
    last_proxy: u32,
}

#[test]
fn the_allocator_agrees_with_the_documented_rules() {
    let steps = setting("ALLOCATOR_STEPS", DEFAULT_STEPS);
    let first = setting("ALLOCATOR_SEED", 1);
    for seed in first..first + steps.div_ceil(STEPS_PER_RUN) {
        println!("ALLOCATOR_SEED={seed} ALLOCATOR_STEPS={STEPS_PER_RUN}");
        let mut driver = Driver::new(seed);
        for _ in 0..STEPS_PER_RUN {
            driver.step();
            driver.check();
        }
        driver.finish();
    }
}

fn pool(name: &str) -> PoolKey {
    PoolKey {
        name: name.into(),
        ..testing::pool()
    }
}

impl Driver {
    fn new(seed: u64) -> Self {
        let shared = PoolInfo {
            is_shared: true,
            ..PoolInfo::DEFAULT
        };
        let packed = PoolInfo {
            lease_policy: LeasePolicy::Pack,
            max_leases_per_target: 2,
            ..PoolInfo::DEFAULT
        };
        let mut simulation = Simulation::new();
        simulation.limits = LIMITS;
        simulation.pools = [(pool("eu"), shared), (pool("us"), packed)].into();
        // A restart gives the allocator these limits and pools.
        simulation.crash(&[]);
        let model = Model::new(&simulation.pools);
        let mut driver = Self {
            rng: StdRng::seed_from_u64(seed),
            simulation,
            model,
            quotas: BTreeMap::new(),
            last_position: 0,
            last_proxy: 0,
        };
        for _ in 0..4 {
            driver.add_proxy();
        }
        driver
    }

    fn allocator(&self) -> &Allocator {
        &self.simulation.allocator
    }

    fn step(&mut self) {
        match self.rng.random_range(0..100) {
            0..35 => self.create(),
            35..49 => self.release(),
            49..53 => self.renew(),
            53..66 => self.advance(),
            66..75 => self.report(),
            75..78 => self.end_pod(),
            78..83 => self.add_proxy(),
            83..86 => self.delete_proxy(),
            86..92 => self.change_proxy(),
            92..94 => self.change_quota(),
            94..97 => self.delete_cooldown(),
            97..99 => self.create_cooldown(),
            _ => self.restart(),
        }
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        let number = of.len();
        if number == 0 {
            return None;
        }
        Some(of[self.rng.random_range(0..number)].clone())
    }

    fn pick_lease(&mut self, accept: impl Fn(&Lease) -> bool) -> Option<Arc<str>> {
        let leases = self.model.leases.values();
        let uids: Vec<_> = leases
            .filter(|lease| accept(lease))
            .map(|lease| Arc::clone(&lease.key.uid))
            .collect();
        self.pick(&uids)
    }

    fn pick_proxy(&mut self) -> Option<ProxyInfo> {
        let proxies: Vec<_> = self.model.proxies.values().cloned().collect();
        self.pick(&proxies)
    }

    fn next_position(&mut self) -> u32 {
        self.last_position += 1;
        self.last_position
    }

    /// The store commits the pending transaction. Sometimes the response is lost.
    fn commit(&mut self) {
        assert_eq!(self.simulation.pending.len(), 1);
        let is_reported = !self.rng.random_bool(0.03);
        assert!(self.simulation.decide(0, is_reported));
        self.simulation.resync();
    }

    /// Commits a transaction, or simulates that the store never gets it, and then returns `false`. Must not be used for
    /// releases, because the allocator grants their slots again before the release is stored.
    fn try_commit(&mut self) -> bool {
        let is_sent = !self.rng.random_bool(0.03);
        if is_sent {
            self.commit();
        } else {
            drop(self.simulation.pending.remove(0));
            self.simulation.resync();
        }
        is_sent
    }
}

/// Checks.
impl Driver {
    /// Checks that the allocator and the model have the same leases, sessions and demand, and that no lease waits
    /// although a proxy is free for it.
    fn check(&self) {
        let leases = self.model.leases.values();
        let (bound, waiting): (Vec<_>, Vec<_>) = leases.partition(|lease| lease.proxy.is_some());
        let totals = self.allocator().totals();
        assert_eq!(totals.active_leases, bound.len());
        assert_eq!(totals.waiting_leases, waiting.len());
        assert_eq!(self.simulation.leases.len(), bound.len());
        for lease in &bound {
            let row = &self.simulation.leases[&lease.key.uid];
            assert_eq!(Some(&row.proxy), lease.proxy.as_ref());
        }
        for lease in &waiting {
            let free = self.model.free_for(&lease.constraints);
            assert!(
                free.is_empty(),
                "{:?} waits, but {free:?}",
                lease.constraints
            );
        }
        self.model
            .check_sessions(self.allocator().shared().read().sessions());
        for pool in self.model.pools.keys() {
            self.check_demand(pool, &bound, &waiting);
        }
    }

    /// Checks the demand of a pool against the `bound` and the `waiting` leases of all pools.
    fn check_demand(&self, pool: &PoolKey, bound: &[&Lease], waiting: &[&Lease]) {
        let demand = self.allocator().demand(pool);
        let mut members = BTreeSet::new();
        let mut capacity = 0;
        for proxy in self.model.proxies.values() {
            if proxy.pool.as_ref() == Some(pool) {
                members.insert(&proxy.uid);
                if proxy.accepting.is_ok() {
                    capacity += proxy.max_leases;
                }
            }
        }
        let active = bound
            .iter()
            .filter(|lease| members.contains(lease.proxy.as_ref().unwrap()));
        assert_eq!(demand.active, active.count());
        assert_eq!(demand.capacity, capacity);

        let candidates = Candidates::Pool(pool.clone());
        let waiting_for_pool: Vec<_> = waiting
            .iter()
            .filter(|lease| lease.constraints.candidates == candidates)
            .collect();
        assert_eq!(demand.all.waiting, waiting_for_pool.len());
        // Autoscalers get only the waiting leases that another proxy would help.
        let helped_by_growth = waiting_for_pool
            .iter()
            .filter(|lease| !self.model.needs_own_exit(&lease.constraints))
            .filter(|lease| !self.model.is_mismatch(&lease.constraints));
        let scaling = demand.for_scaling;
        assert_eq!(
            scaling.waiting + scaling.denied_in_cooldown,
            helped_by_growth.count()
        );
    }

    /// Ends everything, and checks that the allocator has forgotten it.
    fn finish(mut self) {
        while let Some(uid) = self.pick_lease(|_| true) {
            self.end(&uid);
        }
        while let Some(proxy) = self.pick_proxy() {
            self.delete(&proxy.uid);
        }
        let state = self.simulation.allocator.shared().read();
        let leases = format!("{:?}", state.leases());
        assert_eq!(leases, format!("{:?}", LeaseIndex::default()));
        assert_eq!(state.waiting().len(), 0);
        assert!(!state.waiting().has_unserved());
        state.proxies().assert_empty();
    }
}
