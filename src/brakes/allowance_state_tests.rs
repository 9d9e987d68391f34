//! Tests the accounting of *allowances*, which limit how many instances the proxies of a pool or a
//! namespace may create or replace. An action whose allowance is used up is *withheld* with a reason.
//! The tests cover reservations, recorded creates and losses, and what `kubectl px resume` changes.

use crawl_api::conditions::ConditionUpdate;
use crawl_api::pool::{PoolLimits, ProxyPoolSpec, ProxyTemplate, TemplateMetadata};
use crawl_api::proxy::{ProxySpec, ProxyStatus, Termination, TerminationCause};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Resource;
use kube::runtime::{reflector, watcher};
use runtime_kit::SteppedClock;

use super::waking::withheld_members;
use super::*;

/// The pool `eu`, with this value of `limits.createsPerHour`.
fn pool(limit: Option<u32>) -> ProxyPool {
    let mut pool = ProxyPool::new(
        "eu",
        ProxyPoolSpec {
            limits: Some(PoolLimits {
                creates_per_hour: limit,
                ..PoolLimits::default()
            }),
            ..ProxyPoolSpec::of(ProxyTemplate {
                metadata: TemplateMetadata::default(),
                spec: ProxySpec::managed("local"),
            })
        },
    );
    pool.metadata.namespace = Some("fleet".into());
    pool.metadata.uid = Some("pool-uid".into());
    pool
}

fn set_condition(proxy: &mut Proxy, type_: &'static str, status: bool, reason: &str) {
    let update = ConditionUpdate::new(type_, status, reason, "");
    let list = &mut proxy.status.get_or_insert_default().conditions;
    c::set(list, update, None, Timestamp::from_second(100).unwrap());
}

/// A member of the pool that can be leased.
fn member(name: &str) -> Proxy {
    let mut proxy = Proxy::new(name, ProxySpec::managed("local"));
    proxy.metadata.namespace = Some("fleet".into());
    proxy.metadata.uid = Some(name.into());
    proxy.metadata.owner_references = pool(None)
        .controller_owner_ref(&())
        .map(|owner| vec![owner]);
    proxy.status = Some(ProxyStatus::default());
    set_condition(&mut proxy, c::READY, true, c::REASON_READY);
    proxy
}

/// A member whose instance somebody else has deleted at second 100.
fn lost(name: &str) -> Proxy {
    let mut proxy = member(name);
    set_condition(&mut proxy, c::READY, false, c::REASON_PENDING);
    proxy.status.get_or_insert_default().termination = Some(Termination {
        cause: TerminationCause::InstanceLost,
        since: Time(Timestamp::from_second(100).unwrap()),
    });
    proxy
}

fn allowances(pool: &ProxyPool, proxies: &[Proxy]) -> Allowances {
    let (reader, mut writer) = reflector::store();
    for proxy in proxies {
        writer.apply_watcher_event(&watcher::Event::Apply(proxy.clone()));
    }
    let (pools, mut pool_writer) = reflector::store();
    pool_writer.apply_watcher_event(&watcher::Event::Apply(pool.clone()));
    Allowances::new(reader, pools)
}

fn reason(verdict: Result<(), Withheld>) -> Option<&'static str> {
    verdict.err().map(|withheld| withheld.reason)
}

/// Tries to reserve an allowance for a proxy. Returns the reason for which it is withheld, if it is.
fn try_reserve(
    allowances: &Allowances,
    proxy: &Proxy,
    allowance: Allowance,
    clock: &SteppedClock,
) -> Option<&'static str> {
    let cloud_init_failed = false;
    reason(allowances.try_reserve(proxy, allowance, cloud_init_failed, clock))
}

fn clock() -> SteppedClock {
    SteppedClock::new(Timestamp::from_second(200).unwrap())
}

