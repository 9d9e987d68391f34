//! Tests the status that a Proxy gets after each kind of *pass*, which is one reconciliation.
//!
//! A test says what the controller has read (`seen_healthy` and its siblings) and what it has done
//! (an `Action`), and `status_after` computes the status. A *verdict* is the result of the probes.

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::logins::LoginKind;
use crawl_api::names;
use crawl_api::proxy::{Phase, ProxySpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use providers::{InstanceRequest, InstanceState, Tags};
use runtime_kit::ErrorClass;

use super::super::failure::Source;
use super::*;
use crate::health::{CorrelatedFailure, ExitLocation, HealthVerdict};
use crate::spec_hash;

/// The second at which every pass of these tests runs.
pub(in crate::proxy) const NOW: i64 = 1_000;

pub(in crate::proxy) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

pub(in crate::proxy) fn instance() -> Instance {
    Instance {
        id: "mock://a/1".into(),
        name: "proxy-x".into(),
        tags: Tags::new(),
        created: at(0),
        state: InstanceState::Running,
        ip: Some("127.1.2.3".into()),
        port: Some(8080),
        zone: "a".into(),
    }
}

pub(super) fn verdict(healthy: bool) -> HealthVerdict {
    HealthVerdict {
        healthy: Some(healthy),
        reason: if healthy {
            c::REASON_PROBE_SUCCEEDED
        } else {
            c::REASON_CONNECT_FAILED
        }
        .into(),
        message: "m".into(),
        exit_ip: Some("203.0.113.7".into()),
        latency: Some(std::time::Duration::from_millis(42)),
        since: at(900),
        last_probe: Some(at(990)),
        ..HealthVerdict::default()
    }
}

pub(in crate::proxy) fn new_proxy() -> Proxy {
    let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
    proxy.metadata.generation = Some(4);
    proxy.metadata.resource_version = Some("77".into());
    proxy
}

/// A Proxy whose instance is healthy.
pub(super) fn ready_proxy() -> Proxy {
    let mut proxy = new_proxy();
    proxy.status = Some(status_after(
        &proxy,
        &seen_unprobed(),
        Action::PublishEndpoint,
    ));
    proxy.status = Some(status_after(
        &proxy,
        &seen_healthy(),
        Action::PublishEndpoint,
    ));
    assert_eq!(proxy.phase(), Phase::Ready);
    proxy
}

/// A running instance whose probes succeed.
pub(in crate::proxy) fn seen_healthy() -> Observed {
    seen_with_probes(Some(true))
}

/// A running instance whose probes fail.
pub(in crate::proxy) fn seen_unhealthy() -> Observed {
    seen_with_probes(Some(false))
}

/// A running instance whose probes have no result yet.
pub(in crate::proxy) fn seen_unprobed() -> Observed {
    seen_with_probes(None)
}

fn seen_with_probes(healthy: Option<bool>) -> Observed {
    Observed {
        instance: Some(instance()),
        verdict: healthy.map(verdict),
        ..Observed::empty(ReconcileMode::Managed)
    }
}

pub(super) fn request(cloud_init: &str, port: u16) -> InstanceRequest {
    InstanceRequest {
        name: "proxy-x".into(),
        placement: crawl_api::proxy::Placement::default(),
        cloud_init: Some(cloud_init.into()),
        port,
        auth: None,
        allowed_cidrs: Vec::new(),
        built_in_template: None,
        tags: Tags::new(),
    }
}

/// Records that the instance of the Proxy was created with this request.
pub(super) fn set_created_with(proxy: &mut Proxy, request: &InstanceRequest) {
    let hash = spec_hash::of_request(request);
    proxy.metadata.annotations = Some([(names::ANNOTATION_SPEC_HASH.into(), hash)].into());
}

/// The status after an action that has neither failed nor changed the instance.
pub(super) fn status_after(proxy: &Proxy, observed: &Observed, action: Action) -> ProxyStatus {
    with_effect(proxy, observed, action, &Effect::Nothing, None)
}

/// The status after an action that had this effect on the instance, and perhaps this failure.
pub(in crate::proxy) fn with_effect(
    proxy: &Proxy,
    observed: &Observed,
    action: Action,
    effect: &Effect,
    failure: Option<&ProvisioningFailure>,
) -> ProxyStatus {
    compute_status(&Pass {
        proxy,
        observed,
        action,
        withheld: None,
        effect,
        attempt: None,
        failure,
        providers: "hetzner, local",
        now: at(NOW),
    })
}

/// A failed call to the provider. Its message is "because".
pub(super) fn failed(class: ErrorClass, reason: &'static str) -> ProvisioningFailure {
    ProvisioningFailure {
        source: Source::Provider,
        class,
        reason,
        message: "because".into(),
        retry_after: None,
    }
}

pub(super) fn status_and_reason<'a>(
    status: &'a ProxyStatus,
    condition: &str,
) -> (&'a str, &'a str) {
    let found = c::find(&status.conditions, condition).unwrap();
    (found.status.as_str(), found.reason.as_str())
}

