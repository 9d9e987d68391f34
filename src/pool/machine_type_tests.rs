//! Tests of pools whose `placements` name machine types, so that a pool can use another type when
//! the cloud has sold out the one that it prefers. `cx23`, `cx33` and `cpx12` are types, and `fsn1`
//! is a zone.
//!
//! A cloud refuses a member in two cases. If the account is at its *quota*, deleting an old member
//! makes room for a new one.
//! If the type is *out of stock*, that does not help, and the pool could not buy the machine again.
//!
//! `state_with_placements` lets `exhausted` remember the placements whose members were refused. Its
//! last argument is the time in minutes.

use crawl_api::conditions as c;
use crawl_api::names::ANNOTATION_SURPLUS_SINCE;
use crawl_api::pool::{PlacementPolicy, ProxyPool};
use crawl_api::proxy::{Phase, Proxy};
use jiff::Timestamp;
use kube::ResourceExt;
use providers::OutOfStock;
use serde_json::{Value, json};

use super::deletion_order::{self, Purpose};
use super::plan::{Action, DeletionReason, plan};
use super::rollout::Rollout;
use super::state::PoolState;
use super::status::compute_status;
use super::tests::{member_at, pool, provisioned, set_not_provisioned, state_with_placements};
use crate::brakes::exhaustion::ExhaustedPlacements;
use crate::placement::index_of;

/// Changes the template, so that all existing members have to be replaced.
fn outdate_members(pool: &mut ProxyPool) {
    pool.spec.template.spec.port += 1;
}

fn set_placements(pool: &mut ProxyPool, placements: Value) {
    pool.spec.placements = serde_json::from_value(placements).unwrap();
}

/// A pool that prefers the provider's default type, and otherwise takes a dearer one in the same zone.
fn default_or_dearer(replicas: i32) -> ProxyPool {
    let mut pool = pool(replicas);
    let placements = json!([
        {"zone": "fsn1", "pricePerHour": "0.01"},
        {"zone": "fsn1", "machineType": "cpx12", "pricePerHour": "0.02"},
    ]);
    set_placements(&mut pool, placements);
    pool
}

/// A ready member in the placement with this index, whose instance reports this machine type.
fn running(pool: &ProxyPool, index: usize, machine_type: Option<&str>) -> Proxy {
    let mut member = provisioned(
        member_at(pool, &format!("running-{index}"), index),
        Phase::Ready,
    );
    member.status.as_mut().unwrap().machine_type = machine_type.map(str::to_owned);
    member
}

/// A member of the first placement that gets no instance, because `cx23` is out of stock.
fn sold_out(pool: &ProxyPool) -> Proxy {
    let mut member = member_at(pool, "refused", 0);
    set_not_provisioned(&mut member, c::REASON_OUT_OF_STOCK);
    let stock = OutOfStock::new("fsn1", Some("cx23"));
    member.status.as_mut().unwrap().conditions[0].message =
        format!("cannot create it: {stock}: request 17");
    member
}

fn state(pool: &ProxyPool, members: &[Proxy]) -> PoolState {
    let (state, _) = state_with_placements(pool, members, &ExhaustedPlacements::default(), 0);
    state
}

/// The message of the pool's condition of this type.
fn message(pool: &ProxyPool, members: &[Proxy], type_: &str) -> Option<String> {
    let status = compute_status(pool, &state(pool, members), None, Timestamp::UNIX_EPOCH);
    c::find(&status.conditions, type_).map(|it| it.message.clone())
}

/// Whether the pool deletes a member in order to create it in another placement.
fn is_moved(pool: &ProxyPool, members: &[Proxy]) -> bool {
    matches!(
        plan(&state(pool, members)),
        Action::Delete(DeletionReason::NoCapacity, _)
    )
}