#[test]
fn two_passes_cannot_reserve_the_same_place_and_a_reservation_expires() {
    let members = ["a", "b", "c"].map(member);
    let allowances = allowances(&pool(None), &members);
    let clock = clock();
    let reserve =
        |index: usize| try_reserve(&allowances, &members[index], Allowance::Replace, &clock);
    assert_eq!(reserve(0), None);
    // In a pool of three, only one member may be replaced at a time.
    assert_eq!(reserve(1), Some("DisruptionBudget"));
    assert_eq!(reserve(0), None, "the same one may ask again");
    clock.advance(RESERVATION_TIMEOUT);
    assert_eq!(reserve(1), None);
    // From now on, only the object in the store counts.
    allowances.confirm_replacement(&members[1]);
    assert_eq!(reserve(2), None);
}

#[test]
fn a_pool_shares_an_allowance_and_so_do_the_other_proxies_of_a_namespace() {
    let mut single = member("single");
    single.metadata.owner_references = None;
    let mut elsewhere = single.clone();
    elsewhere.metadata.name = Some("elsewhere".into());
    elsewhere.metadata.uid = Some("elsewhere".into());
    elsewhere.metadata.namespace = Some("other".into());
    let all = [member("a"), single, elsewhere];
    let allowances = allowances(&pool(None), &all);
    for proxy in &all {
        let withheld = try_reserve(&allowances, proxy, Allowance::Replace, &clock());
        assert_eq!(withheld, None, "{}", proxy.name_any());
    }
}

#[test]
fn a_mass_deletion_stops_creates_until_the_pool_is_resumed() {
    let members = ["a", "b", "c", "d"].map(lost);
    let stopped = allowances(&pool(None), &members);
    let reserve =
        |allowances: &Allowances| try_reserve(allowances, &members[0], Allowance::Create, &clock());
    assert_eq!(reserve(&stopped), Some("MassExternalDeletion"));
    let resumed = |text: &str| {
        let mut pool = pool(None);
        let annotations = pool.annotations_mut();
        annotations.insert(names::ANNOTATION_RESUME.into(), text.into());
        reserve(&allowances(&pool, &members))
    };
    // 00:01:40 is second 100, when the instances were lost.
    assert_eq!(resumed("1970-01-01T00:01:40Z"), None);
    assert_eq!(
        resumed("1970-01-01T00:01:39Z"),
        Some("MassExternalDeletion"),
        "resumed before it happened"
    );
    assert_eq!(resumed("yes, please"), Some("MassExternalDeletion"));
}

#[test]
fn a_loss_counts_for_ten_minutes_after_a_new_instance_was_created() {
    let members = [lost("a"), member("b"), member("c"), member("d")];
    let allowances = allowances(&pool(None), &members);
    let clock = clock();
    let reserve = || try_reserve(&allowances, &members[0], Allowance::Create, &clock);
    assert_eq!(reserve(), None);
    // With these two, three members have lost an instance, which is the least that stops creates.
    allowances.record_lost(&members[1], &clock);
    allowances.record_lost(&members[2], &clock);
    assert_eq!(reserve(), Some("MassExternalDeletion"));
    clock.advance(allowance::LOSS_WINDOW);
    assert_eq!(reserve(), None);
}

#[test]
fn a_new_member_is_created_after_a_mass_deletion() {
    let mut all = ["a", "b", "c", "d"].map(lost).to_vec();
    all.push(member("new"));
    let allowances = allowances(&pool(None), &all);
    assert_eq!(
        try_reserve(&allowances, &all[4], Allowance::Create, &clock()),
        None
    );
}

#[test]
fn creates_of_a_pool_are_counted_against_its_limit() {
    let members = ["a", "b", "c"].map(member);
    let allowances = allowances(&pool(Some(2)), &members);
    let clock = clock();
    let reserve =
        |index: usize| try_reserve(&allowances, &members[index], Allowance::Create, &clock);
    assert_eq!(reserve(0), None);
    assert_eq!(reserve(1), None);
    assert_eq!(reserve(2), Some("CreateLimit"));
    clock.advance(allowance::CREATES_WINDOW);
    assert_eq!(reserve(2), None);
}