#[test]
fn a_served_instance_has_its_own_port_and_waits_for_a_verdict() {
    let status = status_after(&new_proxy(), &seen_unprobed(), Action::PublishEndpoint);
    let endpoint = Endpoint {
        scheme: Scheme::Http,
        host: "127.1.2.3".into(),
        port: 8080,
    };
    assert_eq!(status.endpoint, Some(endpoint));
    assert_eq!(status.ip.as_deref(), Some("127.1.2.3"));
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("True", "Created")
    );
    assert_eq!(
        status_and_reason(&status, c::HEALTHY),
        ("Unknown", "ProbePending")
    );
    assert_eq!(
        status_and_reason(&status, c::READY),
        ("False", "ProbePending")
    );
    assert_eq!(status.phase, Phase::Provisioning);
    assert_eq!(status.observed_generation, Some(4));
}

#[test]
fn a_changed_scheme_changes_the_endpoint_and_drops_the_verdict() {
    let mut proxy = ready_proxy();
    proxy.spec.scheme = Some(Scheme::Socks5);
    set_created_with(&mut proxy, &request("c", 3128));
    let mut seen = seen_healthy();
    seen.request = Some(request("c", 3128));
    let status = status_after(&proxy, &seen, Action::PublishEndpoint);
    assert_eq!(
        status.endpoint.unwrap().to_string(),
        "socks5://127.1.2.3:8080"
    );
    // The verdict was about the old scheme.
    let found = c::find(&status.conditions, c::HEALTHY).unwrap();
    assert_eq!(
        (found.status.as_str(), found.reason.as_str()),
        ("Unknown", "ProbePending")
    );
}

#[test]
fn a_verdict_is_copied_and_decides_between_ready_and_unhealthy() {
    let ready = ready_proxy().status.unwrap();
    assert_eq!(ready.exit_ip.as_deref(), Some("203.0.113.7"));
    assert_eq!(ready.latency_milliseconds, Some(42));
    assert_eq!(ready.last_health_check_time, Some(Time(at(990))));
    assert_eq!(status_and_reason(&ready, c::READY), ("True", "Ready"));

    let unhealthy = status_after(&ready_proxy(), &seen_unhealthy(), Action::PublishEndpoint);
    assert_eq!(
        status_and_reason(&unhealthy, c::HEALTHY),
        ("False", "ConnectFailed")
    );
    assert_eq!(
        status_and_reason(&unhealthy, c::READY),
        ("False", "ConnectFailed")
    );
    assert_eq!(unhealthy.phase, Phase::Unhealthy);
}

#[test]
fn an_open_proxy_has_a_condition_and_stays_ready() {
    let mut open = seen_unprobed();
    open.verdict = Some(HealthVerdict {
        is_open: true,
        ..verdict(true)
    });
    let mut proxy = ready_proxy();
    let status = status_after(&proxy, &open, Action::PublishEndpoint);
    assert_eq!(
        status_and_reason(&status, c::OPEN),
        ("True", "NoPasswordNeeded")
    );
    assert!(c::is_true(&status.conditions, c::READY));

    proxy.status = Some(status);
    open.verdict = Some(verdict(true));
    let status = status_after(&proxy, &open, Action::PublishEndpoint);
    assert_eq!(c::find(&status.conditions, c::OPEN), None);
}

