//! Tests of the pool controller's basic decisions: which Proxies are members, in which order they
//! leave, which placement gets a new one, and what the status says. The other tests of pools use
//! the helpers at the top of this file.
//!
//! A *placement* is an entry of the pool's `placements`, such as a zone. A *pass* is one
//! reconciliation of the pool.

use std::time::Duration;

use crawl_api::conditions::{self, ConditionUpdate};
use crawl_api::names;
use crawl_api::pool::{PoolPlacement, ProxyPool, ProxyPoolSpec, ProxyTemplate, TemplateMetadata};
use crawl_api::proxy::{Boot, BootState, InstanceFailure, Phase, Proxy, ProxySpec, ProxyStatus};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use kube::core::Status;
use kube::runtime::reflector::{self, ObjectRef, Store};
use kube::runtime::watcher;

use super::expectations::Expectations;
use super::lease_counts::LeaseCounts;
use super::member::{Outdated, Readiness};
use super::plan::{Action, DeletionReason, plan};
use super::read::read;
use super::state::PoolState;
use super::{Error, act, pool_of, status};
use crate::brakes::exhaustion::ExhaustedPlacements;
use crate::lease_api_client::LeaseView;

/// The active leases of members that accept more, by their UIDs.
pub(super) fn known_leases(leases: impl IntoIterator<Item = (String, i32)>) -> LeaseCounts {
    let view = |active| LeaseView::Endpoint {
        observed: "1".into(),
        accepting: true,
        active,
    };
    let views = leases.into_iter().map(|(uid, active)| (uid, view(active)));
    LeaseCounts::Known(views.collect())
}

/// The time that is this number of seconds after the Unix epoch.
pub(crate) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// The pool `fleet/eu`, whose members are managed by the provider `local`.
pub(crate) fn pool(replicas: i32) -> ProxyPool {
    let labels = [("geo".to_owned(), "eu".to_owned())].into();
    let metadata = TemplateMetadata {
        labels,
        ..TemplateMetadata::default()
    };
    let mut pool = ProxyPool::new(
        "eu",
        ProxyPoolSpec {
            replicas: Some(replicas),
            ..ProxyPoolSpec::of(ProxyTemplate {
                metadata,
                spec: ProxySpec::managed("local"),
            })
        },
    );
    pool.metadata.namespace = Some("fleet".into());
    pool.metadata.uid = Some("pool-uid".into());
    pool.metadata.generation = Some(3);
    pool
}

/// A member of [`pool`] without a status, which was created at the second `created`.
pub(crate) fn member(name: &str, created: i64) -> Proxy {
    let mut proxy = act::build_member(&pool(1), None);
    proxy.metadata.name = Some(name.into());
    proxy.metadata.uid = Some(format!("uid-{name}"));
    proxy.metadata.creation_timestamp = Some(Time(at(created)));
    proxy
}

/// Gives a member an instance, and this phase.
pub(super) fn provisioned(mut proxy: Proxy, phase: Phase) -> Proxy {
    proxy.metadata.finalizers = Some(vec![names::FINALIZER_INSTANCE.into()]);
    let mut status = ProxyStatus {
        phase,
        provider_id: Some("mock://a/1".into()),
        ..ProxyStatus::default()
    };
    if phase == Phase::Ready {
        let ready = ConditionUpdate::new(conditions::READY, true, conditions::REASON_READY, "");
        conditions::set(&mut status.conditions, ready, None, at(0));
    }
    proxy.status = Some(status);
    proxy
}

/// The state of a pool at second 0, when the monotonic clock shows `elapsed` seconds.
fn state_of(
    pool: &ProxyPool,
    proxies: &[Proxy],
    expectations: &Expectations,
    elapsed: u64,
) -> PoolState {
    state_at(pool, proxies, expectations, at(0), elapsed)
}

