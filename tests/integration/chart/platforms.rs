//! Tests the chart's values that fit the pods to a platform, such as OpenShift or EKS.

use providers::ProvidersFile;
use serde_json::{Value, json};

use super::{ETCD, chart, find, printed, render, template};
use crate::docs::code_blocks;
use crate::support::{cluster, kubectl};

/// The pod template of the Deployment `name` in `all`, which is the output of `helm template`.
fn pod(all: &str, name: &str) -> Value {
    find(all, "Deployment", name)["spec"]["template"].take()
}

#[test]
fn the_values_of_a_server_override_the_shared_ones() {
    let all = render(&[
        r#"podAnnotations={"a": "6443", "b": "shared"}"#,
        r#"priorityClassName="shared""#,
        "livenessProbe.timeoutSeconds=7",
        r#"operator.podAnnotations.b="x: {{ y }}\n#""#,
        r#"operator.priorityClassName="own""#,
        "operator.livenessProbe.enabled=false",
        "operator.containerSecurityContext.readOnlyRootFilesystem=false",
        r#"operator.podSecurityContext={"runAsUser": null, "fsGroup": 1000660000}"#,
        r#"operator.serviceAccount.annotations.account="own""#,
    ]);
    let operator = pod(&all, "proxy-operator");
    let lease_apiserver = pod(&all, "lease-apiserver");
    for (path, of_operator, of_lease_apiserver) in [
        ("/metadata/annotations/a", json!("6443"), json!("6443")),
        (
            "/metadata/annotations/b",
            json!("x: {{ y }}\n#"),
            json!("shared"),
        ),
        ("/spec/priorityClassName", json!("own"), json!("shared")),
        ("/spec/securityContext/runAsUser", Value::Null, json!(65532)),
        (
            "/spec/securityContext/fsGroup",
            json!(1_000_660_000),
            json!(65532),
        ),
        (
            "/spec/containers/0/livenessProbe/timeoutSeconds",
            Value::Null,
            json!(7),
        ),
        (
            "/spec/containers/0/securityContext/readOnlyRootFilesystem",
            json!(false),
            json!(true),
        ),
    ] {
        let field = |pod: &Value| pod.pointer(path).cloned().unwrap_or_default();
        assert_eq!(field(&operator), of_operator, "{path}");
        assert_eq!(field(&lease_apiserver), of_lease_apiserver, "{path}");
    }
    let annotations = |name| find(&all, "ServiceAccount", name)["metadata"]["annotations"].take();
    assert_eq!(annotations("proxy-operator"), json!({"account": "own"}));
    assert_eq!(annotations("lease-apiserver"), Value::Null);
}

#[test]
fn both_servers_leave_a_dead_node_soon_unless_the_user_tolerates_that_taint() {
    let toleration = |taint: &str, seconds: u32| {
        let key = format!("node.kubernetes.io/{taint}");
        json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds})
    };
    let both = vec![toleration("not-ready", 30), toleration("unreachable", 30)];
    // Each case has the user's toleration, and the tolerations that the chart adds.
    for (own, added) in [
        (json!({"key": "spot", "operator": "Exists"}), &both[..]),
        (json!({"operator": "Exists", "effect": "NoSchedule"}), &both),
        (toleration("unreachable", 600), &both[..1]),
        (json!({"operator": "Exists"}), &[]),
    ] {
        let all = render(&[&format!("tolerations=[{own}]")]);
        let expected = json!([&[own], added].concat());
        for server in ["proxy-operator", "lease-apiserver"] {
            assert_eq!(pod(&all, server)["spec"]["tolerations"], expected);
        }
    }
}

#[test]
fn a_rollout_spreads_its_new_pods_and_nothing_holds_a_drain_up() {
    let all = render(&[ETCD, "leaseApiserver.replicas=3", "demo.enabled=true"]);
    assert!(!all.contains("emptyDir"));
    for server in ["proxy-operator", "lease-apiserver"] {
        let spread = pod(&all, server)["spec"]["topologySpreadConstraints"][0].take();
        assert_eq!(spread["matchLabelKeys"], json!(["pod-template-hash"]));
        // A cluster of one node runs all replicas too.
        assert_eq!(spread["whenUnsatisfiable"], "ScheduleAnyway");
        let budget = find(&all, "PodDisruptionBudget", server);
        assert_eq!(budget["spec"]["unhealthyPodEvictionPolicy"], "AlwaysAllow");
    }
}

