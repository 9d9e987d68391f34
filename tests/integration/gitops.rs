//! Tests how GitOps tools judge our objects. The verdicts `InProgress`, `Current` and `Failed` come from the library kstatus, with
//! which Flux and Helm wait.

use std::io::{Seek, Write};
use std::path::Path;
use std::pin::pin;
use std::process::Command;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use futures::StreamExt;
use kube::runtime::watcher::watch_object;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::installed::Software;
use crate::support::{
    Environment, TIMEOUT, cluster_with_lease_apiserver, kubectl, pool_spec, repository, wait_for,
};

/// Argo CD can track the objects of an application by this label.
const INSTANCE: &str = "app.kubernetes.io/instance";

/// An application in a namespace of its own.
struct Application {
    env: Environment,
    folder: tempfile::TempDir,
}

impl Application {
    async fn new(namespace: &'static str) -> Self {
        let mut env = Environment::on(cluster_with_lease_apiserver().await, namespace).await;
        env.set_flag("--controllers", "proxies,autoscalers");
        let folder = tempfile::tempdir().unwrap();
        build_kstatus(&folder.path().join("kstatus"));
        Self { env, folder }
    }

    fn kubectl(&self, args: &[&str]) -> String {
        let namespace = ["-n", self.env.namespace];
        kubectl(self.env.cluster, &[&namespace, args].concat())
    }

    /// Applies an object on the client, as Argo CD does by default.
    fn apply(&self, kind: &str, name: &str, spec: &Value) {
        let group = match kind {
            "AutoScaler" | "MetricProfile" => "autoscale",
            "ProxyLease" | "ProxyCooldown" => "leases.crawl",
            _ => "crawl",
        };
        let manifest = json!({
            "apiVersion": format!("{group}.example.com/v1alpha1"), "kind": kind,
            "metadata": {"name": name, "labels": {INSTANCE: "fleet"}}, "spec": spec,
        });
        let file = self.folder.path().join("manifest.json");
        std::fs::write(&file, manifest.to_string()).unwrap();
        self.kubectl(&["apply", "-f", file.to_str().unwrap()]);
    }

    fn get(&self, object: &str) -> Value {
        serde_json::from_str(&self.kubectl(&["get", object, "-o", "json"])).unwrap()
    }