#[test]
fn a_sold_out_type_is_followed_by_the_next_one_in_the_same_zone() {
    let pool = default_or_dearer(1);
    let refused = [sold_out(&pool)];
    assert!(is_moved(&pool, &refused));
    let exhausted = ExhaustedPlacements::default();
    // This lets `exhausted` remember the refusal after the member is gone.
    state_with_placements(&pool, &refused, &exhausted, 0);
    let (next, _) = state_with_placements(&pool, &[], &exhausted, 1);
    assert_eq!(
        plan(&next),
        Action::Create(1, Some(pool.spec.placements[1].clone()))
    );
    assert_eq!(member_at(&pool, "next", 1).machine_type(), Some("cpx12"));
}

/// With a single placement, the refused member has nowhere to go, so it stays and the status says
/// what to do. Once the placement names another type, the member no longer belongs to it and is
/// moved.
#[test]
fn a_pool_without_an_alternative_has_the_remedy_and_moves_once_its_placement_names_another_type() {
    let mut pool = default_or_dearer(1);
    pool.spec.placements.truncate(1);
    let refused = [sold_out(&pool)];
    assert!(!is_moved(&pool, &refused));
    let ready = message(&pool, &refused, c::READY).unwrap();
    assert!(
        ready.contains(
            "cx23 is out of stock in fsn1, so name another zone or machineType in a placement"
        ),
        "{ready}"
    );
    pool.spec.placements[0].machine_type = Some("cpx12".into());
    assert!(is_moved(&pool, &refused));
}

/// The two placements differ only in their type, and a spread gives each of them one member. The
/// pool then costs 0.01 + 0.02 an hour.
#[test]
fn types_in_one_zone_have_their_own_shares_and_prices() {
    let mut pool = default_or_dearer(2);
    pool.spec.placement_policy = Some(PlacementPolicy::Spread);
    let members = [
        running(&pool, 0, Some("cx23")),
        running(&pool, 1, Some("cpx12")),
    ];
    let second = Some(pool.spec.placements[1].clone());
    assert_eq!(
        plan(&state(&pool, &members[..1])),
        Action::Create(1, second)
    );
    assert_eq!(state(&pool, &members).price_per_hour.unwrap(), "0.03");
    assert_eq!(message(&pool, &members, c::PLACEMENTS_MET), None);
}

/// The member has recorded the price of its placement, so that still counts when the placement is
/// gone.
#[test]
fn a_member_of_a_removed_type_keeps_its_price_and_is_outside() {
    let mut pool = default_or_dearer(1);
    let members = [running(&pool, 1, Some("cpx12"))];
    pool.spec.placements.truncate(1);
    assert_eq!(state(&pool, &members).price_per_hour.unwrap(), "0.02");
    let outside = message(&pool, &members, c::PLACEMENTS_MET).unwrap();
    assert!(outside.contains("(cpx12, on demand)"), "{outside}");
}

/// Both members have asked for the provider's default type, and the owner then names types in all
/// placements. The member that reports `cx23` belongs to the placement with that type. The one that
/// reports no type fits any placement in its zone, and gets the first.
#[test]
fn naming_the_type_that_a_member_has_keeps_it_in_its_placement() {
    let mut pool = default_or_dearer(1);
    let member = running(&pool, 0, Some("cx23"));
    let of_unknown_type = running(&pool, 0, None);
    let placements = json!([
        {"zone": "fsn1", "machineType": "cpx12"},
        {"zone": "fsn1", "machineType": "cx23", "pricePerHour": "0.01"},
    ]);
    set_placements(&mut pool, placements);
    assert_eq!(index_of(&pool, &member), Some(1));
    assert_eq!(index_of(&pool, &of_unknown_type), Some(0));
    assert_eq!(
        plan(&state(&pool, std::slice::from_ref(&member))),
        Action::Nothing
    );
    pool.spec.placements.truncate(1);
    assert_eq!(index_of(&pool, &member), None);
}

/// The first placement names no type, so its members get the template's, which changes from `cx23`
/// to `cx33`. Both members belong to that placement. The second placement's own type overrides the
/// template's.
#[test]
fn a_member_with_the_type_of_an_earlier_template_stays_in_its_placement() {
    let mut pool = default_or_dearer(1);
    let mut members = Vec::new();
    for machine_type in ["cx23", "cx33"] {
        pool.spec
            .template
            .spec
            .placement
            .get_or_insert_default()
            .machine_type = Some(machine_type.into());
        members.push(running(&pool, 0, Some(machine_type)));
    }
    assert!(members.iter().all(|it| index_of(&pool, it) == Some(0)));
    assert_eq!(member_at(&pool, "other", 1).machine_type(), Some("cpx12"));
}

