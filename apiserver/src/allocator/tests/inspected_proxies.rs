//! Tests how many proxies the allocator looks at for a create, a report, or the *exchange* of an exit by a lease that
//! rotates. That number must not depend on the size of the pool. A *crawl* is a set of leases that rotate.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial;
use crawl_api::pace::PaceReport;

use super::fair_shares::private_pool;
use super::rotation::{Offer, crawl, rotate, take};
use super::setting;
use super::simulation::{Simulation, TTL, for_session, for_target};
use crate::allocator::BadResult;
use crate::allocator::constraints::LeaseConstraints;
use crate::allocator::cooldowns::{Cooldown, CooldownKey};
use crate::allocator::disposition::LeaseDisposition;
use crate::allocator::lease::{LeaseKey, StoredLease, StoredState};
use crate::allocator::proxy_info::exit_id;
use crate::allocator::sessions::{SessionExit, SessionRecord};
use crate::allocator::sites::Refusal;
use crate::allocator::testing::proxy;

/// The size of the pools. `ALLOCATOR_PROXIES` sets another one for the slow tests.
const PROXIES: usize = 5_000;
const SHOP: Option<&str> = Some("shop.example");
/// A create must look at fewer proxies than this on average. That is a small part of even the free tenth of a pool.
const MAX_INSPECTED: usize = 64;
/// The number of creates of each kind. The leases of all six kinds together fit into the free tenth of a pool.
const CREATES: usize = 80;
/// The number of leases that a crawl holds while its work is measured.
const CRAWL_LEASES: usize = 4;

fn start_cooldown(simulation: &Simulation, exit: &Arc<str>, target: &str) {
    let shared = true;
    simulation.allocator.restore_cooldown(Cooldown {
        key: CooldownKey::for_exit(&"fleet".into(), exit, target, shared),
        exit: Arc::clone(exit),
        target: target.into(),
        ends_at: Duration::from_hours(1),
        shared,
        cause: None,
        reporter: None,
        owner_ban: None,
        tenant_ban: None,
    });
}

/// Gives a proxy a lease of another namespace, which takes its only slot.
fn occupy(simulation: &Simulation, proxy_uid: &Arc<str>) {
    simulation.allocator.restore_lease(StoredLease {
        host: None,
        token: None,
        key: LeaseKey {
            namespace: "others".into(),
            name: Arc::clone(proxy_uid),
            uid: Arc::clone(proxy_uid),
        },
        state: StoredState::Bound(Arc::clone(proxy_uid)),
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
    });
}

/// Adds a session at the shop that has this exit, and is named after the proxy.
fn add_session(simulation: &Simulation, proxy_uid: &Arc<str>, exit: &Arc<str>) {
    let session = for_session(SHOP, proxy_uid).session_key().unwrap();
    simulation.allocator.restore_session(SessionRecord {
        session,
        exit: SessionExit {
            exit: Arc::clone(exit),
            proxy_uid: Arc::clone(proxy_uid),
            country: None,
            is_gateway: false,
            is_replaced: false,
        },
        substitute: None,
        targets: vec!["shop.example".into()],
        ttl: Duration::from_hours(1),
        vendor_session: 0,
    });
}

/// A pool whose first proxies are in cooldown for the shop, and whose next ones are full. The last tenth is free, and
/// all others have the exits of sessions at the shop.
fn start_busy_pool(proxies: usize, tenths_in_cooldown: usize, tenths_full: usize) -> Simulation {
    let simulation = Simulation::new();
    for number in 0..proxies {
        let proxy = proxy(&number.to_string(), 1);
        let exit = exit_id(None, &proxy.uid);
        let tenth = number * 10 / proxies;
        if tenth < tenths_in_cooldown {
            start_cooldown(&simulation, &exit, "shop.example");
        } else if tenth < tenths_in_cooldown + tenths_full {
            occupy(&simulation, &proxy.uid);
        } else if tenth < 9 {
            add_session(&simulation, &proxy.uid, &exit);
        }
        simulation.allocator.observe_proxy(proxy);
    }
    simulation
}

/// Grants a lease for each of the `creates`. Returns the average number of proxies that one of them has looked at.
fn grant_and_measure(simulation: &mut Simulation, creates: &[LeaseConstraints]) -> usize {
    let before = simulation.inspected_proxies();
    for constraints in creates {
        // New leases are spaced out while most exits are in cooldown.
        simulation.clock.advance(Duration::from_secs(1));
        simulation.expect_grant(constraints);
        simulation.settle();
    }
    (simulation.inspected_proxies() - before) / creates.len()
}

