//! Tests the cooldowns that follow from reported bans. The names of the tests say that an exit *rests* while it is in
//! cooldown.
//!
//! The proxies are in the namespace `fleet`, and any other namespace is a *tenant*. A target is *paced* while most
//! exits are in cooldown for it: new leases for it are then spaced out. After the cooldowns, the pool is *half-open*,
//! and stays paced until a request succeeds or a minute has passed.
//!
//! `proxy(name, slots)` has an exit of its own, with room for one lease for each target. No test releases a lease.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial;

use super::simulation::{Simulation, for_target};
use crate::allocator::ban_history::BanKind;
use crate::allocator::constraints::LeaseConstraints;
use crate::allocator::cooldown_api::RefusalReport;
use crate::allocator::cooldowns::{ALL_TARGETS, Cooldown};
use crate::allocator::lease::NewLease;
use crate::allocator::proxy_info::ProxyInfo;
use crate::allocator::testing::proxy;

const SHOP: &str = "shop.example";

/// The report that a site has just banned an exit. An exit without a known IP is called `proxy/` and the uid of its
/// proxy.
fn ban(exit: &str, target: &str, lease_namespace: &str, simulation: &Simulation) -> RefusalReport {
    RefusalReport {
        refusal: BanKind::Banned,
        exit: exit.into(),
        target: target.into(),
        proxy_namespace: "fleet".into(),
        lease_namespace: lease_namespace.into(),
        used_until: simulation.now(),
        retry_after: Duration::ZERO,
        banned_proxy: None,
    }
}

/// Reports a refusal, and stores its cooldown. Returns `None` if the report changes nothing.
fn report(simulation: &Simulation, report: &RefusalReport) -> Option<Cooldown> {
    let (cooldown, pending) = simulation.allocator.report_refusal(report)?;
    pending.finish();
    Some(cooldown)
}

/// Name of the proxy that a lease gets, or the reasons why there is none.
fn try_grant(
    simulation: &mut Simulation,
    constraints: &LeaseConstraints,
) -> Result<String, String> {
    let answer = simulation.start_grant(constraints).unwrap();
    simulation.settle();
    answer
        .map(|slot| slot.proxy.name.to_string())
        .map_err(|denial| format!("{:?}", denial.counts))
}

fn lease_in(namespace: &str, target: &str) -> LeaseConstraints {
    LeaseConstraints {
        namespace: namespace.into(),
        ..for_target(Some(target))
    }
}

#[test]
fn a_banned_exit_rests_for_its_target_on_every_proxy_that_has_it() {
    let mut simulation = Simulation::new();
    let mut first = proxy("first", 9);
    first.exit_ip = Some("203.0.113.7".into());
    simulation.allocator.observe_proxy(first.clone());
    let banned = ban("203.0.113.7", SHOP, "fleet", &simulation);
    let cooldown = report(&simulation, &banned).unwrap();
    assert_eq!(report(&simulation, &banned), None, "it counts once");

    simulation
        .allocator
        .observe_proxy_deletion(&first.uid, "ProxyGone");
    let second = proxy("second", 9);
    simulation.allocator.observe_proxy(second.clone());
    assert_eq!(
        try_grant(&mut simulation, &for_target(Some("a.example"))).unwrap(),
        "second"
    );
    // The second proxy gets the banned exit IP, and with it the cooldown for the shop.
    let moved = ProxyInfo {
        exit_ip: Some("203.0.113.7".into()),
        resource_version: 2,
        ..second
    };
    simulation.allocator.observe_proxy(moved);
    let shop = for_target(Some(SHOP));
    let denial = simulation.expect_denial(&shop);
    assert_eq!(denial.counts, [(denial::IN_COOLDOWN, 1)].into());
    assert_eq!(denial.free_at, Some(cooldown.ends_at));
    assert!(try_grant(&mut simulation, &for_target(Some("b.example"))).is_ok());
    assert!(try_grant(&mut simulation, &for_target(None)).is_ok());

    simulation
        .clock
        .advance(cooldown.ends_at.saturating_sub(simulation.now()));
    assert_eq!(try_grant(&mut simulation, &shop).unwrap(), "second");
    assert_eq!(
        simulation.allocator.take_outdated_cooldowns(),
        [cooldown.key]
    );
}

#[test]
fn a_ban_without_a_target_rests_the_exit_for_all() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 9));
    let banned = ban("proxy/uid-a", ALL_TARGETS, "fleet", &simulation);
    assert!(report(&simulation, &banned).is_some());
    for target in [None, Some(SHOP)] {
        let denied = try_grant(&mut simulation, &for_target(target)).unwrap_err();
        assert_eq!(denied, r#"{"InCooldown": 1}"#);
    }
}