    /// Returns the verdict of kstatus for an object.
    fn judge(&self, object: &Value) -> String {
        let mut input = tempfile::tempfile().unwrap();
        writeln!(input, "{object}").unwrap();
        input.rewind().unwrap();
        let program = self.folder.path().join("kstatus");
        let output = Command::new(program).stdin(input).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    async fn wait_for_verdict(&self, object: &str, verdict: &str) {
        wait_for(&format!("{object} to be {verdict}"), async || {
            (self.judge(&self.get(object)) == verdict).then_some(())
        })
        .await;
    }
}

fn build_kstatus(program: &Path) {
    let output = Software::Go
        .command()
        .args(["build", "-trimpath", "-o"])
        .arg(program)
        .arg("./kstatus")
        .current_dir(repository().join("crates/aggregated-api/tests/clients/go"))
        .envs([
            ("GOWORK", "off"),
            ("GOFLAGS", "-mod=readonly"),
            ("CGO_ENABLED", "0"),
        ])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Removes the fields that a manifest does not have. Argo CD does that before it compares a custom resource with its manifest.
fn without_defaults(live: &Value, manifest: &Value) -> Value {
    match (live, manifest) {
        (Value::Object(live), Value::Object(manifest)) => live
            .iter()
            .filter_map(|(key, value)| Some((key, without_defaults(value, manifest.get(key)?))))
            .collect(),
        (Value::Array(live), Value::Array(manifest)) if live.len() == manifest.len() => live
            .iter()
            .zip(manifest)
            .map(|(value, written)| without_defaults(value, written))
            .collect(),
        _ => live.clone(),
    }
}

/// Each kind is applied while no operator runs, and must have the verdict in its row: only kinds that need no operator are
/// `Current` at once. With an operator all become `Current`, and keep the spec of their manifest.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: go"]
async fn no_kind_is_current_before_it_works_and_argo_cd_has_nothing_to_prune() {
    let app = Application::new("gitops-kinds").await;
    let mut proxy = json!(pool_spec(1).template.spec);
    proxy["maxLeases"] = json!(1);
    let mut scaler = json!({
        "targetRef": {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu"},
        "minReplicas": 1, "maxReplicas": 1,
        "metrics": [{"name": "leases", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "targetPerReplica": 1}],
    });
    let profile = json!({"source": "main", "kind": "Total", "unit": "requests/s", "query": "up"});
    let cooldown = json!({"exitIP": "2001:DB8::7", "target": "shop.example.com", "until": "2050-01-01T00:00:00Z"});
    let lease = json!({"selector": {"matchLabels": {INSTANCE: "fleet"}}, "ttlSeconds": 3600, "waitSeconds": 3600});
    let manifests = [
        ("Proxy", "single", proxy.clone(), "InProgress"),
        ("ProxyPool", "eu", json!(pool_spec(1)), "InProgress"),
        ("AutoScaler", "eu", scaler.clone(), "InProgress"),
        ("ProxyLease", "first", lease.clone(), "InProgress"),
        ("MetricProfile", "gitops", profile, "Current"),
        ("ProxyCooldown", "shop", cooldown, "Current"),
    ];
    for (kind, name, spec, verdict) in &manifests {
        app.apply(kind, name, spec);
        let object = app.get(&format!("{kind}/{name}"));
        assert_eq!(app.judge(&object), *verdict, "{object}");
    }

    let _operator = app.env.operator();
    for (kind, name, spec, _) in &manifests {
        let object = format!("{kind}/{name}");
        app.wait_for_verdict(&object, "Current").await;
        assert_eq!(without_defaults(&app.get(&object)["spec"], spec), *spec);
    }
    assert_eq!(app.judge(&app.get("scalebindings")["items"][0]), "Current");

    // Argo CD takes each object that has its label and no owner for a part of the application.
    let kinds =
        "proxies,proxypools,autoscalers,scalebindings,proxyleases,proxycooldowns,proxyendpoints";
    let objects = app.get(kinds);
    let tracked = objects["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|object| {
            let metadata = &object["metadata"];
            metadata["labels"][INSTANCE] == "fleet" && metadata["ownerReferences"].is_null()
        });
    let tracked: Vec<_> = tracked.map(|object| &object["kind"]).collect();
    let applied = [
        "Proxy",
        "ProxyPool",
        "AutoScaler",
        "ProxyLease",
        "ProxyCooldown",
    ];
    assert_eq!(tracked, applied);

    // Three objects that cannot work are `Failed`: a lease that gives up because `first` has the only matching slot, an
    // AutoScaler with an unknown time zone, and a Proxy with an unknown provider.
    let mut impatient = lease;
    impatient["waitSeconds"] = json!(1);
    app.apply("ProxyLease", "second", &impatient);
    app.wait_for_verdict("proxylease/second", "Failed").await;
    scaler["floors"] = json!([{"schedule": "0 8 * * *", "timeZone": "Mars/Olympus", "durationSeconds": 3600, "minReplicas": 1}]);
    app.apply("AutoScaler", "eu", &scaler);
    app.wait_for_verdict("autoscaler/eu", "Failed").await;
    proxy["provider"] = json!("nowhere");
    app.apply("Proxy", "lost", &proxy);
    app.wait_for_verdict("proxy/lost", "Failed").await;
}

#[tokio::test(flavor = "multi_thread")]
#[expect(
    clippy::disallowed_methods,
    reason = "a test should fail if its object is unreadable"
)]
#[ignore = "group: conformance; needs: go"]
async fn a_pool_is_in_progress_during_a_rollout_and_failed_when_that_halts() {
    let app = Application::new("gitops-rollout").await;
    let _operator = app.env.operator();
    let mut spec = pool_spec(2);
    app.apply("ProxyPool", "eu", &json!(spec));
    let mut states = pin!(watch_object(app.env.pools(), "eu"));
    let mut next_state = async || -> ProxyPool {
        let state = timeout(TIMEOUT, states.next()).await.unwrap();
        state.unwrap().unwrap().unwrap()
    };
    loop {
        let status = next_state().await.status;
        if status.is_some_and(|status| c::is_true(&status.conditions, c::READY)) {
            break;
        }
    }

    // Another machine type starts a rollout, as generation 2. Each state of the pool must be `InProgress` until all members
    // are replaced, although the pool stays Ready.
    spec.template
        .spec
        .placement
        .get_or_insert_default()
        .machine_type = Some("large".into());
    app.apply("ProxyPool", "eu", &json!(spec));
    let mut was_ready_meanwhile = false;
    loop {
        let pool = next_state().await;
        if pool.metadata.generation != Some(2) {
            continue;
        }
        let status = pool.status.as_ref().unwrap();
        let verdict = app.judge(&json!(pool));
        if verdict == "Current" {
            assert_eq!(status.observed_generation, Some(2));
            assert_eq!(status.replicas, 2);
            assert_eq!(status.updated_replicas, 2);
            assert_eq!(status.ready_replicas, 2);
            break;
        }
        assert_eq!(verdict, "InProgress", "{status:?}");
        was_ready_meanwhile |=
            status.observed_generation == Some(2) && c::is_true(&status.conditions, c::READY);
    }
    assert!(was_ready_meanwhile, "Ready does not depend on a rollout");

    // A rollout to an unknown provider halts, and the old spec repairs it.
    let mut broken = spec.clone();
    broken.template.spec.provider = Some("nowhere".into());
    app.apply("ProxyPool", "eu", &json!(broken));
    app.wait_for_verdict("proxypool/eu", "Failed").await;
    app.apply("ProxyPool", "eu", &json!(spec));
    app.wait_for_verdict("proxypool/eu", "Current").await;
}
