//! Checks in random states that all ways to ask for a proxy agree with each other:
//!
//! - a create, which gets a proxy, waits or is denied
//! - the dry run of that create
//! - the *review*, which gives a verdict for each proxy, as `kubectl px why` shows it
//! - the *binding* of a waiting lease to the slot that was reserved for it
//! - the *demand* that the pool reports to autoscalers
//!
//! `random_operations` checks that the choice follows the documented rules. `ALLOCATOR_SEED` sets the first seed, and
//! `ALLOCATOR_RUNS` the number of runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::Scheme;
use crawl_api::proxy::{ExitMode, NotAccepting};
use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::setting;
use super::simulation::{Simulation, TTL, for_session, for_target, in_geo, new_members};
use crate::allocator::constraints::{Candidates, LeaseConstraints};
use crate::allocator::cooldowns::{ALL_TARGETS, Cooldown, CooldownKey};
use crate::allocator::demand::{PoolDemand, UnservedLeases};
use crate::allocator::lease::NewLease;
use crate::allocator::pool_info::PoolInfo;
use crate::allocator::proxy_info::{ProxyInfo, exit_id};
use crate::allocator::rules::{Reason, Shortage};
use crate::allocator::sites::{SiteKey, SiteLimits};
use crate::allocator::{Decision, Denial, GrantOutcome, ProxyVerdict, testing};

const HOSTS: [Option<&str>; 4] = [
    None,
    Some("shop.a.example"),
    Some("www.a.example"),
    Some("b.example"),
];
/// The namespace of the proxies.
const FLEET: &str = "fleet";
const CRAWLERS: &str = "crawlers";
/// The namespaces from which that of a lease is drawn.
const NAMESPACES: [&str; 3] = [CRAWLERS, CRAWLERS, FLEET];

const STEPS_PER_RUN: usize = 150;
/// The size of a large pool, and how many of its proxies begin in cooldown, so that most of them must be skipped.
const LARGE_POOL: u64 = 160;
const IN_COOLDOWN_OF_LARGE_POOL: usize = 150;

/// One random sequence of steps, on an allocator of its own.
struct Run {
    rng: StdRng,
    simulation: Simulation,
    proxies: Vec<ProxyInfo>,
    /// The reasons that reviews have shown.
    seen: BTreeSet<&'static str>,
}

/// What a review says.
struct Review {
    /// The uids of the proxies that the lease could get.
    free: BTreeSet<Arc<str>>,
    /// The number of the other proxies, by the reason that excludes them.
    counts: BTreeMap<&'static str, usize>,
}

#[test]
#[ignore = "group: slow"]
fn choice_binding_refusal_review_dry_run_and_demand_agree() {
    let first: u64 = setting("ALLOCATOR_SEED", 1);
    let mut seen = BTreeSet::new();
    let mut rankings = 0;
    for seed in first..first + setting("ALLOCATOR_RUNS", 40) {
        println!("ALLOCATOR_SEED={seed}");
        let mut run = Run::new(seed);
        for _ in 0..STEPS_PER_RUN {
            run.step();
        }
        let state = run.simulation.allocator.shared().read();
        rankings += state.proxies().rankings();
        drop(state);
        seen.extend(run.seen);
    }
    // A quota excludes the lease as a whole, so no check of a proxy gives this reason.
    seen.extend([Reason::QuotaExceeded.name()]);
    assert_eq!(
        seen,
        Reason::ALL.iter().map(|reason| reason.name()).collect()
    );
    assert!(rankings > 0, "no index has narrowed a choice");
}

