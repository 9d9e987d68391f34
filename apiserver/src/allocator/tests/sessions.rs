//! Tests leases with sticky sessions. A session keeps its exit. While that is unavailable, the session uses a
//! *substitute*, and returns later. If the exit is gone or was replaced, the session moves for good.
//!
//! `proxy(name, slots)` has an exit of its own, with room for one lease for each site. `grant` keeps its lease, and
//! `visit` releases it at once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{denial, session_moved};
use crawl_api::names::LABEL_EXIT_COUNTRY;
use crawl_api::proxy::{ExitMode, NotAccepting};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::simulation::{Simulation, for_session, for_target};
use crate::allocator::Slot;
use crate::allocator::constraints::{Candidates, LeaseConstraints};
use crate::allocator::engine::bans::RefusalReport;
use crate::allocator::lease::NewLease;
use crate::allocator::limits::ban_history::BanKind;
use crate::allocator::proxy_info::{ProxyInfo, exit_id};
use crate::allocator::testing::proxy;

const SHOP: Option<&str> = Some("shop.example");

/// A lease with `sessionPolicy: Required`, which accepts only the exit of its session.
fn required(target: Option<&str>, name: &str) -> LeaseConstraints {
    let mut constraints = for_session(target, name);
    constraints.session.as_mut().unwrap().required = true;
    constraints
}

/// Gets a lease, and keeps it.
fn grant(simulation: &mut Simulation, constraints: &LeaseConstraints) -> Slot {
    let slot = simulation.expect_grant(constraints);
    simulation.settle();
    slot
}

/// The name of the proxy, and why the session has moved, if it has.
fn proxy_and_move(slot: &Slot) -> (&str, Option<&'static str>) {
    let moved = slot.session.moved.as_ref();
    (&slot.proxy.name, moved.map(|moved| moved.reason))
}

/// Releases the lease with this number. The leases of a simulation are numbered from 1.
fn release(simulation: &mut Simulation, number: u32) {
    simulation.start_release(&format!("lease-{number}").into());
    simulation.settle();
}

/// Gets a lease and releases it.
fn visit(simulation: &mut Simulation, constraints: &LeaseConstraints) -> Slot {
    let slot = grant(simulation, constraints);
    release(simulation, simulation.lease_count);
    slot
}

fn change(simulation: &Simulation, proxy: &mut ProxyInfo, change: impl FnOnce(&mut ProxyInfo)) {
    change(proxy);
    proxy.resource_version += 1;
    simulation.allocator.observe_proxy(proxy.clone());
}

#[test]
fn twenty_sessions_get_and_keep_twenty_exits_in_a_pool_that_is_90_percent_busy() {
    let mut simulation = Simulation::new();
    for number in 0..200 {
        let name = number.to_string();
        simulation.allocator.observe_proxy(proxy(&name, 3));
    }
    // 180 proxies are full. The others have different loads, so that some are always more attractive.
    for number in 0..200 {
        let leases = if number < 180 { 3 } else { number % 2 };
        for _ in 0..leases {
            let mut on_this_proxy = for_target(None);
            let pinned = ProxyInfo {
                resource_version: 2,
                ..proxy(&number.to_string(), 3)
            };
            on_this_proxy.candidates = pin(&simulation, pinned);
            grant(&mut simulation, &on_this_proxy);
        }
    }
    let visit_all = |simulation: &mut Simulation| -> Vec<String> {
        let sessions = (0..20).map(|number| for_session(SHOP, &number.to_string()));
        let slots = sessions.map(|session| visit(simulation, &session));
        slots.map(|slot| slot.proxy.name.to_string()).collect()
    };
    let exits = visit_all(&mut simulation);
    assert_eq!(exits.iter().collect::<BTreeSet<_>>().len(), 20, "{exits:?}");
    assert_eq!(visit_all(&mut simulation), exits);
}

/// Gives a proxy a label of its own, and returns the selector that matches only this proxy.
fn pin(simulation: &Simulation, mut proxy: ProxyInfo) -> Candidates {
    let label = ("only".to_owned(), proxy.name.to_string());
    proxy.labels.extend([label.clone()]);
    simulation.allocator.observe_proxy(proxy);
    let selector = LabelSelector {
        match_labels: Some([label].into()),
        match_expressions: None,
    };
    Candidates::labels("fleet", &selector).unwrap()
}

