//! Tests kubectl and Kubernetes' controllers with the resources that the server computes for each
//! request, such as `leasedemands`. These cannot be watched. It also tests the field selectors of
//! `proxyendpoints`, for which `pxe` is short.

use serde_json::json;

use super::TestCluster;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn kubectl_and_controllers_work_with_resources_that_are_computed() {
    let cluster = TestCluster::shared().await;
    let crawler = cluster.crawler().await;
    cluster.apply(&json!({
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
        "metadata": {"name": "eu", "namespace": cluster.namespace},
        "spec": {"replicas": 0, "template": {"spec": {
            "mode": "External", "endpoint": {"host": "203.0.113.1", "port": 3128},
        }}},
    }));
    let wanted = cluster.lease_file("shop", &json!({"poolRef": {"name": "eu"}}));
    let create = ["create", "-f", wanted.to_str().unwrap()];
    // The pool is empty, so the lease is denied. That denial then appears in the pool's demand.
    let denied = cluster.until("the server to know the pool", || {
        let output = cluster.control_plane.kubectl_as(&crawler, &create).unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        stderr.contains("NoProxyAvailable").then_some(stderr)
    });
    denied.await;

    let demands = ["-n", &cluster.namespace, "get", "leasedemands"];
    let table = cluster.kubectl_as(&crawler, &demands);
    let lines: Vec<_> = table.lines().map(str::split_whitespace).collect();
    let cells: Vec<Vec<_>> = lines.into_iter().map(Iterator::collect).collect();
    let header = [
        "NAME",
        "ACTIVE",
        "WAITING",
        "DENIED",
        "COOLDOWN",
        "LARGEST-TARGET",
        "LEASABLE",
        "CAPACITY",
    ];
    assert_eq!(
        cells,
        [header, ["eu", "0", "0", "1", "0", "0", "0", "0"]],
        "{table}"
    );
    let admin = cluster.control_plane.kubeconfig_path();
    let refused = cluster.kubectl_fails(admin, &[&demands[..], &["--watch"]].concat());
    assert!(refused.contains("MethodNotAllowed"), "{refused}");

    cluster.proxy("healthy", 2, "203.0.113.2", &json!({}));
    cluster.proxy("ill", 2, "203.0.113.3", &json!({}));
    cluster.set_health("ill", "203.0.113.3", false);
    let selected = |selector: &str| {
        let selector = format!("--field-selector={selector}");
        let get = [
            "-n",
            &cluster.namespace,
            "get",
            "pxe",
            "-o",
            "name",
            &selector,
        ];
        cluster.kubectl_as(&crawler, &get)
    };
    let name = |name: &str| format!("proxyendpoint.leases.crawl.example.com/{name}\n");
    cluster
        .until("the endpoints", || {
            let healthy = selected("status.healthy=true") == name("healthy");
            (healthy && selected("status.accepting=false") == name("ill")).then_some(())
        })
        .await;

    // The namespace controller deletes what it finds by discovery.
    cluster.kubectl(&["delete", "namespace", &cluster.namespace, "--timeout=60s"]);
    let manager = cluster.control_plane.process("kube-controller-manager");
    let log = manager.unwrap().log();
    for computed in ["leasedemands", "leasereviews", "proxymetrics"] {
        assert!(!log.contains(computed), "{log}");
    }
}
