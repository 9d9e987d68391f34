//! Tests of pools with several placements, and of `replaceRequests`, with which an owner asks a
//! pool to replace members. The pool and its cloud are played in memory.
//!
//! A *placement* is a zone in which members can run, and a *spread* divides them among the
//! placements by weight. A *pass* is one reconciliation of the pool. A *roll* is a rolling update,
//! and its *canary* is the first new member, which has to work before more are replaced. A member
//! is *surplus* if the pool has shrunk and no longer needs it.
//!
//! Members are named m000, m001 and so on, in the order of their creation. `Fleet::spread(12, &[1, 1, 1])`
//! is a pool of twelve ready members, four in each of the zones a, b and c, and `counts` returns
//! these three numbers. `edit` only changes the spec, and `settle` lets the pool react.

use std::collections::BTreeSet;

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::proxy::Phase;
use serde_json::{Value, json};

use self::fleet::{Fleet, fail, zones};
use super::member::Outdated;
use super::plan::{Action, plan};
use super::state::PoolState;
use super::tests::{at, provisioned};

mod fleet;
mod quotas;

#[test]
fn without_a_policy_the_placements_are_an_order_of_preference() {
    let fleet = Fleet::new(json!({"replicas": 12, "placements": [{"zone": "a"}, {"zone": "b"}]}));
    assert_eq!(fleet.counts(), [12, 0, 0]);
    assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);
}

#[test]
fn a_pool_keeps_its_shares_when_it_grows_and_shrinks() {
    for weights in [[1, 1, 1], [3, 2, 1], [1, 10, 1]] {
        let mut fleet = Fleet::spread(0, &weights);
        let total: i32 = weights.iter().sum();
        for replicas in [12, 13, 14, 120, 119, 36, 5, 4, 3, 2, 1, 12] {
            fleet.edit_and_settle(json!({"replicas": replicas}));
            assert_eq!(fleet.proxies.len(), usize::try_from(replicas).unwrap());
            for (count, weight) in fleet.counts().into_iter().zip(weights) {
                // Each placement is less than one member away from its exact share.
                let error = i32::try_from(count).unwrap() * total - replicas * weight;
                assert!(error.abs() < total, "{weights:?}: {:?}", fleet.counts());
            }
            assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);
        }
    }
}

/// The four members in zone a have leases, so all six that leave come from b and c. When the pool grows again, the
/// new members restore the spread.
#[test]
fn a_pool_shrinks_by_its_idle_members_and_says_that_it_is_uneven() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    fleet.leased = fleet.names_in("a");
    fleet.edit_and_settle(json!({"replicas": 6}));
    assert_eq!(fleet.counts(), [4, 1, 1]);
    let uneven = fleet.condition(c::PLACEMENTS_MET).unwrap();
    assert_eq!(uneven.reason, "SpreadUneven");
    assert!(
        uneven
            .message
            .starts_with("placement a (on demand) has 4 members instead of 2,")
    );
    fleet.edit_and_settle(json!({"replicas": 12}));
    assert_eq!(fleet.counts(), [4, 4, 4]);
}

/// One pass marks nine members as surplus. Before they are deleted, the pool needs three more again, and takes one
/// from each zone.
#[test]
fn a_pool_that_grows_again_takes_its_surplus_members_back_evenly() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    fleet.edit(json!({"replicas": 3}));
    fleet.apply(plan(&fleet.state()));
    fleet.edit(json!({"replicas": 6}));
    let Action::Reuse(members) = plan(&fleet.state()) else {
        panic!("no member is used again");
    };
    let placements: BTreeSet<_> = members.iter().map(|it| it.placement).collect();
    assert_eq!(members.len(), 3);
    assert_eq!(placements.len(), 3);
}