/// The state of a pool at the time `now`, when the monotonic clock shows `elapsed` seconds.
pub(super) fn state_at(
    pool: &ProxyPool,
    proxies: &[Proxy],
    expectations: &Expectations,
    now: Timestamp,
    elapsed: u64,
) -> PoolState {
    let elapsed = Duration::from_secs(elapsed);
    let exhausted = ExhaustedPlacements::default();
    let observed = read(
        pool,
        &cache(proxies),
        expectations,
        &exhausted,
        now,
        elapsed,
    );
    PoolState::new(pool, &observed, now)
}

pub(crate) fn cache(proxies: &[Proxy]) -> Store<Proxy> {
    let (reader, mut writer) = reflector::store();
    for proxy in proxies {
        writer.apply_watcher_event(&watcher::Event::Apply(proxy.clone()));
    }
    reader
}

#[test]
fn a_pool_adopts_only_its_former_members_and_does_so_before_it_creates_any() {
    let plan_with = |change: fn(&mut Proxy)| {
        let mut proxy = member("restored", 1);
        proxy.metadata.owner_references = None;
        change(&mut proxy);
        plan(&state_of(&pool(2), &[proxy], &Expectations::default(), 0))
    };
    assert!(matches!(plan_with(|_| {}), Action::Adopt(members) if members.len() == 1));
    // With any of these changes the pool does not adopt the Proxy, and creates both members itself.
    let not_adoptable: [fn(&mut Proxy); 4] = [
        |proxy| proxy.metadata.namespace = Some("other".into()),
        |proxy| proxy.metadata.labels = None,
        |proxy| proxy.metadata.deletion_timestamp = Some(Time(at(2))),
        |proxy| proxy.metadata.owner_references = Some(vec![super::list::secrets::owner("x", "x")]),
    ];
    for change in not_adoptable {
        assert_eq!(plan_with(change), Action::Create(2, None));
    }
}

#[test]
fn only_proxies_that_the_pool_controls_and_that_are_not_being_deleted_are_members() {
    let foreign = {
        let mut proxy = member("foreign", 1);
        proxy.metadata.owner_references.as_mut().unwrap()[0].uid = "other".into();
        proxy
    };
    let labelled_only = {
        let mut proxy = member("labelled", 1);
        proxy.metadata.owner_references = None;
        proxy.metadata.annotations = None;
        proxy
    };
    let going = {
        let mut proxy = member("going", 1);
        proxy.metadata.deletion_timestamp = Some(Time(at(2)));
        proxy
    };
    let proxies = [member("mine", 1), foreign, labelled_only, going];
    let state = state_of(&pool(1), &proxies, &Expectations::default(), 0);
    let names: Vec<_> = state.members.iter().map(|m| m.name.as_str()).collect();
    assert_eq!(names, ["mine"]);
    assert_eq!(
        pool_of(&proxies[0]),
        Some(ObjectRef::new("eu").within("fleet"))
    );
    assert_eq!(pool_of(&proxies[2]), None);
}

#[test]
fn the_least_useful_members_go_first_and_then_the_newest() {
    let proxies = [
        provisioned(member("ready-old", 1), Phase::Ready),
        provisioned(member("ready-new", 9), Phase::Ready),
        provisioned(member("unhealthy", 5), Phase::Unhealthy),
        provisioned(member("failed", 5), Phase::Failed),
        member("never", 1),
    ];
    let none = Expectations::default();
    let first = plan(&state_of(&pool(0), &proxies, &none, 0));
    assert!(matches!(first, Action::Delete(DeletionReason::TooMany, _)));
    assert_eq!(names(first), ["never"]);

    let proxies = &proxies[..4];
    let order = |replicas, leases: &LeaseCounts| {
        let mut state = state_of(&pool(replicas), proxies, &none, 0);
        state.lease_counts = leases.clone();
        names(plan(&state))
    };
    let not_asked = LeaseCounts::NotRead;
    let all = ["failed", "unhealthy", "ready-new", "ready-old"];
    assert_eq!(order(0, &not_asked), all);
    assert_eq!(order(3, &not_asked), ["failed"]);

    // The choice between the two ready members depends on leases.
    let one = state_of(&pool(1), proxies, &none, 0);
    assert_eq!(plan(&one), Action::CountLeases);
    let known = known_leases([("uid-ready-new".to_owned(), 1)]);
    assert_eq!(order(1, &known), ["failed", "unhealthy", "ready-old"]);
    let newest = ["failed", "unhealthy", "ready-new"];
    assert_eq!(order(1, &known_leases([])), newest);
    assert_eq!(order(1, &LeaseCounts::Unavailable), newest);
    let awaited = PoolState {
        lease_counts: LeaseCounts::Awaited("503".into()),
        ..one
    };
    assert_eq!(plan(&awaited), Action::AwaitLeases);
}

