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
use super::simulation::{Simulation, TTL, for_session, for_target};
use crate::allocator::constraints::{Candidates, LeaseConstraints};
use crate::allocator::cooldowns::{ALL_TARGETS, Cooldown, CooldownKey};
use crate::allocator::demand::{PoolDemand, UnservedLeases};
use crate::allocator::lease::NewLease;
use crate::allocator::pool_info::PoolInfo;
use crate::allocator::proxy_info::{ProxyInfo, exit_id};
use crate::allocator::rules::{Reason, Shortage};
use crate::allocator::sites::{SiteKey, SiteLimits};
use crate::allocator::{Decision, Denial, GrantOutcome, testing};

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
        for _ in 0..150 {
            run.step();
        }
        rankings += run
            .simulation
            .allocator
            .shared()
            .read()
            .proxies()
            .rankings();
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
    let changes: [fn(&mut ProxyInfo); 5] = [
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
        allocator
            .shared()
            .enqueue(&lease, &for_session(Some("b.example"), "account"));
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
        let size = if is_large { 160 } else { 2 + seed % 7 };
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
        for at in 0..run.proxies.len() {
            run.change_proxy(at);
            if is_large && at < 150 {
                run.start_cooldown(at, "a.example", 3600, CRAWLERS);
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
                self.start_cooldown(at, target, 100, namespace);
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
            _ => {},
        }
        self.proxies[at] = proxy.clone();
        self.simulation.allocator.observe_proxy(proxy);
    }

    /// A cooldown in the namespace of the proxies applies to everybody, and any other only to its own namespace.
    fn start_cooldown(&self, at: usize, target: &str, seconds: u64, namespace: &str) {
        let proxy = &self.proxies[at];
        let exit = exit_id(proxy.exit_ip.as_deref(), &proxy.uid);
        let shared = namespace == FLEET;
        self.simulation.allocator.restore_cooldown(Cooldown {
            key: CooldownKey::for_exit(&namespace.into(), &exit, target, shared),
            exit,
            target: target.into(),
            ends_at: self.simulation.now() + Duration::from_secs(seconds),
            shared,
            cause: None,
            reporter: None,
            owner_ban: None,
            tenant_ban: None,
        });
    }

    fn constraints(&mut self) -> LeaseConstraints {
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
    fn review(&mut self, constraints: &LeaseConstraints) -> Review {
        let mut free = BTreeSet::new();
        let mut counts: BTreeMap<&'static str, usize> = BTreeMap::new();
        let reviewing = self.simulation.allocator.review(constraints);
        for verdict in reviewing.now_or_never().unwrap().unwrap() {
            match verdict.excluded {
                None => drop(free.insert(verdict.uid)),
                Some(excluded) => *counts.entry(excluded.reason).or_default() += 1,
            }
        }
        self.seen.extend(counts.keys());
        Review { free, counts }
    }

    /// Asks for a random lease in each way, and compares the answers.
    fn create(&mut self) {
        let allocator = self.simulation.allocator.clone();
        let constraints = self.constraints();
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
                return self.bind(&constraints, lease, &free);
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
                assert_eq!(shown.counts, counts);
                assert_eq!(denial.counts, counts);
                self.demand_if_denied(&constraints, &denial);
            },
            (Ok(Decision::Waits), GrantOutcome::Waits(extras)) => {
                // A waiting lease causes the same demand as a denied one, but is counted as waiting.
                let denied = self.demand_if_denied(
                    &constraints,
                    &Denial {
                        counts,
                        ..Denial::default()
                    },
                );
                extras.on_commit.unwrap().committed(1);
                assert!(allocator.take_bindings().is_empty());
                let waiting = allocator.demand(&testing::pool());
                let names_pool = matches!(constraints.candidates, Candidates::Pool(_));
                assert_eq!(waiting.all.waiting, usize::from(names_pool));
                let expected = PoolDemand {
                    all: waiting.all,
                    for_scaling: UnservedLeases {
                        waiting: denied.for_scaling.denied,
                        denied: 0,
                        ..denied.for_scaling
                    },
                    denial_reasons: BTreeMap::new(),
                    ..denied
                };
                assert_eq!(waiting, expected);
                allocator.dequeue(&lease.key.uid);
            },
            _ => panic!("the dry run differs from the create: {constraints:?}"),
        }
    }

    /// Checks and returns the demand that the pool would have if this lease were denied.
    fn demand_if_denied(&self, constraints: &LeaseConstraints, denial: &Denial) -> PoolDemand {
        let allocator = &self.simulation.allocator;
        allocator.add_denied(1, constraints, denial);
        let demand = allocator.demand(&testing::pool());
        allocator.remove_denied(1, constraints);
        assert!(
            demand
                .denial_reasons
                .keys()
                .all(|reason| denial.counts.contains_key(reason))
        );
        let is_required = constraints
            .session
            .as_ref()
            .is_some_and(|session| session.required);
        if matches!(constraints.candidates, Candidates::Pool(_)) && !is_required {
            let has = |shortage| {
                denial
                    .counts
                    .keys()
                    .any(|name| Reason::named(name).unwrap().shortage() == shortage)
            };
            // A proxy that is merely in use outweighs cooldowns, and those outweigh proxies that do not fit.
            let lacks_only = |shortage| has(shortage) && !has(Shortage::InUse);
            let is_in_cooldown = lacks_only(Shortage::Cooldown);
            let is_denied = !is_in_cooldown && !lacks_only(Shortage::Mismatch);
            let scaling = demand.for_scaling;
            assert_eq!(scaling.denied, usize::from(is_denied));
            assert_eq!(scaling.denied_in_cooldown, usize::from(is_in_cooldown));
            assert_eq!(demand.all.denied + demand.all.denied_in_cooldown, 1);
        }
        demand
    }

    /// Lets a lease get one of the `free` proxies through the queue. Sometimes the proxy changes before the lease is
    /// bound.
    fn bind(&mut self, constraints: &LeaseConstraints, lease: NewLease, free: &BTreeSet<Arc<str>>) {
        let allocator = self.simulation.allocator.clone();
        let uid = Arc::clone(&lease.key.uid);
        allocator.shared().enqueue(&lease, constraints);
        assert_eq!(allocator.take_bindings().len(), 1);
        let reserved = {
            let state = allocator.shared().read();
            let id = state
                .waiting()
                .get(&uid)
                .unwrap()
                .reserved
                .as_ref()
                .unwrap()
                .proxy;
            Arc::clone(state.proxies().get(id).unwrap().uid())
        };
        assert!(free.contains(&reserved));
        self.review(constraints);
        let is_changed = self.rng.random();
        if is_changed {
            self.change_proxy(
                self.proxies
                    .iter()
                    .position(|proxy| proxy.uid == reserved)
                    .unwrap(),
            );
        }
        let Some((slot, extras)) = allocator.bind(&uid) else {
            assert!(is_changed);
            let has_other = !allocator.take_bindings().is_empty();
            allocator.dequeue(&uid);
            // With another reservation, its session may have moved.
            if !has_other || constraints.session.is_none() {
                assert!(!self.review(constraints).free.contains(&reserved));
            }
            return;
        };
        self.simulation.add_pending_grant(lease.key, &slot, extras);
        self.simulation.settle();
        self.simulation.start_release(&uid);
        self.simulation.settle();
        // After the release, the proxy is free for an equal lease, unless pacing or the fair share holds that lease back.
        let verdicts = allocator
            .review(constraints)
            .now_or_never()
            .unwrap()
            .unwrap();
        let verdict = verdicts
            .into_iter()
            .find(|verdict| verdict.uid == reserved)
            .unwrap();
        let reason = verdict
            .excluded
            .and_then(|excluded| Reason::named(excluded.reason));
        assert!(
            matches!(reason, None | Some(Reason::Paced | Reason::AboveFairShare)),
            "{reason:?}: {constraints:?}"
        );
    }
}