#[test]
fn a_machine_with_a_key_that_refuses_the_probe_is_said_to_have_another_key() {
    let mut proxy = ready_proxy();
    proxy.status.as_mut().unwrap().login = Some(LoginKind::PerLease);
    let mut refused = verdict(false);
    refused.reason = c::REASON_PROXY_AUTH_FAILED.into();
    let mut observed = Observed::empty(ReconcileMode::BackingOff);
    observed.verdict = Some(refused);
    let status = status_after(&proxy, &observed, Action::Wait);
    let healthy = c::find(&status.conditions, c::HEALTHY).unwrap();
    assert!(healthy.message.contains("another key"), "{healthy:?}");
}

#[test]
fn logins_are_outdated_if_the_key_cannot_be_read_after_a_restart() {
    let mut proxy = ready_proxy();
    proxy.status.as_mut().unwrap().login = Some(LoginKind::PerLease);
    proxy.spec.auth.get_or_insert_default().generate = true;
    let failure = ProvisioningFailure {
        source: Source::Secret,
        ..failed(ErrorClass::Transient, c::REASON_SECRET_NOT_FOUND)
    };
    for is_monitored in [false, true] {
        let mut observed = Observed::empty(ReconcileMode::BackingOff);
        observed.is_monitored = is_monitored;
        let status = with_effect(
            &proxy,
            &observed,
            Action::Wait,
            &Effect::Nothing,
            Some(&failure),
        );
        let is_outdated = c::is_true(&status.conditions, c::LOGINS_OUTDATED);
        assert_eq!(is_outdated, !is_monitored);
        assert!(c::is_true(&status.conditions, c::HEALTHY));
    }
}

#[test]
fn flapping_and_correlated_failures_have_conditions_while_they_last() {
    let mut with_findings = seen_unprobed();
    with_findings.verdict = Some(HealthVerdict {
        location: ExitLocation {
            country: Some("DE".into()),
            asn: Some(64_500),
        },
        flapping: true,
        correlated_failure: Some(CorrelatedFailure {
            reason: c::REASON_VENDOR_FAILING.into(),
            message: "m".into(),
        }),
        ..verdict(false)
    });
    let mut proxy = ready_proxy();
    let status = status_after(&proxy, &with_findings, Action::PublishEndpoint);
    assert_eq!(status.country.as_deref(), Some("DE"));
    assert_eq!(status.asn, Some(64_500));
    assert_eq!(
        status_and_reason(&status, c::FLAPPING),
        ("True", "FrequentTransitions")
    );
    assert_eq!(
        status_and_reason(&status, c::CORRELATED),
        ("True", "VendorFailing")
    );
    proxy.status = Some(status);
    let recovered = status_after(&proxy, &seen_healthy(), Action::PublishEndpoint);
    assert!(c::find(&recovered.conditions, c::FLAPPING).is_none());
    assert!(c::find(&recovered.conditions, c::CORRELATED).is_none());
}

#[test]
fn the_same_observation_twice_changes_nothing() {
    let proxy = ready_proxy();
    assert_eq!(
        Some(status_after(
            &proxy,
            &seen_healthy(),
            Action::PublishEndpoint
        )),
        proxy.status
    );
    // A health engine that has just started has no verdict, so the one in the status stays.
    assert_eq!(
        Some(status_after(
            &proxy,
            &seen_unprobed(),
            Action::PublishEndpoint
        )),
        proxy.status
    );
    let backing_off = Observed {
        verdict: Some(verdict(true)),
        ..Observed::empty(ReconcileMode::BackingOff)
    };
    assert_eq!(
        Some(status_after(&proxy, &backing_off, Action::Wait)),
        proxy.status
    );
}