#[test]
fn the_age_of_an_address_is_that_of_its_machine_and_max_age_reverses_the_order() {
    let mut proxies = [("first", 1), ("repaired", 2), ("last", 3)]
        .map(|(name, created)| provisioned(member(name, created), Phase::Ready));
    let second_machine = Boot::new(Time(at(4)), BootState::Passed);
    proxies[1].status.as_mut().unwrap().boot = Some(second_machine);
    let order = |max_age_seconds| {
        let mut pool = pool(0);
        pool.spec.max_age_seconds = max_age_seconds;
        let state = state_of(&pool, &proxies, &Expectations::default(), 0);
        names(plan(&state))
    };
    assert_eq!(order(None), ["repaired", "last", "first"]);
    assert_eq!(order(Some(3600)), ["first", "repaired", "last"]);
}

/// The members that an action deletes or marks as surplus.
fn names(action: Action) -> Vec<String> {
    let (Action::Delete(_, members) | Action::MarkSurplus(members)) = action else {
        panic!("{action:?}");
    };
    members.into_iter().map(|member| member.name).collect()
}

#[test]
fn a_pass_over_an_outdated_cache_creates_and_deletes_nothing_twice() {
    let expectations = Expectations::default();
    expectations.expect_create(&pool(1), "a", Duration::ZERO);
    assert_eq!(
        plan(&state_of(&pool(1), &[], &expectations, 1)),
        Action::Nothing
    );
    assert!(
        expectations
            .next_expiry(&pool(1), Duration::from_secs(1))
            .is_some()
    );
    assert_eq!(
        plan(&state_of(&pool(1), &[member("a", 1)], &expectations, 2)),
        Action::Nothing
    );
    assert_eq!(
        expectations.next_expiry(&pool(1), Duration::from_secs(2)),
        None
    );

    expectations.expect_delete(&pool(0), "uid-a", Duration::from_secs(3));
    assert_eq!(
        plan(&state_of(&pool(0), &[member("a", 1)], &expectations, 4)),
        Action::Nothing
    );
    assert_eq!(
        plan(&state_of(&pool(0), &[], &expectations, 5)),
        Action::Nothing
    );
}

#[test]
fn a_created_member_that_never_appears_is_created_again() {
    let expectations = Expectations::default();
    expectations.expect_create(&pool(1), "a", Duration::ZERO);
    assert_eq!(
        plan(&state_of(&pool(1), &[], &expectations, 29)),
        Action::Nothing
    );
    assert_eq!(
        plan(&state_of(&pool(1), &[], &expectations, 30)),
        Action::Create(1, None)
    );
}

#[test]
fn a_member_has_the_template_the_label_and_a_unique_name() {
    let built = act::build_member(&pool(1), None);
    assert_eq!(built.labels()["crawl.example.com/pool"], "eu");
    assert_eq!(built.labels()["geo"], "eu");
    assert_eq!(built.spec, ProxySpec::managed("local"));
    let name = built.name_any();
    assert!(name.starts_with("eu-"), "{name}");
    // The name is `eu-` and five random characters.
    assert_eq!(name.len(), 8, "{name}");
    assert_ne!(name, act::build_member(&pool(1), None).name_any());
}

