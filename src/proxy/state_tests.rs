//! Tests how a Proxy and its instance are reduced to the [`ProxyState`] from which the controller
//! chooses its action. Times are in seconds, and the timeouts have their defaults: 600 for
//! starting, and 300 for being unhealthy.
//!
//! *Drift* means that the spec asks for another instance, which the hash of the create request
//! shows. An *allowance* is a limit on creates or replacements that several Proxies share.

use std::time::Duration;

use crawl_api::conditions::ConditionUpdate;
use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy::{
    Boot, BootState, InstanceFailure, Placement, ProxySpec, ProxyStatus, Termination,
    TerminationCause,
};
use crawl_api::{conditions, names};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use providers::{Instance, InstanceRequest, InstanceState, Tags};

use super::super::instance::{compute_drift, is_expected};
use super::super::object::may_become_visible;
use super::super::plan::{self, Action};
use super::super::secrets::{ProxyAuth, secret_credentials};
use super::*;
use crate::brakes::allowance::Allowance;
use crate::health::{CorrelatedFailure, HealthVerdict};
use crate::instance_facts::termination_cause;
use crate::spec_hash;

/// A running instance that stays.
const KEPT: ObservedInstance = ObservedInstance::Running { failing: false };
/// A running instance that has been unhealthy for too long.
const FAILING: ObservedInstance = ObservedInstance::Running { failing: true };

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn request() -> InstanceRequest {
    InstanceRequest {
        name: "proxy-x".into(),
        placement: Placement::default(),
        cloud_init: None,
        port: 3128,
        auth: None,
        allowed_cidrs: Vec::new(),
        built_in_template: None,
        tags: Tags::new(),
    }
}

/// What the controller has read about an instance that was created at second 1,000.
fn observed(state: InstanceState, ip: Option<&str>) -> Observed {
    let instance = Instance {
        id: "mock://a/1".into(),
        name: "proxy-x".into(),
        tags: Tags::new(),
        created: at(1_000),
        state,
        ip: ip.map(str::to_owned),
        port: None,
        zone: "a".into(),
    };
    Observed {
        request: Some(request()),
        instance: Some(instance),
        watched_for: Duration::from_hours(1),
        ..Observed::empty(ReconcileMode::Managed)
    }
}

fn proxy() -> Proxy {
    let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
    proxy.metadata.finalizers = Some(vec![names::FINALIZER_INSTANCE.into()]);
    proxy.status = Some(ProxyStatus::default());
    proxy
}

/// How the controller classifies the instance at the second `now`.
fn instance(proxy: &Proxy, observed: &Observed, now: i64) -> ObservedInstance {
    ProxyState::new(proxy, observed, at(now)).instance
}

fn unhealthy_since(proxy: &mut Proxy, second: i64, reason: &str) {
    let update = ConditionUpdate::new(conditions::HEALTHY, false, reason, "");
    let list = &mut proxy.status.as_mut().unwrap().conditions;
    conditions::set(list, update, None, at(second));
}

fn terminate(proxy: &mut Proxy, cause: TerminationCause) {
    proxy.status.as_mut().unwrap().termination = Some(Termination {
        cause,
        since: Time(at(0)),
    });
}

/// The provider's time of creation counts, which needs no status write.
#[test]
fn an_instance_without_an_address_is_starting_and_overdue_after_the_timeout() {
    for (state, ip) in [
        (InstanceState::Provisioning, None),
        (InstanceState::Provisioning, Some("127.1.1.1")),
        (InstanceState::Running, None),
    ] {
        let seen = |now| instance(&proxy(), &observed(state, ip), now);
        assert_eq!(seen(1_599), ObservedInstance::Starting { overdue: false });
        assert_eq!(seen(1_600), ObservedInstance::Starting { overdue: true });
    }
}

#[test]
fn an_unhealthy_instance_is_failing_after_the_timeout_if_a_new_one_may_help() {
    let running = observed(InstanceState::Running, Some("127.1.1.1"));
    let mut unhealthy = proxy();
    assert_eq!(instance(&unhealthy, &running, 9_999), KEPT);
    unhealthy_since(&mut unhealthy, 2_000, conditions::REASON_CONNECT_FAILED);
    assert_eq!(instance(&unhealthy, &running, 2_299), KEPT);
    assert_eq!(instance(&unhealthy, &running, 2_300), FAILING);
    for reason in [
        conditions::REASON_PROXY_AUTH_FAILED,
        conditions::REASON_INVALID_HEALTH_CHECK,
    ] {
        unhealthy_since(&mut unhealthy, 2_000, reason);
        assert_eq!(instance(&unhealthy, &running, 9_999), KEPT, "{reason}");
    }
}