#[test]
fn a_new_address_clears_the_probe_results() {
    let mut observed = seen_healthy();
    observed.instance.as_mut().unwrap().ip = Some("127.9.9.9".into());
    let status = status_after(&ready_proxy(), &observed, Action::PublishEndpoint);
    assert_eq!(
        status_and_reason(&status, c::HEALTHY),
        ("Unknown", "ProbePending")
    );
    assert_eq!(status.exit_ip, None);
    assert_eq!(status.latency_milliseconds, None);
}

#[test]
fn an_instance_keeps_the_machine_type_that_it_was_first_seen_with() {
    let found = Effect::InstanceFound {
        instance: Box::new(instance()),
        operation: None,
    };
    let mut proxy = new_proxy();
    // Each row is a pass: its effect, the provider's default type then, and the type in the status.
    for (effect, default, wanted) in [
        (&Effect::Nothing, "cx23", None),
        (&found, "cx23", Some("cx23")),
        (&Effect::Nothing, "cpx12", Some("cx23")),
        (&Effect::InstanceGone, "cpx12", None),
        (&found, "cpx12", Some("cpx12")),
    ] {
        let observed = Observed {
            default_machine_type: Some(default.into()),
            ..Observed::empty(ReconcileMode::Managed)
        };
        proxy.status = Some(compute_status(&Pass {
            proxy: &proxy,
            observed: &observed,
            action: Action::Create,
            withheld: None,
            effect,
            attempt: None,
            failure: None,
            providers: "hetzner",
            now: at(NOW),
        }));
        assert_eq!(proxy.machine_type(), wanted, "{effect:?}");
        // An earlier release has recorded no type, and the default may have changed since.
        let mut older = proxy.clone();
        older.status.as_mut().unwrap().machine_type = None;
        let status = compute_status(&Pass {
            proxy: &older,
            observed: &observed,
            action: Action::Wait,
            withheld: None,
            effect: &Effect::Nothing,
            attempt: None,
            failure: None,
            providers: "hetzner",
            now: at(NOW),
        });
        assert_eq!(status.machine_type, None);
    }
}

#[test]
fn a_create_stores_the_id_and_clear_id_removes_it() {
    let found = Effect::InstanceFound {
        instance: Box::new(instance()),
        operation: Some("op-1".into()),
    };
    let mut proxy = new_proxy();
    let nothing = Observed::empty(ReconcileMode::Managed);
    let created = with_effect(&proxy, &nothing, Action::Create, &found, None);
    assert_eq!(created.provider_id.as_deref(), Some("mock://a/1"));
    assert_eq!(created.operation.as_deref(), Some("op-1"));
    assert_eq!(
        status_and_reason(&created, c::PROVISIONED),
        ("False", "Provisioning")
    );
    assert_eq!(
        status_and_reason(&created, c::HEALTHY),
        ("Unknown", "NoEndpoint")
    );
    assert_eq!(created.phase, Phase::Provisioning);

    proxy.status = Some(created);
    let failure = failed(ErrorClass::Quota, c::REASON_QUOTA_EXCEEDED);
    let lost = with_effect(
        &proxy,
        &nothing,
        Action::ClearId,
        &Effect::InstanceGone,
        Some(&failure),
    );
    assert_eq!(lost.provider_id, None);
    assert_eq!(lost.operation, None);
    assert_eq!(lost.zone, None);
    assert_eq!(lost.phase, Phase::Pending);

    let lost = with_effect(
        &ready_proxy(),
        &nothing,
        Action::ClearId,
        &Effect::InstanceGone,
        None,
    );
    assert_eq!(
        status_and_reason(&lost, c::PROVISIONED),
        ("False", "InstanceLost")
    );
    assert_eq!(lost.endpoint, None);
    assert_eq!(lost.ip, None);
}