/// Some providers accept a create and refuse it later.
#[test]
fn a_refused_create_does_not_count() {
    let members = ["a", "b"].map(member);
    let allowances = allowances(&pool(Some(1)), &members);
    let clock = clock();
    let reserve =
        |index: usize| try_reserve(&allowances, &members[index], Allowance::Create, &clock);
    let fail = |failure| allowances.record_create_failure(&members[0], failure, clock.elapsed());
    assert_eq!(reserve(0), None);
    assert_eq!(reserve(1), Some("CreateLimit"));
    // The create is refused at once, which frees the one create that the limit allows.
    fail(CreateFailure::Refused);
    assert_eq!(reserve(0), None);
    // The next create is accepted, and refused later.
    allowances.record_created(&members[0]);
    assert_eq!(reserve(1), Some("CreateLimit"));
    fail(CreateFailure::Refused);
    assert_eq!(reserve(0), None);
    fail(CreateFailure::NoResponse);
    fail(CreateFailure::NotSent);
    assert_eq!(reserve(1), Some("CreateLimit"), "the instance may exist");
}

#[test]
fn failed_creates_delay_those_of_a_placement_or_of_a_single_proxy() {
    // Four creates of the first proxy fail. Then both proxies ask, at once and five minutes later.
    let ask_after_failures = |members: [Proxy; 2]| {
        let allowances = allowances(&pool(None), &members);
        let clock = clock();
        for _ in 0..4 {
            allowances.record_create_failure(&members[0], CreateFailure::Refused, clock.elapsed());
        }
        let reserve =
            |index: usize| try_reserve(&allowances, &members[index], Allowance::Create, &clock);
        let at_once = [reserve(0), reserve(1)];
        clock.advance(Duration::from_mins(5));
        (at_once, [reserve(0), reserve(1)])
    };
    let failing = Some("CreatesFailing");
    let (at_once, later) = ask_after_failures(["a", "b"].map(member));
    assert_eq!(at_once, [failing, failing]);
    assert_eq!(later, [None, failing]);

    let without_pool = |name: &str| {
        let mut proxy = member(name);
        proxy.metadata.owner_references = None;
        proxy
    };
    let (at_once, later) = ask_after_failures(["a", "b"].map(without_pool));
    assert_eq!(at_once, [failing, None]);
    assert_eq!(later, [None, None]);
}

#[test]
fn only_members_of_the_pool_with_a_withheld_action_are_found() {
    let mut waiting = member("waiting");
    set_condition(&mut waiting, c::WITHHELD, true, c::REASON_DISRUPTION_BUDGET);
    let mut foreign = waiting.clone();
    foreign.metadata.name = Some("foreign".into());
    foreign.metadata.owner_references = None;
    let (reader, mut writer) = reflector::store();
    for proxy in [waiting, foreign, member("idle")] {
        writer.apply_watcher_event(&watcher::Event::Apply(proxy));
    }
    let found = withheld_members(&reader, &pool(None));
    let names: Vec<_> = found.iter().map(|found| found.name.as_str()).collect();
    assert_eq!(names, ["waiting"]);
}

/// Members of a large pool that are not ready, and whose action is withheld.
fn waiting_members(reason: &str) -> Vec<Proxy> {
    let waiting = |index: usize| {
        let mut proxy = member(&index.to_string());
        set_condition(&mut proxy, c::READY, false, c::REASON_PENDING);
        set_condition(&mut proxy, c::WITHHELD, true, reason);
        proxy
    };
    (0..3 * SMALL_FLEET).map(waiting).collect()
}

