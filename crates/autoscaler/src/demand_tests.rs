//! Tests how many proxies a pool needs for its leases, and the reason that it gives when crawlers wait.
//!
//! The JSON objects are fields of a LeaseDemand's status, which counts the leases of a pool. In their names, a *target* is a site.

use crawl_api::autoscale::conditions as c;
use serde_json::{Value, json};

use super::*;

/// The demand of a pool whose status has these fields. The AutoScaler aims at two leases for each proxy, which could hold five.
/// Unless `forScaling` is given, more proxies would help all leases.
fn demand(fields: &Value) -> Demand {
    let empty = LeaseDemandStatus {
        max_leases_per_target: 1,
        ..LeaseDemandStatus::default()
    };
    let mut status = serde_json::to_value(empty).unwrap();
    let fields = fields.as_object().unwrap().clone();
    let has_own_numbers = fields.contains_key("forScaling");
    status.as_object_mut().unwrap().extend(fields);
    if !has_own_numbers {
        status["forScaling"] = status.clone();
    }
    Demand {
        pool: "fleet/eu".to_owned(),
        status: serde_json::from_value(status).unwrap(),
        count_cooldown: false,
        target_per_replica: 2.0,
        leases_per_member: Some(5),
    }
}

/// The number of proxies that the demand needs. It is text, so that no floats are compared.
fn proxies(demand: &Demand) -> String {
    (demand.load() / demand.target_per_replica).to_string()
}

#[test]
fn a_pool_has_enough_usable_proxies_for_all_leases_and_for_the_busiest_site() {
    for (fields, expected) in [
        // 30 leases, at two for each proxy.
        (json!({"active": 20, "waiting": 5, "denied": 5}), "15"),
        // A site may have only one lease on each proxy.
        (json!({"active": 8, "largestTargetWanted": 8}), "8"),
        // Members that are out of service are made up for, unless no lease needs a proxy.
        (json!({"active": 6, "notLeasable": {"Cordoned": 1}}), "4"),
        (
            json!({"active": 6, "notLeasable": {"Unhealthy": 2, "Draining": 1}}),
            "6",
        ),
        (json!({"notLeasable": {"Cordoned": 1}}), "0"),
        // Members that are leaving, are starting or lack their credentials are not made up for.
        (json!({"active": 4, "notLeasable": {"Surplus": 2}}), "2"),
        (
            json!({"waiting": 6, "notLeasable": {"Starting": 3, "Deleting": 9, "CredentialsUnavailable": 1}}),
            "3",
        ),
        // A lease waits although two proxies should be enough. One is added, unless duplicate exits explain the wait.
        (json!({"active": 3, "waiting": 1, "leasable": 2}), "3"),
        (
            json!({"active": 3, "waiting": 1, "leasable": 2, "duplicateExits": 1}),
            "2",
        ),
        // Extra leases, which crawlers took beyond their need, do not count.
        (json!({"active": 40, "extra": 24, "leasable": 40}), "8"),
        // One is also added for a spare lease, whose crawl has other exits and would only get faster.
        (
            json!({"active": 2, "waiting": 1, "spare": 1, "leasable": 2}),
            "3",
        ),
        // More proxies would not help these leases.
        (json!({"needOwnExit": 9, "fitNoProxy": 9}), "0"),
    ] {
        assert_eq!(proxies(&demand(&fields)), expected, "{fields}");
    }
}