#[test]
fn the_others_take_the_share_of_a_placement_that_is_full_paused_or_too_expensive() {
    let mut fleet = Fleet::spread(0, &[1, 1, 1]);
    fleet.quotas.insert("b", 0);
    fleet.edit_and_settle(json!({"replicas": 12}));
    assert_eq!(fleet.counts(), [6, 0, 6]);
    let uneven = fleet.condition(c::PLACEMENTS_MET).unwrap();
    assert_eq!(uneven.reason, "SpreadUneven");
    assert!(
        uneven.message.contains("Replace no member yet"),
        "{uneven:?}"
    );

    let spread_with = |placements: Value, limits: Value| {
        Fleet::new(
            json!({"replicas": 12, "placementPolicy": "Spread", "placements": placements, "limits": limits}),
        )
    };
    let paused = spread_with(
        json!([{"zone": "a", "paused": true}, {"zone": "b"}, {"zone": "c"}]),
        Value::Null,
    );
    assert_eq!(paused.counts(), [0, 6, 6]);
    assert_eq!(paused.condition(c::PLACEMENTS_MET), None);
    let prices = json!([{"zone": "a", "pricePerHour": "4"}, {"zone": "b", "pricePerHour": "1"}]);
    let limited = spread_with(prices, json!({"pricePerHour": "18"}));
    // Two members at 4 and ten at 1 cost exactly the limit of 18.
    assert_eq!(limited.counts(), [2, 10, 0]);
    let uneven = limited.condition(c::PLACEMENTS_MET).unwrap();
    assert!(uneven.message.contains("limits.pricePerHour"), "{uneven:?}");
    let twice = spread_with(
        json!([{"zone": "a"}, {"zone": "b"}, {"zone": "a"}]),
        Value::Null,
    );
    // Zone a is listed twice, so it has twice the weight.
    assert_eq!(twice.counts(), [8, 4, 0]);
}

/// Four members were created that the cache does not show yet. Their zones are unknown, so the pool cannot tell
/// where the next ones belong.
#[test]
fn a_spread_waits_until_the_cache_shows_its_last_members() {
    let mut fleet = Fleet::spread(0, &[1, 1, 1]);
    fleet.edit(json!({"replicas": 12}));
    let lagging = PoolState {
        expected: 4,
        ..fleet.state()
    };
    assert_eq!(plan(&lagging), Action::Nothing);
}

/// Neither the annotation of `kubectl rollout restart` nor the removal of zone c replaces a member. Only a request
/// moves the four members of zone c to the other zones.
#[test]
fn members_of_a_removed_placement_are_shown_and_move_only_on_request() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    let mut template = json!(fleet.pool.spec.template);
    template["metadata"]["annotations"] =
        json!({"kubectl.kubernetes.io/restartedAt": "2027-01-01T00:00:00Z"});
    fleet.edit(json!({"template": template}));
    assert!(fleet.state().members.iter().all(|it| it.outdated.is_none()));

    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    fleet.edit_and_settle(json!({"placements": zones(&[1, 1])}));
    assert_eq!(fleet.created, 12);
    let outside = fleet.condition(c::PLACEMENTS_MET).unwrap();
    assert_eq!(outside.reason, "OutsidePlacements");
    assert!(
        outside
            .message
            .contains("4 members in zone c of provider local")
    );
    fleet.edit_and_settle(json!({"replaceRequests": [{"token": "leave c", "zone": "c"}]}));
    assert_eq!(fleet.created, 16);
    assert_eq!(fleet.counts(), [6, 6, 0]);
    assert_eq!(fleet.fewest_ready, 12);
    assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);
}

/// Two members were created without placements, and the cloud put them into zone a. They fill the share of that
/// zone, so the four new members go to b and c.
#[test]
fn members_in_the_default_zone_count_for_the_placement_that_names_it() {
    let mut fleet = Fleet::new(json!({"replicas": 2}));
    for proxy in fleet.proxies.values_mut() {
        proxy.status.as_mut().unwrap().zone = Some("a".into());
    }
    fleet.edit_and_settle(
        json!({"replicas": 6, "placementPolicy": "Spread", "placements": zones(&[1, 1, 1])}),
    );
    assert_eq!(fleet.counts(), [2, 2, 2]);
    assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);
}