#[test]
fn the_unhealthy_timeout_starts_again_with_the_process_and_after_a_pause() {
    let mut unhealthy = proxy();
    unhealthy_since(&mut unhealthy, 2_000, conditions::REASON_CONNECT_FAILED);
    let mut running = observed(InstanceState::Running, Some("127.1.1.1"));
    running.watched_for = Duration::from_secs(299);
    assert_eq!(instance(&unhealthy, &running, 9_999), KEPT);
    running.watched_for = Duration::from_mins(5);
    assert_eq!(instance(&unhealthy, &running, 9_999), FAILING);
    running.watched_for = Duration::ZERO;
    terminate(&mut unhealthy, TerminationCause::UnhealthyTimedOut);
    assert_eq!(
        instance(&unhealthy, &running, 9_999),
        FAILING,
        "a replacement that has begun continues"
    );
}

#[test]
fn a_correlated_failure_replaces_nothing() {
    let mut unhealthy = proxy();
    unhealthy_since(&mut unhealthy, 2_000, conditions::REASON_CONNECT_FAILED);
    let mut running = observed(InstanceState::Running, Some("127.1.1.1"));
    running.verdict = Some(HealthVerdict {
        correlated_failure: Some(CorrelatedFailure {
            reason: conditions::REASON_DIRECT_PROBE_FAILED.into(),
            message: String::new(),
        }),
        ..HealthVerdict::default()
    });
    assert_eq!(instance(&unhealthy, &running, 9_999), KEPT);
    running.verdict = Some(HealthVerdict::default());
    assert_eq!(instance(&unhealthy, &running, 9_999), FAILING);
}

/// A Proxy with an instance. Its annotation has this hash, or with `None` that of [`request`].
fn created(hash: Option<&str>) -> Proxy {
    let mut proxy = proxy();
    proxy.status.as_mut().unwrap().provider_id = Some("mock://a/1".into());
    let hash = hash.map_or_else(|| spec_hash::of_request(&request()), str::to_owned);
    proxy
        .annotations_mut()
        .insert(names::ANNOTATION_SPEC_HASH.into(), hash);
    proxy
}

/// A create, the replacement of a failing instance, and that of a healthy one each need their own
/// allowance. Once the status shows a termination, the replacement has begun and needs none again. At
/// second 9,999, all timeouts have passed.
#[test]
fn an_allowance_is_needed_once_for_each_create_and_replacement() {
    let running = observed(InstanceState::Running, Some("127.1.1.1"));
    let starting = observed(InstanceState::Provisioning, None);
    let none = Observed {
        instance: None,
        ..running.clone()
    };
    let allowance = |observed: &Observed, proxy: &Proxy| {
        let state = ProxyState::new(proxy, observed, at(9_999));
        let replacing = termination_cause(proxy).is_some();
        let action = plan::plan(state);
        plan::required_allowance(state, action, replacing, proxy.is_healthy())
    };
    assert_eq!(allowance(&none, &proxy()), Some(Allowance::Create));
    assert_eq!(allowance(&running, &created(None)), None);
    assert_eq!(
        allowance(&starting, &created(None)),
        Some(Allowance::Remediate)
    );

    let mut unhealthy = created(None);
    unhealthy_since(&mut unhealthy, 0, conditions::REASON_CONNECT_FAILED);
    assert_eq!(allowance(&running, &unhealthy), Some(Allowance::Remediate));
    terminate(&mut unhealthy, TerminationCause::UnhealthyTimedOut);
    assert_eq!(allowance(&running, &unhealthy), None, "it has begun");

    let mut changed = created(Some("v2:other"));
    assert_eq!(
        allowance(&running, &changed),
        None,
        "an instance that does not work is replaced at once"
    );
    let update = ConditionUpdate::new(
        conditions::HEALTHY,
        true,
        conditions::REASON_PROBE_SUCCEEDED,
        "",
    );
    let list = &mut changed.status.as_mut().unwrap().conditions;
    conditions::set(list, update, None, at(0));
    assert_eq!(allowance(&running, &changed), Some(Allowance::Replace));
    terminate(&mut changed, TerminationCause::SpecChanged);
    assert_eq!(allowance(&running, &changed), None, "it has begun");
    changed.metadata.deletion_timestamp = Some(Time(at(0)));
    assert_eq!(allowance(&none, &changed), None);
}