#[test]
fn a_ready_pool_is_reconciling_until_it_has_shrunk_and_its_members_have_seen_their_spec() {
    let is_reconciling = |replicas, proxies: &[Proxy]| {
        let state = state_of(&pool(replicas), proxies, &Expectations::default(), 0);
        let status = status::compute_status(&pool(replicas), &state, None, at(10));
        conditions::is_true(&status.conditions, crawl_api::progress::RECONCILING)
    };
    let mut proxies = ["a", "b"].map(|name| provisioned(member(name, 1), Phase::Ready));
    assert!(!is_reconciling(2, &proxies));
    assert!(!is_reconciling(0, &[]));
    assert!(is_reconciling(1, &proxies));
    assert!(is_reconciling(0, &proxies));
    proxies[0].metadata.generation = Some(2);
    assert!(is_reconciling(2, &proxies));
}

#[test]
fn the_status_has_the_number_of_members_and_why_the_pool_is_not_ready() {
    let proxies = [provisioned(member("a", 1), Phase::Ready), member("b", 2)];
    let state = state_of(&pool(2), &proxies, &Expectations::default(), 0);
    let status = status::compute_status(&pool(2), &state, None, at(10));
    assert_eq!(status.replicas, 2);
    assert_eq!(status.ready_replicas, 1);
    assert_eq!(
        status.selector.as_deref(),
        Some("crawl.example.com/pool=eu")
    );
    assert_eq!(status.observed_generation, Some(3));
    let ready = conditions::find(&status.conditions, conditions::READY).unwrap();
    assert_eq!(ready.status, "False");
    assert_eq!(ready.reason, "MembersNotReady");

    let full = state_of(&pool(1), &proxies[..1], &Expectations::default(), 0);
    let status = status::compute_status(&pool(1), &full, None, at(10));
    assert!(conditions::is_true(&status.conditions, conditions::READY));

    let refused = kube::Error::Api(Box::new(Status::failure("exceeded quota", "Forbidden")));
    let failure = Error::Create {
        name: "eu-x".into(),
        source: refused,
    };
    let status = status::compute_status(&pool(2), &full, Some(&failure), at(10));
    let ready = conditions::find(&status.conditions, conditions::READY).unwrap();
    assert_eq!(ready.reason, "MemberWriteFailed");
    assert!(
        ready.message.contains("exceeded quota"),
        "{}",
        ready.message
    );
    assert_eq!(
        Readiness::NeverProvisioned.cmp(&Readiness::Ready),
        std::cmp::Ordering::Less
    );
}

/// Each attempt has another name. With the name, the message would change the status each time, and
/// each change starts the next attempt.
#[test]
fn two_refused_creates_have_the_same_message() {
    let message = |name: &str| {
        let text = format!("proxies.crawl.example.com \"{name}\" is forbidden: exceeded quota");
        let source = kube::Error::Api(Box::new(Status::failure(&text, "Forbidden")));
        let name = name.to_owned();
        Error::Create { name, source }.message()
    };
    assert_eq!(message("eu-bcdfg"), message("eu-hjklm"));
    assert!(message("eu-bcdfg").contains("\"eu-*\" is forbidden: exceeded quota"));
}