/// Six members are outdated, and the other six look up to date but are just as old. They prove nothing about the
/// new Secret, so the roll creates one canary instead of a surge of three.
#[test]
fn a_member_that_has_not_noticed_a_changed_secret_yet_is_no_canary() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    fleet.edit(json!({"strategy": {"maxSurge": 3, "maxUnavailable": 3}}));
    let mut state = fleet.state();
    for member in &mut state.members[..6] {
        member.outdated = Some(Outdated::Drifted(at(500)));
    }
    assert!(matches!(plan(&state), Action::Create(1, _)));
}

/// m001 is drained, so only eleven members are ready from the start. The request still replaces m000, and leaves
/// m001 alone.
#[test]
fn a_request_for_one_member_is_not_held_up_by_another_that_is_drained() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    let drained = fleet.proxies.get_mut("m001").unwrap();
    *drained = provisioned(drained.clone(), Phase::Draining);
    drained.spec.drain = true;
    fleet.edit_and_settle(json!({"replaceRequests": [{"token": "1", "proxies": ["m000"]}]}));
    assert!(!fleet.proxies.contains_key("m000"));
    assert!(fleet.proxies.contains_key("m001"));
    assert_eq!(fleet.created, 13);
    assert_eq!(fleet.fewest_ready, 11);
}

/// The old member m001 is unhealthy, which does not halt the replacement of m000. One pass then creates the
/// successor, and its failure does.
#[test]
fn only_the_successors_of_a_request_halt_it() {
    for replicas in [5, 12] {
        let mut fleet = Fleet::spread(replicas, &[1, 1, 1]);
        fail(fleet.proxies.get_mut("m001").unwrap());
        fleet.edit(json!({"replaceRequests": [{"token": "1", "proxies": ["m000"]}]}));
        assert_eq!(
            fleet.condition(c::PROGRESSING).unwrap().reason,
            "RollingOut"
        );
        fleet.apply(plan(&fleet.state()));
        fail(fleet.proxies.values_mut().last().unwrap());
        assert_eq!(
            fleet.condition(c::PROGRESSING).unwrap().reason,
            "RolloutHalted"
        );
    }
}

#[test]
fn a_password_that_is_due_counts_like_old_age() {
    let mut fleet = Fleet::spread(1, &[1]);
    let status = fleet
        .proxies
        .get_mut("m000")
        .unwrap()
        .status
        .as_mut()
        .unwrap();
    let due = ConditionUpdate::new(c::DRIFTED, true, c::REASON_ROTATION_DUE, "");
    c::set(&mut status.conditions, due, None, at(0));
    assert_eq!(fleet.state().members[0].outdated, Some(Outdated::Age));
}

/// One zone has no room for a fifth machine, and its members have leases, which would usually make them go last.
/// They are still replaced within their zone, and twelve members stay ready.
#[test]
fn a_roll_keeps_the_share_of_a_placement_that_is_at_its_quota() {
    for (zone, surge) in [("a", 1), ("a", 3), ("b", 3), ("c", 1), ("c", 3)] {
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fleet.quotas.insert(zone, 4);
        let old = fleet.names_in(zone);
        fleet.leased.clone_from(&old);
        fleet.edit_and_settle(
            json!({"strategy": {"maxSurge": surge}, "replaceRequests": [{"token": "1"}]}),
        );
        assert_eq!(fleet.counts(), [4, 4, 4], "zone {zone}, surge {surge}");
        assert_eq!(fleet.fewest_ready, 12, "zone {zone}, surge {surge}");
        assert!(fleet.names_in(zone).is_disjoint(&old));
    }
}

