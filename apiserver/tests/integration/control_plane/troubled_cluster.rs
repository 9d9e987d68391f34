//! Tests lease-apiserver in a cluster with trouble: kube-apiserver does not answer for a while, the server's role lacks
//! a rule, or a pool has a value that the server cannot read.

use std::time::Duration;

use devcluster::Signal;
use jiff::Timestamp;
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};

use super::TestCluster;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_lease_does_not_expire_while_nobody_can_renew_it() {
    let cluster = TestCluster::start().await;
    cluster.proxy("a", 1, "203.0.113.7", &json!({}));
    cluster.accepting("a").await;
    let file = cluster.lease_file("x", &json!({"ttlSeconds": 15}));
    let expires_at = "-o=jsonpath={.status.expiresAt}";
    let first_end = cluster.kubectl(&["create", "-f", file.to_str().unwrap(), expires_at]);
    let first_end: Timestamp = first_end.parse().unwrap();

    // kube-apiserver is frozen until two seconds after the lease should have expired.
    let kube_apiserver = cluster.control_plane.process("kube-apiserver").unwrap();
    kube_apiserver.signal(Signal::SIGSTOP).unwrap();
    let resumed_at = first_end + Duration::from_secs(2);
    let is_over = || (SystemClock::new().now() > resumed_at).then_some(());
    cluster
        .until("the time of the lease to pass", is_over)
        .await;
    kube_apiserver.signal(Signal::SIGCONT).unwrap();

    // The lease must get most of its 15 seconds again, so that its holder has time to renew it.
    let ended = || {
        let status = cluster.lease("x")?["status"].clone();
        (status["phase"] == "Expired").then_some(status)
    };
    let status = cluster.until("the lease to expire after all", ended).await;
    let end: Timestamp = status["expiresAt"].as_str().unwrap().parse().unwrap();
    assert!(end > resumed_at + Duration::from_secs(10), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_pool_with_an_unreadable_template_is_leased_and_a_missing_permission_is_logged_once() {
    let mut cluster = TestCluster::without_crds().await;
    cluster.install_crds();
    let patch = |object: &str, change: Value| {
        cluster.kubectl(&[
            "patch",
            object,
            "--type=json",
            "-p",
            &json!([change]).to_string(),
        ]);
    };
    // The CRD gets a deletion policy that this server does not know, as if a newer release had installed it.
    let template = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/template";
    let policies = format!("{template}/properties/spec/properties/deletionPolicy/enum/-");
    let newer = json!({"op": "add", "path": policies, "value": "Keep"});
    patch("crd/proxypools.crawl.example.com", newer);
    // The role loses mutating admission, which the server can do without.
    let role = cluster.kubectl(&["get", "clusterrole/lease-apiserver-cluster", "-o=json"]);
    let role: Value = serde_json::from_str(&role).unwrap();
    let rule = role["rules"]
        .as_array()
        .unwrap()
        .iter()
        .position(|rule| rule["apiGroups"][0] == "admissionregistration.k8s.io");
    let validating = [
        "validatingadmissionpolicies",
        "validatingadmissionpolicybindings",
        "validatingwebhookconfigurations",
    ];
    let path = format!("/rules/{}/resources", rule.unwrap());
    let narrowing = json!({"op": "replace", "path": path, "value": validating});
    patch("clusterrole/lease-apiserver-cluster", narrowing);
    let pool = cluster.file(&json!({
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
        "metadata": {"name": "eu", "namespace": "fleet"},
        "spec": {
            "template": {"spec": {"provider": "local", "deletionPolicy": "Keep"}},
            "allowedNamespaces": {"names": ["crawlers"]},
        },
    }));
    let create = || cluster.try_kubectl(&["create", "-f", pool.to_str().unwrap()]);
    let is_created = || create().status.success().then_some(());
    cluster.until("the changed schema", is_created).await;
    cluster.serve();
    cluster.available().await;

    // The create succeeds only if the server has read that the pool allows this namespace.
    let spec = json!({"poolRef": {"name": "eu", "namespace": "fleet"}, "waitSeconds": 60});
    let lease = cluster.lease_file("x", &spec);
    let crawler = cluster.crawler().await;
    cluster.kubectl_as(&crawler, &["create", "-f", lease.to_str().unwrap()]);

    let refused = "mutatingwebhookconfigurations.admissionregistration.k8s.io is forbidden";
    let is_logged = || cluster.log().contains(refused).then_some(());
    cluster.until("the warning", is_logged).await;
    let log = cluster.log();
    assert_eq!(
        log.lines().filter(|line| line.contains(refused)).count(),
        1,
        "{log}"
    );
}