#[test]
fn denied_creates_do_not_look_at_all_proxies_again_and_again() {
    let mut simulation = Simulation::new();
    for number in 0..PROXIES {
        let proxy = proxy(&number.to_string(), 1);
        start_cooldown(&simulation, &exit_id(None, &proxy.uid), "shop.example");
        simulation.allocator.observe_proxy(proxy);
    }
    for _ in 0..2 {
        for session in 0..100 {
            let lease = for_session(SHOP, &session.to_string());
            let denial = simulation.expect_denial(&lease);
            assert_eq!(denial.counts, [(denial::IN_COOLDOWN, PROXIES)].into());
        }
        simulation.clock.advance(Duration::from_secs(1));
    }
    let inspected = simulation.inspected_proxies();
    // All proxies are looked at once for the first choice, and once for the denials of each of the two seconds.
    let expected = 3 * PROXIES;
    assert_eq!(
        inspected, expected,
        "the first choice, and one denial a second"
    );
}

/// A pool whose slots are all in use. The session `uid-0` has the exit of the first proxy.
fn start_full_pool() -> Simulation {
    let simulation = Simulation::new();
    for number in 0..PROXIES {
        let proxy = proxy(&number.to_string(), 1);
        if number == 0 {
            add_session(&simulation, &proxy.uid, &exit_id(None, &proxy.uid));
        }
        occupy(&simulation, &proxy.uid);
        simulation.allocator.observe_proxy(proxy);
    }
    simulation
}

#[test]
fn denied_creates_for_many_sites_share_one_look_at_a_full_pool() {
    let mut simulation = start_full_pool();
    start_cooldown(&simulation, &exit_id(None, "uid-7"), "shop.example");
    for site in 0..100 {
        let lease = for_target(Some(&format!("site-{site}.example")));
        let denial = simulation.expect_denial(&lease);
        assert_eq!(denial.counts, [(denial::AT_CAPACITY, PROXIES)].into());
        assert_eq!(denial.free_at, Some(simulation.now() + TTL));
    }
    let inspected = simulation.inspected_proxies();
    assert_eq!(inspected, PROXIES);

    let denial = simulation.start_grant(&for_target(SHOP)).unwrap();
    let expected = [(denial::AT_CAPACITY, PROXIES - 1), (denial::IN_COOLDOWN, 1)];
    assert_eq!(denial.unwrap_err().counts, expected.into());
}

#[test]
fn a_denied_create_that_needs_the_exit_of_its_session_looks_at_no_other() {
    let mut simulation = start_full_pool();
    let mut lease = for_session(SHOP, "uid-0");
    lease.session.as_mut().unwrap().required = true;
    let denial = simulation.expect_denial(&lease);
    let expected = [(denial::AT_CAPACITY, 1), (denial::OTHER_EXIT, PROXIES - 1)];
    assert_eq!(denial.candidates, PROXIES);
    assert_eq!(denial.counts, expected.into());
    let inspected = simulation.inspected_proxies();
    assert_eq!(inspected, 1);
}

#[test]
#[ignore = "group: slow"]
fn a_create_looks_at_few_proxies_although_nine_tenths_are_not_available() {
    let proxies = setting("ALLOCATOR_PROXIES", PROXIES);
    for (tenths_in_cooldown, tenths_full) in [(9, 0), (0, 9), (0, 0), (3, 3)] {
        println!(
            "of {proxies} proxies, {tenths_in_cooldown} tenths are in cooldown and {tenths_full} tenths are full"
        );
        let simulation = start_busy_pool(proxies, tenths_in_cooldown, tenths_full);
        check_creates(simulation, proxies);
    }
}

/// Checks that each kind of create looks at fewer than [`MAX_INSPECTED`] proxies on average.
fn check_creates(mut simulation: Simulation, proxies: usize) {
    // In each busy pool that has sessions at all, the proxies of the seventh tenth have one.
    let first_with_session = proxies * 6 / 10;
    let new_sessions = (0..CREATES).map(|number| for_session(SHOP, &format!("new-{number}")));
    let known_sessions = (0..CREATES)
        .map(|number| for_session(SHOP, &format!("uid-{}", first_with_session + number)));
    for (name, creates) in [
        ("for the shop", vec![for_target(SHOP); CREATES]),
        (
            "for another site",
            vec![for_target(Some("other.example")); CREATES],
        ),
        ("of a crawl", vec![crawl("crawlers", "a"); CREATES]),
        ("without a site", vec![for_target(None); CREATES]),
        ("with a new session", new_sessions.collect()),
        ("with a known session", known_sessions.collect()),
    ] {
        // The first create does not count: it may look at all proxies, and sort them for the next ones.
        let (first, others) = creates.split_at(1);
        grant_and_measure(&mut simulation, first);
        let average = grant_and_measure(&mut simulation, others);
        println!("{name}: {average}");
        assert!(average < MAX_INSPECTED, "{name}: {average}");
    }
}

