//! Tests of which members a pool gives up when a cloud's quota leaves no room for one more machine.
//!
//! An update normally creates a new member before it deletes an old one. At a quota that is impossible, so it deletes
//! first. But that helps only if the old member is in the cloud that has the quota. It does not help in a zone that is
//! *sold out* either: the cloud would sell the freed machine to somebody else.

use std::collections::BTreeSet;

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::proxy::{Phase, ProxySpec};
use serde_json::json;

use super::fleet::Fleet;
use crate::brakes::exhaustion::ExhaustedPlacements;
use crate::pool::deletion_order::{self, Purpose};
use crate::pool::tests::at;

/// A pool of four ready members in two clouds, neither of which gives it a further machine:
///
/// - Two run in zone a of the template's cloud. Its quota is two, so deleting one makes room for a new one.
/// - Two run in zone b of another cloud. It is sold out, so a deleted one cannot be replaced.
fn fleet_in_two_full_clouds() -> Fleet {
    let placements = json!([{"zone": "a"}, {"provider": "other", "zone": "b"}]);
    let mut fleet = Fleet::new(json!({"placements": placements}));
    fleet.quotas.insert("a", 2);
    // The pool prefers zone a. Its third member is refused there, which is how it learns of the quota.
    fleet.edit_and_settle(json!({"replicas": 4}));
    fleet.sold_out.insert("b");
    fleet
}

/// The names of the members that the pool would delete for this purpose, if it may delete up to `count`.
fn chosen_for(purpose: Purpose, count: usize, fleet: &Fleet) -> BTreeSet<String> {
    let state = fleet.state();
    let choice = deletion_order::choose(&state, purpose, count);
    choice.members.iter().map(|it| it.name.clone()).collect()
}

/// The owner asks to replace all four members. Those in zone a are replaced, because each frees the quota for its
/// successor. Those in zone b stay, because no successor could get a machine.
#[test]
fn an_update_replaces_members_only_where_that_frees_a_quota() {
    let mut fleet = fleet_in_two_full_clouds();
    let old_in_a = fleet.names_in("a");
    let old_in_b = fleet.names_in("b");

    fleet.request_all();
    fleet.settle();

    assert!(fleet.names_in("a").is_disjoint(&old_in_a));
    assert!(fleet.names_in("b").is_superset(&old_in_b));
}

/// All four members are outdated, and the update may delete three at once. It chooses only the two in zone a, because
/// a third would be in the other cloud and free no quota.
#[test]
fn a_batch_of_deletions_has_only_members_that_free_the_quota() {
    let mut fleet = fleet_in_two_full_clouds();
    fleet.outdate_all_by_secret();

    let batch_size = 3;
    let leaving = chosen_for(Purpose::FreeQuota, batch_size, &fleet);

    assert_eq!(leaving, fleet.names_in("a"));
}

/// The members in zone b became outdated long before those in zone a, so they are the next to be replaced. They still
/// stay, because deleting them would not free the quota of zone a.
#[test]
fn a_member_that_frees_no_quota_stays_even_if_it_is_next_in_line() {
    let mut fleet = fleet_in_two_full_clouds();
    let old_in_b = fleet.names_in("b");
    for proxy in fleet.proxies.values_mut() {
        // The condition Drifted makes a member outdated, from the second at which it is set.
        let outdated_since = if proxy.zone() == Some("b") { 10 } else { 500 };
        let conditions = &mut proxy.status.as_mut().unwrap().conditions;
        let drifted = ConditionUpdate::new(c::DRIFTED, true, c::REASON_SECRET_CHANGED, "");
        c::set(conditions, drifted, None, at(outdated_since));
    }

    fleet.settle();

    assert!(fleet.names_in("b").is_superset(&old_in_b));
}

/// Plays a restart of the operator during an update that has only zone b left to replace, and lets the pool go on.
/// The pool's status still says that it deletes first, but the operator has forgotten which cloud has the quota.
fn restart_during_update_of_zone_b(fleet: &mut Fleet) {
    fleet.edit(json!({"replaceRequests": [{"token": "1", "zone": "b"}]}));
    fleet.pool.status.get_or_insert_default().delete_first = true;
    fleet.exhausted = ExhaustedPlacements::default();
    fleet.settle();
}

/// After the restart, the pool cannot tell whether a deletion in zone b would free a quota. So it tries to create a
/// successor first. Both clouds refuse that, and the old members stay.
#[test]
fn after_a_restart_no_member_is_deleted_for_an_unknown_quota() {
    let mut fleet = fleet_in_two_full_clouds();
    let old_in_b = fleet.names_in("b");

    restart_during_update_of_zone_b(&mut fleet);

    assert!(fleet.names_in("b").is_superset(&old_in_b));
}

/// Some time after the restart, both clouds have room again. The update then creates each successor before it deletes
/// an old member, so four members are ready all the time.
#[test]
fn after_a_restart_an_update_creates_first_once_the_clouds_have_room() {
    let mut fleet = fleet_in_two_full_clouds();
    let old_in_b = fleet.names_in("b");
    restart_during_update_of_zone_b(&mut fleet);

    fleet.sold_out.clear();
    fleet.quotas.clear();
    // The operator forgets the refusals. Clearing its status lets the refused successor try again, as the Proxy
    // controller would.
    fleet.exhausted = ExhaustedPlacements::default();
    for proxy in fleet.proxies.values_mut() {
        proxy.status.take_if(|status| status.phase != Phase::Ready);
    }
    fleet.settle();

    assert!(fleet.names_in("b").is_disjoint(&old_in_b));
    assert_eq!(fleet.fewest_ready, 4);
}

/// The new template moves the pool to another cloud, whose quota is zero. Deleting a member in the old cloud would not
/// change that, so both members stay ready.
#[test]
fn a_pool_that_moves_to_a_cloud_without_quota_keeps_its_machines() {
    let template = |provider: &str, zone: &str| {
        let mut spec = ProxySpec::managed(provider);
        spec.placement.get_or_insert_default().zone = Some(zone.into());
        json!({"spec": spec})
    };
    let mut fleet = Fleet::new(json!({"replicas": 2, "template": template("local", "a")}));
    fleet.quotas.insert("b", 0);

    fleet.edit_and_settle(json!({"template": template("other", "b")}));

    assert_eq!(fleet.fewest_ready, 2);
}

/// An update would first delete the outdated members in zone a, which is at its quota. But a pool without a spread
/// ignores quotas when it shrinks, so it gives up the idle members in zone b and spares those with leases.
#[test]
fn a_shrinking_pool_chooses_idle_members_before_those_at_a_quota() {
    // Without a `placementPolicy`, the placements are an order of preference and not a spread.
    let mut fleet = Fleet::new(json!({"placements": [{"zone": "a"}, {"zone": "b"}]}));
    fleet.quotas.insert("a", 2);
    fleet.edit_and_settle(json!({"replicas": 4}));
    assert_eq!(fleet.counts(), [2, 2, 0]);
    fleet.leased = fleet.names_in("a");
    fleet.outdate_all_by_secret();

    let leaving = chosen_for(Purpose::Shrink, 2, &fleet);

    assert_eq!(leaving, fleet.names_in("b"));
}
