//! Tests server-side apply of cooldowns and leases with kubectl, client-go and Helm. `pxc` is short for
//! `proxycooldowns`.

use std::path::Path;
use std::process::{Command, Output};

use devcluster::binaries::{Binaries, Binary};
use serde_json::{Value, json};

use super::TestCluster;

/// The exit that the cooldowns name. No other test in the shared cluster uses it, because the limit on the leases
/// of one exit for a site holds across namespaces.
const EXIT: &str = "203.0.113.70";

/// The manifest of a cooldown that ends when `year` begins. The server normalises its target and
/// its time, so the stored object differs from the manifest.
fn cooldown(year: &str) -> Value {
    json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyCooldown",
        "metadata": {"name": "shop", "labels": {"from": "git"}},
        "spec": {"exitIP": EXIT, "target": "www.shop.example", "until": format!("{year}-01-01T02:00:00+02:00")},
    })
}

/// Asserts that a command has succeeded, and returns what it has printed.
fn expect_success(output: Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8(output.stdout).unwrap()
}

impl TestCluster {
    /// Runs kubectl in the test's namespace. `command` is split at spaces, so no argument may
    /// contain one.
    fn run_kubectl(&self, command: &str) -> Output {
        let words = ["-n", &self.namespace]
            .into_iter()
            .chain(command.split(' '));
        self.try_kubectl(&words.collect::<Vec<_>>())
    }

    /// Runs a command of kubectl on a file that holds `object`.
    fn run_kubectl_on(&self, command: &str, object: &Value) -> Output {
        self.run_kubectl(&format!("{command} -f {}", self.file(object).display()))
    }

    fn stored_cooldown(&self) -> Value {
        let json = expect_success(self.run_kubectl("get pxc shop -o json --show-managed-fields"));
        serde_json::from_str(&json).unwrap()
    }

