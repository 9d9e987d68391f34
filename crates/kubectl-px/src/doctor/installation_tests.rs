//! Tests of the doctor's checks of the APIService and of the operator's leader.

use serde_json::json;

use super::*;

#[test]
fn an_unavailable_api_service_shows_the_reason_of_kube_apiserver() {
    let service = |status: &str| -> APIService {
        serde_json::from_value(json!({
            "metadata": {"name": names::LEASES_API_SERVICE},
            "status": {"conditions": [{"type": "Available", "status": status,
                "reason": "FailedDiscoveryCheck", "message": "no route to host"}]}}))
        .expect("an APIService")
    };
    assert_eq!(check_api_service(Some(&service("True"))).level, Level::Ok);
    let failing = check_api_service(Some(&service("False")));
    assert_eq!(failing.level, Level::Fail);
    assert!(
        failing
            .message
            .contains("FailedDiscoveryCheck: no route to host")
    );
    assert!(
        failing
            .remedy
            .is_some_and(|remedy| remedy.advice.contains("firewall"))
    );
    assert_eq!(check_api_service(None).level, Level::Fail);
}

#[test]
fn a_leader_that_does_not_renew_its_lease_is_a_failure() {
    let lease: Lease = serde_json::from_value(json!({"spec": {"holderIdentity": "a",
        "renewTime": "2030-01-01T00:00:00.000000Z"}}))
    .expect("a Lease");
    let level_at =
        |text: &str| check_leader(Some(&lease), "x", text.parse().expect("a time")).level;
    assert_eq!(level_at("2030-01-01T00:00:30Z"), Level::Ok);
    assert_eq!(level_at("2030-01-01T00:05:00Z"), Level::Fail);
    assert_eq!(
        check_leader(None, "x", Timestamp::UNIX_EPOCH).level,
        Level::Warn
    );
}

#[test]
fn the_port_is_forwarded_to_the_pod_of_the_leader() {
    let config = runtime_kit::leader::LeaderConfig::new("x", "proxy-operator", "operator-7d9-abc");
    assert_eq!(pod_of(&config.identity), "operator-7d9-abc");
    assert_eq!(pod_of("operator-0"), "operator-0");
}