#[test]
fn a_new_status_of_a_large_pool_wakes_few_members_and_a_new_spec_wakes_all() {
    for (reason, woken) in [
        (c::REASON_CREATE_LIMIT, 0),
        (c::REASON_DISRUPTION_BUDGET, SMALL_FLEET),
    ] {
        let mut pool = pool(None);
        let members = waiting_members(reason);
        let allowances = allowances(&pool, &members);
        // The first call sees a new generation of the pool. The second one stands for a new status.
        for generation in 1..3 {
            pool.metadata.generation = Some(generation);
            assert_eq!(allowances.members_to_wake(&pool).len(), members.len());
            assert_eq!(allowances.members_to_wake(&pool).len(), woken);
        }
        pool.annotations_mut()
            .insert(names::ANNOTATION_RESUME.into(), clock().now().to_string());
        assert_eq!(allowances.members_to_wake(&pool).len(), members.len());
    }
}

#[test]
fn the_members_of_a_large_fleet_are_counted_once_for_many_refusals() {
    let mut pool = pool(None);
    let members = waiting_members(c::REASON_DISRUPTION_BUDGET);
    let allowances = allowances(&pool, &members);
    let key = FleetKey::of(&members[0]);
    let mut state = AllowanceState::default();
    // Lets each member ask, and returns how often the members were counted for that.
    let mut times_counted = |pool: &ProxyPool, elapsed| {
        let mut counts = 0;
        for _ in &members {
            let refused = allowances.check_fleet(
                &mut state,
                &key,
                Some(pool),
                Allowance::Replace,
                elapsed,
                |fleet, _| {
                    counts += 1;
                    allowance::check_disruption(fleet, "0", &[])
                },
            );
            assert_eq!(reason(refused), Some(c::REASON_DISRUPTION_BUDGET));
        }
        counts
    };
    assert_eq!(times_counted(&pool, Duration::ZERO), 1);
    assert_eq!(times_counted(&pool, DENIAL_LASTS), 1);
    pool.metadata.resource_version = Some("2".into());
    assert_eq!(times_counted(&pool, DENIAL_LASTS), 1);
}

/// A member whose instance has served, and now has this reason of the condition Provisioned.
fn down(name: &str, reason: &str) -> Proxy {
    let mut proxy = member(name);
    proxy.status.get_or_insert_default().provider_id = Some(name.into());
    set_condition(&mut proxy, c::PROVISIONED, false, reason);
    proxy
}

#[test]
fn the_last_machine_to_start_in_the_morning_gets_its_timeout_again() {
    let [last, other] = ["last", "other"].map(|name| down(name, c::REASON_STOPPED));
    let (proxies, mut writer) = reflector::store();
    writer.apply_watcher_event(&watcher::Event::Apply(last.clone()));
    writer.apply_watcher_event(&watcher::Event::Apply(other));
    let allowances = Allowances::new(proxies, reflector::store().0);
    let clock = clock();
    let reserve = || try_reserve(&allowances, &last, Allowance::Remediate, &clock);
    assert_eq!(reserve(), Some("RemediationPaused"));
    writer.apply_watcher_event(&watcher::Event::Apply(member("other")));
    clock.advance(Duration::from_secs(299));
    assert_eq!(reserve(), Some("RemediationPaused"));
    clock.advance(Duration::from_secs(1));
    assert_eq!(reserve(), None);
}

#[test]
fn a_machine_in_maintenance_does_not_pause_the_replacement_of_another() {
    let mut members = ["a", "b"].map(|name| down(name, c::REASON_STOPPED));
    members[1].spec.drain = true;
    let allowances = allowances(&pool(None), &members);
    let withheld = try_reserve(&allowances, &members[0], Allowance::Remediate, &clock());
    assert_eq!(withheld, None);
}

#[test]
fn instances_that_may_be_in_deletion_count_towards_a_mass_deletion() {
    for (reason, expected) in [
        (c::REASON_STOPPING, Some("MassExternalDeletion")),
        (c::REASON_STOPPED, None),
    ] {
        let members = [lost("a"), down("b", reason), down("c", reason)];
        let allowances = allowances(&pool(None), &members);
        let withheld = try_reserve(&allowances, &members[0], Allowance::Create, &clock());
        assert_eq!(withheld, expected);
    }
}