#[test]
fn a_failure_changes_the_reason_and_only_a_refusal_changes_the_status() {
    use ErrorClass::{
        AlreadyExists, Conflict, Forbidden, Invalid, NotFound, Quota, RateLimited, Transient,
        Unauthenticated,
    };
    for (class, reason, provisioned, phase) in [
        (Quota, c::REASON_QUOTA_EXCEEDED, "False", Phase::Pending),
        (RateLimited, c::REASON_RATE_LIMITED, "True", Phase::Ready),
        (
            Unauthenticated,
            c::REASON_CREDENTIALS_REJECTED,
            "True",
            Phase::Ready,
        ),
        (Forbidden, c::REASON_FORBIDDEN, "True", Phase::Ready),
        (Invalid, c::REASON_INVALID_SPEC, "False", Phase::Failed),
        (Conflict, c::REASON_NAME_TAKEN, "False", Phase::Failed),
        (Transient, c::REASON_PROVIDER_ERROR, "True", Phase::Ready),
        (NotFound, c::REASON_PROVIDER_ERROR, "True", Phase::Ready),
        (
            AlreadyExists,
            c::REASON_PROVIDER_ERROR,
            "True",
            Phase::Ready,
        ),
    ] {
        let failure = failed(class, reason);
        let backing_off = Observed::empty(ReconcileMode::BackingOff);
        let proxy = ready_proxy();
        let status = with_effect(
            &proxy,
            &backing_off,
            Action::Wait,
            &Effect::Nothing,
            Some(&failure),
        );
        assert_eq!(
            status_and_reason(&status, c::PROVISIONED),
            (provisioned, reason),
            "{class:?}"
        );
        assert_eq!(status.phase, phase, "{class:?}");
        assert!(
            status.endpoint.is_some(),
            "leases keep their proxy: {class:?}"
        );
    }
}

#[test]
fn an_external_proxy_whose_secret_does_not_allow_its_endpoint_is_neither_probed_nor_leased() {
    let endpoint = Endpoint {
        scheme: Scheme::Http,
        host: "gate.vendor.example".into(),
        port: 8080,
    };
    let mut proxy = Proxy::new("p", ProxySpec::external(endpoint));
    let external = |healthy: Option<bool>| Observed {
        verdict: healthy.map(verdict),
        ..Observed::empty(ReconcileMode::External)
    };
    proxy.status = Some(status_after(
        &proxy,
        &external(None),
        Action::PublishEndpoint,
    ));
    proxy.status = Some(status_after(
        &proxy,
        &external(Some(true)),
        Action::PublishEndpoint,
    ));
    assert_eq!(proxy.phase(), Phase::Ready);

    let failure = failed(ErrorClass::Forbidden, c::REASON_SECRET_REF_NOT_PERMITTED);
    let backing_off = Observed::empty(ReconcileMode::BackingOff);
    let nothing = Effect::Nothing;
    let status = with_effect(&proxy, &backing_off, Action::Wait, &nothing, Some(&failure));
    assert_eq!(status.endpoint, None);
    assert_eq!(status.phase, Phase::Pending);
    let refused = ("False", c::REASON_SECRET_REF_NOT_PERMITTED);
    assert_eq!(status_and_reason(&status, c::PROVISIONED), refused);
    let (ready, _) = status_and_reason(&status, c::READY);
    assert_eq!(ready, "False");
}

#[test]
fn the_message_about_an_unknown_provider_has_the_known_ones() {
    let unknown = Observed::empty(ReconcileMode::UnknownProvider);
    let status = status_after(&new_proxy(), &unknown, Action::Wait);
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("False", "UnknownProvider")
    );
    let message = &c::find(&status.conditions, c::PROVISIONED).unwrap().message;
    assert!(message.contains("\"local\""), "{message}");
    assert!(message.contains("hetzner, local"), "{message}");
    assert_eq!(status.phase, Phase::Pending);

    let status = status_after(&ready_proxy(), &unknown, Action::Wait);
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("True", "UnknownProvider"),
        "an instance that runs can still be used"
    );
}

