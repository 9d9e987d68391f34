//! Tests of the doctor's check of the APIService.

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
