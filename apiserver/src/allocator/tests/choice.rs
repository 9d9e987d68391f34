//! Tests which proxy a lease gets, and why it gets none. `proxy(name, slots)` is a healthy member of the pool that
//! all leases ask for. A proxy *flaps* if its health keeps changing.
//!
//! Unless a test changes the pool, each exit has room for one lease for each target. Leases are called `lease-1`,
//! `lease-2` and so on, and `settle` stores all pending writes.

use std::sync::Arc;

use crawl_api::endpoint::Scheme;
use crawl_api::lease::denial;
use crawl_api::pool::LeasePolicy;
use crawl_api::proxy::{ExitMode, NotAccepting};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::simulation::{Simulation, for_target};
use crate::allocator::constraints::{Candidates, LeaseConstraints};
use crate::allocator::pool_info::PoolInfo;
use crate::allocator::testing::{self, proxy};

/// Grants and stores a lease, and returns the name of its proxy.
fn take_proxy(simulation: &mut Simulation, constraints: &LeaseConstraints) -> String {
    let slot = simulation.expect_grant(constraints);
    simulation.settle();
    slot.proxy.name.to_string()
}

fn last_lease(simulation: &Simulation) -> Arc<str> {
    format!("lease-{}", simulation.lease_count).into()
}

#[test]
fn the_last_slot_goes_to_one_of_two_concurrent_creates() {
    let mut simulation = Simulation::new();
    simulation.allocator.observe_proxy(proxy("a", 1));
    assert!(simulation.start_grant(&for_target(None)).unwrap().is_ok());
    let denial = simulation.expect_denial(&for_target(None));
    assert_eq!(denial.counts, [(denial::AT_CAPACITY, 1)].into());
    simulation.settle();
    assert_eq!(simulation.leases.len(), 1);
}

/// Each lease goes to a proxy with the fewest leases. Among those, the fastest comes first, and an unknown latency
/// last.
#[test]
fn proxies_are_chosen_by_load_then_latency_then_last_release() {
    let mut simulation = Simulation::new();
    for (name, latency) in [("slow", 512), ("fast", 32), ("unknown", 0)] {
        let mut proxy = proxy(name, 3);
        proxy.latency_bucket = latency;
        simulation.allocator.observe_proxy(proxy);
    }
    let order: Vec<_> = (0..6)
        .map(|_| take_proxy(&mut simulation, &for_target(None)))
        .collect();
    assert_eq!(
        order,
        ["fast", "slow", "unknown", "fast", "slow", "unknown"]
    );
}

#[test]
fn the_exit_that_a_target_released_last_is_chosen_last() {
    let mut simulation = Simulation::new();
    for name in ["a", "b", "c"] {
        simulation.allocator.observe_proxy(proxy(name, 3));
    }
    let shop = for_target(Some("shop.example"));
    let first = take_proxy(&mut simulation, &shop);
    simulation.start_release(&last_lease(&simulation));
    simulation.settle();
    let second = take_proxy(&mut simulation, &shop);
    simulation.start_release(&last_lease(&simulation));
    simulation.settle();
    let third = take_proxy(&mut simulation, &shop);
    simulation.start_release(&last_lease(&simulation));
    simulation.settle();
    let mut all = [first.clone(), second, third];
    all.sort();
    assert_eq!(all, ["a", "b", "c"]);
    assert_eq!(take_proxy(&mut simulation, &shop), first);
}

#[test]
fn pack_fills_one_proxy_before_the_next() {
    let mut simulation = Simulation::new();
    let packed = PoolInfo {
        lease_policy: LeasePolicy::Pack,
        max_leases_per_target: 9,
        ..PoolInfo::DEFAULT
    };
    simulation
        .allocator
        .observe_pool(&testing::pool(), Some(packed));
    for name in ["a", "b"] {
        simulation.allocator.observe_proxy(proxy(name, 2));
    }
    let order: Vec<_> = (0..4)
        .map(|_| take_proxy(&mut simulation, &for_target(Some("x.example"))))
        .collect();
    assert_eq!(order[0], order[1]);
    assert_eq!(order[2], order[3]);
}

