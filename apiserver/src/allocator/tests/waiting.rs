//! Tests leases that wait for a proxy, and creates that repeat a `requestID`.
//!
//! A free slot is first *reserved* for the oldest waiting lease that accepts it. A controller then *binds* the lease,
//! which means that it stores the lease with that proxy. The tests play this controller.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial;
use futures::FutureExt;
use serde_json::json;

use super::simulation::{Simulation, TTL, for_target};
use crate::allocator::GrantOutcome;
use crate::allocator::constraints::{Candidates, LeaseConstraints};
use crate::allocator::disposition::LeaseDisposition;
use crate::allocator::lease::{LeaseKey, NewLease, RequestKey, StoredLease, StoredState};
use crate::allocator::proxy_info::ProxyInfo;
use crate::allocator::quotas::MAX_WAITING_SELECTORS;
use crate::allocator::testing::proxy;

const WAIT: Duration = Duration::from_mins(2);

/// Adds a lease to the queue.
fn wait_with(simulation: &mut Simulation, constraints: &LeaseConstraints) -> Arc<str> {
    let lease = NewLease {
        wait: WAIT,
        ..simulation.new_lease()
    };
    simulation.allocator.shared().enqueue(&lease, constraints);
    lease.key.uid
}

fn wait_for(simulation: &mut Simulation, target: Option<&str>) -> Arc<str> {
    wait_with(simulation, &for_target(target))
}

/// Leases for which a slot was reserved since the last call.
fn take_reserved(simulation: &Simulation) -> Vec<String> {
    simulation
        .allocator
        .take_bindings()
        .iter()
        .map(|key| key.name.to_string())
        .collect()
}

#[test]
fn a_freed_slot_goes_to_the_oldest_waiting_lease_before_new_ones() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 1));
    simulation.expect_grant(&for_target(None));
    simulation.settle();
    let first = wait_for(&mut simulation, None);
    let second = wait_for(&mut simulation, None);
    assert!(take_reserved(&simulation).is_empty());

    simulation.start_release(&Arc::from("lease-1"));
    simulation.settle();
    assert_eq!(take_reserved(&simulation), [&*first]);
    let denial = simulation.expect_denial(&for_target(None));
    assert_eq!(denial.counts, [(denial::RESERVED_FOR_WAITERS, 1)].into());

    let (slot, extras) = simulation.allocator.bind(&first).unwrap();
    assert_eq!(slot.token, 2);
    extras.on_commit.unwrap().committed(9);
    assert!(simulation.allocator.lease(&first).unwrap().proxy.is_some());
    assert!(simulation.allocator.lease(&second).unwrap().proxy.is_none());
    assert_eq!(simulation.allocator.totals().waiting_leases, 1);
}

/// The proxy has a free slot, but an exit takes only one lease for each site. So the older waiting lease, which is for
/// the shop too, cannot get the slot, and the younger one does.
#[test]
fn a_waiting_lease_that_cannot_be_served_does_not_block_others() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 2));
    simulation.expect_grant(&for_target(Some("shop.example")));
    simulation.settle();
    wait_for(&mut simulation, Some("shop.example"));
    let other = wait_for(&mut simulation, Some("other.example"));
    assert_eq!(take_reserved(&simulation), [&*other]);
}

/// Leases of the namespace `fleet` whose selector matches all proxies there.
fn for_selector(number: usize) -> LeaseConstraints {
    let selector = json!({"matchExpressions": [{"key": "a", "operator": "NotIn", "values": [number.to_string()]}]});
    let selector = serde_json::from_value(selector).unwrap();
    LeaseConstraints {
        candidates: Candidates::labels("fleet", &selector).unwrap(),
        ..for_target(None)
    }
}

/// The allocator sorts the proxies that match a selector into a *group*, which gets an ID. Ten slots become free while
/// leases with many selectors wait. The IDs stay the same, so no group was built again.
#[test]
fn proxies_are_sorted_once_for_each_selector_of_waiting_leases() {
    let mut simulation = Simulation::new();
    for number in 0..10 {
        simulation
            .allocator
            .observe_proxy(proxy(&number.to_string(), 1));
        simulation.expect_grant(&for_target(None));
    }
    simulation.settle();
    for number in 0..MAX_WAITING_SELECTORS {
        wait_with(&mut simulation, &for_selector(number));
    }
    let groups = |simulation: &Simulation| {
        simulation
            .allocator
            .shared()
            .read()
            .proxies()
            .group_ids()
            .clone()
    };
    let sorted = groups(&simulation);
    for number in 1..=10 {
        simulation.start_release(&format!("lease-{number}").into());
        simulation.settle();
    }
    assert_eq!(take_reserved(&simulation).len(), 10);
    assert_eq!(groups(&simulation), sorted);
}

