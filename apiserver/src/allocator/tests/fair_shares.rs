//! Tests the fair shares of a pool that several namespaces use.
//!
//! The *share* of a namespace is an equal part of the pool, and at most half of it. A namespace that has its share
//! must leave a tenth of the slots free, and also a tenth of the exits for each site. Its waiting leases come after
//! those of the others.
//!
//! The [`Simulation`] works in two steps, like the server. `start_grant`, `expect_grant` and `start_release` change the
//! allocator and leave a write pending, and `settle` commits all pending writes. A slot that becomes free is only
//! reserved for a waiting lease, until `start_bindings` starts the write that gives it to that lease.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial;
use crawl_api::proxy::ExitMode;
use proptest::prelude::*;

use super::simulation::{LeaseRow, Simulation, for_session, for_target};
use crate::allocator::constraints::{Candidates, LeaseConstraints};
use crate::allocator::lease::NewLease;
use crate::allocator::pool_info::PoolInfo;
use crate::allocator::testing::{pool, proxy};

const NAMESPACES: [&str; 3] = ["fleet", "crawlers", "others"];

const SHOP: Option<&str> = Some("shop.example");

/// Why `start_grant` always has an answer here, which is either a slot or a denial.
const DECIDED_AT_ONCE: &str = "the decision does not depend on a pending write";

fn lease_in(namespace: &str) -> LeaseConstraints {
    lease_for(None, namespace)
}

fn lease_for(target: Option<&str>, namespace: &str) -> LeaseConstraints {
    LeaseConstraints {
        namespace: namespace.into(),
        ..for_target(target)
    }
}

/// A pool that other namespaces may use, with a proxy for each number in `slots`.
pub(super) fn shared_pool(slots: &[usize]) -> Simulation {
    start(true, slots)
}

/// A pool without fair shares, with a proxy for each number in `slots`.
pub(super) fn private_pool(slots: &[usize]) -> Simulation {
    start(false, slots)
}

fn start(is_shared: bool, slots: &[usize]) -> Simulation {
    let simulation = Simulation::new();
    let info = PoolInfo {
        is_shared,
        ..PoolInfo::DEFAULT
    };
    simulation.allocator.observe_pool(&pool(), Some(info));
    for (number, slots) in slots.iter().enumerate() {
        let proxy = proxy(&number.to_string(), *slots);
        simulation.allocator.observe_proxy(proxy);
    }
    simulation
}

/// Asks for a slot, and returns whether it was granted. The write of a grant is then pending.
fn is_granted(simulation: &mut Simulation, lease: &LeaseConstraints) -> bool {
    let answer = simulation.start_grant(lease).expect(DECIDED_AT_ONCE);
    answer.is_ok()
}

/// Takes as many leases as possible, and returns their number.
pub(super) fn take_all(simulation: &mut Simulation, lease: &LeaseConstraints) -> usize {
    let mut leases = 0;
    while is_granted(simulation, lease) {
        leases += 1;
    }
    simulation.settle();
    leases
}

/// Adds a lease to the queue, and returns its uid.
pub(super) fn wait(simulation: &mut Simulation, constraints: &LeaseConstraints) -> Arc<str> {
    let mut lease = NewLease {
        wait: Duration::from_mins(5),
        ..simulation.new_lease()
    };
    lease.key.namespace = Arc::clone(&constraints.namespace);
    simulation.allocator.shared().enqueue(&lease, constraints);
    lease.key.uid
}

/// Whether the lease with this uid still has no proxy.
fn is_waiting(simulation: &Simulation, uid: &Arc<str>) -> bool {
    let lease = simulation.allocator.lease(uid).unwrap();
    lease.proxy.is_none()
}

/// Commits the pending writes, and then gives the slots that are free to waiting leases. Returns these leases.
fn serve_waiting(simulation: &mut Simulation) -> Vec<Arc<str>> {
    simulation.settle();
    let bound = simulation.start_bindings();
    simulation.settle();
    bound
}

/// Releases the first lease of a namespace, and returns the waiting leases that get slots.
fn release_in(simulation: &mut Simulation, namespace: &str) -> Vec<Arc<str>> {
    let mut leases = simulation.leases.values();
    let lease = leases.find(|row| &*row.key.namespace == namespace);
    let uid = Arc::clone(&lease.unwrap().key.uid);
    simulation.start_release(&uid);
    serve_waiting(simulation)
}

