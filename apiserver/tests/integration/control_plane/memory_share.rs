//! Measures the most memory that one namespace can add to the server within the default quotas.
//!
//! Run it with `--release` and `--nocapture` for the figures of an optimised server.

use bench_support::{machine, process};
use futures::StreamExt;
use kube::Client;
use serde_json::{Value, json};

use super::TestCluster;

const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers";
/// The most memory that a namespace may add, in MiB.
const LIMIT_MIB: f64 = 128.0;
const CONCURRENT_REQUESTS: usize = 16;

/// Sends the requests of one user through kube-apiserver.
struct User(Client);

impl User {
    /// Returns whether the request has succeeded, and `false` if it has exceeded a quota.
    async fn send(&self, method: &str, path: &str, body: &Value) -> bool {
        let media_type = match method {
            "PATCH" => "application/apply-patch+yaml",
            _ => "application/json",
        };
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{BASE}/{path}"))
            .header("content-type", media_type)
            .body(body.to_string().into_bytes());
        match self.0.request_text(request.unwrap()).await {
            Ok(_) => true,
            Err(kube::Error::Api(status)) if status.code == 403 => {
                let is_quota = ["share of", "exceeded quota", "finalizers keep"]
                    .iter()
                    .any(|text| status.message.contains(text));
                assert!(is_quota, "{status}");
                false
            },
            Err(error) => panic!("{method} {path}: {error}"),
        }
    }

    /// Gets a lease, sends these reports, and deletes it.
    async fn visit(&self, name: &str, spec: Value, reports: &[Value]) {
        let lease = json!({"metadata": {"name": name}, "spec": spec});
        assert!(self.send("POST", "proxyleases", &lease).await);
        for report in reports {
            let path = format!("proxyleases/{name}/report");
            assert!(self.send("POST", &path, &json!({"spec": report})).await);
        }
        let path = format!("proxyleases/{name}");
        assert!(self.send("DELETE", &path, &json!({})).await);
    }

    /// Applies an object with the largest metadata, whose annotations `managedFields` repeat.
    async fn apply_large(&self, kind: &str, name: &str, value: usize, spec: &Value) -> bool {
        let labels: Value = (0..64).map(|n| (n.to_string(), "")).collect();
        let annotations: Value = (0..200)
            .map(|n| (format!("{n:063}"), value.to_string()))
            .collect();
        let object = json!({
            "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": kind, "spec": spec,
            "metadata": {"name": name, "labels": labels, "annotations": annotations},
        });
        let path = format!("{}s/{name}?fieldManager=test", kind.to_lowercase());
        self.send("PATCH", &path, &object).await
    }

    async fn list(&self, accept: &str) {
        let request = http::Request::get(format!("{BASE}/proxyleases")).header("accept", accept);
        let request = request.body(Vec::new()).unwrap();
        self.0.request_text(request).await.unwrap();
    }
}

async fn repeat(count: usize, work: impl AsyncFn(usize)) {
    futures::stream::iter(0..count)
        .for_each_concurrent(CONCURRENT_REQUESTS, |number| work(number))
        .await;
}

/// Leaves 5,000 sites that have refused a lease, some with 16 hosts, and a session for each.
async fn learn_sites(crawler: &User) {
    repeat(5000, async |number| {
        let name = format!("site-{number}");
        let domain = format!("{name}.example");
        let refusal = |host: usize| {
            let host = json!({"name": format!("{host:060}.{domain}"), "successes": 10, "milliseconds": 1000, "refused": true});
            json!({"result": "RateLimited", "pace": {"successes": 10, "milliseconds": 1000, "hosts": [host]}})
        };
        let hosts = if number % 20 == 0 { 16 } else { 1 };
        let reports: Vec<_> = (0..hosts).map(refusal).collect();
        let spec = json!({"target": domain, "keepsPace": true, "session": name});
        crawler.visit(&name, spec, &reports).await;
    })
    .await;
}

/// Leaves 10,000 sessions, each with a selector of its own that nearly fills 2 KiB.
async fn leave_sessions(crawler: &User) {
    let values: Vec<_> = (0..300).map(|n| n.to_string()).collect();
    repeat(10_000, async |number| {
        let name = format!("session-{number}");
        let expression = json!({"key": name, "operator": "NotIn", "values": values});
        let spec = json!({
            "selector": {"matchExpressions": [expression]}, "target": format!("{name}.example"),
            "session": name, "sessionTTLSeconds": 2_592_000,
        });
        crawler.visit(&name, spec, &[]).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn one_namespace_adds_at_most_128_mib() {
    let cluster = TestCluster::start().await;
    for number in 0..4 {
        let name = format!("p{number}");
        cluster.proxy(&name, 1000, &format!("203.0.113.{number}"), &json!({}));
        cluster.accepting(&name).await;
    }
    let kubeconfig = cluster.crawler().await;
    let crawler = User(devcluster::client_for(&kubeconfig).await.unwrap());
    let admin = User(cluster.control_plane.client().await.unwrap());
    crawler.visit("first", json!({}), &[]).await;
    let pid = cluster.server.as_ref().unwrap().pid();
    process::forget_peak(pid).unwrap();
    let idle = machine::resident_mib(pid).unwrap();
    let added_peak = |after: &str| {
        let peak = process::peak_mib(pid).unwrap() - idle;
        let now = machine::resident_mib(pid).unwrap() - idle;
        println!("after {after}: {now:.0} MiB more than idle, and {peak:.0} MiB at the peak");
        peak
    };

    learn_sites(&crawler).await;
    added_peak("5,000 sites");
    leave_sessions(&crawler).await;
    added_peak("10,000 sessions with large selectors");
    let waiting = |seconds: u32| json!({"selector": {"no": "such"}, "waitSeconds": seconds});
    repeat(1500, async |number| {
        let name = format!("ended-{number}");
        admin.apply_large("ProxyLease", &name, 0, &waiting(1)).await;
    })
    .await;
    added_peak("1,500 large leases that end");
    let ceiling = json!({"maxRequestsPerSecond": 1});
    repeat(600, async |number| {
        let name = format!("large-{}.example", number % 50);
        admin
            .apply_large("ProxySite", &name, number, &ceiling)
            .await;
    })
    .await;
    added_peak("600 changes of large sites");
    repeat(1500, async |number| {
        let name = format!("waiting-{}", number % 1000);
        let spec = waiting(3600);
        admin
            .apply_large("ProxyLease", &name, number / 1000, &spec)
            .await;
    })
    .await;
    added_peak("large leases up to the refusal, and changes of them");
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    tokio::join!(crawler.list(table), crawler.list(table));
    let peak = added_peak("two lists at once");
    assert!(peak <= LIMIT_MIB, "{peak:.0} MiB");
}