/// The average number of proxies and exits that one call of `step` looks at or sorts.
fn work_of(simulation: &mut Simulation, mut step: impl FnMut(&mut Simulation, usize)) -> usize {
    const STEPS: usize = 50;
    let count = |simulation: &Simulation| {
        let state = simulation.allocator.shared().read();
        state.proxies().examined() + state.sites().inspected("crawlers", "shop.example")
    };
    let before = count(simulation);
    for number in 0..STEPS {
        step(simulation, number);
    }
    (count(simulation) - before) / STEPS
}

/// The average number of proxies and exits that each kind of request looks at or sorts.
#[derive(Debug)]
struct Work {
    report: usize,
    exchange: usize,
    create: usize,
}

/// The pace report of a crawler that has got one page in a second.
fn one_page() -> PaceReport {
    PaceReport {
        successes: 1,
        milliseconds: 1000,
        ..PaceReport::default()
    }
}

/// A pool whose exits a crawl has all visited. Those before `first_good` have been refused or slow, in turns.
fn start_used_pool(
    proxies: usize,
    first_good: usize,
    constraints: &LeaseConstraints,
) -> Simulation {
    let mut simulation = private_pool(&vec![1; proxies]);
    for number in 0..proxies {
        let uid = take(&mut simulation, constraints);
        assert_eq!(*simulation.leases[&uid].proxy, format!("uid-{number}"));
        let allocator = &simulation.allocator;
        if number >= first_good {
            allocator.report_pace(&uid, &one_page(), None);
        } else if number % 2 == 0 {
            allocator.report_pace(&uid, &PaceReport::default(), Some(Refusal::default()));
        } else {
            allocator.count_bad_result(&uid, BadResult::Slow);
        }
        simulation.start_release(&uid);
        simulation.settle();
    }
    simulation
}

/// Measures the work for a crawl that has visited every exit of a pool, of which only the last `good_exits` work.
fn work_in_used_pool(proxies: usize, good_exits: usize) -> Work {
    let first_good = proxies - good_exits;
    let is_good =
        |proxy_uid: &str| proxy_uid["uid-".len()..].parse::<usize>().unwrap() >= first_good;
    let constraints = crawl("crawlers", "a");
    let mut simulation = start_used_pool(proxies, first_good, &constraints);
    let leases: Vec<_> = (0..CRAWL_LEASES)
        .map(|_| take(&mut simulation, &constraints))
        .collect();

    let report = work_of(&mut simulation, |simulation, number| {
        let uid = &leases[number % CRAWL_LEASES];
        simulation.allocator.report_pace(uid, &one_page(), None);
    });
    let exchange = work_of(&mut simulation, |simulation, number| {
        let uid = &leases[number % CRAWL_LEASES];
        // The server counts the free exits for its answer to each offer, so that is a part of the work.
        simulation.allocator.free_exits(uid, &constraints);
        let next_proxy = rotate(simulation, uid, Offer::Always).unwrap();
        assert!(is_good(&next_proxy));
    });
    let has_free_good_exit = good_exits > CRAWL_LEASES;
    let create = work_of(&mut simulation, |simulation, _| {
        let uid = take(simulation, &constraints);
        assert_eq!(is_good(&simulation.leases[&uid].proxy), has_free_good_exit);
        simulation.start_release(&uid);
        simulation.settle();
    });
    Work {
        report,
        exchange,
        create,
    }
}

#[test]
#[ignore = "group: slow"]
fn a_crawl_that_has_used_a_large_pool_causes_no_more_work_than_in_a_small_one() {
    let small_size = 100;
    let large_size = setting("ALLOCATOR_PROXIES", 10_000);
    let all_but_one = (small_size - 1, large_size - 1);
    let a_tenth = (small_size / 10, large_size / 10);
    // The crawl then holds all good exits, so every search for another one fails.
    let only_those_of_the_crawl = (CRAWL_LEASES, CRAWL_LEASES);
    for (good_of_small, good_of_large) in [all_but_one, a_tenth, only_those_of_the_crawl] {
        let small = work_in_used_pool(small_size, good_of_small);
        let large = work_in_used_pool(large_size, good_of_large);
        println!(
            "{good_of_small} of {small_size} exits are good: {small:?}; {good_of_large} of {large_size}: {large:?}"
        );
        assert!(
            large.report <= 2 * small.report,
            "{large:?} against {small:?}"
        );
        assert!(
            large.exchange <= 2 * small.exchange,
            "{large:?} against {small:?}"
        );
        assert!(
            large.create <= 2 * small.create,
            "{large:?} against {small:?}"
        );
    }
}