#[test]
fn a_session_keeps_its_exit_after_a_release_and_a_crash_until_its_time_is_up() {
    let mut simulation = Simulation::new();
    let proxies = ["a", "b", "c"].map(|name| proxy(name, 9));
    for proxy in &proxies {
        simulation.allocator.observe_proxy(proxy.clone());
    }
    let session = for_session(SHOP, "account");
    let ttl = session.session.as_ref().unwrap().ttl;
    let first = visit(&mut simulation, &session).proxy;
    for _ in 0..3 {
        let other = visit(&mut simulation, &for_target(SHOP)).proxy;
        assert_ne!(other.name, first.name, "others avoid it");
    }
    simulation.crash(&proxies);
    assert_eq!(grant(&mut simulation, &session).proxy.name, first.name);

    simulation.clock.advance(ttl);
    simulation.write_sessions();
    assert_eq!(simulation.sessions.len(), 1, "it has a lease");
    let last = simulation.lease_count;
    release(&mut simulation, last);
    simulation
        .clock
        .advance(ttl.saturating_sub(Duration::from_secs(1)));
    simulation.write_sessions();
    assert_eq!(simulation.sessions.len(), 1);
    simulation.clock.advance(Duration::from_secs(1));
    simulation.write_sessions();
    assert!(simulation.sessions.is_empty());
}

/// Three leases of the session fill one proxy, although its exit allows only one lease for the shop. Other leases are
/// bound by that limit, so one gets the second proxy, and the next is denied.
#[test]
fn leases_of_a_session_share_its_exit_beyond_the_limit_of_the_target() {
    let mut simulation = Simulation::new();
    for name in ["a", "b"] {
        simulation.allocator.observe_proxy(proxy(name, 3));
    }
    let session = for_session(SHOP, "account");
    let exit = grant(&mut simulation, &session).proxy.name;
    for _ in 0..2 {
        assert_eq!(
            proxy_and_move(&grant(&mut simulation, &session)),
            (&*exit, None)
        );
    }
    assert_ne!(grant(&mut simulation, &for_target(SHOP)).proxy.name, exit);
    let denial = simulation.start_grant(&for_target(SHOP)).unwrap();
    let expected = [(denial::AT_CAPACITY, 1), (denial::AT_TARGET_CAPACITY, 1)];
    assert_eq!(denial.unwrap_err().counts, expected.into());
}

#[test]
fn a_session_uses_one_substitute_while_its_exit_is_unavailable_and_then_returns() {
    let mut simulation = Simulation::new();
    let session = for_session(SHOP, "account");
    let mut own = proxy("own", 9);
    simulation.allocator.observe_proxy(own.clone());
    visit(&mut simulation, &session);
    for name in ["a", "b", "c"] {
        simulation.allocator.observe_proxy(proxy(name, 9));
    }
    let unhealthy = |own: &mut ProxyInfo| own.accepting = Err(NotAccepting::Unhealthy);
    change(&simulation, &mut own, unhealthy);
    let substitute = visit(&mut simulation, &session);
    let unavailable = session_moved::EXIT_UNAVAILABLE;
    let (_, reason) = proxy_and_move(&substitute);
    assert_eq!(reason, Some(unavailable));
    for _ in 0..3 {
        let again = visit(&mut simulation, &session);
        assert_eq!(
            proxy_and_move(&again),
            (&*substitute.proxy.name, Some(unavailable))
        );
    }
    let denial = simulation.start_grant(&required(SHOP, "account")).unwrap();
    let expected = [(denial::OTHER_EXIT, 3), (denial::UNHEALTHY, 1)];
    assert_eq!(denial.unwrap_err().counts, expected.into());
    change(&simulation, &mut own, |own| own.accepting = Ok(()));
    assert_eq!(
        proxy_and_move(&visit(&mut simulation, &session)),
        ("own", None)
    );
}

