//! Simulated scenarios for *rotation*, in which a crawl's leases offer their exits to the server and get others in
//! exchange.
//!
//! `world.run` lets seconds pass, and the first argument of `add_client` is the index of the forwarder. A client's `exits`
//! has the proxy of each of its connections. A crawl *takes turns* if it asks `/turn` before each request, so that it can
//! retry. An exit is *on trial* if it has recently failed, and a lease *gives way* if it hands its exit to a waiting lease.

use std::time::Duration;

use crawl_api::lease::denial::Reason;
use lease_client::Outlook;

use super::server::Server;
use super::world::{Habit, World, settings};
use super::{
    ENDLESS_PAUSE, SHOP, account, add_stranger, count_exits, keep_alive, seeds, shop_crawler,
};
use crate::plan::Settings;

/// Returns a world with one forwarder, `exits` proxies of two slots each, and `clients` crawlers of the shop.
fn crawl(seed: u64, exits: usize, clients: usize, settings: Settings) -> World {
    let mut world = World::new(seed, Server::new(exits, 2), &[settings]);
    world.server.exchanges_exits = true;
    for _ in 0..clients {
        world.add_client(0, shop_crawler());
    }
    world
}

fn with_leases_per_site(count: usize) -> Settings {
    Settings {
        leases_per_site: count,
        leases_per_paced_site: count,
        leases_with_extras: count,
        ..settings()
    }
}

#[test]
fn sixteen_requests_a_second_spread_over_a_large_pool_while_sessions_and_pages_stay() {
    for seed in seeds() {
        let mut world = crawl(seed, 100, 0, settings());
        world.add_client(0, account(0));
        world.add_client(
            0,
            Habit {
                site: Some(SHOP.to_owned()),
                ..shop_crawler()
            },
        );
        for _ in 0..16 {
            world.add_client(
                0,
                Habit {
                    connection_time: 900..1100,
                    ..shop_crawler()
                },
            );
        }
        world.run(90);
        // The first two clients have a session and a site, so each of them must stay on one exit.
        let (fixed, crawlers) = world.clients.split_at(2);
        assert!(fixed.iter().all(|it| count_exits(&it.exits) == 1));
        let mut pages = [0; 100];
        for exit in crawlers.iter().flat_map(|it| &it.exits) {
            pages[*exit] += 1;
        }
        // At one page a second, 16 crawlers could get 1,440 pages. No exit may have more than about twice its share of 14.
        assert!(pages.iter().all(|it| *it <= 30), "seed {seed}: {pages:?}");
        assert!(pages.iter().sum::<usize>() > 1250, "seed {seed}");
        world.finish();
    }
}

#[test]
fn after_a_peak_a_sequence_of_connections_has_one_lease_and_still_spreads() {
    for seed in seeds() {
        let mut world = crawl(seed, 10, 1, settings());
        // Eight further clients connect once each, which makes the crawl take the four leases that a site may have.
        for _ in 0..8 {
            world.add_client(
                0,
                Habit {
                    pause: ENDLESS_PAUSE,
                    ..shop_crawler()
                },
            );
        }
        world.run(3);
        assert_eq!(world.server.leases.len(), 4, "seed {seed}");
        world.run(30);
        for _ in 0..90 {
            world.run(1);
            assert_eq!(world.server.leases.len(), 1, "seed {seed}");
        }
        assert_eq!(count_exits(&world.clients[0].exits), 10, "seed {seed}");
        world.finish();
    }
}

#[test]
fn with_one_lease_per_site_a_crawl_moves_only_if_it_has_to() {
    let mut world = crawl(0, 3, 4, with_leases_per_site(1));
    // The crawl stays on the first proxy during the first round. That proxy is then cordoned, so it moves once.
    for exits in [1, 2] {
        world.run(90);
        assert_eq!(count_exits(&world.clients[0].exits), exits);
        world.server.proxies[0].closed = Some(Reason::Cordoned);
    }
    world.finish();
}