#[test]
fn leases_for_one_target_share_a_gateway_up_to_its_max_leases() {
    let mut simulation = Simulation::new();
    let mut gateway = proxy("gateway", 3);
    gateway.exit_mode = ExitMode::Rotating;
    simulation.allocator.observe_proxy(gateway);
    let shop = for_target(Some("shop.example"));
    for _ in 0..3 {
        assert_eq!(take_proxy(&mut simulation, &shop), "gateway");
    }
    let denial = simulation.expect_denial(&shop);
    assert_eq!(denial.counts, [(denial::AT_CAPACITY, 1)].into());
}

#[test]
fn a_flapping_proxy_is_chosen_only_when_no_other_has_a_free_slot() {
    for policy in [LeasePolicy::LeastLoaded, LeasePolicy::Pack] {
        let mut simulation = Simulation::new();
        let pool = PoolInfo {
            lease_policy: policy,
            max_leases_per_target: 9,
            ..PoolInfo::DEFAULT
        };
        simulation
            .allocator
            .observe_pool(&testing::pool(), Some(pool));
        let steady = proxy("steady", 2);
        let mut flapping = proxy("flapping", 2);
        flapping.latency_bucket = 1;
        flapping.flapping = true;
        for proxy in [&steady, &flapping] {
            simulation.allocator.observe_proxy(proxy.clone());
        }
        let shop = for_target(Some("shop.example"));
        let order: Vec<_> = (0..3).map(|_| take_proxy(&mut simulation, &shop)).collect();
        assert_eq!(order, ["steady", "steady", "flapping"], "{policy:?}");
        simulation.start_release(&Arc::from("lease-1"));
        simulation.settle();
        assert_eq!(take_proxy(&mut simulation, &shop), "steady");

        // Without flapping it is chosen first, because it is faster.
        for lease in ["lease-2", "lease-3", "lease-4"] {
            simulation.start_release(&Arc::from(lease));
        }
        simulation.settle();
        flapping.resource_version = 2;
        flapping.flapping = false;
        simulation.allocator.observe_proxy(flapping);
        assert_eq!(
            take_proxy(&mut simulation, &for_target(Some("new.example"))),
            "flapping"
        );
    }
}

/// The pool is so large that the shop gets a sorted list of its own. Each exit can have one lease for the shop, so
/// the first 100 leases take the steady proxies, which have the odd numbers.
#[test]
fn flapping_proxies_also_come_last_in_the_ranking_of_a_target() {
    let mut simulation = Simulation::new();
    for number in 0..200 {
        let mut proxy = proxy(&format!("{number:03}"), 2);
        proxy.flapping = number % 2 == 0;
        simulation.allocator.observe_proxy(proxy);
    }
    let shop = for_target(Some("shop.example"));
    let order: Vec<u32> = (0..200)
        .map(|_| take_proxy(&mut simulation, &shop).parse().unwrap())
        .collect();
    let (first, last) = order.split_at(100);
    assert!(first.iter().all(|number| number % 2 == 1), "{order:?}");
    assert!(last.iter().all(|number| number % 2 == 0), "{order:?}");
}

