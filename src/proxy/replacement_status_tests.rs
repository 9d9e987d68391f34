//! Tests the status of a Proxy whose instance fails or is replaced.
//!
//! The helpers come from `status_tests.rs`. `seen_healthy` and its siblings say what the controller
//! has read about a running instance, and `status_after` computes the status after an action.

use crawl_api::endpoint::Scheme;
use crawl_api::proxy::{Auth, Phase};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use providers::InstanceRequest;
use runtime_kit::ErrorClass;

use super::super::secrets::{ProxyAuth, secret_credentials};
use super::tests::{
    NOW, at, failed, instance, new_proxy, ready_proxy, request, seen_healthy, seen_unhealthy,
    seen_unprobed, set_created_with, status_after, status_and_reason, with_effect,
};
use super::*;
use crate::brakes::allowance::FleetMember;

#[test]
fn a_replaced_instance_has_its_cause_from_the_drain_on_and_counts_once() {
    let mut proxy = ready_proxy();
    for action in [
        Action::Drain(TerminationCause::UnhealthyTimedOut),
        Action::Drain(TerminationCause::UnhealthyTimedOut),
        Action::Delete(TerminationCause::UnhealthyTimedOut),
        Action::AwaitDeletion,
    ] {
        let status = status_after(&proxy, &seen_unhealthy(), action);
        assert_eq!(
            status_and_reason(&status, c::PROVISIONED),
            ("False", "UnhealthyTimedOut")
        );
        assert!(c::find(&status.conditions, c::DRAINED).is_some());
        assert_eq!(status.phase, Phase::Replacing);
        assert_eq!(status.instance_failures.len(), 1);
        assert_eq!(status.instance_failures[0].reason, "UnhealthyTimedOut");
        proxy.status = Some(status);
    }
    let gone = Observed::empty(ReconcileMode::Managed);
    let status = with_effect(&proxy, &gone, Action::ClearId, &Effect::InstanceGone, None);
    assert!(c::find(&status.conditions, c::DRAINED).is_none());
}

/// A line with which cloud-init reports an error on the console.
const LINE: &str =
    "x - util.py[WARNING]: Failed running /var/lib/cloud/instance/scripts/runcmd [100]";

/// An instance that was never healthy and has an error of cloud-init on its console.
fn with_cloud_init_error() -> Observed {
    let mut seen = seen_unhealthy();
    let verdict = seen.verdict.as_mut().unwrap();
    verdict.reason = c::REASON_PROBE_NEVER_SUCCEEDED.into();
    verdict.message = "no probe has succeeded in 600 seconds".into();
    seen.cloud_init_error = Some(LINE.into());
    seen
}

#[test]
fn a_cloud_init_error_is_in_healthy_provisioned_and_instance_failures() {
    let mut proxy = new_proxy();
    proxy.status = Some(status_after(
        &proxy,
        &seen_unprobed(),
        Action::PublishEndpoint,
    ));
    let status = status_after(&proxy, &with_cloud_init_error(), Action::PublishEndpoint);
    assert_eq!(
        status_and_reason(&status, c::HEALTHY),
        ("False", "BootstrapFailed")
    );
    let message = &c::find(&status.conditions, c::HEALTHY).unwrap().message;
    assert!(
        message.starts_with("no probe has succeeded in 600 seconds"),
        "{message}"
    );
    assert!(message.ends_with(LINE), "{message}");
    proxy.status = Some(status);

    let delete = Action::Delete(TerminationCause::UnhealthyTimedOut);
    let status = status_after(&proxy, &with_cloud_init_error(), delete);
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("False", "UnhealthyTimedOut")
    );
    let message = &c::find(&status.conditions, c::PROVISIONED).unwrap().message;
    assert!(message.ends_with(LINE), "{message}");
    let [failure] = status.instance_failures.as_slice() else {
        panic!("{:?}", status.instance_failures);
    };
    assert_eq!(failure.reason, "BootstrapFailed");
    assert_eq!(failure.generation, Some(4));
}

