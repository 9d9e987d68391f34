//! Tests the plan, which decides about the forwarder's leases, with many clients against a model of the server, on
//! simulated time.
//!
//! `world.run` lets seconds pass, the first argument of `add_client` is the index of a forwarder, and `Server::new` takes
//! the number of proxies and the slots of each. A *spare* lease is one that its crawl could do without. A lease *gives way*
//! if it is released for somebody who waits. A *stranger* is a waiting lease of a client that is no forwarder.
//!
//! [`World`] checks in every scenario that no connection is refused, that a session leaves only an exit which is drained or
//! banned, that it is told so, and that no lease is left in the end. `FORWARDER_SEEDS` sets the number of seeds.

mod debug_log;
mod downloads;
mod rotation;
mod server;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::ProxyLeaseSpec;
use crawl_api::lease::denial::Reason;
use lease_client::Outlook;
use rand::RngExt;

use self::server::{Lease, Server};
use self::world::{Habit, World, pool, settings};
use super::choice::choose_for_retry;
use super::crawl::count_places;
use super::line::MAX_UNDER_WAY;
use super::request::Connection;
use super::request::Step;
use super::{Arrival, Demand, Settings};
use crate::destination::Destination;

const SHOP: &str = "shop.example";
/// A pause in milliseconds that is longer than any test, so that a client connects only once.
const ENDLESS_PAUSE: Range<u64> = 900_000..900_001;

fn seeds() -> Range<u64> {
    let given = std::env::var_os("FORWARDER_SEEDS");
    0..given.map_or(10, |text| text.to_str().unwrap().parse().unwrap())
}

/// The sample pool has three exits with two slots each.
fn sample_pool() -> Server {
    Server::new(3, 2)
}

/// A client without a session that opens one short connection after the other, each to one of these hosts.
fn crawler(hosts: &[String]) -> Habit {
    Habit {
        session: None,
        site: None,
        hosts: hosts.to_vec(),
        connection_time: 50..600,
        pause: 0..100,
    }
}

fn shop_crawler() -> Habit {
    crawler(&[SHOP.to_owned()])
}

/// Makes the connections of a client last for up to a minute.
fn keep_alive(habit: Habit) -> Habit {
    Habit {
        connection_time: 40_000..60_000,
        ..habit
    }
}

/// A client of the shop with its own session.
fn account(number: usize) -> Habit {
    // Some accounts are never idle, and others are idle most of the time.
    let longest_pause_millis = match number % 3 {
        0 => 1,
        1 => 300,
        _ => 3000,
    };
    Habit {
        session: Some(format!("account-{number}")),
        pause: 0..longest_pause_millis,
        ..shop_crawler()
    }
}

fn other_sites(count: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("site-{number}.example"))
        .collect()
}

/// Counts the different exits.
fn count_exits(exits: &[usize]) -> usize {
    exits.iter().collect::<BTreeSet<_>>().len()
}

/// Creates the waiting lease of a client that is no forwarder.
fn add_stranger(world: &mut World, target: &str) -> u64 {
    let spec = ProxyLeaseSpec {
        pool_ref: Some(pool()),
        target: Some(target.to_owned()),
        wait_seconds: 60,
        ..ProxyLeaseSpec::default()
    };
    let lease = Lease {
        spec,
        proxy: None,
        holder: None,
        session_proxy: None,
    };
    world.server.create(lease).unwrap()
}

