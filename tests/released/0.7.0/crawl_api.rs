//! Builds a pool with logins, machine types and paid time, signs logins, and reads the new parts of a status.

use crawl_api::autoscale::auto_scaler::AutoScalerSpec;
use crawl_api::autoscale::preset::ScalingPreset;
use crawl_api::conditions::{LOGINS_OUTDATED, OPEN, PAID_TIME_USED, PASSWORDS_ROTATED, REQUESTS_VALID};
use crawl_api::logins::{Bindings, LIST_URL, LoginKind, SigningKey};
use crawl_api::pool::{PoolPlacement, ProxyPoolSpec, ProxyPoolStatus};
use crawl_api::proxy::{Auth, Proxy, WholeHours};
use crawl_api::proxy_secret::ProxySecret;
use serde_json::{from_value, json, to_value};

const KEY: &str = "0123456789abcdef0123456789abcdef";

#[test]
fn builds_a_pool_with_logins_machine_types_and_paid_time() {
    let mut spec: ProxyPoolSpec = from_value(json!({"template": {"spec": {"provider": "hetzner"}}})).unwrap();
    assert!(!spec.use_paid_time && !Auth::default().per_lease);
    spec.use_paid_time = true;
    spec.placements = vec![PoolPlacement { machine_type: Some("cpx12".to_owned()), ..PoolPlacement::default() }];
    spec.template.spec.auth = Some(Auth { generate: true, per_lease: true, ..Auth::default() });

    let spec = to_value(spec).unwrap();
    assert_eq!(spec["usePaidTime"], true);
    assert_eq!(spec["placements"][0]["machineType"], "cpx12");
    assert_eq!(spec["template"]["spec"]["auth"]["perLease"], true);
}

#[test]
fn gives_an_autoscaler_the_preset() {
    let mut spec: AutoScalerSpec = from_value(json!({"targetRef": {"name": "shop"}, "minReplicas": 2, "maxReplicas": 20, "metrics": []})).unwrap();
    spec.preset = Some(ScalingPreset::new(120));
    assert_eq!(to_value(spec).unwrap()["preset"], json!({"readyAfterSeconds": 120}));
}

/// The digits are those that Python's module hmac computes by docs/reference/logins.md.
#[test]
fn signs_logins_as_the_machines_do() {
    let secret = from_value(json!({"metadata": {"name": "key"}, "data": {"leaseKey": "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="}})).unwrap();
    let secret = ProxySecret::read(&secret, LoginKind::PerLease, None).unwrap();
    let key = secret.key().unwrap();
    assert_eq!(Some(key), SigningKey::new(KEY).as_ref());
    assert!(secret.password().is_none() && SigningKey::new("short").is_none());

    let login = key.binding_login("uid-1", 7);
    assert_eq!([login.username.as_str(), login.password.as_str()], ["7.uid-1.3daddcc204c1", "437b56fd7a954e20cd99a87c5c925420"]);
    let login = key.probe_login("uid-1", "logins.invalid");
    assert_eq!([login.username.as_str(), login.password.as_str()], ["probe.uid-1.d113a4d56513", "e96802c4af38c1fdb9979d3fae1e5216"]);
    assert_eq!(key.confirmed_serial("5 930f63afbf4d61c5c59c155d78d670c5f09591463576736b44f64814e5ab341c"), Some(5));
    assert_eq!(LIST_URL, "http://logins.invalid/list");

    let bindings: Bindings = from_value(json!({"lastToken": 9, "liveTokens": [7]})).unwrap();
    assert_eq!([7, 8, 9, 10].map(|token| bindings.admits(token)), [true, false, false, true]);
}

#[test]
fn reads_the_login_the_type_and_the_paid_hour_of_a_machine() {
    let billing = json!({"since": "2027-01-01T00:10:00Z", "wholeHours": "Every"});
    let proxy: Proxy = from_value(json!({
        "metadata": {"name": "vms-a"},
        "spec": {"provider": "hetzner"},
        "status": {"login": "PerLease", "machineType": "cx23", "billing": billing},
    }))
    .unwrap();
    assert_eq!(proxy.present_login_kind(), LoginKind::PerLease);
    let status = proxy.status.unwrap();
    assert_eq!(status.machine_type.as_deref(), Some("cx23"));
    let billing = status.billing.unwrap();
    assert_eq!(billing.whole_hours, WholeHours::Every);
    let paid_until = billing.paid_until("2027-01-01T01:30:00Z".parse().unwrap()).unwrap();
    assert_eq!(paid_until.to_string(), "2027-01-01T02:10:00Z");
    assert_eq!([OPEN, LOGINS_OUTDATED], ["Open", "LoginsOutdated"]);
}

#[test]
fn reads_the_progress_of_a_replace_request() {
    let status: ProxyPoolStatus = from_value(json!({"replaceRequests": [{"token": "renewal", "selected": 3, "remaining": 1}]})).unwrap();
    let progress = &status.replace_requests[0];
    assert_eq!((progress.token.as_str(), progress.selected, progress.remaining), ("renewal", 3, 1));
    assert_eq!([REQUESTS_VALID, PAID_TIME_USED, PASSWORDS_ROTATED], ["RequestsValid", "PaidTimeUsed", "PasswordsRotated"]);
}
