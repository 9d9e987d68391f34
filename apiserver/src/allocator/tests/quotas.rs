//! Tests the limits on the number of leases of a namespace and of a pod. A lease counts as soon as it is granted,
//! even while its write is pending.

use std::sync::Arc;

use futures::FutureExt;
use proptest::prelude::*;

use super::simulation::{Simulation, for_target};
use crate::allocator::lease::NewLease;
use crate::allocator::quotas::{ExceededQuota, LeaseLimits};
use crate::allocator::testing::proxy;
use crate::allocator::{Allocator, GrantOutcome};

/// A limit that no test reaches.
const HIGH_LIMIT: usize = 9;

/// A simulation with these limits, and one proxy with four slots.
fn start(limits: LeaseLimits) -> Simulation {
    let mut simulation = Simulation::new();
    simulation.allocator = Allocator::new(Arc::new(simulation.clock.clone()), limits);
    simulation.allocator.observe_proxy(proxy("a", 4));
    simulation
}

fn grant(simulation: &Simulation, lease: &NewLease) -> GrantOutcome {
    let constraints = for_target(None);
    let outcome = simulation.allocator.grant(&constraints, lease);
    outcome.now_or_never().unwrap().unwrap()
}

#[test]
fn creates_whose_writes_are_pending_count() {
    let mut simulation = start(LeaseLimits {
        per_namespace: HIGH_LIMIT,
        per_pod: HIGH_LIMIT,
    });
    // The leases are in the namespace `crawlers`, where the lower of two quotas applies. That of `others` does not.
    let quota = |name: &str| ("crawlers".into(), name.into());
    simulation.allocator.observe_quota(quota("wide"), Some(5));
    simulation.allocator.observe_quota(quota("narrow"), Some(2));
    let elsewhere = ("others".into(), "none".into());
    simulation.allocator.observe_quota(elsewhere, Some(0));
    let leases = [(); 3].map(|()| simulation.new_lease());
    let first = grant(&simulation, &leases[0]);
    let second = grant(&simulation, &leases[1]);
    let GrantOutcome::QuotaExceeded(exceeded) = grant(&simulation, &leases[2]) else {
        panic!("there are two leases")
    };
    assert_eq!(
        exceeded,
        ExceededQuota::Leases {
            name: "narrow".into(),
            used: 2,
            limit: 2
        }
    );
    assert_eq!(
        exceeded.to_string(),
        "exceeded quota: narrow, requested: count/proxyleases.leases.crawl.example.com=1, \
         used: count/proxyleases.leases.crawl.example.com=2, limited: count/proxyleases.leases.crawl.example.com=2"
    );
    assert_eq!(
        simulation.allocator.exceeded_quota(&leases[2]),
        Some(exceeded)
    );
    simulation.allocator.observe_quota(quota("narrow"), None);
    assert!(matches!(
        grant(&simulation, &leases[2]),
        GrantOutcome::Granted(..)
    ));
    // Their writes have been pending up to here.
    drop((first, second));
}

#[test]
fn a_lease_that_moves_to_another_pod_counts_there() {
    let mut simulation = start(LeaseLimits {
        per_namespace: HIGH_LIMIT,
        per_pod: 2,
    });
    let mut create = |pod: &str| {
        let lease = NewLease {
            pod_uid: Some(pod.into()),
            ..simulation.new_lease()
        };
        let outcome = grant(&simulation, &lease);
        let is_granted = if let GrantOutcome::Granted(_, extras) = outcome {
            extras.on_commit.unwrap().committed(1);
            true
        } else {
            false
        };
        (lease.key, is_granted)
    };
    let (first, _) = create("one");
    let (second, _) = create("one");
    let (_, is_granted) = create("one");
    assert!(!is_granted, "the pod has two leases");
    let (_, is_granted) = create("two");
    assert!(is_granted);
    let allocator = &simulation.allocator;
    let moved = allocator.move_to_pod(&first, Some("two")).unwrap();
    moved.on_commit.unwrap().committed(2);
    let exceeded = allocator.move_to_pod(&second, Some("two")).err().unwrap();
    let expected = ExceededQuota::Leases {
        name: "--max-leases-per-pod of lease-apiserver".into(),
        used: 2,
        limit: 2,
    };
    assert_eq!(exceeded, expected);
    // Moving it again changes nothing.
    drop(allocator.move_to_pod(&first, Some("two")).unwrap());
    assert_eq!(allocator.leases_of_pod("one"), [second]);
}

#[derive(Clone, Debug)]
enum Step {
    Create,
    Release(usize),
    Quota(Option<usize>),
    /// The store decides one of the pending transactions. Its response is lost unless `reported`.
    Decide {
        at: usize,
        reported: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => Just(Step::Create),
        3 => any::<usize>().prop_map(Step::Release),
        1 => prop::option::of(0..6_usize).prop_map(Step::Quota),
        6 => (any::<usize>(), prop::bool::weighted(0.9))
            .prop_map(|(at, reported)| Step::Decide { at, reported }),
    ]
}

/// Starts a create, and checks its outcome against the present `limit` of the namespace.
fn check_create(simulation: &mut Simulation, limit: usize) {
    let lease = simulation.new_lease();
    let constraints = for_target(None);
    let outcome = simulation.allocator.grant(&constraints, &lease);
    let Some(outcome) = outcome.now_or_never() else {
        return; // The decision depends on a pending write.
    };
    let stored = simulation.leases.len();
    match outcome.unwrap() {
        GrantOutcome::QuotaExceeded(_) => {
            assert!(!simulation.pending.is_empty() || stored >= limit);
        },
        GrantOutcome::Granted(slot, extras) => {
            simulation.add_pending_grant(lease.key, &slot, extras);
            let pending = simulation.pending.iter();
            let creates = pending.filter(|write| write.granted_on().is_some());
            // Stored leases and pending creates together stay within the limit.
            assert!(stored + creates.count() <= limit);
        },
        GrantOutcome::Denied(_) | GrantOutcome::Waits(_) | GrantOutcome::Exists(_) => {
            panic!("there are more slots than leases, and the name is new")
        },
    }
}

/// Creates, releases and changes of the quota. Their transactions are decided in random order, and some responses are
/// lost.
fn run(steps: Vec<Step>) {
    const PER_NAMESPACE: usize = 5;
    let mut simulation = start(LeaseLimits {
        per_namespace: PER_NAMESPACE,
        per_pod: HIGH_LIMIT,
    });
    simulation.allocator.observe_proxy(proxy("b", 4));
    let mut limit = PER_NAMESPACE;
    for step in steps {
        match step {
            Step::Create => check_create(&mut simulation, limit),
            Step::Release(at) => {
                if let Some(uid) = simulation.pick_lease(at) {
                    simulation.start_release(&uid);
                }
            },
            Step::Quota(quota) => {
                limit = quota.unwrap_or(PER_NAMESPACE).min(PER_NAMESPACE);
                let key = ("crawlers".into(), "quota".into());
                simulation.allocator.observe_quota(key, quota);
            },
            Step::Decide { at, reported } => {
                if !simulation.pending.is_empty() {
                    simulation.decide(at % simulation.pending.len(), reported);
                    simulation.resync();
                }
            },
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "group: slow"]
    fn no_sequence_exceeds_a_quota(steps in prop::collection::vec(step(), 1..60)) {
        run(steps);
    }
}
