//! Builds a pool with a spread, replace requests and trusted namespaces, and reads flat selectors and the bans of tenants.

use crawl_api::activity::SiteActivity;
use crawl_api::ban_replacement::{ReplaceBanned, TenantBan};
use crawl_api::conditions::{DRIFTED, PLACEMENTS_MET, REASON_OUTSIDE_PLACEMENTS, REASON_ROTATION_DUE, REASON_SECRET_CHANGED, REASON_SPREAD_UNEVEN};
use crawl_api::cooldown::ProxyCooldownStatus;
use crawl_api::lease::{ProxyLeaseSpec, selector};
use crawl_api::names::ANNOTATION_REPLACE_TOKENS;
use crawl_api::pool::{PlacementPolicy, PoolPlacement, ProxyPoolSpec};
use crawl_api::proxy::Proxy;
use crawl_api::proxy_credentials::copy_name;
use crawl_api::replace_request::{MAX_NAMES, MAX_REQUESTS, ReplaceRequest};
use serde_json::{from_value, json, to_value};

fn request(token: &str, zone: Option<&str>) -> ReplaceRequest {
    let mut request = ReplaceRequest::default();
    request.token = token.to_owned();
    request.zone = zone.map(str::to_owned);
    request
}

#[test]
fn builds_a_pool_with_a_spread_and_requests() {
    let mut spec: ProxyPoolSpec = from_value(json!({"template": {"spec": {"provider": "ocean"}}})).unwrap();
    assert_eq!(spec.placement_policy.unwrap_or_default(), PlacementPolicy::Ordered);
    spec.placement_policy = Some(PlacementPolicy::Spread);
    spec.placements = vec![PoolPlacement { zone: Some("fra1".to_owned()), weight: Some(2), ..PoolPlacement::default() }];
    spec.replace_requests = vec![request("renewal", None), request("leave", Some("ams3"))];
    let mut replace_banned = ReplaceBanned::default();
    replace_banned.trusted_namespaces = vec!["shop-team".to_owned()];
    spec.replace_banned = Some(replace_banned);

    let spec = to_value(spec).unwrap();
    assert_eq!(spec["placementPolicy"], "Spread");
    assert_eq!(spec["placements"][0]["weight"], 2);
    assert_eq!(spec["replaceRequests"], json!([{"token": "renewal"}, {"token": "leave", "zone": "ams3"}]));
    assert_eq!(spec["replaceBanned"]["trustedNamespaces"], json!(["shop-team"]));
    assert!(MAX_REQUESTS >= 32 && MAX_NAMES >= 256);
}

#[test]
fn finds_the_members_that_wait_for_a_new_machine() {
    let owner = json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "vms", "uid": "1", "controller": true});
    let drifted = json!({"type": DRIFTED, "status": "True", "reason": REASON_SECRET_CHANGED, "message": "", "lastTransitionTime": "2027-01-01T00:00:00Z"});
    let member: Proxy = from_value(json!({
        "metadata": {"name": "vms-a", "namespace": "fleet", "ownerReferences": [owner], "annotations": {ANNOTATION_REPLACE_TOKENS: "[\"done\"]"}},
        "spec": {"provider": "ocean", "placement": {"zone": "fra1"}},
        "status": {"conditions": [drifted]},
    }))
    .unwrap();
    assert_eq!(member.zone(), Some("fra1"));
    assert_eq!(member.drifted_since().unwrap().to_string(), "2027-01-01T00:00:00Z");
    assert!(request("new", None).applies_to(&member) && request("new", Some("fra1")).applies_to(&member));
    assert!(!request("done", None).applies_to(&member) && !request("new", Some("ams3")).applies_to(&member));
    assert_eq!(copy_name("vms-a"), "vms-a-instance-auth");
    assert_eq!([DRIFTED, REASON_SECRET_CHANGED, REASON_ROTATION_DUE], ["Drifted", "SecretChanged", "RotationDue"]);
    assert_eq!([PLACEMENTS_MET, REASON_OUTSIDE_PLACEMENTS, REASON_SPREAD_UNEVEN], ["PlacementsMet", "OutsidePlacements", "SpreadUneven"]);
}

#[test]
fn reads_a_flat_selector() {
    let mut lease = json!({"spec": {"selector": {"geo": "eu"}}});
    let spec: ProxyLeaseSpec = from_value(lease["spec"].clone()).unwrap();
    assert_eq!(to_value(spec.selector).unwrap(), json!({"matchLabels": {"geo": "eu"}}));
    selector::normalize_manifest(&mut lease);
    assert_eq!(lease["spec"]["selector"], json!({"matchLabels": {"geo": "eu"}}));
}

#[test]
fn reads_the_ban_of_a_tenant() {
    let until = json!("2050-01-01T00:00:00Z");
    let ban = json!({"namespace": "shop-team", "proxyUID": "1", "until": until});
    let status: ProxyCooldownStatus = from_value(json!({"shared": true, "proxyName": "vms-a", "tenantBan": ban})).unwrap();
    assert_eq!(status.tenant_ban, Some(TenantBan::new("shop-team".to_owned(), "1".to_owned(), from_value(until).unwrap())));
    assert_eq!(status.proxy_name.as_deref(), Some("vms-a"));
}

#[test]
fn reads_the_error_pages_of_a_crawl() {
    let activity: SiteActivity = from_value(json!({"site": "shop.example", "errorPagesPerSecond": 2.5, "errorStatuses": ["401"]})).unwrap();
    assert_eq!(activity.error_pages_per_second.0, 2.5);
    assert_eq!(activity.error_statuses, ["401"]);
}