/// 500 leases wait, and a new proxy allows only the site of the last one. Trying each lease against all 101 proxies
/// would examine about 50,000, so the allocator stops early, and leaves the rest to the controller.
#[test]
fn one_change_tries_a_limited_number_of_waiting_leases() {
    let mut simulation = Simulation::new();
    let add_proxy = |simulation: &Simulation, name: &str, target: &str| {
        simulation.allocator.observe_proxy(ProxyInfo {
            allowed_targets: vec![target.into()],
            ..proxy(name, 1)
        });
    };
    for number in 0..100 {
        add_proxy(&simulation, &number.to_string(), "nobody.example");
    }
    let waiting: Vec<_> = (0..500)
        .map(|number| wait_for(&mut simulation, Some(&format!("{number}.example"))))
        .collect();
    let examined =
        |simulation: &Simulation| simulation.allocator.shared().read().proxies().examined();
    let before = examined(&simulation);
    add_proxy(&simulation, "new", "499.example");
    let examined = examined(&simulation) - before;
    assert!(examined < 2000, "{examined}");

    // Each call of the controller tries more waiting leases, until it reaches the last one, which the new proxy allows.
    let mut bound = take_reserved(&simulation);
    while bound.is_empty() {
        assert!(simulation.allocator.shared().read().has_untried_waiters());
        bound = take_reserved(&simulation);
    }
    assert_eq!(bound, [&*waiting[499]]);
}

#[test]
fn leases_of_a_namespace_wait_with_a_limited_number_of_selectors() {
    let mut simulation = Simulation::new();
    // Creates a lease that may wait. Returns `None` if it does, and otherwise why it is refused.
    let mut grant = |constraints: &LeaseConstraints| {
        let lease = NewLease {
            wait: WAIT,
            ..simulation.new_lease()
        };
        let outcome = simulation
            .allocator
            .grant(constraints, &lease)
            .now_or_never()
            .unwrap()
            .unwrap();
        if let GrantOutcome::Waits(extras) = outcome {
            extras.on_commit.unwrap().committed(1);
            return None;
        }
        let GrantOutcome::QuotaExceeded(exceeded) = outcome else {
            panic!("there is no proxy")
        };
        Some(exceeded.to_string())
    };
    for number in 0..MAX_WAITING_SELECTORS {
        assert_eq!(grant(&for_selector(number)), None);
    }
    assert_eq!(grant(&for_selector(0)), None, "the selector is known");
    assert_eq!(grant(&for_target(None)), None, "it has no selector");
    let refused = grant(&for_selector(MAX_WAITING_SELECTORS)).unwrap();
    assert!(
        refused.contains("wait with 64 different selectors"),
        "{refused}"
    );
}

fn stored(key: &LeaseKey, state: StoredState) -> StoredLease {
    StoredLease {
        host: None,
        token: None,
        key: key.clone(),
        state,
        target: None,
        ttl: TTL,
        renewed_at: None,
        pod_uid: None,
        request: None,
        session: None,
        keeps_pace: false,
        crawl: None,
        selector: None,
        share_of_ceiling: None,
        shown_disposition: LeaseDisposition::Keep,
    }
}

/// Binds the first of two waiting leases. The response is lost, and the stored lease has this `state`.
fn bind_with_lost_answer(state: StoredState) -> (Simulation, [Arc<str>; 2]) {
    let mut simulation = Simulation::new();
    let first = wait_for(&mut simulation, None);
    let second = wait_for(&mut simulation, None);
    simulation.allocator.observe_proxy(proxy("a", 1));
    assert_eq!(take_reserved(&simulation), [&*first]);
    let (_, extras) = simulation.allocator.bind(&first).unwrap();
    // A write that is dropped has an unknown outcome, so the allocator asks for a resync of its proxy.
    drop(extras);
    let proxies = simulation.allocator.take_resync().proxies;
    let [(proxy, leases)] = &proxies[..] else {
        panic!("one proxy needs a resync: {proxies:?}")
    };
    let stored = stored(&leases[0], state);
    simulation.allocator.resync_proxy(proxy, None, &[stored]);
    (simulation, [first, second])
}

#[test]
fn a_lease_whose_binding_failed_keeps_its_position_in_the_queue() {
    let (simulation, [first, second]) =
        bind_with_lost_answer(StoredState::Pending(for_target(None), WAIT));
    assert_eq!(take_reserved(&simulation), [&*first], "not {second}");
}

#[test]
fn a_waiting_lease_is_bound_although_the_response_was_lost() {
    let (simulation, [first, _]) = bind_with_lost_answer(StoredState::Bound("uid-a".into()));
    assert!(take_reserved(&simulation).is_empty());
    let bound = simulation.allocator.lease(&first).unwrap();
    assert!(bound.committed);
    assert!(bound.proxy.is_some());
    assert_eq!(simulation.allocator.totals().active_leases, 1);
}