#[test]
fn a_reissued_address_is_reported() {
    // An instance fails, and its successor is deleted because it has got the same address.
    let mut proxy = ready_proxy();
    for action in [
        Action::Delete(TerminationCause::UnhealthyTimedOut),
        Action::Create,
        Action::Delete(TerminationCause::AddressReissued),
    ] {
        proxy.status = Some(status_after(&proxy, &seen_unprobed(), action));
    }
    let status = proxy.status.clone().unwrap();
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("False", "AddressReissued")
    );
    let kept: Vec<_> = status
        .instance_failures
        .iter()
        .map(|failure| (failure.reason.as_str(), failure.address.as_deref()))
        .collect();
    assert_eq!(
        kept,
        [
            ("UnhealthyTimedOut", Some("127.1.2.3")),
            ("AddressReissued", Some("127.1.2.3")),
        ]
    );
    // The third instance gets that address too, and is kept.
    proxy.status = Some(status_after(&proxy, &seen_unprobed(), Action::Create));
    let mut seen = seen_unprobed();
    seen.instance.as_mut().unwrap().created = at(NOW);
    let status = status_after(&proxy, &seen, Action::PublishEndpoint);
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("True", "AddressReissued")
    );
    assert!(status.endpoint.is_some(), "it is used all the same");
}

/// Otherwise successive failures could replace a whole pool while its new instances start.
#[test]
fn a_proxy_counts_as_failing_until_its_next_instance_is_healthy() {
    let mut proxy = ready_proxy();
    let cause = TerminationCause::UnhealthyTimedOut;
    let gone = Observed {
        instance: None,
        ..seen_unprobed()
    };
    let created = Effect::InstanceFound {
        instance: Box::new(instance()),
        operation: None,
    };
    for (observed, action, effect) in [
        (seen_unhealthy(), Action::Drain(cause), Effect::Nothing),
        (seen_unhealthy(), Action::Delete(cause), Effect::Nothing),
        (gone.clone(), Action::ClearId, Effect::InstanceGone),
        (gone, Action::Create, created),
        (seen_unprobed(), Action::AwaitRunning, Effect::Nothing),
        (seen_unprobed(), Action::PublishEndpoint, Effect::Nothing),
    ] {
        let status = with_effect(&proxy, &observed, action, &effect, None);
        proxy.status = Some(status);
        assert!(FleetMember::new(&proxy, None).failing, "{action:?}");
    }
    proxy.status = Some(status_after(
        &proxy,
        &seen_healthy(),
        Action::PublishEndpoint,
    ));
    assert!(!FleetMember::new(&proxy, None).failing);
}

#[test]
fn an_instance_that_recovers_while_it_drains_is_kept() {
    let mut proxy = ready_proxy();
    let drain = Action::Drain(TerminationCause::UnhealthyTimedOut);
    proxy.status = Some(status_after(&proxy, &seen_unhealthy(), drain));
    let status = status_after(&proxy, &seen_healthy(), Action::PublishEndpoint);
    assert!(c::find(&status.conditions, c::DRAINED).is_none());
    assert_eq!(
        status_and_reason(&status, c::PROVISIONED),
        ("True", "Created")
    );
    assert_eq!(status.phase, Phase::Ready);
}

#[test]
fn a_new_instance_failure_removes_those_older_than_an_hour() {
    let mut proxy = ready_proxy();
    let failure = |second| InstanceFailure {
        time: Time(at(second)),
        reason: "Preempted".into(),
        address: None,
        generation: None,
    };
    let old = (0..30).map(|index| failure(NOW - 3_600 - index));
    let recent = (0..30).map(|index| failure(NOW - 30 + index));
    proxy.status.as_mut().unwrap().instance_failures = old.chain(recent).collect();
    let status = status_after(
        &proxy,
        &seen_healthy(),
        Action::Delete(TerminationCause::Preempted),
    );
    assert_eq!(status.instance_failures.len(), MAX_INSTANCE_FAILURES);
    assert!(
        status
            .instance_failures
            .iter()
            .all(|failure| failure.time.0 > at(NOW - 60))
    );
    assert_eq!(status.instance_failures.last().unwrap().time.0, at(NOW));
}