#[test]
fn the_need_that_decides_is_told_with_its_number_of_leases() {
    let spare = "and a proxy should have 2 (targetPerReplica)";
    for (fields, recommended, reason, leases, message) in [
        (
            json!({"notLeasable": {"Cordoned": 1}}),
            0,
            "AllLeases",
            0,
            "no lease needs a proxy",
        ),
        // Its site needs one proxy too, which explains nothing.
        (
            json!({"active": 1, "largestTargetWanted": 1}),
            1,
            "AllLeases",
            1,
            &format!("1 lease is held or wanted, {spare}"),
        ),
        (
            json!({"active": 40, "extra": 24}),
            8,
            "AllLeases",
            16,
            &format!(
                "16 leases are held or wanted besides 24 that crawls took only because exits were free, {spare}"
            ),
        ),
        (
            json!({"active": 5, "largestTargetWanted": 4, "notLeasable": {"Cordoned": 1}}),
            6,
            "BusiestSite",
            4,
            "4 leases are for one site, and each needs its own exit (maxLeasesPerTarget); 1 more makes up for \
             proxies that are cordoned, drained or unhealthy; without headroom and tolerance, it would need 5",
        ),
        (
            json!({"active": 3, "waiting": 1, "leasable": 2}),
            3,
            "WaitingLease",
            1,
            "1 lease waits for a proxy other than the present 2",
        ),
        (
            json!({"deniedInCooldown": 4, "proxiesWantedWithCooldown": 6}),
            6,
            "Cooldowns",
            4,
            "4 leases are held or wanted, and exits are in cooldown for them (countCooldown)",
        ),
    ] {
        let mut demand = demand(&fields);
        demand.count_cooldown = reason == "Cooldowns";
        let need = demand.explain(recommended);
        let found = (&*need.reason, demand.deciding_leases(), &*need.message);
        assert_eq!(found, (reason, leases, message), "{fields}");
    }
}

#[test]
fn the_need_names_the_setting_that_counts() {
    let mut demand = demand(&json!({"active": 20}));
    demand.target_per_replica = 10.0;
    let message = demand.explain(4).message;
    assert!(message.ends_with("takes 5 (maxLeases)"), "{message}");
    demand.status.for_scaling.largest_target_wanted = 18;
    demand.status.max_leases_per_target = 3;
    assert_eq!(
        demand.explain(6).message,
        "18 leases are for one site, and an exit takes 3 of them (maxLeasesPerTarget)"
    );
    let message = at_site_limit(12, 0).explain(4).message;
    assert!(message.ends_with("at the limit of their site"), "{message}");
}

/// Ten leases of one site wait, and `forScaling` says that cooldowns are the only cause. The pool grows for them only with
/// `countCooldown`, and then needs a proxy for each, because a site may have one lease on each proxy.
#[test]
fn leases_that_wait_for_a_cooldown_add_no_proxies() {
    let for_scaling = json!({
        "waiting": 0, "denied": 0, "deniedInCooldown": 10, "largestTargetWanted": 0, "largestTargetWantedWithCooldown": 10,
    });
    let fields =
        json!({"waiting": 10, "largestTargetWanted": 10, "leasable": 2, "forScaling": for_scaling});
    let mut demand = demand(&fields);
    assert_eq!(proxies(&demand), "0");
    let (reason, _) = demand.find_cause(Growth::Reached(2)).unwrap();
    assert_eq!(reason, c::REASON_IN_COOLDOWN);
    demand.count_cooldown = true;
    assert_eq!(proxies(&demand), "10");
}

/// Four exits serve one site that is at its limit. Nine more leases wait for it, and `others` for other sites.
fn at_site_limit(active: i32, others: i32) -> Demand {
    let for_scaling = json!({
        "waiting": others, "denied": 0, "deniedInCooldown": 0, "largestTargetWanted": active, "largestTargetWantedWithCooldown": active,
    });
    demand(&json!({
        "active": active, "waiting": 9 + others, "atSiteLimit": 9, "leasable": 4, "maxLeasesPerTarget": active / 4,
        "largestTargetWanted": active + 9, "largestTargetWantedWithCooldown": active + 9, "forScaling": for_scaling,
    }))
}

#[test]
fn leases_at_the_limit_of_their_site_add_no_proxies() {
    // With 12 active leases, each proxy has more than targetPerReplica. A new one would get three of those that wait.
    for (active, count_cooldown) in [(4, false), (4, true), (12, false)] {
        let mut demand = at_site_limit(active, 0);
        demand.count_cooldown = count_cooldown;
        assert_eq!(proxies(&demand), "4", "{active} active");
        let condition = demand.leases_served(Growth::Reached(4));
        assert_eq!(condition.reason, "AtSiteLimit");
        assert!(condition.message.starts_with("9 leases have no proxy"));
    }
}