#[test]
#[ignore = "group: slow"]
fn eight_accounts_a_crawl_and_a_second_forwarder_share_six_slots_through_a_drain_and_a_ban() {
    for seed in seeds() {
        let mut world = World::new(seed, sample_pool(), &[settings(), settings()]);
        for number in 0..8 {
            let forwarder = usize::from(world.rng.random_bool(0.25));
            world.add_client(forwarder, account(number));
        }
        let mut sites = other_sites(20);
        sites.push(SHOP.to_owned());
        for forwarder in [0, 0, 0, 0, 1, 1] {
            world.add_client(forwarder, crawler(&sites));
        }
        world.run(30);
        let drained = world.rng.random_range(0..3);
        world.server.proxies[drained].closed = Some(Reason::Draining);
        world.run(30);
        let mut leases = world.server.leases.values();
        assert!(
            leases.all(|lease| lease.proxy != Some(drained)),
            "seed {seed}: the drain hangs"
        );
        // The shop bans one of the other two proxies.
        let banned = (drained + world.rng.random_range(1..3)) % 3;
        world.server.proxies[banned].banned_by.push(SHOP.to_owned());
        // The forwarders learn of the ban before the next connection.
        world.show_changes();
        world.run(60);
        world.finish();
    }
}

#[test]
#[ignore = "group: slow"]
fn more_sessions_with_one_site_than_exits_take_turns_on_their_own_exits() {
    for seed in seeds() {
        let mut world = World::new(seed, sample_pool(), &[settings(), settings()]);
        for number in 0..10 {
            let site = Some(SHOP.to_owned());
            world.add_client(
                number % 2,
                Habit {
                    site,
                    ..account(number)
                },
            );
        }
        world.add_client(0, shop_crawler());
        world.run(60);
        world.finish();
    }
}

/// A crawl of 50 sites wants more than the six slots, so leases keep being released for others. The session is idle
/// most of the time, but its lease must never be the one that goes.
#[test]
#[ignore = "group: slow"]
fn a_session_keeps_even_its_lease_beside_a_crawl_that_fills_the_pool() {
    for seed in seeds() {
        let mut world = World::new(seed, sample_pool(), &[settings()]);
        for _ in 0..4 {
            world.add_client(0, keep_alive(crawler(&other_sites(50))));
            world.add_client(0, crawler(&other_sites(50)));
        }
        world.run(10);
        world.add_client(0, account(2));
        world.run(5);
        let session_lease = |world: &World| {
            world
                .server
                .leases
                .iter()
                .find_map(|(number, lease)| lease.spec.session.as_ref().map(|_| *number))
        };
        let first = session_lease(&world).unwrap();
        world.run(40);
        assert_eq!(session_lease(&world), Some(first), "seed {seed}");
        world.finish();
    }
}

#[test]
fn spare_leases_give_way_to_everybody_although_their_tunnels_stay_open() {
    for seed in seeds() {
        let mut world = World::new(seed, sample_pool(), &[settings(), settings()]);
        for _ in 0..6 {
            world.add_client(0, keep_alive(shop_crawler()));
        }
        world.run(3);
        // The crawl has one lease on each of the three exits, so two of them are spare.
        assert_eq!(world.server.leases.len(), 3, "seed {seed}");
        let second = world.add_client(1, keep_alive(shop_crawler()));
        let stranger = add_stranger(&mut world, SHOP);
        world.run(5);
        assert_eq!(world.clients[second].exits.len(), 1, "seed {seed}");
        assert!(
            world.server.leases[&stranger].proxy.is_some(),
            "seed {seed}"
        );

        // The last lease of each forwarder is not spare.
        let unlucky = add_stranger(&mut world, SHOP);
        world.run(10);
        assert_eq!(world.server.leases[&unlucky].proxy, None, "seed {seed}");
        world.finish();
    }
}

/// The stranger has the only slot, so the lease of the three clients waits. When the stranger leaves, that lease
/// must serve all three at once, and not only the first.
#[test]
fn a_lease_that_had_to_wait_serves_all_connections_before_it_gives_way_again() {
    let mut world = World::new(0, Server::new(1, 1), &[settings()]);
    world.latency = Duration::from_secs(2);
    let stranger = add_stranger(&mut world, SHOP);
    for _ in 0..3 {
        world.add_client(0, keep_alive(shop_crawler()));
    }
    world.run(6);
    world.server.delete(stranger);
    world.run(1);
    assert!(world.clients.iter().all(|client| client.exits.len() == 1));
    world.finish();
}