/// The French proxies are faster, but the session prefers `twin`, which has its IP, and then `german`, which is in
/// its country. Only the first lease after a move shows a reason. In between, a lease that requires the lost IP is
/// denied by all 21 remaining proxies.
#[test]
fn a_lost_exit_is_replaced_by_the_same_ip_then_by_the_same_country() {
    let mut simulation = Simulation::new();
    let in_country = |name: &str, country: &str, exit_ip: &str| {
        let mut proxy = proxy(name, 9);
        proxy.exit_ip = Some(exit_ip.into());
        let country = (LABEL_EXIT_COUNTRY.to_owned(), country.to_owned());
        proxy.labels.extend([country]);
        proxy
    };
    let first = in_country("first", "DE", "203.0.113.1");
    simulation.allocator.observe_proxy(first.clone());
    let session = for_session(SHOP, "account");
    visit(&mut simulation, &session);
    for number in 0..20 {
        let ip = format!("203.0.113.{}", 100 + number);
        let mut faster = in_country(&format!("fr-{number}"), "FR", &ip);
        faster.latency_bucket = 1;
        simulation.allocator.observe_proxy(faster);
    }
    let german = in_country("german", "DE", "203.0.113.3");
    simulation.allocator.observe_proxy(german.clone());
    let twin = in_country("twin", "DE", "203.0.113.1");
    simulation.allocator.observe_proxy(twin.clone());

    let delete = |simulation: &Simulation, proxy: &ProxyInfo| {
        let allocator = &simulation.allocator;
        allocator.observe_proxy_deletion(&proxy.uid, "ProxyGone");
    };
    delete(&simulation, &first);
    assert_eq!(
        proxy_and_move(&visit(&mut simulation, &session)),
        ("twin", None)
    );
    delete(&simulation, &twin);
    let refused = simulation.expect_denial(&required(SHOP, "account"));
    assert_eq!(refused.counts, [(denial::SESSION_EXIT_GONE, 21)].into());
    let gone = Some(session_moved::EXIT_GONE);
    assert_eq!(
        proxy_and_move(&visit(&mut simulation, &session)),
        ("german", gone)
    );
    assert_eq!(
        proxy_and_move(&visit(&mut simulation, &session)),
        ("german", None)
    );
    delete(&simulation, &german);
    let moved = visit(&mut simulation, &session);
    assert!(moved.proxy.name.starts_with("fr-"));
    assert!(moved.session.moved.is_some());
}

#[test]
fn a_session_whose_exit_ip_becomes_known_stays() {
    let mut simulation = Simulation::new();
    let mut own = proxy("own", 9);
    simulation.allocator.observe_proxy(own.clone());
    let session = for_session(SHOP, "account");
    visit(&mut simulation, &session);
    simulation.allocator.observe_proxy(proxy("other", 9));
    let known = |own: &mut ProxyInfo| own.exit_ip = Some("203.0.113.7".into());
    change(&simulation, &mut own, known);
    assert_eq!(
        proxy_and_move(&visit(&mut simulation, &session)),
        ("own", None)
    );
    let record = simulation.sessions.values().next().unwrap();
    assert_eq!(&*record.exit.exit, "203.0.113.7");
}

#[test]
fn a_holder_can_replace_the_exit_of_a_session_once() {
    let mut simulation = Simulation::new();
    for name in ["a", "b", "c"] {
        simulation.allocator.observe_proxy(proxy(name, 9));
    }
    let session = for_session(SHOP, "account");
    let key = session.session_key().unwrap();
    let first = grant(&mut simulation, &session).proxy;
    let exit: Arc<str> = format!("proxy/{}", first.uid).into();
    let replace = |simulation: &Simulation| {
        let allocator = &simulation.allocator;
        allocator.replace_session_exit(&key, &exit, None);
    };
    replace(&simulation);
    let second = grant(&mut simulation, &required(SHOP, "account"));
    assert_ne!(second.proxy.name, first.name);
    let moved = second.session.moved.unwrap();
    assert_eq!(moved.reason, session_moved::EXIT_REPLACED);
    // A second request about the old exit does not move the session again.
    replace(&simulation);
    let third = grant(&mut simulation, &session);
    assert_eq!(proxy_and_move(&third), (&*second.proxy.name, None));
}