#[test]
fn the_limit_of_one_site_does_not_keep_the_pool_from_growing_for_another() {
    // A lease of another site waits although the sums fit, so the pool needs one proxy more than its four.
    assert_eq!(proxies(&at_site_limit(4, 1)), "5");
    // 12 active leases and 4 of other sites need 8 proxies, at two for each.
    let demand = at_site_limit(12, 4);
    assert_eq!(proxies(&demand), "8");
    let condition = demand.leases_served(Growth::Adding);
    assert_eq!(condition.reason, "ProxiesStarting");
}

#[test]
fn a_proxy_counts_for_no_more_leases_than_it_accepts() {
    // 20 leases need 4 proxies with 5 slots each, and one more makes up for the cordoned member.
    let mut demand = demand(&json!({"active": 5, "waiting": 15, "notLeasable": {"Cordoned": 1}}));
    demand.target_per_replica = 10.0;
    assert_eq!(proxies(&demand), "5");
    // New members would be cordoned too, or the replicas are those of another workload. Then nothing is made up for,
    // and the 20 leases count at 10 for each proxy.
    for leases_per_member in [Some(0), None] {
        demand.leases_per_member = leases_per_member;
        assert_eq!(proxies(&demand), "2");
    }
}

/// The rules of docs/scale/demand.md. With `countCooldown`, the pool needs the `proxiesWantedWithCooldown` of the status.
/// Without it, only `largestTargetWanted` counts here, which is 10 in the first case and 0 in the second.
#[test]
fn proxies_in_cooldown_are_made_up_for_only_with_count_cooldown() {
    let some_in_cooldown = json!({
        "active": 6, "waiting": 4, "leasable": 10,
        "largestTargetWanted": 10, "largestTargetWantedWithCooldown": 10, "proxiesWantedWithCooldown": 14,
    });
    let all_in_cooldown = json!({
        "deniedInCooldown": 10, "leasable": 2, "largestTargetWantedWithCooldown": 10, "proxiesWantedWithCooldown": 12,
    });
    for (fields, without, with) in [(some_in_cooldown, "10", "14"), (all_in_cooldown, "0", "12")] {
        let mut demand = demand(&fields);
        assert_eq!(proxies(&demand), without);
        demand.count_cooldown = true;
        assert_eq!(proxies(&demand), with);
    }
}

#[test]
fn each_cause_of_waiting_has_its_reason() {
    let reached = Growth::Reached(3);
    for (fields, growth, reason) in [
        (json!({"active": 6}), reached, "NoLeaseWaits"),
        (
            json!({"waiting": 1}),
            Growth::Blocked("TooManyReplicas", ""),
            "TooManyReplicas",
        ),
        (
            json!({"waiting": 1, "leasable": 3}),
            Growth::Adding,
            "ProxiesStarting",
        ),
        (
            json!({"waiting": 1, "notLeasable": {"Starting": 3}}),
            reached,
            "ProxiesStarting",
        ),
        (
            json!({"waiting": 1, "leasable": 2, "notLeasable": {"Deleting": 1}}),
            reached,
            "ProxiesDraining",
        ),
        (
            json!({"waiting": 1, "notLeasable": {"CredentialsUnavailable": 3}}),
            reached,
            "ProxiesUnusable",
        ),
        (
            json!({"waiting": 1, "leasable": 3, "duplicateExits": 2}),
            reached,
            "DuplicateExits",
        ),
        (
            json!({"waiting": 1, "leasable": 3, "proxiesWantedWithCooldown": 4}),
            reached,
            "InCooldown",
        ),
        (
            json!({"deniedInCooldown": 3, "leasable": 3}),
            reached,
            "InCooldown",
        ),
        (json!({"needOwnExit": 1}), reached, "NeedOwnExit"),
        (json!({"fitNoProxy": 1}), reached, "FitNoProxy"),
        (
            json!({"denied": 1, "leasable": 3}),
            reached,
            "EnoughProxies",
        ),
    ] {
        let condition = demand(&fields).leases_served(growth);
        assert_eq!(condition.reason, reason, "{fields}");
        assert_eq!(condition.status, Some(reason == "NoLeaseWaits"), "{fields}");
    }
}
