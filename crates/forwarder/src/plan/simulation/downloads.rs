//! Simulated scenarios in which a body still arrives through a lease, although the turn of its page has ended.

use super::server::Server;
use super::world::{Habit, World, settings};
use super::{ENDLESS_PAUSE, SHOP, account, add_stranger, count_exits, seeds, shop_crawler};
use crate::plan::LeaseId;

/// Returns a world with `exits` proxies of one slot each, and the lease through which its first client is downloading.
fn start_download(seed: u64, exits: usize, habit: Habit) -> (World, LeaseId) {
    let mut world = World::new(seed, Server::new(exits, 1), &[settings()]);
    world.takes_turns = true;
    let once = Habit {
        pause: ENDLESS_PAUSE,
        ..habit
    };
    world.add_client(0, once);
    world.run(2);
    let id = *world.forwarders[0].state.leases.keys().next().unwrap();
    set_download(&mut world, id, true);
    (world, id)
}

fn set_download(world: &mut World, id: LeaseId, has_download: bool) {
    let state = &mut world.forwarders[0].state;
    state.update_download(id, has_download, world.now);
}

fn is_held(world: &World, id: LeaseId) -> bool {
    world.forwarders[0].state.leases.contains_key(&id)
}

#[test]
fn a_download_keeps_its_lease_from_other_clients_until_it_ends() {
    for seed in seeds() {
        for habit in [shop_crawler(), account(0)] {
            let (mut world, id) = start_download(seed, 1, habit);
            let stranger = add_stranger(&mut world, SHOP);
            world.run(40);
            assert!(is_held(&world, id), "seed {seed}");
            set_download(&mut world, id, false);
            world.run(10);
            assert!(world.server.leases[&stranger].proxy.is_some());
            world.finish();
        }
    }
}

#[test]
fn a_download_gives_way_to_our_own_connection_only_if_no_other_lease_does() {
    for seed in seeds() {
        for exits in [1, 2] {
            let (mut world, id) = start_download(seed, exits, shop_crawler());
            for site in ["a.example", "b.example"] {
                let habit = Habit {
                    hosts: vec![site.to_owned()],
                    pause: ENDLESS_PAUSE,
                    ..shop_crawler()
                };
                let client = world.add_client(0, habit);
                world.run(4);
                assert_eq!(world.clients[client].exits.len(), 1, "seed {seed}");
            }
            assert_eq!(is_held(&world, id), exits == 2, "seed {seed}");
        }
    }
}

#[test]
fn a_crawl_rotates_around_the_exit_of_a_download() {
    for seed in seeds() {
        let (mut world, id) = start_download(seed, 8, shop_crawler());
        world.server.exchanges_exits = true;
        let crawler = world.add_client(0, shop_crawler());
        world.add_client(0, shop_crawler());
        world.run(40);
        assert!(is_held(&world, id), "seed {seed}");
        assert!(
            count_exits(&world.clients[crawler].exits) > 2,
            "seed {seed}"
        );
    }
}