#[test]
fn spare_leases_stay_if_their_release_would_not_help() {
    let mut world = World::new(0, sample_pool(), &[settings()]);
    // The stranger's site has banned every exit, so a free slot would be of no use to it.
    for proxy in &mut world.server.proxies {
        proxy.banned_by.push("other.example".to_owned());
    }
    world.add_client(0, shop_crawler());
    world.run(5);
    let held: Vec<_> = world.server.leases.keys().copied().collect();
    add_stranger(&mut world, "other.example");
    world.run(20);
    assert_eq!(held.len(), 3);
    assert!(
        held.iter()
            .all(|number| world.server.leases.contains_key(number))
    );
    world.finish();
}

/// A *route* is the set of leases of one user name. Releasing one of them cannot help a waiting lease that selects
/// another value of the same label.
#[test]
fn a_route_is_not_in_the_way_of_a_lease_that_wants_other_labels() {
    let spec = |selector| {
        serde_json::from_value::<ProxyLeaseSpec>(serde_json::json!({"selector": selector})).unwrap()
    };
    let mut settings = settings();
    settings.lease = spec(serde_json::json!({"geo": "eu"}));
    let wanted = spec(serde_json::json!({"geo": "us"}));
    let label = |key: &str, value: &str| [(key.to_owned(), value.to_owned())].into();
    // A row has the pool and the labels in a route's user name, and whether the route's proxies certainly lack geo=us.
    // With neither pool nor labels, the route has the forwarder's default, geo=eu.
    for (pool, labels, expected) in [
        (None, [].into(), true),
        (None, label("geo", "asia"), true),
        (None, label("geo", "us"), false),
        (None, label("tier", "gold"), false),
        (Some(pool()), [].into(), false),
        (Some(pool()), label("geo", "us"), false),
    ] {
        let selection = crate::user::Selection {
            pool,
            labels,
            ..crate::user::Selection::default()
        };
        let key = super::route::RouteKey::new(selection, "example.com");
        assert_eq!(
            settings.has_other_labels(&wanted, &key),
            expected,
            "{key:?}"
        );
    }
}

/// The crawl holds three leases, of which two are spare. It releases those if other namespaces are known to wait,
/// and also if it may not see whether they do.
#[test]
fn spare_leases_give_way_to_other_namespaces_even_if_we_cannot_see_them_wait() {
    for demand in [Demand::TenantsWait, Demand::Hidden] {
        let mut world = World::new(0, sample_pool(), &[settings()]);
        world.add_client(0, shop_crawler());
        world.run(5);
        let held: Vec<_> = world.server.leases.keys().copied().collect();
        world.forwarders[0]
            .state
            .record_demand(&pool(), demand, world.now);
        world.run(10);
        let kept = held
            .iter()
            .filter(|number| world.server.leases.contains_key(number));
        assert_eq!(held.len(), 3, "{demand:?}");
        assert!(kept.count() <= 1, "{demand:?}");
        world.finish();
    }
}

#[test]
fn a_burst_and_a_sequence_of_connections_spread_over_all_exits() {
    for seed in seeds() {
        for (clients, seconds) in [(20, 3), (1, 10)] {
            let mut world = World::new(seed, Server::new(4, 2), &[settings()]);
            let is_burst = clients > 1;
            let habit = if is_burst {
                keep_alive(shop_crawler())
            } else {
                // With rotation, a sequence has one exit at a time. So this turns it off for the odd seeds, too.
                world.server.exchanges_exits = false;
                shop_crawler()
            };
            for _ in 0..clients {
                world.add_client(0, habit.clone());
            }
            world.run(seconds);
            let exits: Vec<_> = world
                .clients
                .iter()
                .flat_map(|client| client.exits.iter().copied())
                .collect();
            for proxy in 0..4 {
                let share = exits.iter().filter(|exit| **exit == proxy).count();
                // Each of the four exits has at least a sixth of the connections.
                assert!(share * 6 >= exits.len(), "seed {seed}: {exits:?}");
            }
            world.finish();
        }
    }
}