#[test]
fn an_address_is_bad_for_half_an_hour_and_only_once_and_never_while_in_use() {
    let ip = "127.1.1.1";
    let running = observed(InstanceState::Running, Some(ip));
    let failure = |second, reason: &str, address: &str| InstanceFailure {
        time: Time(at(second)),
        reason: reason.into(),
        address: Some(address.into()),
        generation: None,
    };
    let failed = |address| failure(1_000, conditions::REASON_UNHEALTHY_TIMED_OUT, address);
    let seen = |failures: &[InstanceFailure], now| {
        let mut proxy = proxy();
        proxy.status.as_mut().unwrap().instance_failures = failures.to_vec();
        instance(&proxy, &running, now)
    };
    let bad = ObservedInstance::ReissuedAddress;
    // The earlier instance failed at second 1,000, so its address is bad until second 2,800.
    assert_eq!(seen(&[failed(ip)], 2_799), bad);
    assert_eq!(seen(&[failed(ip)], 2_800), KEPT);
    assert_eq!(seen(&[failed("127.1.1.2")], 1_100), KEPT);
    for reason in [
        conditions::REASON_PREEMPTED,
        conditions::REASON_BOOTSTRAP_FAILED,
    ] {
        let failures = [failure(1_000, reason, ip)];
        assert_eq!(seen(&failures, 1_100), KEPT, "{reason}");
    }
    // An instance was already replaced for this address, so the next one is kept.
    let again = failure(1_200, conditions::REASON_ADDRESS_REISSUED, ip);
    assert_eq!(seen(&[failed(ip), again.clone()], 1_300), KEPT);

    // A replacement that has begun continues.
    let mut begun = proxy();
    begun.status.as_mut().unwrap().instance_failures = vec![failed(ip), again];
    terminate(&mut begun, TerminationCause::AddressReissued);
    assert_eq!(instance(&begun, &running, 1_300), bad);

    // An instance whose address is published is kept.
    let mut in_use = proxy();
    let status = in_use.status.as_mut().unwrap();
    status.instance_failures = vec![failed(ip)];
    status.endpoint = Some(Endpoint {
        scheme: Scheme::Http,
        host: ip.into(),
        port: 3128,
    });
    assert_eq!(instance(&in_use, &running, 1_100), KEPT);
}

/// A read that lags behind shows a running instance, and so does a delete that failed.
#[test]
fn an_unhealthy_instance_whose_delete_was_sent_is_not_used_again() {
    let running = observed(InstanceState::Running, Some("127.1.1.1"));
    let mut proxy = created(None);
    terminate(&mut proxy, TerminationCause::UnhealthyTimedOut);
    let state = ProxyState::new(&proxy, &running, at(0));
    assert_eq!(state.instance, ObservedInstance::Running { failing: true });
    let action = Action::Drain(TerminationCause::UnhealthyTimedOut);
    assert_eq!(plan::plan(state), action);
    let replacing = true;
    let healthy = false;
    let allowance = plan::required_allowance(state, action, replacing, healthy);
    assert_eq!(allowance, None, "it has begun");
}

#[test]
fn stopping_stopped_and_missing_instances_differ() {
    let seen = |state| instance(&proxy(), &observed(state, None), 0);
    assert_eq!(seen(InstanceState::Stopping), ObservedInstance::Stopping);
    assert_eq!(seen(InstanceState::Stopped), ObservedInstance::Stopped);
    let none = Observed::empty(ReconcileMode::Managed);
    assert_eq!(instance(&proxy(), &none, 0), ObservedInstance::Missing);
}

/// The provider's reads may lag behind a create that it accepted, or that a killed operator sent.
#[test]
fn only_an_instance_that_was_never_seen_may_become_visible() {
    let mut proxy = proxy();
    let status = |proxy: &mut Proxy, id: Option<&str>, operation: Option<&str>| {
        let status = proxy.status.as_mut().unwrap();
        status.provider_id = id.map(Into::into);
        status.operation = operation.map(Into::into);
    };
    let has_unique_names = true;
    let may_become_visible =
        |proxy: &Proxy| may_become_visible(proxy, has_unique_names, Duration::ZERO, at(0));
    assert!(!may_become_visible(&proxy), "its create is repeated");
    status(&mut proxy, Some("id"), Some("operation"));
    assert!(may_become_visible(&proxy));
    status(&mut proxy, Some("id"), None);
    assert!(!may_become_visible(&proxy), "it ran");
    status(&mut proxy, None, None);
    proxy.metadata.deletion_timestamp = Some(Time(at(5)));
    assert!(may_become_visible(&proxy));
    proxy.metadata.finalizers = None;
    assert!(!may_become_visible(&proxy), "nothing was ever requested");
}