#[test]
fn a_gateway_has_one_exit_for_a_session_until_a_ban() {
    let mut simulation = Simulation::new();
    let mut rotating = proxy("rotating", 9);
    rotating.exit_mode = ExitMode::Rotating;
    simulation.allocator.observe_proxy(rotating);
    let session = for_session(SHOP, "account");
    let refused = simulation.expect_denial(&session);
    assert_eq!(refused.counts, [(denial::ROTATING_EXIT, 1)].into());
    assert_eq!(
        grant(&mut simulation, &for_target(SHOP)).proxy.name,
        "rotating".into()
    );

    let mut gateway = proxy("gateway", 9);
    gateway.exit_mode = ExitMode::Session;
    simulation.allocator.observe_proxy(gateway);
    for _ in 0..2 {
        let slot = grant(&mut simulation, &session);
        assert_eq!(slot.session.vendor_session, Some(0));
    }
    // `vendor_session` numbers the session's exits at the gateway. Both leases give up exit 0, which is replaced once.
    let key = session.session_key().unwrap();
    for _ in 0..2 {
        let exit = "proxy/uid-gateway".into();
        simulation
            .allocator
            .replace_session_exit(&key, &exit, Some(0));
    }
    let slot = grant(&mut simulation, &session);
    assert_eq!(slot.session.vendor_session, Some(1));
    let moved = Some(session_moved::EXIT_REPLACED);
    assert_eq!(proxy_and_move(&slot), ("gateway", moved));
}

#[test]
fn waiting_leases_of_a_new_session_get_one_exit() {
    let mut simulation = Simulation::new();
    let session = for_session(SHOP, "account");
    let leases = [(); 3].map(|()| {
        let lease = NewLease {
            wait: Duration::from_mins(2),
            ..simulation.new_lease()
        };
        let allocator = &simulation.allocator;
        allocator.shared().enqueue(&lease, &session);
        lease.key.uid
    });
    for name in ["a", "b", "c"] {
        simulation.allocator.observe_proxy(proxy(name, 9));
    }
    let mut exits = BTreeSet::new();
    for uid in leases {
        let (slot, extras) = simulation.allocator.bind(&uid).unwrap();
        extras.on_commit.unwrap().committed(1);
        exits.insert(slot.proxy.name);
    }
    assert_eq!(exits.len(), 1);
}

/// A lease that requires the exit of its session waits, and the proxy with that exit is deleted. Another lease of the
/// session then moves it to `b`, which so becomes the exit that the waiting lease accepts.
#[test]
fn a_waiting_lease_follows_its_session_to_another_exit() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 1));
    let session = for_session(SHOP, "account");
    visit(&mut simulation, &session);
    let slot = grant(&mut simulation, &for_target(None));
    let lease = NewLease {
        wait: Duration::from_mins(2),
        ..simulation.new_lease()
    };
    let allocator = &simulation.allocator;
    allocator
        .shared()
        .enqueue(&lease, &required(SHOP, "account"));
    allocator.observe_proxy_deletion(&slot.proxy.uid, "ProxyGone");
    allocator.observe_proxy(proxy("b", 9));
    let uid = lease.key.uid;
    assert!(allocator.bind(&uid).is_none(), "it requires the old exit");

    grant(&mut simulation, &session);
    let (slot, extras) = simulation.allocator.bind(&uid).unwrap();
    extras.on_commit.unwrap().committed(1);
    assert_eq!(&*slot.proxy.name, "b");
}

/// A lease with `sessionWaits`, which accepts no other exit while that of its session is merely in use.
fn patient(target: Option<&str>, name: &str) -> LeaseConstraints {
    let mut constraints = for_session(target, name);
    constraints.session.as_mut().unwrap().waits = true;
    constraints
}

/// The reasons for which a lease is denied.
fn denial_reasons(
    simulation: &mut Simulation,
    constraints: &LeaseConstraints,
) -> Vec<&'static str> {
    let denial = simulation.expect_denial(constraints);
    denial.counts.into_keys().collect()
}