/// m011 is unhealthy, and no request names it. The requests add one successor, or four for zone a, to the twelve
/// members that were created at first.
#[test]
fn a_request_is_not_held_up_by_an_unhealthy_member_that_it_leaves_out() {
    for (request, created) in [
        (json!({"token": "1", "proxies": ["m000"]}), 13),
        (json!({"token": "1", "zone": "a"}), 16),
    ] {
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fail(fleet.proxies.get_mut("m011").unwrap());
        fleet.edit_and_settle(json!({"replaceRequests": [request]}));
        assert!(!fleet.proxies.contains_key("m000"));
        assert!(fleet.proxies.contains_key("m011"));
        assert_eq!(fleet.created, created);
        assert_eq!(fleet.counts(), [4, 4, 4]);
        assert_eq!(fleet.fewest_ready, 11);
    }
}

/// The canary m012 runs in zone a and fails, which halts the roll. Without zone a, the pool gives that canary up,
/// and replaces all members in b and c. The two later parts show where a failing member is not given up.
#[test]
fn removing_or_pausing_the_placement_of_a_failing_canary_ends_the_halt() {
    for placements in [
        json!([{"zone": "b"}, {"zone": "c"}]),
        json!([{"zone": "a", "paused": true}, {"zone": "b"}, {"zone": "c"}]),
    ] {
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fleet.edit(json!({"replaceRequests": [{"token": "1"}]}));
        fleet.apply(plan(&fleet.state()));
        fail(fleet.proxies.get_mut("m012").unwrap());
        assert_eq!(plan(&fleet.state()), Action::Nothing);
        fleet.edit_and_settle(json!({"placements": placements}));
        assert_eq!(fleet.counts(), [0, 6, 6]);
        assert_eq!(fleet.fewest_ready, 12);

        // After a change of the template, the failing canary stays. An older release may have begun
        // that update, and an upgrade of the operator must delete no machine.
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fleet.edit(json!({"template": {"spec": {"provider": "mock", "port": 8081}}}));
        fleet.apply(plan(&fleet.state()));
        fail(fleet.proxies.get_mut("m012").unwrap());
        fleet.edit(json!({"placements": placements}));
        assert_eq!(plan(&fleet.state()), Action::Nothing);

        // A failing member that is no successor stays where it is.
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fail(fleet.proxies.get_mut("m000").unwrap());
        fleet.edit_and_settle(
            json!({"placements": placements, "replaceRequests": [{"token": "1", "zone": "b"}]}),
        );
        assert_eq!(fleet.counts(), [4, 4, 4]);
        assert_eq!(fleet.created, 16);
    }
}

#[test]
fn old_members_serve_while_their_successors_wait_for_creates_per_hour() {
    // Each round may start six instances. After the first round, the pool has created its twelve
    // original members, six successors that run, and a surge of three that wait for an instance.
    for start in [Fleet::request_all, Fleet::outdate_all_by_secret] {
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        start(&mut fleet);
        for (created, reason) in [
            (21, c::REASON_ROLLING_OUT),
            (24, c::REASON_ROLLOUT_COMPLETE),
        ] {
            fleet.creates_left = 6;
            fleet.settle();
            assert_eq!(fleet.created, created);
            assert_eq!(fleet.fewest_ready, 12);
            assert_eq!(fleet.most_members, 15);
            assert_eq!(fleet.condition(c::PROGRESSING).unwrap().reason, reason);
        }
    }
}