#[test]
fn with_rotation_each_connection_gets_the_next_exit() {
    for seed in seeds() {
        let rotating = Settings {
            rotates: true,
            ..settings()
        };
        let mut world = World::new(seed, sample_pool(), &[rotating]);
        let site = Some(SHOP.to_owned());
        world.add_client(
            0,
            Habit {
                site,
                ..shop_crawler()
            },
        );
        world.run(20);
        let exits = &world.clients[0].exits;
        assert!(exits.len() > 20, "seed {seed}");
        assert!(
            exits.windows(3).all(|three| count_exits(three) == 3),
            "seed {seed}: {exits:?}"
        );
        world.finish();
    }
}

#[test]
fn a_connection_finds_the_one_exit_that_reaches_its_site() {
    for seed in seeds() {
        for site in [None, Some(SHOP.to_owned())] {
            let mut world = World::new(seed, sample_pool(), &[settings()]);
            let working = world.rng.random_range(0..3);
            // The other two proxies cannot reach the shop.
            for other in [1, 2] {
                world.server.proxies[(working + other) % 3]
                    .blocked
                    .push(SHOP.to_owned());
            }
            for _ in 0..3 {
                world.add_client(
                    0,
                    Habit {
                        site: site.clone(),
                        ..shop_crawler()
                    },
                );
            }
            world.run(90);
            assert!(
                world.clients.iter().all(|client| client.exits.len() > 100),
                "seed {seed}"
            );
            world.finish();
        }
    }
}

/// Both sessions are denied while the only proxy is cordoned. Afterwards they must take turns on its one slot, so
/// each gets several connections.
#[test]
fn sessions_that_were_denied_for_a_cordon_share_the_slot_afterwards() {
    for seed in seeds() {
        let mut world = World::new(seed, Server::new(1, 1), &[settings()]);
        world.server.proxies[0].closed = Some(Reason::Cordoned);
        for number in 0..2 {
            world.add_client(0, account(number));
        }
        world.run(3);
        world.server.proxies[0].closed = None;
        world.run(30);
        assert!(
            world.clients.iter().all(|client| client.exits.len() > 1),
            "seed {seed}"
        );
        world.finish();
    }
}

#[test]
#[ignore = "group: slow"]
fn more_sessions_than_the_quota_allows_take_turns() {
    for seed in seeds() {
        let mut world = World::new(seed, sample_pool(), &[settings()]);
        world.server.quota = 3;
        for number in 0..8 {
            world.add_client(0, account(number));
        }
        world.add_client(0, crawler(&other_sites(10)));
        world.run(60);
        world.finish();
    }
}

/// 150 sites want a lease each from a pool of ten slots. The forwarder must queue them itself, instead of sending
/// creates again and again that the full pool would deny.
#[test]
fn a_crawl_of_many_sites_has_few_creates_under_way_and_remembers_a_full_pool() {
    let patient = Settings {
        wait: Duration::from_mins(5),
        ..settings()
    };
    let mut world = World::new(0, Server::new(5, 2), &[patient]);
    world.takes_turns = true;
    world.latency = Duration::from_secs(2);
    let sites = 150;
    for site in other_sites(sites) {
        let one_page = Habit {
            pause: ENDLESS_PAUSE,
            ..crawler(&[site])
        };
        world.add_client(0, one_page);
    }
    while world.clients.iter().any(|it| it.exits.is_empty()) {
        world.run(1);
        let requests = world.forwarders[0].state.requests.values();
        assert!(requests.filter(|it| it.step != Step::InLine).count() <= MAX_UNDER_WAY);
    }
    // On average, a site needs fewer than one and a half creates.
    assert!(world.forwarders[0].creates < sites * 3 / 2);
    world.finish();
}