/// The pool has one exit, which our crawl holds, and another crawl waits for it. We give it up only if our own
/// connections can wait for its return, and if that cuts no long tunnel.
#[test]
fn the_last_lease_gives_way_to_a_crawl_unless_a_tunnel_stays_open_or_nobody_may_wait() {
    // A row has the habit of one more client, the seconds of `--wait`, and whether the waiting crawl gets the only exit.
    for (habit, wait, gives_way) in [
        (shop_crawler(), 20, true),
        (shop_crawler(), 2, false),
        (keep_alive(shop_crawler()), 20, false),
    ] {
        let wait = Duration::from_secs(wait);
        let mut world = crawl(0, 1, 3, Settings { wait, ..settings() });
        world.add_client(0, habit);
        world.run(2);
        let stranger = add_stranger(&mut world, SHOP);
        let spec = &mut world.server.leases.get_mut(&stranger).unwrap().spec;
        spec.crawl.get_or_insert_default();
        world.run(15);
        assert_eq!(world.server.leases[&stranger].proxy.is_some(), gives_way);
        world.server.delete(stranger);
        world.finish();
    }
}

/// Each exit allows one page in five seconds, which is too few for 20 clients. So the crawl takes all 40 exits,
/// unless the user has limited it to six leases.
#[test]
fn a_crawl_that_waits_for_a_rate_takes_free_exits_unless_the_user_has_set_a_limit() {
    for (settings, leases) in [(settings(), 40), (with_leases_per_site(6), 6)] {
        let mut world = crawl(0, 40, 20, settings);
        let pace = Outlook {
            interval: Duration::from_secs(5),
            ..Outlook::default()
        };
        world.pace = Some(pace);
        world.run(30);
        assert_eq!(world.server.leases.len(), leases);
        world.finish();
    }
}

#[test]
fn a_crawl_that_takes_turns_spreads_although_the_api_is_slow() {
    let mut world = crawl(0, 100, 0, settings());
    world.takes_turns = true;
    world.latency = Duration::from_millis(800);
    for _ in 0..16 {
        world.add_client(
            0,
            Habit {
                connection_time: 900..1100,
                ..shop_crawler()
            },
        );
    }
    world.run(90);
    let mut pages = [0; 100];
    for exit in world.clients.iter().flat_map(|it| &it.exits) {
        pages[*exit] += 1;
    }
    // At one page a second, 16 crawlers could get 1,440 pages. No exit may have more than about twice its share of 14.
    assert!(pages.iter().all(|it| *it <= 30), "{pages:?}");
    assert!(pages.iter().sum::<usize>() > 1100, "{pages:?}");
    world.finish();
}

/// Each exit allows one page in five seconds, and the crawl may hold 32 of the 110. By exchanging the exits that it
/// has just used, it must come close to the speed of its clients.
#[test]
fn a_crawl_with_few_leases_gets_the_rate_of_a_long_list_although_offers_wait_for_their_batch() {
    let mut world = crawl(0, 110, 0, with_leases_per_site(32));
    world.takes_turns = true;
    world.latency = Duration::ZERO;
    let pace = Outlook {
        interval: Duration::from_secs(5),
        ..Outlook::default()
    };
    world.pace = Some(pace);
    for _ in 0..8 {
        let habit = Habit {
            connection_time: 450..451,
            pause: 0..1,
            ..shop_crawler()
        };
        world.add_client(0, habit);
    }
    let count_pages = |world: &World| world.clients.iter().map(|it| it.exits.len()).sum::<usize>();
    world.run(15);
    let before = count_pages(&world);
    world.run(15);
    // In 15 seconds, eight clients with two pages a second could get 240 pages, and we ask for 90 % of that. Without
    // exchanges, 32 exits with three pages each would give 96.
    let pages = count_pages(&world) - before;
    assert!(pages >= 216, "{pages}");
}

#[test]
fn a_connection_that_cannot_be_retried_uses_an_exit_on_trial_only_if_there_is_no_other() {
    // A row says whether the client can retry, how many exits there are, and whether it uses the first, which is on trial.
    for (can_retry, exits, uses_exit_on_trial) in
        [(true, 3, true), (false, 3, false), (false, 1, true)]
    {
        let mut world = crawl(0, exits, 1, settings());
        world.takes_turns = can_retry;
        world.server.proxies[0].is_on_trial = true;
        world.run(60);
        let used = &world.clients[0].exits;
        assert!(used.len() > 20, "{used:?}");
        assert_eq!(used.contains(&0), uses_exit_on_trial, "{used:?}");
        world.finish();
    }
}