#[test]
fn a_member_without_the_label_gets_it_even_if_it_is_outdated() {
    let patched = |change: fn(&mut Proxy)| {
        let mut proxy = provisioned(member("a", 1), Phase::Ready);
        change(&mut proxy);
        let action = plan(&state_of(&pool(1), &[proxy], &Expectations::default(), 0));
        if let Action::Patch(members) = action {
            return members[0].patch.as_ref().map(|patch| patch.patch.clone());
        }
        None
    };
    let label = serde_json::json!({"crawl.example.com/pool": "eu"});
    assert_eq!(patched(|_| {}), None);
    let only_the_label = serde_json::json!({"metadata": {"labels": label}});
    let lost = patched(|proxy| {
        proxy.labels_mut().remove("crawl.example.com/pool");
    });
    assert_eq!(lost, Some(only_the_label.clone()));
    let outdated = patched(|proxy| {
        proxy.labels_mut().remove("crawl.example.com/pool");
        let hash = "crawl.example.com/template-hash".to_owned();
        proxy.annotations_mut().insert(hash, "v2:0".into());
    });
    assert_eq!(outdated, Some(only_the_label));
    let adopted = patched(|proxy| {
        proxy.metadata.labels = None;
        proxy.metadata.annotations = None;
    });
    assert_eq!(adopted.unwrap()["metadata"]["labels"], label);
}

#[test]
fn a_member_at_another_provider_gets_nothing_of_the_placement_of_the_template() {
    let mut spec = ProxySpec::managed("aws");
    spec.placement.get_or_insert_default().machine_type = Some("t4g.nano".into());
    let mut pool = ProxyPool::new("eu", ProxyPoolSpec::of(ProxyTemplate::of(spec)));
    let at = |provider: &str| PoolPlacement {
        provider: Some(provider.into()),
        ..on_demand_in("a")
    };
    pool.spec.placements = vec![at("aws"), at("ocean")];
    for (index, provider, machine_type) in [(0, "aws", Some("t4g.nano")), (1, "ocean", None)] {
        let member = act::build_member(&pool, Some(&pool.spec.placements[index]));
        assert_eq!(crate::placement::index_of(&pool, &member), Some(index));
        assert_eq!(member.spec.provider.as_deref(), Some(provider));
        let placement = member.spec.placement.unwrap();
        assert_eq!(placement.machine_type.as_deref(), machine_type);
    }
}

fn spot_in(zone: &str) -> PoolPlacement {
    PoolPlacement {
        spot: true,
        ..on_demand_in(zone)
    }
}

fn on_demand_in(zone: &str) -> PoolPlacement {
    PoolPlacement {
        weight: None,
        provider: None,
        zone: Some(zone.into()),
        machine_type: None,
        spot: false,
        paused: false,
        price_per_hour: None,
    }
}

/// A pool with spot in zone a, then spot in b, then on demand in b.
pub(crate) fn placed(replicas: i32) -> ProxyPool {
    let mut pool = pool(replicas);
    pool.spec.placements = vec![spot_in("a"), spot_in("b"), on_demand_in("b")];
    pool
}

/// A member without a status, in the pool's placement with this index.
pub(crate) fn member_at(pool: &ProxyPool, name: &str, index: usize) -> Proxy {
    let mut proxy = act::build_member(pool, Some(&pool.spec.placements[index]));
    proxy.metadata.name = Some(name.into());
    proxy.metadata.uid = Some(format!("uid-{name}"));
    proxy
}

pub(super) fn set_not_provisioned(proxy: &mut Proxy, reason: &str) {
    let update = ConditionUpdate::new(conditions::PROVISIONED, false, reason, "");
    let list = &mut proxy.status.get_or_insert_default().conditions;
    conditions::set(list, update, None, at(0));
}

/// The state at the given minute, and a message for each placement that has just run out of
/// machines. `exhausted` remembers those placements for later calls.
pub(super) fn state_with_placements(
    pool: &ProxyPool,
    proxies: &[Proxy],
    exhausted: &ExhaustedPlacements,
    minute: u64,
) -> (PoolState, Vec<String>) {
    let now = at(i64::try_from(minute).unwrap() * 60);
    let elapsed = Duration::from_mins(minute);
    let none = Expectations::default();
    let observed = read(pool, &cache(proxies), &none, exhausted, now, elapsed);
    (
        PoolState::new(pool, &observed, now),
        observed.newly_exhausted,
    )
}