#[test]
fn a_deletion_drains_with_the_address_kept_then_deletes_with_it_cleared() {
    let mut proxy = ready_proxy();
    proxy.metadata.deletion_timestamp = Some(Time(at(NOW)));
    let waiting = Observed {
        drain: Drain::Waiting("1 leases".into()),
        ..seen_healthy()
    };
    let status = status_after(
        &proxy,
        &waiting,
        Action::Drain(TerminationCause::SpecChanged),
    );
    assert_eq!(
        status_and_reason(&status, c::DRAINED),
        ("False", "Draining")
    );
    assert_eq!(status.drain_version.as_deref(), Some("77"));
    assert!(status.endpoint.is_some());
    assert_eq!(status_and_reason(&status, c::READY), ("False", "Draining"));
    assert_eq!(status.phase, Phase::Draining);

    proxy.status = Some(status);
    proxy.metadata.resource_version = Some("90".into());
    let done = Drain::Done(c::REASON_NO_LEASES, "none left".into());
    let drained = Observed {
        drain: done,
        ..seen_healthy()
    };
    let status = status_after(
        &proxy,
        &drained,
        Action::Delete(TerminationCause::ObjectDeleted),
    );
    assert_eq!(status_and_reason(&status, c::DRAINED), ("True", "NoLeases"));
    assert_eq!(
        status.drain_version.as_deref(),
        Some("77"),
        "the first mark counts"
    );
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("False", "Deleting")
    );
    assert_eq!(status.endpoint, None);
    assert_eq!(status.ip, None);
    assert_eq!(status.phase, Phase::Deleting);
}

#[test]
fn spec_drain_adds_the_condition_drained_and_unsetting_it_removes_the_condition() {
    let mut proxy = ready_proxy();
    proxy.spec.drain = true;
    let unavailable = Observed {
        drain: Drain::LeaseApiUnavailable("503".into()),
        ..seen_healthy()
    };
    let status = status_after(&proxy, &unavailable, Action::PublishEndpoint);
    assert_eq!(
        status_and_reason(&status, c::DRAINED),
        ("False", "LeaseAPIUnavailable")
    );
    assert_eq!(status.phase, Phase::Draining);
    assert!(status.endpoint.is_some());

    proxy.status = Some(status);
    proxy.spec.drain = false;
    let status = status_after(&proxy, &seen_healthy(), Action::PublishEndpoint);
    assert!(c::find(&status.conditions, c::DRAINED).is_none());
    assert_eq!(status.drain_version, None);
    assert_eq!(status.phase, Phase::Ready);
}

#[test]
fn a_paused_proxy_can_be_drained_and_used_again() {
    let mut proxy = ready_proxy();
    proxy.spec.paused = true;
    proxy.spec.drain = true;
    let paused = Observed {
        drain: Drain::Done(c::REASON_NO_LEASES, "none left".into()),
        ..Observed::empty(ReconcileMode::Paused)
    };
    let status = status_after(&proxy, &paused, Action::Wait);
    assert_eq!(status_and_reason(&status, c::DRAINED), ("True", "NoLeases"));
    assert_eq!(status.phase, Phase::Drained);
    proxy.status = Some(status);
    proxy.spec.drain = false;
    let status = status_after(&proxy, &paused, Action::Wait);
    assert!(c::find(&status.conditions, c::DRAINED).is_none());
    assert_eq!(status.phase, Phase::Ready);
}

#[test]
fn a_proxy_is_drained_when_no_lease_is_left() {
    let mut proxy = ready_proxy();
    proxy.spec.drain = true;
    let drained = Observed {
        drain: Drain::Done(c::REASON_NO_LEASES, "none left".into()),
        ..seen_healthy()
    };
    let status = status_after(&proxy, &drained, Action::PublishEndpoint);
    assert_eq!(status.phase, Phase::Drained);
    assert_eq!(status_and_reason(&status, c::READY), ("False", "NoLeases"));
}

/// Ready stays True, as for a cordoned node, so that a pool keeps the proxy.
#[test]
fn a_cordoned_proxy_is_shown_as_cordoned_whether_it_works_or_not() {
    let mut proxy = ready_proxy();
    proxy.spec.cordoned = true;
    let down = failed(ErrorClass::Transient, c::REASON_PROVIDER_ERROR);
    for (action, failure) in [(Action::PublishEndpoint, None), (Action::Wait, Some(&down))] {
        let status = with_effect(&proxy, &seen_healthy(), action, &Effect::Nothing, failure);
        assert_eq!(status.phase, Phase::Cordoned, "{action:?}");
        assert_eq!(
            status_and_reason(&status, c::READY),
            ("True", "Cordoned"),
            "{action:?}"
        );
    }
    let unhealthy = status_after(&proxy, &seen_unhealthy(), Action::PublishEndpoint);
    assert_eq!(unhealthy.phase, Phase::Cordoned);
    assert_eq!(
        status_and_reason(&unhealthy, c::READY),
        ("False", "ConnectFailed")
    );

    proxy.status = Some(unhealthy);
    proxy.spec.cordoned = false;
    let status = status_after(&proxy, &seen_unhealthy(), Action::PublishEndpoint);
    assert_eq!(status.phase, Phase::Unhealthy);
}