#[test]
fn the_slot_of_a_lease_that_ended_during_its_binding_goes_to_the_next() {
    let (simulation, [_, second]) = bind_with_lost_answer(StoredState::Ended);
    assert_eq!(take_reserved(&simulation), [&*second]);
}

#[test]
fn the_reserved_slot_of_a_lease_that_leaves_the_queue_goes_to_the_next() {
    let mut simulation = Simulation::new();
    let first = wait_for(&mut simulation, None);
    let second = wait_for(&mut simulation, None);
    simulation.allocator.observe_proxy(proxy("a", 1));
    assert_eq!(take_reserved(&simulation), [&*first]);
    simulation.allocator.dequeue(&first);
    assert_eq!(take_reserved(&simulation), [&*second]);
    assert!(simulation.allocator.bind(&first).is_none());
}

#[test]
fn a_waiting_lease_expires_when_its_wait_is_over() {
    let mut simulation = Simulation::new();
    let uid = wait_for(&mut simulation, None);
    assert!(simulation.allocator.expired(usize::MAX).is_empty());
    simulation.clock.advance(WAIT);
    let expired = simulation.allocator.expired(usize::MAX);
    assert_eq!(expired[0].key.uid, uid);
}

/// Three creates have the same `requestID`. The second has to wait until a resync shows that the first was not stored.
/// The third is then told of the second, and gets a lease of its own only when that one is gone.
#[test]
fn a_request_id_identifies_one_lease_until_it_ends() {
    let request = RequestKey {
        namespace: "crawlers".into(),
        user: "u".into(),
        id: "r".into(),
    };
    // With two slots the leases get the proxy, and with none they wait.
    for slots in [2, 0] {
        let mut simulation = Simulation::new();
        simulation.allocator.observe_proxy(proxy("a", slots));
        let [first, second, third] = [(); 3].map(|()| NewLease {
            request: Some(request.clone()),
            wait: WAIT,
            ..simulation.new_lease()
        });
        // Asks for a lease. Returns `None` if the answer depends on an unfinished write.
        let create = |simulation: &Simulation, lease| {
            let answer = simulation
                .allocator
                .grant(&for_target(None), lease)
                .now_or_never()?;
            Some(answer.unwrap())
        };
        // Starts a create that must be accepted, and returns its write. Dropping that is like losing its response.
        let begin = |simulation: &Simulation, lease| {
            let Some(GrantOutcome::Granted(_, extras) | GrantOutcome::Waits(extras)) =
                create(simulation, lease)
            else {
                panic!("the request id is free")
            };
            extras
        };

        let lost = begin(&simulation, &first);
        assert!(
            create(&simulation, &second).is_none(),
            "the first is on its way"
        );
        drop(lost);
        assert!(
            create(&simulation, &second).is_none(),
            "the first may be stored"
        );
        simulation.resync();
        let committed = begin(&simulation, &second).on_commit.unwrap();
        committed.committed(1);
        let repeated = create(&simulation, &third);
        assert!(matches!(repeated, Some(GrantOutcome::Exists(name)) if name == second.key.name));
        simulation.allocator.observe_missing_lease(&second.key);
        drop(begin(&simulation, &third));
    }
}

#[test]
fn after_a_restart_waiting_leases_get_no_proxy_before_the_leases_of_all_exits_are_known() {
    let mut simulation = Simulation::new();
    let twins = ["a", "b"].map(|name| {
        let mut proxy = proxy(name, 1);
        proxy.exit_ip = Some("203.0.113.7".into());
        proxy
    });
    simulation.allocator.observe_proxy(twins[1].clone());
    let shop = for_target(Some("shop.example"));
    simulation.expect_grant(&shop);
    simulation.settle();
    let key = simulation.new_lease().key;
    let waits = stored(&key, StoredState::Pending(shop, WAIT));
    simulation.waiting.insert(Arc::clone(&key.uid), waits);
    // After the restart, the allocator sees the free twin first. Its exit already has a lease for the shop on the other.
    simulation.crash(&twins);
    assert!(take_reserved(&simulation).is_empty());
    simulation.start_release(&Arc::from("lease-1"));
    simulation.settle();
    assert_eq!(take_reserved(&simulation), [&*key.uid]);
}

#[test]
fn a_restart_never_ends_a_lease_early() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 2));
    simulation.expect_grant(&for_target(None));
    simulation.settle();
    simulation.clock.advance(Duration::from_secs(59));
    simulation
        .clock
        .step_wall(jiff::SignedDuration::from_hours(5));
    // The ttl of 60 seconds begins again at the restart, although the wall clock has jumped.
    simulation.crash(&[proxy("a", 2)]);
    simulation.clock.advance(Duration::from_secs(59));
    assert!(simulation.allocator.expired(usize::MAX).is_empty());
    simulation.clock.advance(Duration::from_secs(1));
    assert_eq!(simulation.allocator.expired(usize::MAX).len(), 1);
}