#[test]
fn a_namespace_leaves_a_tenth_of_a_shared_pool_to_others() {
    let mut simulation = shared_pool(&[5; 4]);
    assert_eq!(take_all(&mut simulation, &lease_in("crawlers")), 18);
    // A denial counts proxies, not slots: each of the four has one reason. The two free slots are on one or two of
    // them, and those are refused because of the share.
    let counts = simulation.expect_denial(&lease_in("crawlers")).counts;
    assert_eq!(counts.values().sum::<usize>(), 4);
    assert!(counts[denial::ABOVE_FAIR_SHARE] >= 1, "{counts:?}");
    assert_eq!(take_all(&mut simulation, &lease_in("others")), 2);
}

#[test]
fn a_namespace_leaves_a_tenth_of_the_proxies_for_a_site_to_others() {
    let mut simulation = shared_pool(&[5; 20]);
    let crawlers = lease_for(SHOP, "crawlers");
    let others = lease_for(SHOP, "others");
    assert_eq!(take_all(&mut simulation, &crawlers), 18);
    let refused = simulation.expect_denial(&crawlers);
    let counts = [
        (denial::ABOVE_FAIR_SHARE, 2),
        (denial::AT_TARGET_CAPACITY, 18),
    ];
    assert_eq!(refused.counts, counts.into());
    assert_eq!(take_all(&mut simulation, &others), 2);
    // The next eight exits that `crawlers` releases go to `others`, although a lease of `crawlers` has waited longer.
    let above_share = wait(&mut simulation, &crawlers);
    for _ in 0..8 {
        let waiting = wait(&mut simulation, &others);
        assert_eq!(release_in(&mut simulation, "crawlers"), [waiting]);
    }
    assert!(is_waiting(&simulation, &above_share));
    let other_site = lease_for(Some("b.example"), "crawlers");
    simulation.expect_grant(&other_site);
}

#[test]
fn a_pool_of_one_namespace_can_be_used_to_the_last_proxy_for_a_site() {
    let mut simulation = private_pool(&[5; 20]);
    assert_eq!(take_all(&mut simulation, &lease_for(SHOP, "crawlers")), 20);
}

#[test]
fn one_namespace_can_use_all_proxies_of_a_small_shared_pool_for_a_site() {
    let mut simulation = shared_pool(&[5; 9]);
    assert_eq!(take_all(&mut simulation, &lease_for(SHOP, "crawlers")), 9);
}

#[test]
fn the_leases_for_a_site_can_take_nine_tenths_of_the_slots_of_a_gateway() {
    let mut simulation = shared_pool(&[]);
    let mut gateway = proxy("gateway", 100);
    gateway.exit_mode = ExitMode::Session;
    simulation.allocator.observe_proxy(gateway);
    let shop = lease_for(SHOP, "crawlers");
    assert_eq!(take_all(&mut simulation, &shop), 90);
}

#[test]
fn a_session_can_have_several_leases_on_its_exit_when_the_other_exits_are_for_others() {
    let mut simulation = shared_pool(&[5; 20]);
    let shop = for_session(SHOP, "account-7");
    let first = simulation.expect_grant(&shop);
    simulation.settle();
    take_all(&mut simulation, &lease_for(SHOP, "crawlers"));
    let second = simulation.expect_grant(&shop);
    assert_eq!(first.proxy.uid, second.proxy.uid);
}

#[test]
fn a_pool_of_one_namespace_can_be_used_to_the_last_slot() {
    let mut simulation = private_pool(&[5; 4]);
    assert_eq!(take_all(&mut simulation, &lease_in("crawlers")), 20);
}

#[test]
fn the_owner_of_a_shared_pool_cannot_take_the_slots_for_others_by_selecting_proxies_without_it() {
    let mut simulation = shared_pool(&[5; 4]);
    assert_eq!(take_all(&mut simulation, &lease_in("fleet")), 18);
    let mut own = proxy("own", 1);
    own.pool = None;
    simulation.allocator.observe_proxy(own);
    let any = LeaseConstraints {
        candidates: Candidates::Namespace("fleet".into()),
        ..lease_in("fleet")
    };
    let slot = simulation.expect_grant(&any);
    assert_eq!(&*slot.proxy.name, "own");
    simulation.settle();
    let refused = simulation.expect_denial(&any);
    assert!(refused.counts.contains_key(denial::ABOVE_FAIR_SHARE));
}

