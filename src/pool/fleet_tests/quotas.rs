//! Tests of which members a pool gives up when a cloud's quota leaves no room for one more machine.
//! An update then deletes an old member before it creates a new one, but only where that helps.

use std::collections::BTreeSet;

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::proxy::{Phase, ProxySpec};
use serde_json::json;

use super::{Fleet, with_members_in_a_later_placement};
use crate::pool::deletion_order::{self, Purpose};
use crate::pool::placement::ExhaustedPlacements;
use crate::pool::tests::at;

/// A pool of four members. Two run in zone a, whose cloud has no quota for more. The other two run
/// in zone b of another cloud, which sold out after they were created.
fn at_a_quota_and_sold_out_in_another_cloud() -> Fleet {
    let placements = json!([{"zone": "a"}, {"provider": "other", "zone": "b"}]);
    let mut fleet = Fleet::new(json!({"placements": placements}));
    fleet.quotas.insert("a", 2);
    fleet.edit_and_settle(json!({"replicas": 4}));
    fleet.sold_out.insert("b");
    fleet
}

#[test]
fn an_update_replaces_the_members_at_a_quota_and_keeps_those_that_another_cloud_has_sold_out() {
    let mut fleet = at_a_quota_and_sold_out_in_another_cloud();
    let at_quota = fleet.names_in("a");
    let sold_out = fleet.names_in("b");
    fleet.request_all();
    fleet.settle();
    assert!(fleet.names_in("a").is_disjoint(&at_quota));
    assert!(fleet.names_in("b").is_superset(&sold_out));
}

#[test]
fn an_update_that_has_to_free_a_quota_chooses_no_member_of_another_cloud_in_a_batch() {
    let mut fleet = at_a_quota_and_sold_out_in_another_cloud();
    fleet.change_secret();
    let state = fleet.state();
    let choice = deletion_order::choose(&state, Purpose::FreeQuota, 3);
    let leaving: BTreeSet<_> = choice.members.iter().map(|it| it.name.clone()).collect();
    assert_eq!(leaving, fleet.names_in("a"));
}

#[test]
fn a_sold_out_member_that_falls_due_first_does_not_make_room_in_another_cloud() {
    let mut fleet = at_a_quota_and_sold_out_in_another_cloud();
    let sold_out = fleet.names_in("b");
    for proxy in fleet.proxies.values_mut() {
        let due_at = if proxy.zone() == Some("b") { 10 } else { 500 };
        let conditions = &mut proxy.status.as_mut().unwrap().conditions;
        let drifted = ConditionUpdate::new(c::DRIFTED, true, c::REASON_SECRET_CHANGED, "");
        c::set(conditions, drifted, None, at(due_at));
    }
    fleet.settle();
    assert!(fleet.names_in("b").is_superset(&sold_out));
}

#[test]
fn an_update_that_has_forgotten_which_cloud_lacks_quota_tries_a_surge_again() {
    let mut fleet = at_a_quota_and_sold_out_in_another_cloud();
    let sold_out = fleet.names_in("b");
    // The operator has restarted in the middle of an update, for which only zone b is left.
    fleet.edit(json!({"replaceRequests": [{"token": "1", "zone": "b"}]}));
    fleet.pool.status.get_or_insert_default().delete_first = true;
    fleet.exhausted = ExhaustedPlacements::default();
    fleet.settle();
    assert!(fleet.names_in("b").is_superset(&sold_out));

    fleet.sold_out.clear();
    // Clearing the status lets the refused member try again, as the Proxy controller would.
    for proxy in fleet.proxies.values_mut() {
        proxy.status.take_if(|status| status.phase != Phase::Ready);
    }
    fleet.exhausted = ExhaustedPlacements::default();
    fleet.quotas.clear();
    fleet.settle();
    assert!(fleet.names_in("b").is_disjoint(&sold_out));
    assert_eq!(fleet.fewest_ready, 4);
}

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

#[test]
fn a_quota_does_not_make_an_ordered_pool_shrink_by_a_member_with_leases() {
    let mut fleet = with_members_in_a_later_placement();
    fleet.leased = fleet.names_in("a");
    fleet.change_secret();
    let state = fleet.state();
    let choice = deletion_order::choose(&state, Purpose::Shrink, 2);
    let leaving: BTreeSet<_> = choice.members.iter().map(|it| it.name.clone()).collect();
    assert_eq!(leaving, fleet.names_in("b"));
}