#[test]
fn a_reservation_is_lost_if_the_proxy_changes_so_that_a_create_would_not_get_it() {
    let changes: [fn(&mut ProxyInfo); 6] = [
        |proxy| proxy.labels.clear(),
        |proxy| proxy.denied_targets = vec!["b.example".into()],
        |proxy| proxy.endpoint.as_mut().unwrap().scheme = Scheme::Socks5,
        |proxy| proxy.exit_mode = ExitMode::Rotating,
        |proxy| proxy.exit_ip = Some("203.0.113.7".into()),
        |proxy| proxy.pool = None,
    ];
    for change in changes {
        let mut simulation = Simulation::new();
        let allocator = simulation.allocator.clone();
        allocator.observe_proxy(ProxyInfo {
            exit_ip: Some("203.0.113.7".into()),
            ..testing::proxy("taken", 1)
        });
        simulation.expect_grant(&for_target(Some("b.example")));
        let lease = NewLease {
            wait: TTL,
            ..simulation.new_lease()
        };
        let constraints = LeaseConstraints {
            selector: in_geo("eu"),
            ..for_session(Some("b.example"), "account")
        };
        allocator.shared().enqueue(&lease, &constraints);
        // A new proxy is reserved for the waiting lease, and changes before the lease is bound.
        let mut proxy = testing::proxy("new", 1);
        allocator.observe_proxy(proxy.clone());
        assert_eq!(allocator.take_bindings().len(), 1);
        change(&mut proxy);
        allocator.observe_proxy(proxy.clone());
        assert!(allocator.bind(&lease.key.uid).is_none(), "{proxy:?}");
        assert_eq!(allocator.totals().waiting_leases, 1);
    }
}

