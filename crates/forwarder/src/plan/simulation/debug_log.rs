//! Tests the debug log of the forwarder's decisions about leases, in a simulated scenario.
//!
//! `world.run` lets simulated seconds pass, and the first argument of `add_client` is the index of the forwarder. A
//! *stranger* is a waiting lease of a client that is no forwarder.

use super::world::{World, settings};
use super::{SHOP, add_stranger, keep_alive, sample_pool, shop_crawler};
use crate::debug_log::{assert_has_line, capture};

/// A crawl takes all exits, gives one to a stranger, and ends. Returns the proxies of each client's connections.
fn crawl_beside_stranger() -> Vec<Vec<usize>> {
    let mut world = World::new(0, sample_pool(), &[settings()]);
    for _ in 0..3 {
        world.add_client(0, keep_alive(shop_crawler()));
    }
    world.add_client(0, shop_crawler());
    world.run(3);
    add_stranger(&mut world, SHOP);
    world.run(5);
    let exits = world.clients.iter().map(|it| it.exits.clone()).collect();
    world.finish();
    exits
}

#[test]
fn the_debug_log_says_why_each_lease_was_released_and_changes_no_decision() {
    let without_log = crawl_beside_stranger();
    let mut with_log = Vec::new();
    let log = capture(|| with_log = crawl_beside_stranger());
    assert_eq!(with_log, without_log);
    let site = "site=shop.example";
    assert_has_line(
        &log,
        &["needs a lease, because the connections would spread", site],
    );
    assert_has_line(&log, &["has got no lease", "AtTargetCapacity", site]);
    assert_has_line(
        &log,
        &[
            "releases the lease, because the lease 4 of another client waits for its slot",
            site,
        ],
    );
    assert_has_line(
        &log,
        &[
            "releases the lease, because it has had no connection for --release-after",
            site,
        ],
    );
    // The crawl has leases 1 to 3, one on each exit, and the stranger has lease 4.
    for lease in ["lease=1 ", "lease=2 ", "lease=3 "] {
        assert_has_line(&log, &["has got a lease", lease, site]);
        assert_has_line(&log, &["releases the lease, because", lease, site]);
    }
}