#[test]
fn freed_slots_go_first_to_namespaces_with_less_than_their_share() {
    let mut simulation = shared_pool(&[5; 4]);
    // Of the 20 slots, `crawlers` gets 18 and `others` gets 2. The share of each is 10.
    take_all(&mut simulation, &lease_in("crawlers"));
    take_all(&mut simulation, &lease_in("others"));
    let above_share = wait(&mut simulation, &lease_in("crawlers"));
    let mut below_share = Vec::new();
    for _ in 0..9 {
        below_share.push(wait(&mut simulation, &lease_in("others")));
    }

    // Eight slots change hands, until both namespaces have ten.
    for waiting in &below_share[..8] {
        let bound = release_in(&mut simulation, "crawlers");
        assert_eq!(bound, [Arc::clone(waiting)]);
    }

    // A release leaves `others` with nine slots, so its last waiting lease gets the free one.
    let bound = release_in(&mut simulation, "others");
    assert_eq!(
        bound,
        [Arc::clone(&below_share[8])],
        "it is below its share again"
    );

    // Now only the lease of `crawlers` waits. That namespace has its share, so it must leave two slots free, and gets
    // neither the first nor the second one that `others` releases.
    assert!(release_in(&mut simulation, "others").is_empty());
    assert!(release_in(&mut simulation, "others").is_empty());
    assert!(is_waiting(&simulation, &above_share));
}

#[test]
fn a_refused_namespace_gets_a_slot_after_the_time_in_the_denial() {
    let mut simulation = shared_pool(&[5; 4]);
    for _ in 0..18 {
        simulation.expect_grant(&lease_in("crawlers"));
        simulation.settle();
        simulation.clock.advance(Duration::from_secs(1));
    }
    take_all(&mut simulation, &lease_in("others"));
    // Three leases must end: then one slot is free besides the two for others.
    let refused = simulation.expect_denial(&lease_in("crawlers"));
    let retry_seconds = refused.retry_seconds(simulation.now());
    // The third lease began at second 2 and lasts 60 seconds, and it is second 18 now.
    assert_eq!(retry_seconds, 2 + 60 - 18);
    simulation
        .clock
        .advance(Duration::from_secs(retry_seconds.into()));
    simulation.expire();
    simulation.expect_grant(&lease_in("crawlers"));
}

#[test]
fn clients_without_a_slot_come_back_when_others_have_released_theirs() {
    let mut simulation = private_pool(&[5; 4]);
    take_all(&mut simulation, &lease_in("crawlers"));
    for _ in 0..9 {
        release_in(&mut simulation, "crawlers");
        simulation.expect_grant(&lease_in("crawlers"));
        simulation.settle();
        simulation.clock.advance(Duration::from_secs(1));
    }
    // One lease was released each second. Releases can be irregular, so the first refused client is told to wait for
    // twice that interval. Each further client comes one interval later, so that a slot is free for each.
    for expected_seconds in [2, 3, 4] {
        let refused = simulation.expect_denial(&lease_in("others"));
        let retry_seconds = refused.retry_seconds(simulation.now());
        assert_eq!(retry_seconds, expected_seconds, "not the ttl");
    }
}

/// One step of the random test. Its numbers choose a namespace, a lease or a proxy by position.
#[derive(Clone, Debug)]
enum Step {
    Create {
        namespace: usize,
        has_target: bool,
        waits: bool,
    },
    Release(usize),
    Resize {
        proxy: usize,
        slots: usize,
    },
}

const PROXIES: usize = 12;

fn step() -> impl Strategy<Value = Step> {
    let namespace = 0..NAMESPACES.len();
    let has_target = prop::bool::weighted(0.7);
    let waits = any::<bool>();
    let create =
        (namespace, has_target, waits).prop_map(|(namespace, has_target, waits)| Step::Create {
            namespace,
            has_target,
            waits,
        });
    let release = any::<usize>().prop_map(Step::Release);
    let resize = (0..PROXIES, 1..5_usize).prop_map(|(proxy, slots)| Step::Resize { proxy, slots });
    prop_oneof![12 => create, 6 => release, 1 => resize]
}