#[test]
fn during_an_outage_new_sites_use_the_leases_that_there_are() {
    for seed in seeds() {
        let mut world = World::new(seed, Server::new(10, 2), &[settings()]);
        world.add_client(0, shop_crawler());
        world.add_client(0, account(0));
        world.run(5);
        world.is_api_down = true;
        let newcomer = world.add_client(0, crawler(&other_sites(50)));
        world.run(40);
        assert!(world.clients[newcomer].exits.len() > 20, "seed {seed}");
        world.is_api_down = false;
        world.finish();
    }
}

/// What the rate of a site applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RateFor {
    EachExit,
    AllExits,
}

/// Twenty clients crawl a site whose leases get one turn a second, in a pool of ten exits.
fn paced_crawl(rate_for: RateFor) -> World {
    let mut world = World::new(0, Server::new(10, 2), &[settings()]);
    let pace = Outlook {
        interval: Duration::from_secs(1),
        is_shared_by_exits: rate_for == RateFor::AllExits,
        ..Outlook::default()
    };
    world.pace = Some(pace);
    for _ in 0..20 {
        world.add_client(0, shop_crawler());
    }
    world.run(10);
    world
}

#[test]
fn a_crawl_that_waits_for_its_pace_gets_more_exits_only_if_they_help() {
    // With a rate for each exit, the crawl takes all ten. With one rate for all exits together, one lease is enough.
    for (rate_for, leases) in [(RateFor::EachExit, 10), (RateFor::AllExits, 1)] {
        let world = paced_crawl(rate_for);
        assert_eq!(world.server.leases.len(), leases);
        world.finish();
    }
}

#[test]
fn connections_avoid_an_exit_that_pauses() {
    let mut world = World::new(0, sample_pool(), &[settings()]);
    world.add_client(0, shop_crawler());
    world.run(5);
    let pause = Outlook {
        next_turn: world.now + Duration::from_secs(10),
        ..Outlook::default()
    };
    let state = &mut world.forwarders[0].state;
    let paused = *state.leases.keys().next().unwrap();
    state.update_pace(paused, Some(pause));
    // The first nine seconds lie within the pause, and the next nine mostly after it.
    for exits in [2, 3] {
        world.clients[0].exits.clear();
        world.run(9);
        assert_eq!(count_exits(&world.clients[0].exits), exits);
    }
    world.finish();
}

#[test]
fn an_exit_takes_one_request_at_a_time_for_a_second_after_its_pause() {
    let mut world = paced_crawl(RateFor::EachExit);
    let state = &mut world.forwarders[0].state;
    let (&id, (_, lease)) = state.leases.iter_mut().next().unwrap();
    lease.has_worked = true;
    let pause = Outlook {
        stopped_until: world.now,
        ..Outlook::default()
    };
    // The first success ends the pace, unless the server has sent one.
    for pace in [Some(pause), None] {
        state.update_pace(id, pace);
        let (_, lease) = &state.leases[&id];
        let places =
            [999, 1000].map(|ms| count_places(lease, world.now + Duration::from_millis(ms)));
        assert_eq!(places, [1, 4]);
    }
}

/// Two of ten leases must wait a second after a refusal, and the others are free now. A retry prefers the waiting
/// lease that it has not tried, whereas a new page takes a free one.
#[test]
fn a_retry_takes_the_turn_that_follows_the_refusal_of_another_page() {
    let mut world = paced_crawl(RateFor::EachExit);
    let state = &mut world.forwarders[0].state;
    let now = world.now;
    let leases: Vec<_> = state.leases.keys().copied().collect();
    let mut pace = Outlook {
        interval: Duration::from_secs(1),
        ..Outlook::default()
    };
    for id in &leases {
        state.update_pace(*id, Some(pace));
    }
    // Two leases have just been refused: one with this page, and one with another page.
    let own = leases[2];
    let other = leases[7];
    pace.next_turn = now + pace.interval;
    for id in [own, other] {
        state.record_response(id, Some(now));
        state.update_pace(id, Some(pace));
    }
    let route = state.routes.values().next().unwrap();
    let to = Destination::parse(SHOP, Some(443)).unwrap();
    let choose = |tried: &[_]| {
        let connection = Connection {
            tried: Some(tried),
            ..Connection::new(&to, 0)
        };
        choose_for_retry(state, route, connection, now).unwrap().id
    };
    assert_eq!(choose(&[own]), other);
    assert!(![own, other].contains(&choose(&[])), "a new page waits");
}