#[test]
fn the_stored_hash_is_the_annotation_or_else_the_tag_of_the_instance() {
    let mut seen = observed(InstanceState::Running, Some("127.1.1.1"));
    let mut proxy = proxy();
    assert_eq!(compute_drift(&proxy, &seen), InstanceDrift::Unknown);
    let hash = spec_hash::of_request(&request());
    let tags = &mut seen.instance.as_mut().unwrap().tags;
    tags.insert(names::TAG_SPEC_HASH.into(), spec_hash::to_tag(&hash));
    assert_eq!(
        compute_drift(&proxy, &seen),
        InstanceDrift::Unknown,
        "storing the hash restores the annotation"
    );
    let tags = &mut seen.instance.as_mut().unwrap().tags;
    tags.insert(names::TAG_SPEC_HASH.into(), "v2-other".into());
    assert_eq!(compute_drift(&proxy, &seen), InstanceDrift::Changed);
    proxy
        .annotations_mut()
        .insert(names::ANNOTATION_SPEC_HASH.into(), hash);
    assert_eq!(
        compute_drift(&proxy, &seen),
        InstanceDrift::Same,
        "the annotation counts"
    );
    let annotations = proxy.annotations_mut();
    annotations.insert(names::ANNOTATION_SPEC_HASH.into(), "v2:other".into());
    assert_eq!(compute_drift(&proxy, &seen), InstanceDrift::Changed);
}

/// Otherwise each of them would cost a call to the provider in each reconciliation.
#[test]
fn a_cached_list_is_enough_for_instances_whose_replacement_is_withheld() {
    let running = observed(InstanceState::Running, Some("127.1.1.1"));
    let in_list = running.instance.as_ref().unwrap();
    let in_use = |mut proxy: Proxy, ip: &str| {
        let status = proxy.status.as_mut().unwrap();
        status.ip = Some(ip.into());
        let update = ConditionUpdate::new(conditions::PROVISIONED, true, "Created", "");
        conditions::set(&mut status.conditions, update, None, at(0));
        proxy
    };
    let matches = |proxy: &Proxy| is_expected(proxy, &running, in_list, at(9_999));
    assert!(matches(&in_use(created(Some("v2:other")), "127.1.1.1")));
    let mut unhealthy = in_use(created(None), "127.1.1.1");
    unhealthy_since(&mut unhealthy, 0, conditions::REASON_CONNECT_FAILED);
    assert!(matches(&unhealthy));
    assert!(!matches(&in_use(created(None), "127.1.1.2")));
}

#[test]
fn the_credentials_come_before_the_finalizer() {
    let mut seen = Observed::empty(ReconcileMode::Managed);
    seen.auth = ProxyAuth::NotGenerated;
    let missing = |seen: &Observed, proxy: &Proxy| {
        let state = ProxyState::new(proxy, seen, at(0));
        state.missing_prerequisite
    };
    let mut bare = proxy();
    bare.metadata.finalizers = None;
    let credentials = Some(Prerequisite::GeneratedCredentials);
    assert_eq!(missing(&seen, &bare), credentials);
    assert_eq!(missing(&seen, &proxy()), credentials);
    seen.auth = ProxyAuth::NoCredentials;
    assert_eq!(missing(&seen, &bare), Some(Prerequisite::Finalizer));
    assert_eq!(missing(&seen, &proxy()), None);
}

#[test]
fn lifecycle_and_id_come_from_the_object_and_drained_from_the_drain() {
    let mut object = proxy();
    let mut seen = Observed::empty(ReconcileMode::Managed);
    let live = ProxyState::new(&object, &seen, at(0));
    assert_eq!(live.lifecycle, Lifecycle::Live);
    assert_eq!(live.id, ProviderId::NoId);
    assert!(!live.drained);
    object.metadata.deletion_timestamp = Some(Time(at(0)));
    object.status.as_mut().unwrap().provider_id = Some("x".into());
    seen.drain = Drain::Done(conditions::REASON_NO_LEASES, String::new());
    let deleting = ProxyState::new(&object, &seen, at(0));
    assert_eq!(deleting.lifecycle, Lifecycle::Deleting);
    assert_eq!(deleting.id, ProviderId::HasId);
    assert!(deleting.drained);
    object.spec.deletion_policy = DeletionPolicy::Abandon;
    let abandoning = ProxyState::new(&object, &seen, at(0));
    assert_eq!(abandoning.lifecycle, Lifecycle::Abandoning);
}