fn plan_at_minute(
    pool: &ProxyPool,
    proxies: &[Proxy],
    exhausted: &ExhaustedPlacements,
    minute: u64,
) -> Action {
    let (state, _) = state_with_placements(pool, proxies, exhausted, minute);
    plan(&state)
}

#[test]
fn new_members_go_to_the_first_placement_that_is_not_paused() {
    let mut pool = placed(1);
    let chosen = |pool: &ProxyPool| {
        let Action::Create(1, chosen) = plan(&state_of(pool, &[], &Expectations::default(), 0))
        else {
            panic!("no member is created");
        };
        chosen
    };
    assert_eq!(chosen(&pool), Some(spot_in("a")));
    pool.spec.placements[0].paused = true;
    assert_eq!(chosen(&pool), Some(spot_in("b")));
    for placement in &mut pool.spec.placements {
        placement.paused = true;
    }
    let none = state_of(&pool, &[], &Expectations::default(), 0);
    assert_eq!(plan(&none), Action::Nothing);
    let status = status::compute_status(&pool, &none, None, at(10));
    let ready = conditions::find(&status.conditions, conditions::READY).unwrap();
    assert!(ready.message.contains("every placement is paused"));
}

#[test]
fn a_placement_overrides_zone_and_spot_of_the_template_and_nothing_else() {
    let mut pool = placed(1);
    let template = pool.spec.template.spec.placement.get_or_insert_default();
    template.machine_type = Some("small".into());
    template.zone = Some("template".into());
    let anywhere = PoolPlacement {
        zone: None,
        ..spot_in("")
    };
    let at_b = act::build_member(&pool, Some(&spot_in("b")))
        .spec
        .placement
        .unwrap();
    assert_eq!(at_b.zone.as_deref(), Some("b"));
    assert!(at_b.spot);
    assert_eq!(at_b.machine_type.as_deref(), Some("small"));
    let inherits = act::build_member(&pool, Some(&anywhere))
        .spec
        .placement
        .unwrap();
    assert_eq!(inherits.zone.as_deref(), Some("template"));
}

#[test]
fn a_member_without_capacity_is_replaced_in_another_placement_for_15_minutes() {
    let pool = placed(2);
    let exhausted = ExhaustedPlacements::default();
    let mut without_capacity = member_at(&pool, "short", 0);
    set_not_provisioned(&mut without_capacity, conditions::REASON_QUOTA_EXCEEDED);
    let fine = provisioned(member_at(&pool, "fine", 0), Phase::Ready);
    let members = [without_capacity.clone(), fine.clone()];
    let (first, messages) = state_with_placements(&pool, &members, &exhausted, 0);
    assert_eq!(messages.len(), 1);
    let note = &messages[0];
    assert!(
        note.contains("placement a (spot) has no capacity"),
        "{note}"
    );
    assert_eq!(names(plan(&first)), ["short"]);
    // It is avoided even when no member lacks capacity any more.
    let next = |minute| {
        let members = std::slice::from_ref(&fine);
        plan_at_minute(&pool, members, &exhausted, minute)
    };
    assert_eq!(next(1), Action::Create(1, Some(spot_in("b"))));
    assert_eq!(next(15), Action::Create(1, Some(spot_in("a"))));
    let (_, messages) = state_with_placements(&pool, &members, &exhausted, 16);
    assert_eq!(messages.len(), 1);
}

#[test]
fn correcting_a_placement_replaces_only_the_members_that_failed_in_it() {
    let mut pool = placed(2);
    pool.spec.placements.truncate(1);
    let mut refused = member_at(&pool, "refused", 0);
    set_not_provisioned(&mut refused, conditions::REASON_INVALID_SPEC);
    let members = [
        refused,
        provisioned(member_at(&pool, "fine", 0), Phase::Ready),
    ];
    let exhausted = ExhaustedPlacements::default();
    let next = |pool: &ProxyPool| plan_at_minute(pool, &members, &exhausted, 0);
    assert_eq!(next(&pool), Action::Nothing);
    pool.spec.placements[0].zone = Some("corrected".into());
    assert_eq!(names(next(&pool)), ["refused"]);
}

