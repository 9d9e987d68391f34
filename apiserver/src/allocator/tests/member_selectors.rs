//! Tests leases that name a pool and a selector, as far as `random_operations` does not: rotation,
//! the pool's policy, and the work of a choice.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial;
use crawl_api::lease_report::RequestCounts;
use crawl_api::pool::LeasePolicy;
use crawl_api::rotation::RotationRequest;
use futures::FutureExt;

use super::fair_shares::wait;
use super::rotation::{Offer, crawl, rotate, take};
use super::simulation::{Simulation, for_target, in_geo, new_members};
use crate::allocator::Move;
use crate::allocator::constraints::LeaseConstraints;
use crate::allocator::pool_info::PoolInfo;
use crate::allocator::testing::{pool, proxy};

/// A pool whose members are called `de-NUMBER` and `eu-NUMBER`, after their label `geo`.
fn mixed_pool(de: usize, eu: usize, max_leases: usize) -> Simulation {
    let simulation = Simulation::new();
    let allocator = &simulation.allocator;
    allocator.set_new_members(&pool(), Some(new_members()));
    for (geo, members) in [("eu", eu), ("de", de)] {
        for number in 0..members {
            let mut member = proxy(&format!("{geo}-{number}"), max_leases);
            member.labels.insert("geo".into(), geo.into());
            allocator.observe_proxy(member);
        }
    }
    simulation
}

fn within(geo: &str, constraints: LeaseConstraints) -> LeaseConstraints {
    LeaseConstraints {
        selector: in_geo(geo),
        ..constraints
    }
}

#[test]
fn a_crawl_rotates_through_all_members_that_match_and_no_others() {
    // More members come first than a rotation would ever look at.
    let mut simulation = mixed_pool(3, 300, 1);
    let constraints = within("de", crawl("crawlers", "a"));
    let uid = take(&mut simulation, &constraints);
    let mut visited = BTreeSet::new();
    for _ in 0..9 {
        simulation.clock.advance(Duration::from_millis(20));
        let (offer, counts) = (RotationRequest::default(), RequestCounts::default());
        let allocator = simulation.allocator.clone();
        let rotating = allocator.rotate(&uid, &constraints, offer, counts, false);
        let Move::Exchange(Some(exchange)) = rotating.now_or_never().unwrap().unwrap() else {
            panic!("two members that match are free");
        };
        let (slot, extras) = *exchange;
        visited.insert(Arc::clone(&slot.proxy.name));
        simulation.add_pending_grant(simulation.leases[&uid].key.clone(), &slot, extras);
        simulation.settle();
    }
    assert_eq!(visited, ["de-0", "de-1", "de-2"].map(Arc::from).into());
    assert_eq!(simulation.allocator.free_exits(&uid, &constraints), 2);
}

#[test]
fn a_crawl_gives_way_only_with_an_exit_that_the_waiting_lease_accepts() {
    let mut simulation = mixed_pool(1, 2, 1);
    let leases = [(); 3].map(|()| take(&mut simulation, &crawl("crawlers", "a")));
    wait(&mut simulation, &within("de", crawl("others", "b")));
    for uid in leases {
        let had = simulation.leases[&uid].proxy.to_string();
        let keeps = (had != "uid-de-0").then_some(had);
        assert_eq!(rotate(&mut simulation, &uid, Offer::OnlyIfNeeded), keeps);
    }
    assert_eq!(simulation.allocator.totals().waiting_leases, 0);
}

#[test]
fn a_selector_follows_a_change_of_the_pools_policy() {
    let mut simulation = mixed_pool(2, 1, 5);
    let constraints = within("de", for_target(None));
    let first = simulation.expect_grant(&constraints).proxy.name;
    let packs = PoolInfo {
        lease_policy: LeasePolicy::Pack,
        ..PoolInfo::DEFAULT
    };
    simulation.allocator.observe_pool(&pool(), Some(packs));
    assert_eq!(simulation.expect_grant(&constraints).proxy.name, first);
}

#[test]
fn creates_look_only_at_the_members_that_match() {
    const CREATES: usize = 100;
    let mut simulation = mixed_pool(10, 2990, 1);
    let at_site = |geo, site| within(geo, for_target(Some(&format!("site-{site}.example"))));
    for site in 0..10 {
        take(&mut simulation, &at_site("de", site));
    }
    for site in 10..CREATES {
        let denial = simulation.expect_denial(&at_site("de", site));
        assert_eq!(denial.counts, [(denial::AT_CAPACITY, 10)].into());
    }
    assert!(simulation.inspected_proxies() <= 10 * CREATES);

    let before = simulation.inspected_proxies();
    for site in 0..CREATES {
        let denial = simulation.expect_denial(&at_site("asia", site));
        assert_eq!(denial.counts, [(denial::SELECTOR_MISMATCH, 3000)].into());
    }
    assert_eq!(simulation.inspected_proxies(), before);
}