#[test]
fn a_due_rotation_of_credentials_needs_another_instance() {
    let mut proxy = proxy();
    let mut seen = observed(InstanceState::Running, Some("127.1.1.1"));
    let hash = spec_hash::of_request(&request());
    proxy.metadata.annotations = Some([(names::ANNOTATION_SPEC_HASH.into(), hash)].into());
    assert_eq!(compute_drift(&proxy, &seen), InstanceDrift::Same);
    seen.auth = ProxyAuth::RotationDue(secret_credentials("1"));
    assert_eq!(compute_drift(&proxy, &seen), InstanceDrift::Changed);
}

/// The annotation marks a member that its pool no longer needs. It has an effect only while a pool
/// owns the Proxy, so the Proxy first creates an instance, and with an owner it waits.
#[test]
fn a_surplus_member_gets_no_new_instance_unless_it_was_taken_out_of_its_pool() {
    let action = |proxy: &Proxy| {
        let seen = Observed::empty(ReconcileMode::Managed);
        plan::plan(ProxyState::new(proxy, &seen, at(0)))
    };
    let mut member = proxy();
    let mark = (names::ANNOTATION_SURPLUS_SINCE.into(), at(0).to_string());
    member.metadata.annotations = Some([mark].into());
    assert_eq!(action(&member), Action::Create);
    let pool = serde_json::json!({
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu", "uid": "1", "controller": true,
    });
    member.metadata.owner_references = Some(vec![serde_json::from_value(pool).unwrap()]);
    assert_eq!(action(&member), Action::Wait);
}

/// A Proxy whose instance has passed a probe, and has been shown as stopped since second 2,000.
fn stopped() -> Proxy {
    let mut proxy = created(None);
    let status = proxy.status.as_mut().unwrap();
    status.boot = Some(Boot::new(Time(at(1_000)), BootState::Passed));
    let reason = conditions::REASON_STOPPED;
    let update = ConditionUpdate::new(conditions::PROVISIONED, false, reason, "");
    conditions::set(&mut status.conditions, update, None, at(2_000));
    proxy
}

#[test]
fn a_stopped_instance_that_has_served_gets_the_unhealthy_timeout() {
    for state in [InstanceState::Stopping, InstanceState::Stopped] {
        let mut seen = observed(state, None);
        let halted = |overdue| ObservedInstance::Halted { overdue };
        assert_eq!(instance(&stopped(), &seen, 2_299), halted(false));
        assert_eq!(instance(&stopped(), &seen, 2_300), halted(true));
        seen.watched_for = Duration::from_secs(299);
        assert_eq!(instance(&stopped(), &seen, 9_999), halted(false));
    }
}

#[test]
fn a_stopped_spot_instance_and_a_new_one_are_kept_only_by_a_drain() {
    let mut spot = stopped();
    spot.spec.placement.get_or_insert_default().spot = true;
    let mut new = stopped();
    new.status.as_mut().unwrap().boot = Some(Boot::new(Time(at(1_000)), BootState::Pending));
    let seen = observed(InstanceState::Stopped, None);
    for mut proxy in [spot, new] {
        assert_eq!(instance(&proxy, &seen, 2_000), ObservedInstance::Stopped);
        proxy.spec.drain = true;
        let kept = ObservedInstance::Halted { overdue: false };
        assert_eq!(instance(&proxy, &seen, 9_999), kept);
    }
}

/// Compute Engine and Hetzner show it as starting, with the time of its creation.
#[test]
fn an_instance_that_is_started_again_gets_the_provisioning_timeout_anew() {
    let mut seen = observed(InstanceState::Provisioning, None);
    for (seconds, overdue) in [(599, false), (600, true)] {
        seen.watched_for = Duration::from_secs(seconds);
        let expected = ObservedInstance::Starting { overdue };
        assert_eq!(instance(&stopped(), &seen, 9_999), expected);
    }
}

#[test]
fn a_drain_takes_back_a_replacement_whose_delete_was_not_sent() {
    let mut drained = created(None);
    drained.spec.drain = true;
    unhealthy_since(&mut drained, 2_000, conditions::REASON_CONNECT_FAILED);
    terminate(&mut drained, TerminationCause::UnhealthyTimedOut);
    let running = observed(InstanceState::Running, Some("127.1.1.1"));
    assert_eq!(instance(&drained, &running, 9_999), FAILING);
    drained.status.as_mut().unwrap().endpoint = Some(Endpoint {
        scheme: Scheme::Http,
        host: "127.1.1.1".into(),
        port: 3128,
    });
    assert_eq!(instance(&drained, &running, 9_999), KEPT);
}