#[test]
fn a_tenant_can_rest_a_fifth_of_a_shared_pool_for_others_and_all_for_itself() {
    let mut simulation = Simulation::new();
    for number in 0..10 {
        simulation
            .allocator
            .observe_proxy(proxy(&number.to_string(), 9));
    }
    let bans = (0..10).map(|number| {
        let exit = format!("proxy/uid-{number}");
        report(&simulation, &ban(&exit, SHOP, "tenant", &simulation)).unwrap()
    });
    let bans: Vec<_> = bans.collect();
    // The first two cooldowns apply to everybody, and are stored in the pool's namespace. The others are the tenant's own.
    assert_eq!(bans.iter().filter(|ban| ban.shared).count(), 2);
    let namespaces: Vec<_> = bans.iter().map(|ban| &*ban.key.namespace).collect();
    assert_eq!(namespaces[0], "fleet");
    assert_eq!(namespaces[9], "tenant");
    let denied = try_grant(&mut simulation, &lease_in("tenant", SHOP)).unwrap_err();
    assert_eq!(denied, r#"{"InCooldown": 10}"#);
    // Another tenant is bound only by the two shared cooldowns, and gets each of the other exits once.
    for _ in 0..8 {
        assert!(try_grant(&mut simulation, &lease_in("other", SHOP)).is_ok());
    }
    let denied = try_grant(&mut simulation, &lease_in("other", SHOP)).unwrap_err();
    assert_eq!(denied, r#"{"AtTargetCapacity": 8, "InCooldown": 2}"#);
}

#[test]
fn a_namespace_cannot_rest_an_exit_for_any_number_of_invented_sites() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 9));
    let ban_for = |simulation: &Simulation, site: usize, namespace| {
        let site = format!("{site}.example");
        report(
            simulation,
            &ban("proxy/uid-a", &site, namespace, simulation),
        )
    };
    let counted = (0..200).filter(|site| ban_for(&simulation, *site, "tenant").is_some());
    // One namespace can put an exit into cooldown for 100 sites at a time. These cooldowns end within 20 minutes.
    assert_eq!(counted.count(), 100);
    assert!(ban_for(&simulation, 199, "other").is_some());
    simulation.clock.advance(Duration::from_mins(20));
    assert!(ban_for(&simulation, 199, "tenant").is_some());
    assert!(try_grant(&mut simulation, &for_target(Some("198.example"))).is_ok());
}

#[test]
fn a_waiting_lease_gets_an_exit_when_its_rest_ends_and_none_that_was_banned_meanwhile() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 1));
    let exit: Arc<str> = "proxy/uid-a".into();
    let banned = ban(&exit, SHOP, "fleet", &simulation);
    let cooldown = report(&simulation, &banned).unwrap();
    let lease = NewLease {
        wait: Duration::from_hours(1),
        ..simulation.new_lease()
    };
    let shop = for_target(Some(SHOP));
    simulation.allocator.shared().enqueue(&lease, &shop);
    let waiting = lease.key;
    assert!(simulation.allocator.take_bindings().is_empty());
    simulation
        .clock
        .advance(cooldown.ends_at.saturating_sub(simulation.now()));
    simulation.allocator.take_outdated_cooldowns();
    assert_eq!(
        simulation.allocator.take_bindings(),
        std::slice::from_ref(&waiting)
    );

    // The exit is banned again before the lease is bound, so the lease waits until that cooldown is deleted.
    let again = ban(&exit, SHOP, "fleet", &simulation);
    assert!(report(&simulation, &again).is_some());
    assert!(simulation.allocator.bind(&waiting.uid).is_none());
    simulation.allocator.remove_cooldown(&cooldown.key);
    assert_eq!(
        simulation.allocator.take_bindings(),
        std::slice::from_ref(&waiting)
    );
    assert!(simulation.allocator.bind(&waiting.uid).is_some());
}

#[test]
fn the_object_of_a_failed_write_is_read_again() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 1));
    let banned = ban("proxy/uid-a", SHOP, "fleet", &simulation);
    let (cooldown, pending) = simulation.allocator.report_refusal(&banned).unwrap();
    // While the write is pending, a missing object does not end the cooldown.
    assert!(simulation.allocator.take_outdated_cooldowns().is_empty());
    simulation.allocator.observe_missing_cooldown(&cooldown.key);
    assert!(try_grant(&mut simulation, &for_target(Some(SHOP))).is_err());
    // Dropping the write stands for its failure. The object is read again, and the cooldown ends if it is missing.
    drop(pending);
    let outdated = simulation.allocator.take_outdated_cooldowns();
    assert_eq!(outdated, std::slice::from_ref(&cooldown.key));
    simulation.allocator.observe_missing_cooldown(&cooldown.key);
    assert!(try_grant(&mut simulation, &for_target(Some(SHOP))).is_ok());
    assert!(
        report(&simulation, &banned).is_some(),
        "a repeated report counts"
    );
}

#[test]
fn a_choice_skips_few_proxies_although_most_exits_rest() {
    let mut simulation = Simulation::new();
    for number in 0..2_000 {
        simulation
            .allocator
            .observe_proxy(proxy(&number.to_string(), 2));
        if number % 10 > 0 {
            let exit = format!("proxy/uid-{number}");
            let banned = ban(&exit, SHOP, "fleet", &simulation);
            assert!(report(&simulation, &banned).is_some());
        }
    }
    for _ in 0..10 {
        // The shop is paced, so time must pass between two leases.
        simulation.clock.advance(Duration::from_mins(1));
        let name = try_grant(&mut simulation, &for_target(Some(SHOP))).unwrap();
        assert_eq!(name.parse::<usize>().unwrap() % 10, 0);
    }
    let inspected = simulation.inspected_proxies();
    // Each of the ten choices may look at 64 of the 2,000 proxies.
    assert!(inspected < 10 * 64, "{inspected}");
}

