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

/// A pool in which `in_cooldown` tenths of the proxies are in cooldown for the shop, `full` tenths are full, and the
/// last tenth is free. All others have the exits of sessions at the shop.
fn start_busy_pool(proxies: usize, in_cooldown: usize, full: usize) -> Simulation {
    let simulation = Simulation::new();
    for number in 0..proxies {
        let proxy = proxy(&number.to_string(), 1);
        let exit = exit_id(None, &proxy.uid);
        match number * 10 / proxies {
            tenth if tenth < in_cooldown => start_cooldown(&simulation, &exit, "shop.example"),
            tenth if tenth < in_cooldown + full => occupy(&simulation, &proxy.uid),
            ..9 => add_session(&simulation, &proxy.uid, &exit),
            _ => {},
        }
        simulation.allocator.observe_proxy(proxy);
    }
    simulation
}

/// Average number of proxies that a create looks at.
fn inspected(simulation: &mut Simulation, creates: &[LeaseConstraints]) -> usize {
    let count = |simulation: &Simulation| simulation.inspected_proxies();
    let before = count(simulation);
    for constraints in creates {
        // New leases are spaced out while most exits are in cooldown.
        simulation.clock.advance(Duration::from_secs(1));
        simulation.expect_grant(constraints);
        simulation.settle();
    }
    (count(simulation) - before) / creates.len()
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
    for (in_cooldown, full) in [(9, 0), (0, 9), (0, 0), (3, 3)] {
        println!(
            "of {proxies} proxies, {in_cooldown} tenths are in cooldown and {full} tenths are full"
        );
        check_creates(start_busy_pool(proxies, in_cooldown, full), proxies);
    }
}

/// Checks that each kind of create looks at fewer than 64 proxies on average.
fn check_creates(mut simulation: Simulation, proxies: usize) {
    let new_sessions = (0..80).map(|number| for_session(SHOP, &format!("new-{number}")));
    let known_sessions =
        (0..80).map(|number| for_session(SHOP, &format!("uid-{}", proxies * 6 / 10 + number)));
    for (name, creates) in [
        ("for the shop", vec![for_target(SHOP); 80]),
        (
            "for another site",
            vec![for_target(Some("other.example")); 80],
        ),
        ("of a crawl", vec![crawl("crawlers", "a"); 80]),
        ("without a site", vec![for_target(None); 80]),
        ("with a new session", new_sessions.collect()),
        ("with a known session", known_sessions.collect()),
    ] {
        // The first one may look at all of them, and sort them for the next ones.
        inspected(&mut simulation, &creates[..1]);
        let inspected = inspected(&mut simulation, &creates[1..]);
        println!("{name}: {inspected}");
        assert!(inspected < 64, "{name}: {inspected}");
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

/// Lets a crawl visit every exit of a pool, of which only the last `good` ones work. Returns the work for a pace report, an
/// exchange and a create.
fn work_in_used_pool(proxies: usize, good: usize) -> [usize; 3] {
    const LEASES: usize = 4;
    let mut simulation = private_pool(&vec![1; proxies]);
    let constraints = crawl("crawlers", "a");
    let mut page = PaceReport::default();
    page.successes = 1;
    page.milliseconds = 1000;
    let refusal = Some(Refusal::default());
    for number in 0..proxies {
        let uid = take(&mut simulation, &constraints);
        assert_eq!(*simulation.leases[&uid].proxy, format!("uid-{number}"));
        let allocator = &simulation.allocator;
        if number >= proxies - good {
            allocator.report_pace(&uid, &page, None);
        } else if number % 2 == 0 {
            allocator.report_pace(&uid, &PaceReport::default(), refusal);
        } else {
            allocator.count_bad_result(&uid, BadResult::Slow);
        }
        simulation.start_release(&uid);
        simulation.settle();
    }
    let is_good = |proxy: &str| proxy["uid-".len()..].parse::<usize>().unwrap() >= proxies - good;
    let leases: Vec<_> = (0..LEASES)
        .map(|_| take(&mut simulation, &constraints))
        .collect();
    let reports = work_of(&mut simulation, |simulation, number| {
        simulation
            .allocator
            .report_pace(&leases[number % LEASES], &page, None);
    });
    let exchanges = work_of(&mut simulation, |simulation, number| {
        let uid = &leases[number % LEASES];
        simulation.allocator.free_exits(uid, &constraints);
        let next_proxy = rotate(simulation, uid, Offer::Always).unwrap();
        assert!(is_good(&next_proxy));
    });
    let creates = work_of(&mut simulation, |simulation, _| {
        let uid = take(simulation, &constraints);
        assert_eq!(is_good(&simulation.leases[&uid].proxy), good > LEASES);
        simulation.start_release(&uid);
        simulation.settle();
    });
    [reports, exchanges, creates]
}

#[test]
#[ignore = "group: slow"]
fn a_crawl_that_has_used_a_large_pool_causes_no_more_work_than_in_a_small_one() {
    let proxies = setting("ALLOCATOR_PROXIES", 10_000);
    // With four good exits, the crawl holds all of them, so every search for another one fails.
    for (good_of_small, good_of_large) in [(99, proxies - 1), (10, proxies / 10), (4, 4)] {
        let small = work_in_used_pool(100, good_of_small);
        let large = work_in_used_pool(proxies, good_of_large);
        println!(
            "{good_of_small} of 100 exits are good: {small:?}; {good_of_large} of {proxies}: {large:?}"
        );
        for (small, large) in small.into_iter().zip(large) {
            assert!(large <= 2 * small, "{large} against {small}");
        }
    }
}