/// The successor gets no machine because its type is out of stock, so the old member stays. If a
/// quota refuses it instead, the update deletes first.
#[test]
fn an_update_gives_up_no_machine_of_a_type_that_is_out_of_stock() {
    let mut pool = default_or_dearer(1);
    pool.spec.placements.truncate(1);
    let old = running(&pool, 0, Some("cx23"));
    outdate_members(&mut pool);
    let mut members = [old, sold_out(&pool)];
    assert_eq!(plan(&state(&pool, &members)), Action::Nothing);
    let progress = message(&pool, &members, c::PROGRESSING).unwrap();
    assert!(progress.contains("out of stock"), "{progress}");

    // This is how 0.8.0 has stored the same refusal.
    members[1].status.as_mut().unwrap().conditions[0].reason = c::REASON_QUOTA_EXCEEDED.into();
    assert_eq!(plan(&state(&pool, &members)), Action::Nothing);

    set_not_provisioned(&mut members[1], c::REASON_QUOTA_EXCEEDED);
    assert!(Rollout::of(&state(&pool, &members)).delete_first);
}

/// The successor is first refused by a quota in the old member's placement, and then finds the
/// other placement sold out. The pool still remembers the quota, so it deletes the old member to
/// make room there.
#[test]
fn an_update_frees_the_quota_of_one_placement_while_its_new_member_waits_in_a_sold_out_one() {
    let mut pool = default_or_dearer(1);
    let old = running(&pool, 1, Some("cpx12"));
    outdate_members(&mut pool);
    let mut at_quota = member_at(&pool, "at-quota", 1);
    set_not_provisioned(&mut at_quota, c::REASON_QUOTA_EXCEEDED);
    let exhausted = ExhaustedPlacements::default();
    state_with_placements(&pool, &[old.clone(), at_quota], &exhausted, 0);
    let (later, _) = state_with_placements(&pool, &[old, sold_out(&pool)], &exhausted, 1);
    assert!(Rollout::of(&later).delete_first);
}

/// Placement 0 is at its quota, and placement 1 is out of stock. Each has one old member, and only
/// deleting that of placement 0 makes room for a successor.
#[test]
fn an_update_that_deletes_first_begins_with_the_machine_that_it_can_buy_again() {
    let mut pool = default_or_dearer(2);
    let frees_quota = running(&pool, 0, Some("cx23"));
    let cannot_be_bought = running(&pool, 1, Some("cpx12"));
    outdate_members(&mut pool);
    let mut at_quota = member_at(&pool, "at-quota", 0);
    set_not_provisioned(&mut at_quota, c::REASON_QUOTA_EXCEEDED);
    let mut refused = member_at(&pool, "refused", 1);
    refused.status = sold_out(&pool).status;
    let exhausted = ExhaustedPlacements::default();
    let members = [frees_quota, cannot_be_bought, at_quota, refused];
    let (state, _) = state_with_placements(&pool, &members, &exhausted, 0);
    let choice = deletion_order::choose(&state, Purpose::FreeQuota, 1);
    assert_eq!(choice.members[0].name, "running-0");
}

#[test]
fn an_owner_is_not_advised_to_replace_dearer_members_that_leave_anyway() {
    let pool = default_or_dearer(1);
    let mut dearer = running(&pool, 1, Some("cpx12"));
    let since = Timestamp::UNIX_EPOCH.to_string();
    dearer
        .annotations_mut()
        .insert(ANNOTATION_SURPLUS_SINCE.into(), since);
    let members = [running(&pool, 0, Some("cx23")), dearer];
    let text = message(&pool, &members, c::PLACEMENTS_MET).unwrap();
    assert!(text.contains("namely running-1 (surplus)."), "{text}");
    assert!(text.contains("You need not replace them"), "{text}");
}
