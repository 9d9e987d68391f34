//! Tests grants and releases whose transactions are pending, fail, or lose their responses.
//!
//! Each of them writes the proxy's *grants record*, which has its last *token*: the serial number under which a lease
//! got the proxy. After a write whose outcome is unknown, a *resync* reads the record and the lease again.

use std::sync::Arc;

use crawl_api::lease::denial;
use futures::FutureExt;

use super::simulation::{Simulation, for_target};
use crate::allocator::GrantOutcome;
use crate::allocator::testing::proxy;

#[test]
fn grants_on_one_proxy_do_not_wait_for_each_other() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 64));
    for number in 1..=64 {
        let slot = simulation.expect_grant(&for_target(None));
        assert_eq!(slot.token, number);
    }
    while !simulation.pending.is_empty() {
        assert!(simulation.finish_oldest_write(), "in order, none conflicts");
    }
    assert_eq!(simulation.leases.len(), 64);
}

#[test]
fn the_size_of_a_grants_record_does_not_depend_on_the_number_of_leases() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 999));
    let mut written = Vec::new();
    for _ in 0..999 {
        simulation.expect_grant(&for_target(None));
        written.push(simulation.pending[0].bytes());
        simulation.settle();
    }
    // The last token has two digits more than the first.
    assert_eq!(written[998], written[0] + 2);
}

#[test]
fn a_lease_is_found_although_the_response_to_its_grant_was_lost() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 2));
    assert!(simulation.start_grant(&for_target(None)).unwrap().is_ok());
    simulation.finish_oldest_write_without_response();
    assert!(
        simulation.start_grant(&for_target(None)).is_none(),
        "nothing is decided before it is read again"
    );
    simulation.resync();
    let lease = simulation.allocator.lease(&Arc::from("lease-1")).unwrap();
    assert!(lease.committed);
    let next = simulation.expect_grant(&for_target(None));
    assert_eq!(next.token, 2);
}

#[test]
fn a_grant_that_commits_after_its_timeout_takes_a_slot() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 1));
    simulation.expect_grant(&for_target(None));
    // The request times out, but its transaction stays pending in the store.
    simulation.give_up(0);
    simulation.resync();
    assert_eq!(
        simulation.allocator.totals().active_leases,
        0,
        "the store has no lease"
    );
    simulation.expect_grant(&for_target(None));
    assert!(simulation.finish_oldest_write(), "the first commits late");
    assert!(!simulation.finish_oldest_write(), "so the second does not");
    simulation.resync();
    assert!(simulation.allocator.lease("lease-1").unwrap().committed);
    let denial = simulation.expect_denial(&for_target(None));
    assert_eq!(denial.counts, [(denial::AT_CAPACITY, 1)].into());
}

#[test]
fn a_lease_that_ended_after_a_resync_read_it_holds_no_slot() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 1));
    simulation.expect_grant(&for_target(None));
    simulation.settle();
    let read = Simulation::stored(&simulation.leases["lease-1"]);
    simulation.start_release(&Arc::from("lease-1"));
    simulation.settle();
    simulation.allocator.sync_lease(read);
    assert_eq!(simulation.allocator.totals().active_leases, 0);
}

#[test]
fn a_create_that_is_retried_after_a_conflict_holds_one_slot() {
    let mut simulation = Simulation::new();
    for name in ["a", "b"] {
        simulation.allocator.observe_proxy(proxy(name, 1));
    }
    let lease = simulation.new_lease();
    let begin = |simulation: &Simulation| {
        let answer = simulation
            .allocator
            .grant(&for_target(None), &lease)
            .now_or_never()?;
        let GrantOutcome::Granted(_, extras) = answer.unwrap() else {
            panic!("there is a free proxy")
        };
        Some(extras)
    };
    // Dropping the transaction stands for a conflict. The retry may have to wait for the resync.
    drop(begin(&simulation).unwrap());
    let again = begin(&simulation);
    simulation.resync();
    let again = again.or_else(|| begin(&simulation)).unwrap();
    again.on_commit.unwrap().committed(1);
    assert!(
        simulation
            .allocator
            .lease(&lease.key.uid)
            .unwrap()
            .committed
    );
    assert_eq!(simulation.allocator.totals().active_leases, 1);
}