#[test]
fn without_another_placement_a_member_waits_for_capacity() {
    let mut pool = placed(1);
    pool.spec.placements.truncate(1);
    let mut without_capacity = member_at(&pool, "short", 0);
    set_not_provisioned(&mut without_capacity, conditions::REASON_QUOTA_EXCEEDED);
    let exhausted = ExhaustedPlacements::default();
    let (waiting, _) = state_with_placements(&pool, &[without_capacity], &exhausted, 0);
    assert_eq!(plan(&waiting), Action::Nothing);
    let (gone, _) = state_with_placements(&pool, &[], &exhausted, 1);
    assert_eq!(
        plan(&gone),
        Action::Create(1, Some(spot_in("a"))),
        "better than nothing"
    );
}

#[test]
fn members_that_are_preempted_too_often_are_replaced_on_demand() {
    let mut pool = placed(1);
    pool.spec.placements.remove(0);
    let preempted_times = |count: i64| {
        let mut proxy = provisioned(member_at(&pool, "taken", 0), Phase::Replacing);
        set_not_provisioned(&mut proxy, conditions::REASON_PREEMPTED);
        let failure = |index| InstanceFailure {
            time: Time(at(index)),
            reason: conditions::REASON_PREEMPTED.into(),
            address: None,
            generation: None,
        };
        proxy.status.as_mut().unwrap().instance_failures = (0..count).map(failure).collect();
        proxy
    };
    let after = |count, minute| {
        let exhausted = ExhaustedPlacements::default();
        plan_at_minute(&pool, &[preempted_times(count)], &exhausted, minute)
    };
    assert_eq!(
        after(3, 1),
        Action::Nothing,
        "its instance is replaced in the same placement"
    );
    assert!(matches!(
        after(4, 1),
        Action::Delete(DeletionReason::NoCapacity, _)
    ));
    assert_eq!(
        after(4, 61),
        Action::Nothing,
        "an hour later nothing counts"
    );

    let exhausted = ExhaustedPlacements::default();
    state_with_placements(&pool, &[preempted_times(4)], &exhausted, 1);
    let next = plan_at_minute(&pool, &[], &exhausted, 2);
    assert_eq!(next, Action::Create(1, Some(on_demand_in("b"))));
}

/// Each member is replaced at an age between nine tenths of `maxAgeSeconds` and `maxAgeSeconds`.
#[test]
fn members_that_are_too_old_are_replaced_each_at_a_different_age() {
    const MAX_AGE: i64 = 36_000;
    let mut pool = pool(2);
    pool.spec.max_age_seconds = Some(36_000);
    let members = ["a", "b"].map(|name| provisioned(member(name, 0), Phase::Ready));
    let after = |second| state_at(&pool, &members, &Expectations::default(), at(second), 0);
    let outdated = |state: &PoolState| {
        state
            .members
            .iter()
            .filter(|member| member.outdated == Some(Outdated::Age))
            .count()
    };

    let young = after(MAX_AGE * 9 / 10 - 1);
    assert_eq!(outdated(&young), 0);
    assert_eq!(plan(&young), Action::Nothing);
    let first = young.next_change.expect("a later pass is scheduled");
    assert!(first <= Duration::from_secs(3_601), "{first:?}");

    let due = MAX_AGE * 9 / 10 + i64::try_from(first.as_secs()).unwrap();
    let one = after(due);
    assert_eq!(outdated(&one), 1);
    assert_eq!(plan(&one), Action::Create(1, None));
    assert_eq!(outdated(&after(MAX_AGE)), 2);
}