#[test]
fn preempted_stays_the_reason_while_the_delete_fails() {
    let down = failed(ErrorClass::Transient, c::REASON_PROVIDER_ERROR);
    let mut proxy = ready_proxy();
    for action in [Action::Delete(TerminationCause::Preempted), Action::Wait] {
        let status = with_effect(
            &proxy,
            &seen_healthy(),
            action,
            &Effect::Nothing,
            Some(&down),
        );
        assert_eq!(
            status_and_reason(&status, c::PROVISIONED),
            ("False", "Preempted")
        );
        let message = &c::find(&status.conditions, c::PROVISIONED).unwrap().message;
        // "because" is the message of the failure, which must not be appended again in each pass.
        assert_eq!(message.matches("because").count(), 1, "{message}");
        assert_eq!(status.instance_failures.len(), 1);
        proxy.status = Some(status);
    }
}

#[test]
fn an_instance_keeps_its_endpoint_while_it_may_be_outdated() {
    let pass = |proxy: &Proxy, request: Option<InstanceRequest>| {
        let mut seen = seen_healthy();
        seen.instance.as_mut().unwrap().port = None;
        seen.request = request;
        status_after(proxy, &seen, Action::PublishEndpoint)
    };
    let mut proxy = ready_proxy();
    set_created_with(&mut proxy, &request("c", 3128));
    for _ in 0..2 {
        proxy.status = Some(pass(&proxy, Some(request("c", 3128))));
    }
    let before = proxy.status.clone().unwrap();
    assert_eq!(before.endpoint.as_ref().unwrap().port, 3128);
    proxy.spec.port = 8888;
    proxy.spec.scheme = Some(Scheme::Socks5);
    // Without a request, something could not be read.
    for request in [Some(request("c", 8888)), None] {
        let waiting = pass(&proxy, request);
        assert_eq!(waiting.endpoint, before.endpoint);
        assert_eq!(waiting.phase, before.phase);
    }
}

#[test]
fn an_instance_keeps_its_credentials_while_it_may_be_outdated() {
    let mut proxy = ready_proxy();
    proxy.spec.auth = Some(Auth {
        generate: true,
        ..Auth::default()
    });
    set_created_with(&mut proxy, &request("old", 3128));
    let seen = |version: Option<&str>, cloud_init: Option<&str>| {
        let mut seen = seen_healthy();
        seen.auth = version.map_or(ProxyAuth::NoCredentials, |version| {
            ProxyAuth::Credentials(secret_credentials(version))
        });
        seen.request = cloud_init.map(|cloud_init| request(cloud_init, 3128));
        seen
    };
    // Reads this version of the Secret and this cloud-init, and returns the version in the status.
    let mut shown = |version, cloud_init| {
        let seen = seen(version, cloud_init);
        proxy.status = Some(status_after(&proxy, &seen, Action::PublishEndpoint));
        let secret = proxy.status.as_ref().unwrap().credentials_secret.clone();
        secret.map(|secret| secret.resource_version)
    };
    assert_eq!(shown(Some("1"), Some("old")).as_deref(), Some("1"));
    assert_eq!(shown(Some("2"), Some("new")).as_deref(), Some("1"));
    assert_eq!(shown(Some("2"), None).as_deref(), Some("1"), "unknown");
    assert_eq!(shown(None, Some("old")).as_deref(), Some("1"), "not read");
    assert_eq!(shown(Some("2"), Some("old")).as_deref(), Some("2"));
    proxy.spec.auth = None;
    let seen = seen(None, Some("old"));
    let status = status_after(&proxy, &seen, Action::PublishEndpoint);
    assert_eq!(status.credentials_secret, None);
}