/// `kubectl get` shows the reason of Ready alone, and the host of the endpoint.
#[test]
fn an_external_proxy_without_its_secret_shows_its_host_and_the_reason() {
    let endpoint = Endpoint {
        scheme: Scheme::Http,
        host: "gateway.vendor.example.com".into(),
        port: 8080,
    };
    let proxy = Proxy::new("p", ProxySpec::external(endpoint.clone()));
    let forbidden = failed(ErrorClass::Transient, c::REASON_SECRET_FORBIDDEN);
    let backing_off = Observed::empty(ReconcileMode::BackingOff);
    let nothing = Effect::Nothing;
    let status = with_effect(
        &proxy,
        &backing_off,
        Action::Wait,
        &nothing,
        Some(&forbidden),
    );
    assert_eq!(status.endpoint, Some(endpoint));
    assert_eq!(
        status_and_reason(&status, c::HEALTHY),
        ("Unknown", "ProbePending")
    );
    assert_eq!(
        status_and_reason(&status, c::READY),
        ("False", "SecretForbidden")
    );
    let ready = c::find(&status.conditions, c::READY).unwrap();
    assert_eq!(ready.message, "because");
}

#[test]
fn each_cause_of_a_delete_has_its_reason_until_the_instance_is_gone() {
    for (cause, reason) in [
        (
            TerminationCause::ProvisioningTimedOut,
            "ProvisioningTimedOut",
        ),
        (TerminationCause::UnhealthyTimedOut, "UnhealthyTimedOut"),
        (TerminationCause::Preempted, "Preempted"),
        (TerminationCause::SpecChanged, "Replacing"),
    ] {
        let mut proxy = ready_proxy();
        let status = status_after(&proxy, &seen_healthy(), Action::Delete(cause));
        assert_eq!(
            status_and_reason(&status, c::PROVISIONED),
            ("False", reason)
        );
        assert_eq!(status.phase, Phase::Replacing);
        proxy.status = Some(status);
        let status = status_after(&proxy, &seen_healthy(), Action::AwaitDeletion);
        assert_eq!(
            status_and_reason(&status, c::PROVISIONED),
            ("False", reason)
        );
    }
    let deleted_by_others = status_after(&ready_proxy(), &seen_healthy(), Action::AwaitDeletion);
    assert_eq!(
        status_and_reason(&deleted_by_others, c::PROVISIONED),
        ("False", "InstanceLost"),
        "a preempted instance would have stopped"
    );
    // The operator was killed between the delete and the status write.
    let mut deleting = ready_proxy();
    deleting.metadata.deletion_timestamp = Some(Time(at(0)));
    let status = status_after(&deleting, &seen_healthy(), Action::AwaitDeletion);
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("False", "Deleting")
    );
}

#[test]
fn transition_times_have_whole_seconds_as_the_api_does() {
    let proxy = new_proxy();
    let observed = Observed::empty(ReconcileMode::Managed);
    let status = compute_status(&Pass {
        proxy: &proxy,
        observed: &observed,
        action: Action::AddFinalizer,
        withheld: None,
        effect: &Effect::Nothing,
        attempt: None,
        failure: None,
        providers: "",
        now: Timestamp::from_millisecond(1_234_567).unwrap(),
    });
    let json = serde_json::to_value(&status).unwrap();
    assert_eq!(serde_json::from_value::<ProxyStatus>(json).unwrap(), status);
}

