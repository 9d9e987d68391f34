//! Tests the life of leases that kubectl and pods create on a real control plane.
//!
//! `pxl` is short for `proxyleases`, and `pxe` for `proxyendpoints`. A `ProxyEndpoint` is the
//! server's view of one proxy. A lease's `lastToken` is a number that rises with each grant of its
//! proxy.

use super::TestCluster;
use crate::lease;
use serde_json::{Value, json};

/// Checks that kubectl finds the resources in discovery, and their fields in the OpenAPI document.
async fn check_discovery(cluster: &TestCluster) {
    let resources = cluster.kubectl(&[
        "api-resources",
        "--api-group",
        crawl_api::lease::LEASE_GROUP,
    ]);
    assert!(
        resources.contains("pxl") && resources.contains("pxe"),
        "{resources}"
    );
    // kube-apiserver fetches the document of an aggregated API in the background.
    cluster
        .until("kubectl explain to know the lease", || {
            let explained = cluster.try_kubectl(&["explain", "proxyleases.spec"]);
            String::from_utf8_lossy(&explained.stdout)
                .contains("ttlSeconds")
                .then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_created_shown_watched_renewed_and_deleted_with_kubectl() {
    let cluster = TestCluster::start().await;
    let crawler = cluster.crawler().await;
    cluster.proxy("a", 1, "203.0.113.1", &json!({"geo": "eu"}));
    cluster.accepting("a").await;

    check_discovery(&cluster).await;

    // Create, as a user who can only lease.
    let file = cluster.lease_file(
        "shop-0",
        &json!({"target": "https://www.shop.example.co.uk/x"}),
    );
    let file = file.to_str().unwrap();
    let printed = cluster.kubectl_as(&crawler, &["create", "-f", file]);
    assert_eq!(
        printed,
        "proxylease.leases.crawl.example.com/shop-0 created\n"
    );
    let stored = cluster.lease("shop-0").unwrap();
    assert_eq!(stored["status"]["target"], "example.co.uk");
    assert_eq!(stored["spec"]["ttlSeconds"], 300);
    assert_eq!(stored["status"]["phase"], "Bound");
    assert_eq!(stored["status"]["proxyURL"], "http://203.0.113.1:3128");
    assert_eq!(stored["status"]["exitIP"], "203.0.113.1");
    assert_eq!(stored["status"]["lastToken"], 1);
    assert_eq!(
        stored["status"]["holder"]["username"],
        "system:serviceaccount:crawlers:crawler"
    );
    cluster.kubectl(&[
        "-n",
        "crawlers",
        "wait",
        "--for=condition=Bound",
        "pxl/shop-0",
        "--timeout=10s",
    ]);
    let table = cluster.kubectl_as(&crawler, &["get", "pxl"]);
    assert!(table.contains("http://203.0.113.1:3128"), "{table}");

    // The same name gives the same lease, but only with the same spec.
    cluster.kubectl_as(&crawler, &["create", "-f", file]);
    assert_eq!(
        cluster.lease("shop-0").unwrap()["metadata"]["uid"],
        stored["metadata"]["uid"]
    );
    let other = cluster.lease_file("shop-0", &json!({"target": "other.example.com"}));
    let refused = cluster.kubectl_fails(&crawler, &["create", "-f", other.to_str().unwrap()]);
    assert!(refused.contains("AlreadyExists"), "{refused}");

    // No slot is free.
    let second = cluster.lease_file("shop-1", &json!({}));
    let denied = cluster.kubectl_fails(&crawler, &["create", "-f", second.to_str().unwrap()]);
    assert!(
        denied.contains("NoProxyAvailable") && denied.contains("1 AtCapacity"),
        "{denied}"
    );

    // A renewal gives the lease its full 300 seconds again.
    let renewal =
        json!({"apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "LeaseRenewal"});
    let renewal = cluster.file(&renewal);
    let path =
        "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases/shop-0/renew";
    let renewed = cluster.kubectl_as(
        &crawler,
        &["create", "--raw", path, "-f", renewal.to_str().unwrap()],
    );
    let renewed: Value = serde_json::from_str(&renewed).unwrap();
    assert_eq!(renewed["kind"], "LeaseRenewal");
    assert!(
        renewed["status"]["remainingSeconds"].as_i64().unwrap() >= 299,
        "{renewed}"
    );
    assert!(cluster.lease("shop-0").unwrap()["status"]["renewedAt"].is_string());

    // The spec is immutable, metadata can be changed.
    let refused = cluster.kubectl_fails(
        cluster.control_plane.kubeconfig_path(),
        &[
            "-n",
            "crawlers",
            "patch",
            "pxl",
            "shop-0",
            "--type=merge",
            "-p",
            r#"{"spec":{"ttlSeconds":60}}"#,
        ],
    );
    assert!(
        refused.contains("spec.ttlSeconds") && refused.contains("immutable"),
        "{refused}"
    );
    cluster.kubectl(&["-n", "crawlers", "label", "pxl", "shop-0", "job=7"]);

    // A second delete finds nothing.
    cluster.kubectl_as(&crawler, &["delete", "pxl", "shop-0"]);
    let gone = cluster.kubectl_fails(&crawler, &["delete", "pxl", "shop-0"]);
    assert!(gone.contains("NotFound"), "{gone}");

    // The freed slot goes to the lease that was denied before, with the proxy's second token.
    cluster.kubectl_as(&crawler, &["create", "-f", second.to_str().unwrap()]);
    assert_eq!(cluster.lease("shop-1").unwrap()["status"]["lastToken"], 2);
    let metrics = cluster.metrics();
    assert!(
        metrics.contains("lease_apiserver_leases_active 1"),
        "{metrics}"
    );
    assert!(metrics.contains(r#"lease_apiserver_denials_total{reason="AtCapacity"} 1"#));

    // A ServiceAccount without a role may not lease.
    cluster.kubectl(&["-n", "crawlers", "create", "serviceaccount", "stranger"]);
    let stranger = cluster
        .control_plane
        .service_account_kubeconfig("crawlers", "stranger")
        .await
        .unwrap();
    let refused = cluster.kubectl_fails(&stranger, &["create", "-f", file]);
    assert!(refused.contains("Forbidden"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn the_endpoint_shows_when_a_holder_last_reported_a_success() {
    let cluster = TestCluster::start().await;
    // The account `silent` may create leases, but not report on them.
    cluster.kubectl(&[
        "-n",
        "crawlers",
        "create",
        "role",
        "silent",
        "--verb=create",
        "--resource=proxyleases.leases.crawl.example.com",
    ]);
    let crawler = cluster.crawler().await;
    cluster.kubectl(&["-n", "crawlers", "create", "serviceaccount", "silent"]);
    cluster.kubectl(&[
        "-n",
        "crawlers",
        "create",
        "rolebinding",
        "silent",
        "--role=silent",
        "--serviceaccount=crawlers:silent",
    ]);
    let silent = cluster
        .control_plane
        .service_account_kubeconfig("crawlers", "silent")
        .await
        .unwrap();
    cluster.proxy("a", 2, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;

    let base = "/apis/leases.crawl.example.com/v1alpha1";
    let discovery: Value = serde_json::from_str(&cluster.kubectl(&["get", "--raw", base])).unwrap();
    let resources = discovery["resources"].as_array().unwrap();
    let report = resources
        .iter()
        .find(|r| r["name"] == "proxyleases/report")
        .expect("discovery names the subresource");
    assert_eq!(report["kind"], "LeaseReport");
    assert_eq!(report["verbs"], json!(["create"]));

    // The time of the last success, as the proxy's endpoint shows it.
    let reported = || {
        let path = "jsonpath={.status.lastSuccessReportTime}";
        let time = cluster.kubectl(&["-n", "crawlers", "get", "pxe", "a", "-o", path]);
        (!time.is_empty()).then_some(time)
    };
    // The arguments with which kubectl posts `body` to a subresource of a lease.
    let arguments_to_post = |name: &str, subresource: &str, body: &Value| {
        let file = cluster.file(body);
        let path = format!("{base}/namespaces/crawlers/proxyleases/{name}/{subresource}");
        let arguments = ["create", "--raw", &path, "-f", file.to_str().unwrap()];
        arguments.map(ToOwned::to_owned)
    };
    let body_of = |kind: &str, spec: Value| json!({"apiVersion": "leases.crawl.example.com/v1alpha1", "kind": kind, "spec": spec});
    for (name, holder) in [("mine", &crawler), ("theirs", &silent)] {
        let file = cluster.lease_file(name, &json!({}));
        cluster.kubectl_as(holder, &["create", "-f", file.to_str().unwrap()]);
    }

    // A report needs the verb `create` on proxyleases/report.
    let ok = body_of("LeaseReport", json!({"result": "OK"}));
    let arguments = arguments_to_post("theirs", "report", &ok);
    let refused = cluster.kubectl_fails(&silent, &arguments.each_ref().map(String::as_str));
    assert!(
        refused.contains("Forbidden") && refused.contains("proxyleases/report"),
        "{refused}"
    );
    let unknown = body_of("LeaseReport", json!({"result": "Blocked"}));
    let arguments = arguments_to_post("mine", "report", &unknown);
    let refused = cluster.kubectl_fails(&crawler, &arguments.each_ref().map(String::as_str));
    assert!(refused.contains("supported values"), "{refused}");
    // A renewal that counts only errors is no success.
    let failed = body_of("LeaseRenewal", json!({"errors": 2}));
    let arguments = arguments_to_post("mine", "renew", &failed);
    cluster.kubectl_as(&crawler, &arguments.each_ref().map(String::as_str));
    assert_eq!(reported(), None, "nothing went through so far");

    let arguments = arguments_to_post("mine", "report", &ok);
    cluster.kubectl_as(&crawler, &arguments.each_ref().map(String::as_str));
    let time = cluster
        .until("the endpoint to show the report", reported)
        .await;
    assert!(time.parse::<jiff::Timestamp>().is_ok(), "{time}");
    let wide = cluster.kubectl(&["-n", "crawlers", "get", "pxe", "-o", "wide"]);
    assert!(wide.contains("REPORTED"), "{wide}");
    let metrics = cluster.metrics();
    for line in [
        r#"lease_apiserver_reported_requests_total{result="Error",status="none"} 2"#,
        r#"lease_apiserver_reported_requests_total{result="OK",status="none"} 1"#,
    ] {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
    assert!(
        !metrics.contains("mine") && !metrics.contains("theirs"),
        "no series per lease"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_end_with_their_pod_and_their_namespace() {
    let cluster = TestCluster::shared().await;
    cluster.proxy("a", 5, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    for pod in ["worker-0", "worker-1"] {
        cluster.apply(&json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": pod, "namespace": cluster.namespace},
            "spec": {
                "serviceAccountName": "crawler",
                "containers": [{"name": "c", "image": "none"}],
            },
        }));
    }
    let first = cluster
        .control_plane
        .pod_kubeconfig(&cluster.namespace, "worker-0")
        .await
        .unwrap();
    let second = cluster
        .control_plane
        .pod_kubeconfig(&cluster.namespace, "worker-1")
        .await
        .unwrap();

    // A lease is refused if its owner does not exist. No proxy has this uid.
    let mut owned = lease("owned", &json!({}));
    owned["metadata"]["namespace"] = json!(cluster.namespace);
    owned["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "Proxy", "name": "a", "uid": "another",
    }]);
    let file = cluster.file(&owned);
    let refused = cluster.kubectl_fails(&first, &["create", "-f", file.to_str().unwrap()]);
    assert!(refused.contains("not found in namespace"), "{refused}");

    let file = cluster.lease_file("mine", &json!({"ttlSeconds": 7200}));
    cluster.kubectl_as(&first, &["create", "-f", file.to_str().unwrap()]);
    let before_takeover = cluster.lease("mine").unwrap();
    assert_eq!(
        before_takeover["metadata"]["ownerReferences"][0]["kind"],
        "Pod"
    );
    assert_eq!(
        before_takeover["metadata"]["ownerReferences"][0]["name"],
        "worker-0"
    );
    assert_eq!(before_takeover["status"]["holder"]["podName"], "worker-0");

    // Another pod of the same ServiceAccount repeats the create, and so takes the lease over. From
    // then on, only the deletion of that pod ends the lease.
    cluster.kubectl_as(&second, &["create", "-f", file.to_str().unwrap()]);
    let after_takeover = cluster.lease("mine").unwrap();
    assert_eq!(
        after_takeover["metadata"]["uid"],
        before_takeover["metadata"]["uid"]
    );
    assert_eq!(
        after_takeover["metadata"]["ownerReferences"][0]["name"],
        "worker-1"
    );
    assert_eq!(
        after_takeover["metadata"]["ownerReferences"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    assert_eq!(after_takeover["status"]["holder"]["podName"], "worker-1");

    cluster.kubectl(&[
        "-n",
        &cluster.namespace,
        "delete",
        "pod",
        "worker-0",
        "--grace-period=0",
        "--force",
    ]);
    assert!(cluster.lease("mine").is_some());
    cluster.kubectl(&[
        "-n",
        &cluster.namespace,
        "delete",
        "pod",
        "worker-1",
        "--grace-period=0",
        "--force",
    ]);
    cluster
        .until("the lease of a deleted pod to end", || {
            cluster.lease("mine").is_none().then_some(())
        })
        .await;

    // The crawler's token is not bound to a pod, so it may not ask for a ttl of two hours. The error
    // names the 86400 seconds that a pod could have.
    let crawler = cluster.crawler().await;
    let refused = cluster.kubectl_fails(&crawler, &["create", "-f", file.to_str().unwrap()]);
    assert!(
        refused.contains("spec.ttlSeconds") && refused.contains("86400"),
        "{refused}"
    );

    // A namespace with leases and proxies can be deleted.
    let plain = cluster.lease_file("plain", &json!({}));
    cluster.kubectl_as(&crawler, &["create", "-f", plain.to_str().unwrap()]);
    cluster.kubectl(&["delete", "namespace", &cluster.namespace, "--timeout=60s"]);
    let left = cluster.kubectl(&["-n", &cluster.namespace, "get", "pxl,pxe", "-o", "name"]);
    assert_eq!(left, "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn leases_survive_kill_9_and_a_repeated_create_takes_one_slot() {
    let mut cluster = TestCluster::start().await;
    let crawler = cluster.crawler().await;
    cluster.proxy("a", 2, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    let file = cluster.lease_file("kept", &json!({}));
    let file = file.to_str().unwrap();
    cluster.kubectl_as(&crawler, &["create", "-f", file]);
    let mut before = cluster.lease("kept").unwrap();

    cluster.kill();
    cluster.serve();
    cluster.available().await;

    // Only `expiresAt` changes, because the lease gets its full ttl again.
    let mut after = cluster.lease("kept").unwrap();
    let end = |lease: &Value| lease["status"]["expiresAt"].as_str().unwrap().to_owned();
    assert!(end(&after) >= end(&before), "{after}");
    for lease in [&mut before, &mut after] {
        lease["status"]["expiresAt"] = json!(null);
        lease["metadata"]["resourceVersion"] = json!(null);
        lease["metadata"]["managedFields"] = json!(null);
    }
    assert_eq!(after, before);
    cluster.kubectl_as(&crawler, &["create", "-f", file]);
    // The repeated create has taken no second slot, so exactly one more lease fits.
    let active = [
        "-n",
        "crawlers",
        "get",
        "pxe",
        "a",
        "-o",
        "jsonpath={.status.active}",
    ];
    cluster
        .until("the endpoint to count one lease", || {
            (cluster.kubectl(&active) == "1").then_some(())
        })
        .await;
    let second = cluster.lease_file("second", &json!({}));
    cluster.kubectl_as(&crawler, &["create", "-f", second.to_str().unwrap()]);
    assert_eq!(cluster.lease("second").unwrap()["status"]["lastToken"], 2);
    let third = cluster.lease_file("third", &json!({}));
    let denied = cluster.kubectl_fails(&crawler, &["create", "-f", third.to_str().unwrap()]);
    assert!(denied.contains("1 AtCapacity"), "{denied}");

    // A waiting lease gets the slot that becomes free.
    let waiting = cluster.lease_file("waiting", &json!({"waitSeconds": 60}));
    cluster.kubectl_as(&crawler, &["create", "-f", waiting.to_str().unwrap()]);
    assert_eq!(
        cluster.lease("waiting").unwrap()["status"]["phase"],
        "Pending"
    );
    cluster.kubectl_as(&crawler, &["delete", "pxl", "second"]);
    cluster.kubectl_as(
        &crawler,
        &[
            "wait",
            "--for=condition=Bound",
            "pxl/waiting",
            "--timeout=20s",
        ],
    );
    let waited = "lease_apiserver_lease_wait_seconds_count 1";
    cluster
        .until(waited, || cluster.metrics().contains(waited).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_proxy_stops_accepting_leases_and_its_leases_show_it() {
    let cluster = TestCluster::shared().await;
    let crawler = cluster.crawler().await;
    cluster.proxy("a", 2, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    let file = cluster.lease_file("old", &json!({}));
    cluster.kubectl_as(&crawler, &["create", "-f", file.to_str().unwrap()]);

    let patch = r#"{"spec":{"drain":true,"drainTimeoutSeconds":600}}"#;
    let drained = cluster.kubectl(&[
        "-n",
        &cluster.namespace,
        "patch",
        "proxy",
        "a",
        "--type=merge",
        "-p",
        patch,
        "-o",
        "jsonpath={.metadata.resourceVersion}",
    ]);
    let drained_version: u64 = drained.parse().unwrap();
    let endpoint = cluster
        .until("the endpoint to show the drain", || {
            let endpoint =
                cluster.kubectl(&["-n", &cluster.namespace, "get", "pxe", "a", "-o", "json"]);
            let endpoint: Value = serde_json::from_str(&endpoint).unwrap();
            let status = &endpoint["status"];
            let seen: u64 = status["observedProxyResourceVersion"]
                .as_str()?
                .parse()
                .ok()?;
            let shows_drain = status["accepting"] == false && seen >= drained_version;
            shows_drain.then_some(endpoint)
        })
        .await;
    assert_eq!(endpoint["status"]["active"], 1);
    assert_eq!(endpoint["status"]["reason"], "Draining");
    let new = cluster.lease_file("new", &json!({}));
    let denied = cluster.kubectl_fails(&crawler, &["create", "-f", new.to_str().unwrap()]);
    assert!(denied.contains("1 Draining"), "{denied}");
    cluster.kubectl(&[
        "-n",
        &cluster.namespace,
        "wait",
        "--for=condition=Draining",
        "pxl/old",
        "--timeout=20s",
    ]);

    cluster.kubectl_as(&crawler, &["delete", "pxl", "old"]);
    cluster
        .until("the endpoint to show no lease", || {
            let path = "jsonpath={.status.active} {.status.accepting}";
            let endpoint =
                cluster.kubectl(&["-n", &cluster.namespace, "get", "pxe", "a", "-o", path]);
            (endpoint == "0 false").then_some(())
        })
        .await;

    // When a proxy is deleted, its leases are revoked and its endpoint is deleted.
    cluster.kubectl(&[
        "-n",
        &cluster.namespace,
        "patch",
        "proxy",
        "a",
        "--type=merge",
        "-p",
        r#"{"spec":{"drain":false}}"#,
    ]);
    cluster.accepting("a").await;
    cluster.kubectl_as(&crawler, &["create", "-f", file.to_str().unwrap()]);
    cluster.kubectl(&["-n", &cluster.namespace, "delete", "proxy", "a"]);
    cluster
        .until("the lease to be revoked", || {
            let lease = cluster.lease("old")?;
            (lease["status"]["phase"] == "Revoked").then_some(lease)
        })
        .await;
    cluster
        .until("the endpoint to be deleted", || {
            let output = cluster.try_kubectl(&["-n", &cluster.namespace, "get", "pxe", "a"]);
            (!output.status.success()).then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn without_the_custom_resources_the_server_is_ready_and_refuses_leases_with_the_cause() {
    let mut cluster = TestCluster::without_crds().await;
    cluster.serve();
    cluster.available().await;
    let crawler = cluster.crawler().await;
    let file = cluster.lease_file("early", &json!({}));
    let file = file.to_str().unwrap();
    let denied = cluster.kubectl_fails(&crawler, &["create", "-f", file]);
    assert!(
        denied.contains("NoProxyAvailable") && denied.contains("not installed"),
        "{denied}"
    );

    cluster.install_crds();
    cluster.proxy("a", 1, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    cluster.kubectl_as(&crawler, &["create", "-f", file]);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_the_invalid_field() {
    let cluster = TestCluster::shared().await;
    cluster.proxy("a", 1, "203.0.113.1", &json!({"geo": "eu"}));
    cluster.accepting("a").await;
    let crawler = cluster.crawler().await;
    for (spec, expected) in [
        (json!({"target": "no host"}), "spec.target"),
        (json!({"ttlSeconds": 5}), "spec.ttlSeconds"),
        (json!({"ttlSeconds": 3601}), "spec.ttlSeconds"),
        // No such pool exists, and the crawler may not lease from another namespace.
        (json!({"poolRef": {"name": "eu"}}), "spec.poolRef.name"),
        (
            json!({"poolRef": {"name": "eu", "namespace": "fleet"}}),
            "Forbidden",
        ),
        (json!({"schemes": ["http", "http"]}), "spec.schemes[1]"),
        (json!({"unknown": 1}), "unknown"),
    ] {
        let file = cluster.lease_file("bad", &spec);
        let arguments = ["create", "-f", file.to_str().unwrap(), "--validate=strict"];
        let refused = cluster.kubectl_fails(&crawler, &arguments);
        assert!(refused.contains(expected), "{spec}: {refused}");
    }
    let file = cluster.lease_file("one", &json!({"selector": {"matchLabels": {"geo": "eu"}}}));
    let create = ["create", "-f", file.to_str().unwrap()];
    cluster.kubectl_as(&crawler, &[&create[..], &["--dry-run=server"]].concat());
    assert!(cluster.lease("one").is_none());
    // The dry run took no slot.
    cluster.kubectl_as(&crawler, &create);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_of_another_namespace_must_be_open_or_needs_the_verb_lease() {
    let cluster = TestCluster::shared().await;
    let crawler = cluster.crawler().await;
    let pool = |allowed: Value| {
        json!({
            "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
            "metadata": {"name": "eu", "namespace": "fleet"},
            "spec": {
                "replicas": 0, "allowedNamespaces": allowed,
                "template": {"spec": {"provider": "local"}},
            },
        })
    };
    cluster.apply(&pool(json!({"names": []})));
    let file = cluster.lease_file(
        "far",
        &json!({"poolRef": {"name": "eu", "namespace": "fleet"}}),
    );
    let file = file.to_str().unwrap();
    let refused = cluster.kubectl_fails(&crawler, &["create", "-f", file]);
    assert!(
        refused.contains("Forbidden") && refused.contains("not open"),
        "{refused}"
    );

    // Once the pool allows the test's namespace, the lease fails only because the pool is empty.
    cluster.apply(&pool(
        json!({"selector": {"matchLabels": {"kubernetes.io/metadata.name": cluster.namespace}}}),
    ));
    cluster
        .until("the pool to be open", || {
            let denied = cluster.kubectl_fails(&crawler, &["create", "-f", file]);
            denied.contains("no proxies of pool fleet/eu").then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn the_process_waits_for_the_api_server_and_readiness_says_so() {
    let mut cluster = TestCluster::without_crds().await;
    // This kubeconfig names a port on which no kube-apiserver listens.
    let down = cluster.file(&json!({
        "kind": "Config", "apiVersion": "v1", "current-context": "c",
        "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1"}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "users": [{"name": "u", "user": {"token": "t"}}],
    }));
    cluster.serve_with(&[&format!("--kubeconfig={}", down.to_str().unwrap())]);
    let (ready, text) = cluster
        .until("the admin endpoints", || {
            cluster
                .ready()
                .filter(|(_, text)| text.contains("127.0.0.1:1"))
        })
        .await;
    assert!(!ready, "{text}");
    cluster
        .until("the log to say what is waited for", || {
            cluster
                .log()
                .contains("waiting for the API server")
                .then_some(())
        })
        .await;
    assert!(cluster.is_running(), "no crash loop: {}", cluster.log());
}