    /// Whether a lease for the site of [`cooldown`] would be denied.
    fn is_in_cooldown(&self) -> bool {
        let lease = self.lease_file("probe", &json!({"target": "shop.example"}));
        let output = self.run_kubectl(&format!("create --dry-run=server -f {}", lease.display()));
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() || errors.contains("InCooldown"),
            "{errors}"
        );
        !output.status.success()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_applies_compares_and_forces() {
    let cluster = TestCluster::shared().await;
    let first = cooldown("2100");
    let second = cooldown("2101");
    let diff = |object| cluster.run_kubectl_on("diff --server-side", object);
    // `kubectl diff` exits with 1 if it finds a difference.
    assert_eq!(diff(&first).status.code(), Some(1));
    expect_success(cluster.run_kubectl_on("apply --server-side", &first));
    let stored = cluster.stored_cooldown();
    assert_eq!(expect_success(diff(&first)), "");
    expect_success(cluster.run_kubectl_on("apply --server-side", &first));
    let changes = String::from_utf8(diff(&second).stdout).unwrap();
    assert!(
        changes.contains("+  until: \"2101-01-01T00:00:00Z\""),
        "{changes}"
    );
    assert_eq!(cluster.stored_cooldown(), stored);

    // A patch takes over `spec.until`, so the next apply has a conflict unless it is forced.
    expect_success(cluster.run_kubectl(
        r#"patch pxc shop --type=merge -p {"spec":{"until":"2200-01-01T00:00:00Z"}}"#,
    ));
    let unforced = cluster.run_kubectl_on("apply --server-side", &second);
    let refused = String::from_utf8(unforced.stderr).unwrap();
    let conflict = r#"1 conflict: conflict with "kubectl-patch" using leases.crawl.example.com/v1alpha1: .spec.until"#;
    assert!(refused.contains(conflict), "{refused}");
    expect_success(cluster.run_kubectl_on("apply --server-side --force-conflicts", &second));
    assert_eq!(
        cluster.stored_cooldown()["spec"]["until"],
        "2101-01-01T00:00:00Z"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn kubectl_moves_from_client_side_to_server_side_and_keeps_the_labels_of_others() {
    let cluster = TestCluster::shared().await;
    let mut manifest = cooldown("2100");
    manifest["metadata"]["labels"]["dropped"] = json!("soon");
    expect_success(cluster.run_kubectl_on("apply", &manifest));
    expect_success(cluster.run_kubectl("label pxc shop team=a"));
    assert_eq!(
        cluster.stored_cooldown()["metadata"]["managedFields"],
        Value::Null
    );

    // The new manifest lacks the label `dropped`, so that goes. `team` came from `kubectl label`,
    // and stays.
    let output = cluster.run_kubectl_on("apply --server-side", &cooldown("2101"));
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    let stored = cluster.stored_cooldown();
    assert_eq!(stored["spec"]["until"], "2101-01-01T00:00:00Z");
    assert_eq!(
        stored["metadata"]["labels"],
        json!({"from": "git", "team": "a"})
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_apply_creates_a_lease_only_for_those_who_may_create() {
    let cluster = TestCluster::shared().await;
    cluster.proxy("a", 9, "203.0.113.71", &json!({}));
    cluster.accepting("a").await;
    expect_success(
        cluster.run_kubectl("create role patcher --verb=get,patch --resource=proxyleases"),
    );
    expect_success(cluster.run_kubectl("create rolebinding patcher --role=patcher --user=patcher"));
    let patcher = cluster
        .control_plane
        .user_kubeconfig("patcher", &[])
        .unwrap();
    let file = cluster.lease_file("x", &json!({"target": "shop.example"}));
    let apply = ["apply", "--server-side", "-f", file.to_str().unwrap()];
    let refused = cluster.kubectl_fails(&patcher, &apply);
    assert!(
        refused.contains(r#"cannot create resource "proxyleases""#),
        "{refused}"
    );

    // The crawler may create leases already. Once it may also patch them, its apply succeeds.
    let account = format!("--serviceaccount={}:crawler", cluster.namespace);
    expect_success(cluster.run_kubectl(&format!(
        "create rolebinding patching --role=patcher {account}"
    )));
    let crawler = cluster.crawler().await;
    cluster.kubectl_as(&crawler, &apply);
    let lease = cluster.lease("x").unwrap();
    assert_eq!(lease["status"]["phase"], "Bound");
    cluster.kubectl_as(&crawler, &apply);
    assert_eq!(cluster.lease("x").unwrap(), lease);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: go"]
async fn client_go_applies_as_a_fleet_owner() {
    let cluster = TestCluster::shared().await;
    cluster.apply_file("config/rbac/users.yaml");
    expect_success(
        cluster
            .run_kubectl("create rolebinding owner --clusterrole=crawl-fleet-owner --user=owner"),
    );
    let owner = cluster.control_plane.user_kubeconfig("owner", &[]).unwrap();
    let namespace = &*cluster.namespace;
    cluster.kubectl_as(
        &owner,
        &["-n", namespace, "get", "leasedemands,proxymetrics"],
    );

    let module =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/aggregated-api/tests/clients/go");
    let output = Command::new("go")
        .args(["run", "-trimpath", "./apply", namespace])
        .current_dir(module)
        .envs([
            ("GOWORK", "off"),
            ("GOFLAGS", "-mod=readonly"),
            ("CGO_ENABLED", "0"),
        ])
        .env("KUBECONFIG", owner)
        .output();
    // After each apply, the program prints the end of the cooldown and the number of its managers, or the conflict.
    let steps = [
        "2100-01-01T00:00:00Z 1",
        "2101-01-01T00:00:00Z 1",
        r#"conflict with "one" .spec.until"#,
        "2102-01-01T00:00:00Z 2",
    ];
    assert_eq!(
        expect_success(output.unwrap()).lines().collect::<Vec<_>>(),
        steps
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn helm_installs_upgrades_and_uninstalls_a_cooldown() {
    let binaries = Binaries::ensure(&[Binary::Helm]).unwrap();
    let cluster = TestCluster::shared().await;
    cluster.proxy("a", 9, EXIT, &json!({}));
    cluster.accepting("a").await;
    let folder = tempfile::tempdir().unwrap();
    let chart = folder.path().join("chart");
    std::fs::create_dir_all(chart.join("templates")).unwrap();
    std::fs::write(
        chart.join("Chart.yaml"),
        "{apiVersion: v2, name: rests, version: 1.0.0}",
    )
    .unwrap();
    let template = cooldown("{{ .Values.year }}").to_string();
    std::fs::write(
        chart.join("templates/cooldown.yaml"),
        format!("# A cooldown\n{template}"),
    )
    .unwrap();
    let helm = |command: &str| {
        let output = Command::new(binaries.get(Binary::Helm).unwrap())
            .args(command.split(' '))
            .args(["--wait", "--namespace", &cluster.namespace])
            .current_dir(folder.path())
            .env("HOME", folder.path())
            .env("KUBECONFIG", cluster.control_plane.kubeconfig_path())
            .output();
        expect_success(output.unwrap());
    };

    helm("install rests ./chart --set year=2100");
    assert!(cluster.is_in_cooldown());
    helm("upgrade rests ./chart --set year=2101");
    let stored = cluster.stored_cooldown();
    assert_eq!(stored["spec"]["until"], "2101-01-01T00:00:00Z");
    let manager = &stored["metadata"]["managedFields"][0];
    assert_eq!(
        [&manager["manager"], &manager["operation"]],
        ["helm", "Apply"]
    );
    helm("uninstall rests");
    assert_eq!(expect_success(cluster.run_kubectl("get pxc -o name")), "");
    assert!(!cluster.is_in_cooldown());
}