/// While another lease fills the exit `a`, the session does not take the free `b`. When `a` drains, `b` becomes its
/// substitute. While a rival fills `b`, the session again does not take the free `c`.
#[test]
fn a_session_that_waits_leaves_neither_its_exit_nor_its_substitute_because_they_are_in_use() {
    let mut simulation = Simulation::new();
    let mut own = proxy("a", 1);
    simulation.allocator.observe_proxy(own.clone());
    let session = patient(None, "account");
    visit(&mut simulation, &session);
    grant(&mut simulation, &for_target(None));
    simulation.allocator.observe_proxy(proxy("b", 1));
    let in_use = [denial::AT_CAPACITY, denial::OTHER_EXIT];
    assert_eq!(denial_reasons(&mut simulation, &session), in_use);

    change(&simulation, &mut own, |own| {
        own.accepting = Err(NotAccepting::Draining);
    });
    let moved = ("b", Some(session_moved::EXIT_UNAVAILABLE));
    assert_eq!(proxy_and_move(&visit(&mut simulation, &session)), moved);
    grant(&mut simulation, &for_target(None));
    let rival = simulation.lease_count;
    simulation.allocator.observe_proxy(proxy("c", 1));
    assert_eq!(denial_reasons(&mut simulation, &session), in_use);
    release(&mut simulation, rival);
    assert_eq!(proxy_and_move(&visit(&mut simulation, &session)), moved);
}

#[test]
fn a_session_that_waits_leaves_its_exit_for_a_long_cooldown_and_only_for_that_site() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 1));
    let for_shop = patient(SHOP, "account");
    let for_all = patient(None, "account");
    let own = visit(&mut simulation, &for_shop).proxy;
    let exit = exit_id(own.exit_ip.as_deref(), &own.uid);
    simulation.allocator.observe_proxy(proxy("b", 1));
    let other = simulation.new_lease().key;
    let shop = "shop.example".into();
    // Another lease causes a cooldown of a few seconds, for which the session waits.
    simulation.allocator.avoid_exit(&other, &exit, &shop);
    assert_eq!(
        denial_reasons(&mut simulation, &for_shop),
        [denial::IN_COOLDOWN, denial::OTHER_EXIT]
    );

    // A ban causes a long cooldown, so the session uses a substitute for the shop.
    simulation.report(&RefusalReport {
        refusal: BanKind::Banned,
        exit,
        target: shop,
        proxy_namespace: "fleet".into(),
        lease_namespace: "crawlers".into(),
        used_until: simulation.now(),
        retry_after: Duration::ZERO,
        banned_proxy: None,
    });
    assert_eq!(&*visit(&mut simulation, &for_shop).proxy.name, "b");
    assert_eq!(&*visit(&mut simulation, &for_all).proxy.name, "a");
    grant(&mut simulation, &for_target(SHOP));
    simulation.allocator.observe_proxy(proxy("c", 1));
    assert_eq!(
        denial_reasons(&mut simulation, &for_shop),
        [denial::AT_CAPACITY, denial::OTHER_EXIT],
        "the lease for the other sites has not ended the substitute"
    );
}

/// Each new session avoids the exits of the others, and so do the 200 leases without a session. Together they use
/// every exit once.
#[test]
fn a_choice_skips_few_proxies_although_sessions_remember_most_exits() {
    let mut simulation = Simulation::new();
    for number in 0..2_000 {
        let name = number.to_string();
        simulation.allocator.observe_proxy(proxy(&name, 2));
    }
    let mut exits = BTreeSet::new();
    for number in 0..1_800 {
        let session = for_session(SHOP, &number.to_string());
        exits.insert(visit(&mut simulation, &session).proxy.name);
    }
    assert_eq!(exits.len(), 1_800);
    for _ in 0..200 {
        exits.insert(grant(&mut simulation, &for_target(SHOP)).proxy.name);
    }
    assert_eq!(exits.len(), 2_000);
    let inspected = simulation.inspected_proxies();
    // That allows about two proxies for each of the 2,000 choices.
    assert!(inspected < 64 * 64, "{inspected}");
}