/// The steps that build a random state. A parameter `at` is the index of a proxy in `proxies`.
impl Run {
    fn new(seed: u64) -> Self {
        // Every twentieth run has a large pool. Only there does the allocator build *rankings*: sorted lists of the
        // proxies that suit one kind of lease.
        let is_large = seed.is_multiple_of(20);
        let size = if is_large { LARGE_POOL } else { 2 + seed % 7 };
        let mut run = Self {
            rng: StdRng::seed_from_u64(seed),
            simulation: Simulation::new(),
            proxies: (0..size)
                .map(|number| testing::proxy(&number.to_string(), 1))
                .collect(),
            seen: BTreeSet::new(),
        };
        let pool = PoolInfo {
            is_shared: run.rng.random(),
            max_leases_per_target: run.pick(&[1, 1, 2]),
            ..PoolInfo::DEFAULT
        };
        run.simulation
            .allocator
            .observe_pool(&testing::pool(), Some(pool));
        run.simulation
            .allocator
            .set_new_members(&testing::pool(), Some(new_members()));
        for at in 0..run.proxies.len() {
            run.change_proxy(at);
            if is_large && at < IN_COOLDOWN_OF_LARGE_POOL {
                run.start_cooldown(at, "a.example", Duration::from_hours(1), CRAWLERS);
            }
        }
        run
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.rng.random_range(0..of.len())].clone()
    }

    fn step(&mut self) {
        let at = self.rng.random_range(0..self.proxies.len());
        match self.rng.random_range(0..10) {
            0 => self.change_proxy(at),
            1 => {
                let target = self.pick(&["a.example", "a.example", "b.example", ALL_TARGETS]);
                let namespace = if self.rng.random_bool(0.8) {
                    FLEET
                } else {
                    CRAWLERS
                };
                self.start_cooldown(at, target, Duration::from_secs(100), namespace);
            },
            2 => {
                self.simulation
                    .clock
                    .advance(Duration::from_secs(self.rng.random_range(1..40)));
                self.simulation.expire();
            },
            3 if self.rng.random_bool(0.3) => self.change_block(),
            4 if self.rng.random_bool(0.2) => self.change_budget(),
            _ => self.create(),
        }
    }

    fn change_budget(&mut self) {
        let namespace = self.pick(&["crawlers", "fleet", "others", "others"]);
        let spent = BTreeSet::from([(namespace.into(), testing::pool())]);
        let until = self.simulation.now() + Duration::from_hours(24);
        self.simulation.allocator.set_spent_budgets(spent, until);
    }

    fn change_block(&mut self) {
        let key = SiteKey {
            namespace: self.pick(&["crawlers", "fleet", "others"]).into(),
            domain: "b.example".into(),
        };
        let limits = SiteLimits {
            blocked: self.rng.random_bool(0.4),
            ..SiteLimits::default()
        };
        self.simulation.allocator.observe_site(&key, limits);
    }

    fn change_proxy(&mut self, at: usize) {
        let mut proxy = testing::proxy(&at.to_string(), self.rng.random_range(1..=4));
        proxy.exit_ip = Some(
            format!(
                "2001:db8::{}",
                self.rng.random_range(0..self.proxies.len() * 2)
            )
            .into(),
        );
        match self.rng.random_range(0..12) {
            0 => {
                proxy.accepting = Err(self.pick(&[
                    NotAccepting::Draining,
                    NotAccepting::Surplus,
                    NotAccepting::Cordoned,
                    NotAccepting::Unleasable,
                    NotAccepting::Unhealthy,
                    NotAccepting::CredentialsUnavailable,
                ]));
            },
            1 => proxy.endpoint.as_mut().unwrap().scheme = Scheme::Socks5,
            2 => proxy.allowed_targets = vec!["shop.a.example".into()],
            3 => proxy.denied_targets = vec!["shop.a.example".into()],
            4 => proxy.exit_mode = self.pick(&[ExitMode::Rotating, ExitMode::Session]),
            5..8 => drop(proxy.labels.insert("geo".into(), "us".into())),
            _ => {},
        }
        self.proxies[at] = proxy.clone();
        self.simulation.allocator.observe_proxy(proxy);
    }

    /// A cooldown in the namespace of the proxies applies to everybody, and any other only to its own namespace.
    fn start_cooldown(&self, at: usize, target: &str, length: Duration, namespace: &str) {
        let proxy = &self.proxies[at];
        let exit = exit_id(proxy.exit_ip.as_deref(), &proxy.uid);
        let shared = namespace == FLEET;
        self.simulation.allocator.restore_cooldown(Cooldown {
            key: CooldownKey::for_exit(&namespace.into(), &exit, target, shared),
            exit,
            target: target.into(),
            ends_at: self.simulation.now() + length,
            shared,
            cause: None,
            reporter: None,
            owner_ban: None,
            tenant_ban: None,
        });
    }

    fn random_constraints(&mut self) -> LeaseConstraints {
        let mut constraints = self.random_constraints_without_selector();
        if names_pool(&constraints) && self.rng.random_bool(0.3) {
            constraints.selector = in_geo(self.pick(&["eu", "eu", "us", "us", "asia"]));
        }
        constraints
    }

    fn random_constraints_without_selector(&mut self) -> LeaseConstraints {
        let host = self.pick(&HOSTS);
        if self.rng.random_bool(0.4) {
            let mut constraints = for_session(host, self.pick(&["one", "two"]));
            constraints.session.as_mut().unwrap().required = self.rng.random_bool(0.3);
            return constraints;
        }
        let mut constraints = LeaseConstraints {
            namespace: self.pick(&NAMESPACES).into(),
            ..for_target(host)
        };
        if self.rng.random_bool(0.2) {
            constraints.candidates = Candidates::Namespace("fleet".into());
        }
        constraints
    }
}

/// The ways to ask for a proxy.
impl Run {
    /// The verdict of a review for each proxy.
    fn verdicts(&self, constraints: &LeaseConstraints) -> Vec<ProxyVerdict> {
        let reviewing = self.simulation.allocator.review(constraints);
        reviewing.now_or_never().unwrap().unwrap()
    }

    /// Sums up a review, and adds its reasons to those that the run has seen.
    fn review(&mut self, constraints: &LeaseConstraints) -> Review {
        let mut free = BTreeSet::new();
        let mut counts: BTreeMap<&'static str, usize> = BTreeMap::new();
        for verdict in self.verdicts(constraints) {
            if let Some(excluded) = verdict.excluded {
                *counts.entry(excluded.reason).or_default() += 1;
            } else {
                free.insert(verdict.uid);
            }
        }
        self.seen.extend(counts.keys());
        Review { free, counts }
    }