#[test]
fn a_pause_changes_provisioned_only_if_there_was_no_instance() {
    let paused = Observed::empty(ReconcileMode::Paused);
    let mut proxy = new_proxy();
    proxy.spec.paused = true;
    let status = status_after(&proxy, &paused, Action::Wait);
    let provisioned = c::find(&status.conditions, c::PROVISIONED).unwrap();
    assert_eq!(
        (provisioned.status.as_str(), provisioned.reason.as_str()),
        ("False", "Paused")
    );
    let mut proxy = ready_proxy();
    proxy.spec.paused = true;
    let status = status_after(&proxy, &paused, Action::Wait);
    assert!(c::is_true(&status.conditions, c::PROVISIONED));
}

/// The status after a pass whose planned action had to wait for this reason, and that did `action`
/// instead.
fn after_withheld(
    proxy: &Proxy,
    observed: &Observed,
    action: Action,
    reason: &'static str,
) -> ProxyStatus {
    compute_status(&Pass {
        proxy,
        observed,
        action,
        withheld: Some(&Withheld {
            reason,
            message: "because".into(),
            retry_after: None,
        }),
        effect: &Effect::Nothing,
        attempt: None,
        failure: None,
        providers: "hetzner, local",
        now: at(NOW),
    })
}

#[test]
fn withheld_leaves_the_other_conditions_unchanged_and_is_removed_later() {
    let mut proxy = ready_proxy();
    let reason = c::REASON_DISRUPTION_BUDGET;
    let status = after_withheld(&proxy, &seen_healthy(), Action::PublishEndpoint, reason);
    assert_eq!(
        status_and_reason(&status, c::WITHHELD),
        ("True", "DisruptionBudget")
    );
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("True", "Created")
    );
    assert_eq!(status.phase, Phase::Ready, "it goes on working");
    proxy.status = Some(status);

    // A pass during a backoff does not check the allowances, so it removes nothing.
    let backing_off = Observed::empty(ReconcileMode::BackingOff);
    let status = status_after(&proxy, &backing_off, Action::Wait);
    assert_eq!(
        status_and_reason(&status, c::WITHHELD),
        ("True", "DisruptionBudget")
    );
    let status = status_after(&proxy, &seen_healthy(), Action::PublishEndpoint);
    assert!(c::find(&status.conditions, c::WITHHELD).is_none());
}

#[test]
fn a_withheld_create_keeps_the_reason_of_provisioned() {
    let lost = |proxy: &Proxy| {
        let none = Observed::empty(ReconcileMode::Managed);
        with_effect(proxy, &none, Action::ClearId, &Effect::InstanceGone, None)
    };
    let mut proxy = ready_proxy();
    proxy.status = Some(lost(&proxy));
    let none = Observed {
        instance: None,
        ..seen_healthy()
    };
    let withheld = |proxy: &Proxy| {
        let reason = c::REASON_MASS_EXTERNAL_DELETION;
        after_withheld(proxy, &none, Action::AwaitAllowance, reason)
    };
    let status = withheld(&proxy);
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("False", "InstanceLost")
    );
    assert_eq!(
        status_and_reason(&status, c::WITHHELD),
        ("True", "MassExternalDeletion")
    );
    assert_eq!(status.phase, Phase::Pending);

    let status = withheld(&new_proxy());
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("False", "Pending")
    );
}

#[test]
fn a_paused_proxy_has_the_condition_withheld() {
    let paused = Observed::empty(ReconcileMode::Paused);
    let mut proxy = ready_proxy();
    proxy.spec.paused = true;
    proxy.status = Some(status_after(&proxy, &paused, Action::Wait));
    let status = proxy.status.as_ref().unwrap();
    assert_eq!(status_and_reason(status, c::WITHHELD), ("True", "Paused"));
    assert_eq!(
        status_and_reason(status, c::PROVISIONED),
        ("True", "Created")
    );
    proxy.metadata.deletion_timestamp = Some(Time(at(0)));
    let status = status_after(&proxy, &paused, Action::Wait);
    let withheld = c::find(&status.conditions, c::WITHHELD).unwrap();
    assert!(withheld.message.contains("deleted when it is unset"));
}
