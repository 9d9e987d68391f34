//! Tests the numbers of members in a pool's status, and the wording of its conditions.

use crawl_api::conditions as c;
use crawl_api::names;
use crawl_api::pool::{PoolLimits, ProxyPool, ProxyPoolStatus};
use crawl_api::proxy::{Phase, Proxy};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::expectations::Expectations;
use super::state::PoolState;
use super::status;
use super::tests::{
    at, member, member_at, placed, pool, provisioned, set_not_provisioned, state_at,
    state_with_placements,
};
use crate::brakes::exhaustion::ExhaustedPlacements;

fn ready_member(name: &str) -> Proxy {
    provisioned(member(name, 0), Phase::Ready)
}

fn outdated(mut member: Proxy) -> Proxy {
    let annotations = member.metadata.annotations.get_or_insert_default();
    annotations.insert(names::ANNOTATION_TEMPLATE_HASH.into(), "v2:earlier".into());
    member
}

fn deleted(mut member: Proxy) -> Proxy {
    member.metadata.deletion_timestamp = Some(Time(at(5)));
    member
}

fn state_of(pool: &ProxyPool, members: &[Proxy]) -> PoolState {
    state_at(pool, members, &Expectations::default(), at(1_000), 0)
}

fn status_of(pool: &ProxyPool, members: &[Proxy]) -> ProxyPoolStatus {
    status::compute_status(pool, &state_of(pool, members), None, at(1_000))
}

fn message<'a>(status: &'a ProxyPoolStatus, type_: &str) -> &'a str {
    &c::find(&status.conditions, type_).unwrap().message
}

#[test]
fn a_single_member_is_counted_in_the_singular() {
    let members = [ready_member("a"), ready_member("b")];
    let two = status_of(&pool(2), &members);
    assert_eq!(message(&two, c::READY), "2 of 2 members are ready");
    let surge = [outdated(ready_member("a")), ready_member("b")];
    let with_surge = status_of(&pool(1), &surge);
    assert_eq!(message(&with_surge, c::READY), "2 of 1 members are ready");

    let mut limited = pool(1);
    limited.spec.limits = Some(PoolLimits {
        price_per_hour: Some("1".into()),
        ..PoolLimits::default()
    });
    assert_eq!(
        message(&status_of(&limited, &members[..1]), c::READY),
        "1 of 1 member is ready; 1 member has no pricePerHour and counts as 0 for the limit"
    );

    let rolling = [outdated(ready_member("a")), deleted(ready_member("b"))];
    assert_eq!(
        message(&status_of(&pool(1), &rolling), c::PROGRESSING),
        "0 of 1 member is updated, 1 is being deleted"
    );
}

#[test]
fn a_limit_counts_a_single_member_in_the_singular() {
    let mut limited = pool(1);
    limited.spec.limits = Some(PoolLimits {
        replicas: Some(0),
        ..PoolLimits::default()
    });
    assert_eq!(
        message(&status_of(&limited, &[]), c::WITHHELD),
        "limits.replicas (0) allows 0 of 1 member"
    );
    let blocked = status_of(&limited, &[outdated(ready_member("a"))]);
    let text = message(&blocked, c::WITHHELD);
    let expected = "the present 1 member, so 1 outdated one could not be replaced and stays.";
    assert!(text.contains(expected), "{text}");
}

#[test]
fn a_price_limit_names_the_cheaper_placement_that_the_pool_avoids() {
    let mut pool = placed(3);
    for (placement, price) in pool.spec.placements.iter_mut().zip(["1", "3", "3"]) {
        placement.price_per_hour = Some(price.into());
    }
    pool.spec.limits = Some(PoolLimits {
        price_per_hour: Some("2".into()),
        ..PoolLimits::default()
    });
    let mut refused = member_at(&pool, "a", 0);
    set_not_provisioned(&mut refused, c::REASON_OUT_OF_STOCK);
    let exhausted = ExhaustedPlacements::default();
    state_with_placements(&pool, &[refused], &exhausted, 0);
    // The pool has deleted that member, so nothing else shows the cause.
    let (state, _) = state_with_placements(&pool, &[], &exhausted, 1);
    assert_eq!(
        message(
            &status::compute_status(&pool, &state, None, at(60)),
            c::WITHHELD
        ),
        "limits.pricePerHour (2) allows 0 of 3 members; the pool avoids placement a (spot) for lack of working \
         machines, and kubectl px resume lets it try again"
    );
}

#[test]
fn a_pool_that_is_being_deleted_counts_its_members_down() {
    let mut pool = pool(2);
    pool.status = Some(status_of(&pool, &[ready_member("a"), ready_member("b")]));
    pool.metadata.deletion_timestamp = Some(Time(at(5)));
    let assert_counts = |members: &[Proxy], left: i32| {
        let status = status::of_deleted_pool(&pool, &state_of(&pool, members), at(1_000));
        assert_eq!(
            c::find(&status.conditions, c::READY).unwrap().reason,
            "Deleting"
        );
        assert_eq!(status.desired_replicas, 0);
        assert_eq!(status.replicas, left);
        assert_eq!(status.updated_replicas, left);
        assert_eq!(status.ready_replicas, left);
    };
    assert_counts(&[deleted(ready_member("a")), ready_member("b")], 1);
    assert_counts(&[deleted(ready_member("b"))], 0);
}

#[test]
fn a_pool_that_is_being_deleted_names_a_member_only_while_it_is_paused() {
    let mut pool = pool(1);
    pool.metadata.deletion_timestamp = Some(Time(at(5)));
    let mut members = [deleted(ready_member("held"))];
    members[0].spec.paused = true;
    let waiting = status::of_deleted_pool(&pool, &state_of(&pool, &members), at(1_000));
    assert!(message(&waiting, c::WITHHELD).contains("held"));

    pool.status = Some(waiting);
    members[0].spec.paused = false;
    let going = status::of_deleted_pool(&pool, &state_of(&pool, &members), at(1_000));
    assert!(c::find(&going.conditions, c::WITHHELD).is_none());
}