    /// Asks for a random lease in each way, and compares the answers.
    fn create(&mut self) {
        let allocator = self.simulation.allocator.clone();
        let constraints = self.random_constraints();
        let mut lease = NewLease {
            wait: self.pick(&[Duration::ZERO, TTL]),
            ..self.simulation.new_lease()
        };
        lease.key.namespace = Arc::clone(&constraints.namespace);
        let Review { free, counts } = self.review(&constraints);
        let dry_run = allocator
            .preview(&constraints, &lease)
            .now_or_never()
            .expect("the choice finds a proxy if one is free")
            .unwrap();
        if let Ok(Decision::Granted((proxy, _))) = &dry_run {
            assert!(free.contains(&proxy.uid), "{constraints:?}: {proxy:?}");
            if self.rng.random_bool(0.3) {
                return self.check_binding(&constraints, lease, &free);
            }
        } else {
            assert!(free.is_empty(), "{constraints:?}: {free:?}");
        }
        let outcome = allocator
            .grant(&constraints, &lease)
            .now_or_never()
            .unwrap()
            .unwrap();
        match (dry_run, outcome) {
            (Ok(Decision::Granted(shown)), GrantOutcome::Granted(slot, extras)) => {
                assert!(free.contains(&slot.proxy.uid));
                // In a large pool, the dry run may have added a ranking that orders equal proxies differently.
                if self.proxies.len() < 32 {
                    assert_eq!(shown, (slot.proxy.clone(), slot.session.clone()));
                }
                self.simulation.add_pending_grant(lease.key, &slot, extras);
                self.simulation.settle();
            },
            (Err(shown), GrantOutcome::Denied(denial)) => {
                assert_eq!(shown.counts, denial.counts);
                // Only a denial names a blocked site if no proxy matches the selector.
                let mut of_proxies = denial.counts.clone();
                of_proxies.retain(|_, proxies| *proxies > 0);
                assert_eq!(of_proxies, counts);
                self.check_demand_of_denial(&constraints, &denial);
            },
            (Ok(Decision::Waits), GrantOutcome::Waits(extras)) => {
                let denial = Denial {
                    counts,
                    ..Denial::default()
                };
                let demand_if_denied = self.check_demand_of_denial(&constraints, &denial);
                extras.on_commit.unwrap().committed(1);
                assert!(allocator.take_bindings().is_empty());
                self.check_demand_of_waiting(&constraints, demand_if_denied);
                allocator.dequeue(&lease.key.uid);
            },
            _ => panic!("the dry run differs from the create: {constraints:?}"),
        }
    }

    /// Checks that a waiting lease causes the same demand as if it were `denied`, but is counted as waiting.
    fn check_demand_of_waiting(&self, constraints: &LeaseConstraints, denied: PoolDemand) {
        let demand = self.simulation.allocator.demand(&testing::pool());
        assert_eq!(demand.all.waiting, usize::from(names_pool(constraints)));
        let expected = PoolDemand {
            all: demand.all,
            for_scaling: UnservedLeases {
                waiting: denied.for_scaling.denied,
                denied: 0,
                ..denied.for_scaling
            },
            denial_reasons: BTreeMap::new(),
            ..denied
        };
        assert_eq!(demand, expected);
    }