#[test]
fn members_in_a_later_placement_are_shown_with_what_they_cost() {
    let with_later_price = |price: &str| {
        let placements = json!([
            {"zone": "a", "pricePerHour": "0.01"},
            {"zone": "b", "pricePerHour": price},
        ]);
        let mut fleet = Fleet::new(json!({"placements": placements}));
        fleet.quotas.insert("a", 1);
        fleet.edit_and_settle(json!({"replicas": 3}));
        assert_eq!(fleet.counts(), [1, 2, 0]);
        fleet
    };
    let mut fleet = with_later_price("0.025");
    let dearer = fleet.condition(c::PLACEMENTS_MET).unwrap();
    assert_eq!(dearer.reason, "DearerPlacement");
    let mut expected = fleet.names_in("b");
    expected.insert("has 2 members in placement b".into());
    expected.insert("That costs 0.72 more a day (0.05 an hour instead of 0.02).".into());
    for part in expected {
        assert!(dearer.message.contains(&part), "{part:?} in {dearer:?}");
    }
    fleet.edit(json!({"placements": [{"zone": "a", "paused": true}, {"zone": "b"}]}));
    assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);

    let later = with_later_price("0.01").condition(c::PLACEMENTS_MET);
    assert_eq!(later.unwrap().reason, "LaterPlacement");
}

#[test]
fn an_uneven_spread_says_what_it_costs() {
    let placements = json!([
        {"zone": "a", "pricePerHour": "0.01"},
        {"zone": "b", "pricePerHour": "0.03"},
    ]);
    let mut fleet = Fleet::new(json!({"placementPolicy": "Spread", "placements": placements}));
    fleet.quotas.insert("a", 0);
    fleet.edit_and_settle(json!({"replicas": 4}));
    let uneven = fleet.condition(c::PLACEMENTS_MET).unwrap();
    let cost = "That costs 0.96 more a day (0.12 an hour instead of 0.08).";
    assert!(uneven.message.contains(cost), "{uneven:?}");
}

/// Two members run in zone a, which has no room for more, and two younger ones in zone b.
fn with_members_in_a_later_placement() -> Fleet {
    let mut fleet = Fleet::new(json!({"placements": [{"zone": "a"}, {"zone": "b"}]}));
    fleet.quotas.insert("a", 2);
    fleet.edit_and_settle(json!({"replicas": 4}));
    assert_eq!(fleet.counts(), [2, 2, 0]);
    fleet
}

/// The members in zone a are older, but their zone comes first in `placements`, so those in zone b leave.
#[test]
fn a_pool_that_shrinks_keeps_its_preferred_placement() {
    let mut fleet = with_members_in_a_later_placement();
    fleet.edit_and_settle(json!({"replicas": 2}));
    assert_eq!(fleet.counts(), [2, 0, 0]);
}

/// One pass marks all four members as surplus. The pool then needs two again, and now prefers zone b.
#[test]
fn a_pool_takes_back_the_members_of_its_preferred_placement_first() {
    let mut fleet = with_members_in_a_later_placement();
    fleet.edit(json!({"replicas": 0}));
    fleet.apply(plan(&fleet.state()));
    fleet.edit(json!({"replicas": 2, "placements": [{"zone": "b"}, {"zone": "a"}]}));
    let Action::Reuse(members) = plan(&fleet.state()) else {
        panic!("no member is used again");
    };
    let names: BTreeSet<_> = members.into_iter().map(|it| it.name).collect();
    assert_eq!(names, fleet.names_in("b"));
}

/// The pool remembers that zone a has refused a machine, and would avoid it for a while. A new request makes it
/// forget that, so the successors go to zone a, whose quota was raised.
#[test]
fn a_request_tries_a_placement_again_that_has_just_refused_a_machine() {
    let mut fleet = with_members_in_a_later_placement();
    fleet.quotas.clear();
    fleet.edit_and_settle(json!({"replaceRequests": [{"token": "back", "zone": "b"}]}));
    assert_eq!(fleet.counts(), [4, 0, 0]);
}

/// Three members work, and three more are expected, which is two more than `replicas`. The pool waits until it sees
/// them, instead of deleting members that work.
#[test]
fn no_working_member_makes_way_for_one_that_the_cache_does_not_show_yet() {
    let mut fleet = Fleet::new(json!({"replicas": 3}));
    fleet.edit(json!({"replicas": 4}));
    let lagging = PoolState {
        expected: 3,
        ..fleet.state()
    };
    assert_eq!(plan(&lagging), Action::Nothing);
}