/// Whether a proxy is free for a lease, by the rules in `docs/leases/leasing.md`. `sizes` has the number of slots of
/// each proxy.
fn may_take(simulation: &Simulation, sizes: &[usize], lease: &LeaseConstraints) -> bool {
    let all_leases: Vec<&LeaseRow> = simulation.leases.values().collect();
    let mut leases_for_site = all_leases.clone();
    leases_for_site.retain(|row| row.target == lease.target);
    let mut free_slots = 0;
    // The exits that have a free slot, and no lease for the site yet.
    let mut free_exits = 0;
    for (number, size) in sizes.iter().enumerate() {
        let uid = format!("uid-{number}");
        let used = all_leases.iter().filter(|row| *row.proxy == *uid).count();
        let is_used_for_site = leases_for_site.iter().any(|row| *row.proxy == *uid);
        free_slots += size.saturating_sub(used);
        if used < *size && !is_used_for_site {
            free_exits += 1;
        }
    }

    if free_slots == 0 {
        return false;
    }
    let all_slots: usize = all_leases.len() + free_slots;
    // The tenth of the slots is rounded up, so that even a small pool keeps a slot for others.
    let leaves_a_tenth_of_slots = free_slots > all_slots.div_ceil(10);
    if !leaves_a_tenth_of_slots && !is_below_share(&lease.namespace, &all_leases, all_slots) {
        return false;
    }
    if lease.target.is_none() {
        return true;
    }

    if free_exits == 0 {
        return false;
    }
    let all_exits = leases_for_site.len() + free_exits;
    // The tenth of the exits is rounded down, so that one namespace can use all exits of a small pool.
    let leaves_a_tenth_of_exits = free_exits > all_exits / 10;
    leaves_a_tenth_of_exits || is_below_share(&lease.namespace, &leases_for_site, all_exits)
}

/// Whether a namespace has less than its share of `total` slots or exits, of which each of the `leases` takes one.
fn is_below_share(namespace: &str, leases: &[&LeaseRow], total: usize) -> bool {
    let own = leases
        .iter()
        .filter(|row| &*row.key.namespace == namespace)
        .count();
    let namespaces: BTreeSet<_> = leases.iter().map(|row| &row.key.namespace).collect();
    own * namespaces.len().max(2) < total
}

/// Checks that no `waiting` lease was `bound` while an equal one before it in the queue was not.
fn check_served_in_order(waiting: &[(LeaseConstraints, Arc<str>)], bound: &BTreeSet<Arc<str>>) {
    for (position, (lease, uid)) in waiting.iter().enumerate() {
        if !bound.contains(uid) {
            continue;
        }
        for (earlier, earlier_uid) in &waiting[..position] {
            if earlier == lease {
                assert!(bound.contains(earlier_uid), "{waiting:?} {bound:?}");
            }
        }
    }
}

/// Plays the steps. After each one, equal leases must have been served in order, and none may wait while a proxy is
/// free for it.
fn run(steps: Vec<Step>) {
    let mut sizes = [3; PROXIES];
    let mut simulation = shared_pool(&sizes);
    let mut version = 1;
    let mut waiting: Vec<(LeaseConstraints, Arc<str>)> = Vec::new();
    for step in steps {
        match step {
            Step::Create {
                namespace,
                has_target,
                waits,
            } => {
                let target = if has_target { SHOP } else { None };
                let lease = lease_for(target, NAMESPACES[namespace]);
                if waits {
                    let uid = wait(&mut simulation, &lease);
                    waiting.push((lease, uid));
                } else {
                    let is_free = may_take(&simulation, &sizes, &lease);
                    let answer = simulation.start_grant(&lease).expect(DECIDED_AT_ONCE);
                    assert_eq!(answer.is_ok(), is_free, "{lease:?}: {answer:?}");
                }
            },
            Step::Release(at) => {
                if let Some(uid) = simulation.pick_lease(at) {
                    simulation.start_release(&uid);
                }
            },
            Step::Resize { proxy: at, slots } => {
                sizes[at] = slots;
                version += 1;
                let mut resized = proxy(&at.to_string(), slots);
                resized.resource_version = version;
                simulation.allocator.observe_proxy(resized);
            },
        }
        let bound: BTreeSet<_> = serve_waiting(&mut simulation).into_iter().collect();
        check_served_in_order(&waiting, &bound);
        waiting.retain(|(_, uid)| !bound.contains(uid));
        for (lease, _) in &waiting {
            let is_free = may_take(&simulation, &sizes, lease);
            assert!(!is_free, "{lease:?} waits although a proxy is free for it");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 250, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "group: slow"]
    fn nobody_waits_or_is_refused_while_a_proxy_is_free_for_it(steps in prop::collection::vec(step(), 1..120)) {
        run(steps);
    }
}