    /// Counts a denial for a moment, and checks and returns the demand that the pool has meanwhile.
    fn check_demand_of_denial(
        &self,
        constraints: &LeaseConstraints,
        denial: &Denial,
    ) -> PoolDemand {
        let allocator = &self.simulation.allocator;
        let attempt_id = 1;
        allocator.add_denied(attempt_id, constraints, denial);
        let demand = allocator.demand(&testing::pool());
        allocator.remove_denied(attempt_id, constraints);
        for reason in demand.denial_reasons.keys() {
            let has_reason = denial.counts.contains_key(reason);
            assert!(has_reason || denial.counts.is_empty(), "{reason}");
        }
        let requires_own_exit = constraints
            .session
            .as_ref()
            .is_some_and(|session| session.required);
        if !names_pool(constraints) || requires_own_exit {
            return demand;
        }

        // A proxy that is merely in use outweighs cooldowns, and those outweigh proxies that do not fit.
        let fits_new_members = [None, in_geo("eu")].contains(&constraints.selector);
        let (denied, denied_in_cooldown) = if !fits_new_members {
            (0, 0)
        } else if has_shortage(denial, Shortage::InUse) {
            (1, 0)
        } else if has_shortage(denial, Shortage::Cooldown) {
            (0, 1)
        } else if has_shortage(denial, Shortage::Mismatch) {
            (0, 0)
        } else {
            (1, 0)
        };
        assert_eq!(demand.for_scaling.denied, denied);
        assert_eq!(demand.for_scaling.denied_in_cooldown, denied_in_cooldown);
        assert_eq!(demand.all.denied + demand.all.denied_in_cooldown, 1);
        demand
    }

    /// Lets a lease get one of the `free` proxies through the queue. Sometimes the proxy changes before the lease is
    /// bound.
    fn check_binding(
        &mut self,
        constraints: &LeaseConstraints,
        lease: NewLease,
        free: &BTreeSet<Arc<str>>,
    ) {
        let allocator = self.simulation.allocator.clone();
        let uid = Arc::clone(&lease.key.uid);
        allocator.shared().enqueue(&lease, constraints);
        assert_eq!(allocator.take_bindings().len(), 1);
        let reserved = self.reserved_proxy(&uid);
        assert!(free.contains(&reserved));
        // Only a review at this moment can see the reason for a reserved slot.
        self.review(constraints);
        let is_changed = self.rng.random();
        if is_changed {
            let at = self.proxies.iter().position(|proxy| proxy.uid == reserved);
            self.change_proxy(at.unwrap());
        }
        let Some((slot, extras)) = allocator.bind(&uid) else {
            assert!(
                is_changed,
                "only a change of the proxy cancels a reservation"
            );
            let has_other_reservation = !allocator.take_bindings().is_empty();
            allocator.dequeue(&uid);
            let session_may_have_moved = has_other_reservation && constraints.session.is_some();
            if !session_may_have_moved {
                assert!(!self.review(constraints).free.contains(&reserved));
            }
            return;
        };
        self.simulation.add_pending_grant(lease.key, &slot, extras);
        self.simulation.settle();
        self.simulation.start_release(&uid);
        self.simulation.settle();
        self.check_free_again(constraints, &reserved);
    }

    /// The uid of the proxy on which a slot is reserved for a waiting lease.
    fn reserved_proxy(&self, lease_uid: &Arc<str>) -> Arc<str> {
        let state = self.simulation.allocator.shared().read();
        let waiter = state.waiting().get(lease_uid).unwrap();
        let id = waiter.reserved.as_ref().unwrap().proxy;
        Arc::clone(state.proxies().get(id).unwrap().uid())
    }

    /// Checks that a released proxy is free for an equal lease, unless pacing or the fair share holds that lease back.
    fn check_free_again(&self, constraints: &LeaseConstraints, proxy_uid: &Arc<str>) {
        let verdict = self
            .verdicts(constraints)
            .into_iter()
            .find(|verdict| verdict.uid == *proxy_uid)
            .expect("the proxy matches the selector");
        let reason = verdict
            .excluded
            .and_then(|excluded| Reason::named(excluded.reason));
        assert!(
            matches!(reason, None | Some(Reason::Paced | Reason::AboveFairShare)),
            "{reason:?}: {constraints:?}"
        );
    }
}

fn names_pool(constraints: &LeaseConstraints) -> bool {
    matches!(constraints.candidates, Candidates::Pool(_))
}

/// Whether one of the reasons of a denial is of this kind.
fn has_shortage(denial: &Denial, shortage: Shortage) -> bool {
    denial
        .counts
        .keys()
        .any(|name| Reason::named(name).unwrap().shortage() == shortage)
}