/// One of three exits has two cooldowns. If it counted twice, most exits would seem to be in cooldown, and the second
/// lease would have to wait.
#[test]
fn an_exit_that_rests_for_all_targets_and_for_one_counts_once() {
    let mut simulation = Simulation::new();
    for name in ["a", "b", "c"] {
        simulation.allocator.observe_proxy(proxy(name, 9));
    }
    for target in [SHOP, ALL_TARGETS] {
        let banned = ban("proxy/uid-a", target, "fleet", &simulation);
        assert!(report(&simulation, &banned).is_some());
    }
    let shop = for_target(Some(SHOP));
    for _ in 0..2 {
        assert!(try_grant(&mut simulation, &shop).is_ok(), "it is not paced");
    }
}

#[test]
fn leases_for_a_target_are_paced_while_most_exits_rest_for_it() {
    // Two exits are left, and each gets one lease a minute.
    const PACE: Duration = Duration::from_secs(30);
    let mut simulation = Simulation::new();
    for name in ["a", "b", "c", "d", "e"] {
        simulation.allocator.observe_proxy(proxy(name, 9));
    }
    for name in ["a", "b", "c"] {
        let exit = format!("proxy/uid-{name}");
        assert!(report(&simulation, &ban(&exit, SHOP, "fleet", &simulation)).is_some());
    }
    let shop = for_target(Some(SHOP));
    assert!(try_grant(&mut simulation, &shop).is_ok());
    let denial = simulation.expect_denial(&shop);
    assert_eq!(denial.retry_seconds(simulation.now()), 30);
    let expected = [
        (denial::IN_COOLDOWN, 3),
        (denial::PACED, 1),
        (denial::AT_TARGET_CAPACITY, 1),
    ];
    assert_eq!(denial.counts, expected.into());
    assert!(try_grant(&mut simulation, &for_target(Some("a.example"))).is_ok());
    let lease = NewLease {
        wait: Duration::from_hours(1),
        ..simulation.new_lease()
    };
    simulation.allocator.shared().enqueue(&lease, &shop);
    assert!(simulation.allocator.take_bindings().is_empty());
    let next = simulation.allocator.next_cooldown_end().unwrap();
    assert_eq!(next, simulation.now() + PACE);
    simulation.clock.advance(PACE);
    simulation.allocator.take_outdated_cooldowns();
    assert_eq!(simulation.allocator.take_bindings(), [lease.key]);
}

/// A pool in which the cooldowns of three of four exits have just ended together. One lease for the shop was granted
/// since.
fn start_half_open_pool() -> Simulation {
    let mut simulation = Simulation::new();
    for name in ["a", "b", "c", "never-banned"] {
        simulation.allocator.observe_proxy(proxy(name, 9));
    }
    for name in ["a", "b", "c"] {
        let banned = RefusalReport {
            retry_after: Duration::from_hours(1),
            ..ban(&format!("proxy/uid-{name}"), SHOP, "fleet", &simulation)
        };
        assert!(report(&simulation, &banned).is_some());
    }
    simulation.clock.advance(Duration::from_hours(1));
    let shop = for_target(Some(SHOP));
    assert!(try_grant(&mut simulation, &shop).is_ok());
    let denial = simulation.expect_denial(&shop);
    assert_eq!(denial.main_reason(), denial::PACED);
    // Each of the four exits gets one lease a minute.
    assert_eq!(denial.retry_seconds(simulation.now()), 15);
    simulation
}

/// A success through the exit that was never banned says nothing about the bans. One through `a` shows that they are
/// over, so the waiting lease gets a slot at once.
#[test]
fn a_half_open_pool_is_paced_until_an_exit_that_had_rested_succeeds() {
    let mut simulation = start_half_open_pool();
    let lease = NewLease {
        wait: Duration::from_hours(1),
        ..simulation.new_lease()
    };
    let allocator = &simulation.allocator;
    allocator.shared().enqueue(&lease, &for_target(Some(SHOP)));
    let succeed =
        |exit: &str| allocator.report_target_success(&exit.into(), &SHOP.into(), &"fleet".into());
    succeed("proxy/uid-never-banned");
    assert!(allocator.take_bindings().is_empty());
    succeed("proxy/uid-a");
    assert_eq!(allocator.take_bindings(), [lease.key]);
}

#[test]
fn without_reports_a_pool_is_half_open_for_a_minute() {
    let mut simulation = start_half_open_pool();
    simulation.clock.advance(Duration::from_mins(1));
    for _ in 0..3 {
        assert!(try_grant(&mut simulation, &for_target(Some(SHOP))).is_ok());
    }
}