/// Through the same lease, the page could be told twice to wait for an hour, and would then wait for minutes.
#[test]
fn a_retry_waits_for_another_exit_although_the_server_is_slow() {
    let mut world = World::new(0, sample_pool(), &[settings()]);
    let one_page = Habit {
        pause: ENDLESS_PAUSE,
        ..shop_crawler()
    };
    world.takes_turns = true;
    world.add_client(0, one_page);
    world.run(5);
    let state = &mut world.forwarders[0].state;
    let tried: Vec<_> = state.leases.keys().copied().collect();
    assert_eq!(tried.len(), 1);
    let key = Arc::clone(&state.routes.values().next().unwrap().key);
    let to = Destination::parse(SHOP, Some(443)).unwrap();
    let retry = Connection {
        tried: Some(&tried),
        ..Connection::new(&to, 0)
    };
    let arrival = state.add_connection(&key, retry, world.now);
    assert!(matches!(arrival, Ok(Arrival::Waits(..))));

    // The server does not answer the request for a spare lease.
    for (seconds, waiting) in [(0, 1), (4, 1), (11, 0)] {
        drop(state.settle(world.now + Duration::from_secs(seconds)));
        assert_eq!(state.waiting.len(), waiting, "after {seconds} s");
    }
}

/// A connection that has not asked `/turn` arrives while all leases pause, and waits. Afterwards it must still be
/// treated as such a connection, which takes the oldest of equal leases.
#[test]
fn a_connection_without_turns_stays_on_the_oldest_lease_although_it_had_to_wait() {
    let mut world = paced_crawl(RateFor::EachExit);
    let state = &mut world.forwarders[0].state;
    let now = world.now;
    let route = state.routes.values_mut().next().unwrap();
    // Another client of this route takes turns.
    route.reported_sites.insert(SHOP.into());
    let key = Arc::clone(&route.key);
    for (_, lease) in state.leases.values_mut() {
        lease.paused_at = Some(now);
    }
    let to = Destination::parse(SHOP, Some(443)).unwrap();
    let arrival = state.add_connection(&key, Connection::new(&to, 0), now);
    let Ok(Arrival::Waits(route_id, connection_id)) = arrival else {
        panic!("the connection does not wait for the end of the pause");
    };

    // All leases become equally good, except that the oldest was used last, so a turn would avoid it.
    let leases: Vec<_> = state.leases.keys().copied().collect();
    let oldest = leases[0];
    for id in leases {
        state.update_pace(id, Some(Outlook::default()));
        let lease = state.lease_mut(id).unwrap();
        lease.paused_at = None;
        lease.open_connections = 0;
        lease.last_connection = u64::from(id == oldest);
    }
    let waiting = state.waiting[&(route_id, connection_id)].connection();
    let choice = choose_for_retry(state, &state.routes[&route_id], waiting, now);
    assert_eq!(choice.unwrap().id, oldest);
}

/// A lease has a failure and leaves its exit, so the request for its replacement inherits the backoff. A late page
/// through the old exit shows that the proxy worked, and resets that backoff.
#[test]
fn a_page_that_comes_after_its_lease_has_left_the_exit_ends_the_backoff() {
    let mut world = paced_crawl(RateFor::AllExits);
    let state = &mut world.forwarders[0].state;
    let now = world.now;
    let id = *state.leases.keys().next().unwrap();
    state.backoff_mut(id).unwrap().fail(now.as_secs_f64());
    let request = state
        .record_replacement(id, ProxyLeaseSpec::default(), now)
        .unwrap();
    assert_eq!(state.requests[&request].backoff.failures, 1);
    state.end_inherited_backoff(id);
    assert_eq!(state.requests[&request].backoff.failures, 0);
}