#[test]
fn the_network_policies_open_all_ports_of_the_servers_but_that_for_probes() {
    let all = render(&[
        "networkPolicy.enabled=true",
        "demo.enabled=true",
        "leaseApiserver.securePort=9443",
    ]);
    for server in ["proxy-operator", "lease-apiserver"] {
        let pod = pod(&all, server);
        let policy = find(&all, "NetworkPolicy", server)["spec"].take();
        let deployment = find(&all, "Deployment", server);
        assert_eq!(policy["podSelector"], deployment["spec"]["selector"]);
        let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
        let containers = ["containers", "initContainers"].map(|key| items(&pod["spec"][key]));
        let ports: Vec<_> = containers
            .iter()
            .flatten()
            .flat_map(|container| items(&container["ports"]))
            .filter(|port| port["name"] != "health")
            .map(|port| json!({"port": port["containerPort"]}))
            .collect();
        assert_eq!(policy["ingress"], json!([{"ports": ports}]));
        assert_eq!(policy["egress"], json!([{}]));
    }
}

#[test]
fn openshift_gets_no_fixed_ids_and_no_token_file() {
    let values = ["serviceMonitor.enabled=true", "demo.enabled=true"];
    let all = printed(template(&chart(), &values).arg("--api-versions=security.openshift.io/v1"));
    for refused in ["runAsUser", "runAsGroup", "fsGroup", "bearerTokenFile"] {
        assert!(!all.contains(refused), "{refused}");
    }
    for server in ["proxy-operator", "lease-apiserver"] {
        assert_eq!(
            pod(&all, server)["spec"]["securityContext"]["runAsNonRoot"],
            true
        );
        let endpoint = &find(&all, "ServiceMonitor", server)["spec"]["endpoints"][0];
        let name = endpoint["authorization"]["credentials"]["name"].as_str();
        let secret = find(&all, "Secret", name.unwrap());
        let binding = find(&all, "ClusterRoleBinding", "proxy-operator-service-monitor");
        assert_eq!(
            secret["metadata"]["annotations"]["kubernetes.io/service-account.name"],
            binding["subjects"][0]["name"]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kube_apiserver_accepts_the_values_of_the_installation_page() {
    let cluster = cluster().await;
    let mut helm = template(&chart(), &[ETCD]);
    for (number, (language, text)) in code_blocks("docs/start/install.md").iter().enumerate() {
        if language == "yaml" {
            let file = cluster.dir().join(format!("values-{number}.yaml"));
            std::fs::write(&file, text).unwrap();
            helm.arg("--values").arg(file);
        }
    }
    let all = printed(helm.arg("--namespace=default"));
    assert_eq!(pod(&all, "lease-apiserver")["spec"]["hostNetwork"], true);
    let items = ["Deployment", "ServiceAccount"]
        .map(|kind| ["proxy-operator", "lease-apiserver"].map(|name| find(&all, kind, name)));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items.concat()});
    let file = cluster.dir().join("platforms.json");
    std::fs::write(&file, list.to_string()).unwrap();
    let created = kubectl(
        cluster,
        &["create", "--dry-run=server", "-f", file.to_str().unwrap()],
    );
    assert_eq!(created.lines().count(), 4, "{created}");
}

#[test]
fn the_values_of_the_ec2_page_give_only_the_operator_a_role() {
    let mut blocks = code_blocks("docs/providers/ec2.md").into_iter();
    let (_, values) = blocks.find(|(language, _)| language == "yaml").unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, values).unwrap();
    let all = printed(template(&chart(), &[]).arg("--values").arg(file.path()));
    let has_role = |name: &str| {
        let account = find(&all, "ServiceAccount", name);
        account["metadata"]["annotations"]["eks.amazonaws.com/role-arn"].is_string()
    };
    assert!(has_role("proxy-operator"));
    assert!(!has_role("lease-apiserver"));
    let files = find(&all, "ConfigMap", "proxy-operator")["data"].take();
    std::fs::write(&file, files["providers.yaml"].as_str().unwrap()).unwrap();
    let providers = ProvidersFile::read(file.path()).unwrap().providers;
    assert_eq!(providers[0].type_name, "ec2");
}
