//! Tests of the Helm chart, and that `manifests/` is rendered from it.

mod monitoring;
mod packaging;
mod platforms;
mod replacement_warnings;
mod sidecar;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use devcluster::binaries::{Binaries, Binary};
use serde_json::Value;

use crate::support::{program, repository};

/// Every value of the chart. A row has the value's path, a setting in JSON that differs from the default, and the other
/// settings without which it has no effect.
const VALUES: &[(&str, &str, &[&str])] = &[
    ("image.repository", r#""other""#, &[]),
    ("image.tag", r#""other""#, &[]),
    ("image.pullPolicy", r#""Always""#, &[]),
    ("imagePullSecrets", r#"["other"]"#, &[]),
    ("proxies.enabled", "false", &[]),
    ("autoscaler.enabled", "false", &[]),
    (
        "autoscaler.metricSources",
        r#"[{"name": "main", "url": "http://prometheus"}]"#,
        &[],
    ),
    ("providers", r#"[{"name": "a", "type": "mock"}]"#, &[]),
    ("providerCredentialsSecret", r#""other""#, &[]),
    ("secretNamespaces", r#"["other"]"#, &[]),
    ("operator.replicas", "3", &[]),
    ("operator.perProxyMetrics", "false", &[]),
    ("namespaces", r#"["other"]"#, &[]),
    ("operator.extraArgs", r#"["--dry-run"]"#, &[]),
    ("operator.extraVolumes", VOLUMES, &[]),
    ("operator.extraVolumeMounts", VOLUME_MOUNTS, &[]),
    (
        "operator.resources",
        r#"{"limits": {"memory": "1Gi"}}"#,
        &[],
    ),
    ("leaseApiserver.replicas", "3", &[ETCD]),
    ("leaseApiserver.extraArgs", r#"["--max-lease-ttl=1h"]"#, &[]),
    ("leaseApiserver.admission.enforce", "true", &[]),
    ("leaseApiserver.admission.grantParams", "true", &[]),
    (
        "leaseApiserver.admission.params",
        r#"[{"apiGroups": ["other"], "resources": ["others"]}]"#,
        &["leaseApiserver.admission.enforce=true"],
    ),
    ("leaseApiserver.extraVolumes", VOLUMES, &[]),
    ("leaseApiserver.extraVolumeMounts", VOLUME_MOUNTS, &[]),
    (
        "leaseApiserver.resources",
        r#"{"limits": {"memory": "1Gi"}}"#,
        &[],
    ),
    ("leaseApiserver.volume.size", r#""2Gi""#, &[]),
    ("leaseApiserver.volume.storageClassName", r#""other""#, &[]),
    (
        "leaseApiserver.etcd.servers",
        r#"["https://other:2379"]"#,
        &[ETCD],
    ),
    ("leaseApiserver.etcd.secret", r#""other""#, &[ETCD]),
    ("sidecar.inject", "true", &[]),
    ("sidecar.noProxy", r#"["other"]"#, &[INJECT]),
    ("sidecar.extraArgs", r#"["--other"]"#, &[INJECT]),
    ("sidecar.resources", r#"{"limits": {"cpu": 1}}"#, &[INJECT]),
    ("flowControl.enabled", "false", &[]),
    ("flowControl.shares", "60", &[]),
    ("replacementWarnings.enabled", "false", &[]),
    ("networkPolicy.enabled", "true", &[]),
    (
        "networkPolicy.egress",
        r#"[{"ports": [{"port": 443}]}]"#,
        &["networkPolicy.enabled=true"],
    ),
    ("certManager.enabled", "true", &[]),
    ("serviceMonitor.enabled", "true", &[]),
    (
        "serviceMonitor.labels",
        r#"{"release": "other"}"#,
        &["serviceMonitor.enabled=true"],
    ),
    ("prometheusRule.enabled", "true", &[]),
    ("prometheusRule.labels", r#"{"a": "b"}"#, &[ALERTS]),
    ("prometheusRule.disabled", r#"["LeaseAPIDown"]"#, &[ALERTS]),
    ("prometheusRule.runbookURL", r#""https://a/b""#, &[ALERTS]),
    ("grafanaDashboard.enabled", "true", &[]),
    (
        "grafanaDashboard.labels",
        r#"{"a": "b"}"#,
        &["grafanaDashboard.enabled=true"],
    ),
    ("nodeSelector", r#"{"disk": "ssd"}"#, &[]),
    ("tolerations", r#"[{"key": "other"}]"#, &[]),
    ("demo.enabled", "true", &[]),
    ("enabled", "false", &[]),
    ("openshift", "true", &[]),
    ("priorityClassName", r#""other""#, &[]),
    ("affinity", r#"{"nodeAffinity": {}}"#, &[]),
    ("serviceAccount.create", "false", &[]),
    ("leaseApiserver.hostNetwork", "true", &[]),
    ("leaseApiserver.cooldown", r#""30m""#, &[]),
    ("leaseApiserver.securePort", "9443", &[]),
    ("leaseApiserver.healthPort", "9081", &[]),
    ("podAnnotations", r#"{"a": "b"}"#, &[]),
    ("podLabels", r#"{"a": "b"}"#, &[]),
    ("serviceAccount.annotations", r#"{"a": "b"}"#, &[]),
    ("serviceAccount.labels", r#"{"a": "b"}"#, &[]),
    ("podSecurityContext", r#"{"runAsUser": 1}"#, &[]),
    ("containerSecurityContext", r#"{"runAsUser": 1}"#, &[]),
    ("startupProbe", r#"{"timeoutSeconds": 1}"#, &[]),
    ("livenessProbe", r#"{"timeoutSeconds": 1}"#, &[]),
    ("readinessProbe", r#"{"timeoutSeconds": 1}"#, &[]),
    ("operator.extraEnv", r#"[{"name": "A"}]"#, &[]),
    (
        "operator.topologySpreadConstraints",
        r#"[{"maxSkew": 2}]"#,
        &[],
    ),
    ("leaseApiserver.extraEnv", r#"[{"name": "A"}]"#, &[]),
    (
        "leaseApiserver.topologySpreadConstraints",
        r#"[{"maxSkew": 2}]"#,
        &[],
    ),
    (
        "serviceMonitor.authorization",
        r#"{"credentials": {"name": "a", "key": "b"}}"#,
        &["serviceMonitor.enabled=true"],
    ),
];

const ALERTS: &str = "prometheusRule.enabled=true";
const VOLUMES: &str = r#"[{"name": "keys", "secret": {"secretName": "keys"}}]"#;
const VOLUME_MOUNTS: &str = r#"[{"name": "keys", "mountPath": "/etc/keys"}]"#;
const INJECT: &str = "sidecar.inject=true";
const ETCD: &str = r#"leaseApiserver.etcd={"servers": ["https://etcd:2379"], "secret": "etcd"}"#;

fn helm() -> PathBuf {
    let binaries = Binaries::ensure(&[Binary::Helm]).unwrap();
    binaries.get(Binary::Helm).unwrap().to_owned()
}

fn chart() -> PathBuf {
    repository().join("charts/proxy-operator")
}

/// Builds a `helm template` command. Each value has the form `PATH=JSON`.
fn template(chart: &Path, values: &[&str]) -> Command {
    let mut command = Command::new(helm());
    command.args(["template", "proxy-operator", "--namespace", "somewhere"]);
    command.arg(chart);
    for value in values {
        command.args(["--set-json", value]);
    }
    command
}

fn run_helm(values: &[&str]) -> Output {
    template(&chart(), values).output().unwrap()
}

fn render(values: &[&str]) -> String {
    printed(&mut template(&chart(), values))
}

/// Returns the object with this kind and name from `all`, which is the output of `helm template`.
fn find(all: &str, kind: &str, name: &str) -> Value {
    all.split("\n---\n")
        .map(|document| serde_saphyr::from_str::<Value>(document).unwrap())
        .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
        .unwrap_or_else(|| panic!("there is no {kind} {name}"))
}

/// Runs a command that must succeed, and returns its output.
fn printed(helm: &mut Command) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = helm.output().unwrap();
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap()
}

/// Adds the paths of all values that are not objects, or are empty.
fn add_paths(value: &Value, path: &str, paths: &mut BTreeSet<String>) {
    match value.as_object().filter(|fields| !fields.is_empty()) {
        Some(fields) => {
            for (name, value) in fields {
                add_paths(value, &format!("{path}.{name}"), paths);
            }
        },
        None => {
            paths.insert(path.trim_start_matches('.').to_owned());
        },
    }
}

#[test]
#[ignore = "group: slow"]
fn every_value_of_the_chart_changes_the_output() {
    let file = repository().join("charts/proxy-operator/values.yaml");
    let values = std::fs::read_to_string(file).unwrap();
    let mut paths = BTreeSet::new();
    add_paths(&serde_saphyr::from_str(&values).unwrap(), "", &mut paths);
    paths.retain(|path| {
        let is_tested = |(tested, ..): &(&str, _, _)| path.starts_with(tested);
        !VALUES.iter().any(is_tested)
    });
    assert!(paths.is_empty(), "add these values to the test: {paths:?}");

    let mut baselines = BTreeMap::new();
    for (path, value, needed) in VALUES {
        let before = baselines.entry(needed).or_insert_with(|| render(needed));
        let change = format!("{path}={value}");
        let after = render(&[needed, &[change.as_str()][..]].concat());
        assert_ne!(*before, after, "{path} has no effect");
    }
}

#[test]
fn wrong_values_are_refused_with_their_names() {
    for (value, named) in [
        ("operator.replica=2", "replica"),
        ("operator.replicas=0", "replicas"),
        (r#"operator.perProxyMetrics="off""#, "perProxyMetrics"),
        (r#"image.repository="example.com:5000/a:1""#, "image.tag"),
        ("hostNetwork=true", "leaseApiserver.hostNetwork"),
        ("securityContext.runAsUser=1", "podSecurityContext"),
        ("leaseApiserver.securePort=8081", "healthPort"),
        (r#"leaseApiserver.cooldown="30""#, "cooldown"),
        ("livenessProbe.timeout=1", "timeout"),
        ("podAnnotations.port=6443", "podAnnotations"),
        (r#"podLabels={"app.kubernetes.io/name": "a"}"#, "podLabels"),
        (r#"operator.extraArgs=["dry-run"]"#, "extraArgs"),
        (r#"namespaces=[""]"#, "namespaces"),
        ("flowControl.shares=0", "shares"),
        (r#"networkPolicy.egress=[{"port": 443}]"#, "egress"),
        (r#"sidecar.inject="yes""#, "inject"),
        (r#"sidecar.noProxy=["a, b"]"#, "noProxy"),
        ("leaseApiserver.replicas=2", "leaseApiserver.etcd.servers"),
        (
            r#"leaseApiserver.etcd.servers=["https://etcd:2379"]"#,
            "leaseApiserver.etcd.secret",
        ),
        (r#"autoscaler.metricSources=[{"name": "main"}]"#, "url"),
    ] {
        let output = run_helm(&[value]);
        assert!(!output.status.success(), "{value} is accepted");
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(named), "{value}: {error}");
    }
}

#[test]
fn disabled_parts_have_no_objects_and_no_permissions() {
    let without_proxies = render(&[
        "proxies.enabled=false",
        "networkPolicy.enabled=true",
        r#"secretNamespaces=["fleet"]"#,
    ]);
    assert!(without_proxies.contains("--controllers=autoscalers"));
    for absent in [
        "APIService",
        "FlowSchema",
        "apiservices",
        "lease-apiserver",
        "proxypools/status",
        "secrets",
    ] {
        assert!(!without_proxies.contains(absent), "{absent}");
    }
    let without_autoscaler = render(&["autoscaler.enabled=false"]);
    assert!(without_autoscaler.contains("--controllers=proxies"));
    assert!(!without_autoscaler.contains("autoscale.example.com"));

    for refused in ["autoscaler.enabled=false", "demo.enabled=true"] {
        let output = run_helm(&["proxies.enabled=false", refused]);
        assert!(!output.status.success(), "{refused}");
    }
}

#[test]
fn everything_is_in_the_namespace_of_the_release_and_no_role_has_a_wildcard() {
    let all = render(&[
        "serviceMonitor.enabled=true",
        "networkPolicy.enabled=true",
        r#"namespaces=["fleet"]"#,
        r#"secretNamespaces=["fleet"]"#,
    ]);
    let mut roles = 0;
    for document in all.split("\n---\n") {
        let object: Value = serde_saphyr::from_str(document).unwrap();
        let namespace = object["metadata"]["namespace"].as_str();
        assert!(
            matches!(namespace, None | Some("somewhere" | "fleet")),
            "{document}"
        );
        assert!(
            !document
                .replace('"', "")
                .contains("namespace: proxy-operator"),
            "{document}"
        );
        if let Some(rules) = object["rules"].as_array() {
            roles += 1;
            assert!(
                !rules.iter().any(|rule| rule.to_string().contains('*')),
                "{document}"
            );
        }
        let name = object["metadata"]["name"].as_str();
        let is_for_namespaces = matches!(
            name,
            Some("proxy-operator" | "proxy-operator-autoscaler" | "lease-apiserver")
        );
        assert!(
            !(is_for_namespaces && object["kind"] == "ClusterRoleBinding"),
            "the servers are restricted to a namespace: {document}"
        );
    }
    assert!(roles > 10, "{roles}");
}

#[tokio::test]
async fn the_manifests_are_rendered_from_the_chart() {
    program("devcluster").await;
    let output = Command::new(repository().join("hack/generate/render-manifests.sh"))
        .arg("--check")
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&text)
    );
}