#[test]
fn a_denial_counts_each_proxy_for_one_reason() {
    let mut simulation = Simulation::new();
    let add = |name: &str, change: &dyn Fn(&mut crate::allocator::proxy_info::ProxyInfo)| {
        let mut proxy = proxy(name, 1);
        change(&mut proxy);
        simulation.allocator.observe_proxy(proxy);
    };
    // `full` and `shared` will each get the one lease that they have room for. `twin` has the same exit as `shared`, so
    // that exit then has its one lease for the site.
    add("full", &|_| {});
    add("shared", &|proxy| {
        proxy.exit_ip = Some("203.0.113.1".into());
        proxy.latency_bucket = 1;
    });
    add("twin", &|proxy| {
        proxy.exit_ip = Some("203.0.113.1".into());
    });
    add("unhealthy", &|proxy| {
        proxy.accepting = Err(NotAccepting::Unhealthy);
    });
    add("draining", &|proxy| {
        proxy.accepting = Err(NotAccepting::Draining);
    });
    add("cordoned", &|proxy| {
        proxy.accepting = Err(NotAccepting::Cordoned);
    });
    add("unleasable", &|proxy| {
        proxy.accepting = Err(NotAccepting::Unleasable);
    });
    add("socks", &|proxy| {
        proxy.endpoint.as_mut().unwrap().scheme = Scheme::Socks5;
    });
    add("denied", &|proxy| {
        proxy.denied_targets = vec!["example.com".into()];
    });
    let shop = for_target(Some("shop.example.com"));
    assert_eq!(take_proxy(&mut simulation, &shop), "shared");
    assert_eq!(take_proxy(&mut simulation, &shop), "full");
    let denial = simulation.expect_denial(&shop);
    let expected = [
        (denial::AT_CAPACITY, 2),
        (denial::AT_TARGET_CAPACITY, 1),
        (denial::UNHEALTHY, 1),
        (denial::DRAINING, 1),
        (denial::CORDONED, 1),
        (denial::UNLEASABLE, 1),
        (denial::SCHEME_MISMATCH, 1),
        (denial::TARGET_NOT_ALLOWED, 1),
    ];
    assert_eq!(denial.counts, expected.into());
    assert_eq!(denial.candidates, 9);

    let resource = aggregated_api::error::GroupResource {
        group: "leases.crawl.example.com".into(),
        resource: "proxyleases".into(),
    };
    let error = denial.to_error(&resource, "x", &shop, simulation.now());
    let body: serde_json::Value = serde_json::from_slice(&error.to_json()).unwrap();
    assert_eq!(body["reason"], "NoProxyAvailable");
    assert_eq!(body["code"], 409);
    // That is when the two leases expire.
    assert_eq!(body["details"]["retryAfterSeconds"], 60);
    let causes = body["details"]["causes"].as_array().unwrap();
    // The message of each cause begins with its number of proxies.
    let proxies_of = |cause: &serde_json::Value| -> usize {
        let (count, _) = cause["message"].as_str().unwrap().split_once(' ').unwrap();
        count.parse().unwrap()
    };
    assert_eq!(causes.iter().map(proxies_of).sum::<usize>(), 9);
    let message = body["message"].as_str().unwrap();
    assert!(message.contains("of 9 proxies"), "{message}");
    assert!(message.contains("2 AtCapacity"), "{message}");
}

#[test]
fn without_candidates_the_denial_says_so() {
    let mut simulation = Simulation::new();
    let denial = simulation.expect_denial(&for_target(None));
    assert_eq!(denial.candidates, 0);
    assert!(denial.counts.is_empty());
    assert!(denial.retry_seconds(simulation.now()) >= 1);
}

#[test]
fn a_selector_matches_the_current_labels() {
    let mut simulation = Simulation::new();
    let labels = |geo: &str| LabelSelector {
        match_labels: Some([("geo".to_owned(), geo.to_owned())].into()),
        ..LabelSelector::default()
    };
    let with_geo = |geo| LeaseConstraints {
        candidates: Candidates::labels("fleet", &labels(geo)).unwrap(),
        ..for_target(None)
    };
    simulation.allocator.observe_proxy(proxy("a", 5));
    assert_eq!(take_proxy(&mut simulation, &with_geo("eu")), "a");
    assert_eq!(simulation.expect_denial(&with_geo("us")).candidates, 0);
    let mut moved = proxy("a", 5);
    moved.resource_version = 2;
    moved.labels.insert("geo".into(), "us".into());
    simulation.allocator.observe_proxy(moved);
    assert_eq!(take_proxy(&mut simulation, &with_geo("us")), "a");
    assert_eq!(simulation.expect_denial(&with_geo("eu")).candidates, 0);
}

#[test]
fn a_target_with_leases_on_many_exits_gets_the_other_exits() {
    let mut simulation = Simulation::new();
    for number in 0..400 {
        simulation
            .allocator
            .observe_proxy(proxy(&format!("{number:03}"), 2));
    }
    let shop = for_target(Some("shop.example"));
    let mut names = std::collections::BTreeSet::new();
    for _ in 0..400 {
        names.insert(take_proxy(&mut simulation, &shop));
    }
    assert_eq!(names.len(), 400, "each exit once");
    let denial = simulation.expect_denial(&shop);
    assert_eq!(denial.counts, [(denial::AT_TARGET_CAPACITY, 400)].into());
    // One release frees an exit for the shop. Another site can use the second slot of any proxy.
    simulation.start_release(&Arc::from("lease-17"));
    simulation.settle();
    assert!(simulation.start_grant(&shop).unwrap().is_ok());
    assert!(
        simulation
            .start_grant(&for_target(Some("other.example")))
            .unwrap()
            .is_ok()
    );
}
