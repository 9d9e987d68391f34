//! The statuses and messages are those that the kubelet, the scheduler and the controllers of
//! Kubernetes write. Each test names their source files.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

const NOW: &str = "2030-01-01T12:00:00Z";

fn objects<K: DeserializeOwned>(list: Value) -> Vec<K> {
    serde_json::from_value(list).expect("objects")
}

/// A pod of lease-apiserver on this node.
fn pod(node: Option<&str>, status: &Value) -> Value {
    json!({
        "metadata": {"name": "server-1", "uid": "pod"},
        "spec": {
            "nodeName": node,
            "containers": [{"name": "lease-apiserver"}],
            "volumes": [{"name": "leases", "persistentVolumeClaim": {"claimName": "lease-apiserver"}}],
        },
        "status": status,
    })
}

fn unschedulable(reasons: &str) -> Value {
    let scheduled = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": reasons});
    pod(
        None,
        &json!({"phase": "Pending", "conditions": [scheduled]}),
    )
}

fn running(ready: &str) -> Value {
    let conditions =
        json!([{"type": "Ready", "status": ready}, {"type": "ContainersReady", "status": "True"}]);
    pod(
        Some("n1"),
        &json!({"phase": "Running", "conditions": conditions}),
    )
}

fn with_container(phase: &str, state: &Value, last_state: &Value) -> Value {
    let container = json!({"name": "lease-apiserver", "image": "px:1", "imageID": "", "ready": false,
        "restartCount": 3, "state": state, "lastState": last_state});
    pod(
        Some("n1"),
        &json!({"phase": phase, "containerStatuses": [container]}),
    )
}

fn crashing(terminated: &Value) -> Value {
    let waiting = json!({"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 40s restarting failed container"}});
    with_container("Running", &waiting, &json!({"terminated": terminated}))
}

fn event(uid: &str, type_: &str, reason: &str, message: &str) -> Value {
    json!({"metadata": {}, "involvedObject": {"uid": uid}, "type": type_, "reason": reason, "message": message})
}

fn claim(phase: &str) -> Value {
    json!({"metadata": {"name": "lease-apiserver", "uid": "claim"}, "status": {"phase": phase}})
}

fn deployment(replicas: u8, conditions: &Value) -> Value {
    json!({"metadata": {"name": "lease-apiserver"}, "status": {"conditions": conditions},
        "spec": {"replicas": replicas, "selector": {}, "template": {}}})
}

/// A workload whose Deployment and claim are in order.
fn workload(pods: &[Value]) -> Workload {
    Workload {
        server: "lease-apiserver",
        namespace: "px".to_owned(),
        pods: objects(json!(pods)),
        deployments: Some(objects(json!([deployment(1, &json!([]))]))),
        claims: Some(objects(json!([claim("Bound")]))),
        events: Some(Vec::new()),
    }
}

fn causes(workload: &Workload) -> Vec<Finding> {
    workload.causes(NOW.parse().expect("a time"))
}

/// Asserts that there is one failure, whose message and remedy have these words.
#[track_caller]
fn assert_cause(workload: &Workload, message: &str, remedy: &str) {
    let findings = causes(workload);
    assert_eq!(findings.len(), 1, "{findings:#?}");
    let finding = &findings[0];
    assert_eq!(finding.level, Level::Fail);
    assert!(finding.message.contains(message), "{finding:#?}");
    let advice = finding.remedy.clone().unwrap_or_default().to_string();
    assert!(advice.contains(remedy), "{finding:#?}");
}

/// From `pkg/scheduler/framework/types.go` and the plugins beside it.
#[test]
fn the_remedy_for_an_unschedulable_pod_follows_the_reasons_of_the_scheduler() {
    for (reasons, remedy) in [
        (
            "1 node(s) didn't match PersistentVolume's node affinity, 1 node(s) were unschedulable",
            "If you have drained that node",
        ),
        (
            "1 node(s) didn't match PersistentVolume's node affinity, 1 node(s) had untolerated taint(s)",
            "so bring that node back",
        ),
        (
            "2 node(s) had volume node affinity conflict",
            "#if-the-volume-cannot-move",
        ),
        ("2 node(s) were unschedulable", "bring a drained node back"),
        ("2 Insufficient memory", "add a node that suits"),
    ] {
        let message = format!("0/2 nodes are available: {reasons}.");
        assert_cause(&workload(&[unschedulable(&message)]), &message, remedy);
    }
}

/// From `pkg/controller/volume/persistentvolume/pv_controller.go`.
#[test]
fn a_claim_without_a_volume_comes_before_the_scheduler() {
    let reasons = "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims.";
    let mut workload = workload(&[unschedulable(reasons)]);
    workload.claims = Some(Vec::new());
    assert_cause(&workload, "lease-apiserver does not exist", "empty store");
    workload.claims = Some(objects(json!([claim("Lost")])));
    assert_cause(&workload, "is gone", "restore a backup");

    workload.claims = Some(objects(json!([claim("Pending")])));
    let unknown = r#"storageclass.storage.k8s.io "fast" not found"#;
    let no_class = "no persistent volumes available for this claim and no storage class is set";
    for (type_, reason, message) in [
        ("Warning", "ProvisioningFailed", unknown),
        ("Normal", "FailedBinding", no_class),
    ] {
        let of_earlier_claim = event("earlier", "Warning", "ProvisioningFailed", "old");
        workload.events = Some(objects(json!([
            event("claim", type_, reason, message),
            of_earlier_claim
        ])));
        assert_cause(&workload, message, "kubectl get storageclasses");
    }

    let waits = event(
        "claim",
        "Normal",
        "WaitForFirstConsumer",
        "waiting for first consumer to be created before binding",
    );
    workload.events = Some(objects(json!([waits])));
    assert_cause(&workload, reasons, "kubectl get nodes");
    // A claim that the user may not read is not missing.
    workload.claims = None;
    assert_cause(&workload, reasons, "kubectl get nodes");
}

/// From `MarkPodsNotReady` in `pkg/controller/util/node`, and `pkg/controller/tainteviction`.
#[test]
fn a_pod_that_still_runs_on_a_dead_node_is_lost() {
    let mut evicted = crashing(&json!({"exitCode": 1}));
    evicted["metadata"]["deletionTimestamp"] = json!("2030-01-01T12:00:45Z");
    evicted["status"]["conditions"] =
        json!([{"type": "DisruptionTarget", "status": "True", "reason": "DeletionByTaintManager"}]);
    let mut deleted = running("True");
    deleted["metadata"]["deletionTimestamp"] = json!("2030-01-01T11:50:00Z");
    for pod in [running("False"), evicted, deleted.clone()] {
        assert_cause(
            &workload(&[pod]),
            "node n1 does not answer",
            "bring the node back",
        );
    }
    deleted["metadata"]["deletionTimestamp"] = json!(NOW);
    assert_cause(&workload(&[deleted]), "is shutting down", "wait");
}

/// From `pkg/kubelet/images` and `pkg/kubelet/kubelet_pods.go`.
#[test]
fn a_container_that_cannot_be_created_shows_the_reason_of_the_kubelet() {
    for (reason, message, remedy) in [
        (
            "ImagePullBackOff",
            r#"Back-off pulling image "px:1""#,
            "push the image",
        ),
        (
            "ErrImageNeverPull",
            r#"Container image "px:1" is not present with pull policy of Never"#,
            "push the image",
        ),
        (
            "CreateContainerConfigError",
            r#"secret "token" not found"#,
            "create what",
        ),
    ] {
        let waiting = json!({"waiting": {"reason": reason, "message": message}});
        assert_cause(
            &workload(&[with_container("Pending", &waiting, &json!({}))]),
            message,
            remedy,
        );
    }
}

/// From `pkg/controller/volume/attachdetach/reconciler`.
#[test]
fn a_pod_that_does_not_start_shows_its_last_warning() {
    let creating = json!({"waiting": {"reason": "ContainerCreating"}});
    let mut workload = workload(&[with_container("Pending", &creating, &json!({}))]);
    let solved = event(
        "pod",
        "Warning",
        "FailedScheduling",
        "0/2 nodes are available",
    );
    workload.events = Some(objects(json!([solved])));
    assert_cause(&workload, "is not ready yet", "kubectl describe pods");
    let attached =
        r#"Multi-Attach error for volume "pv" Volume is already used by pod(s) server-0"#;
    workload.events = Some(objects(json!([
        event("pod", "Warning", "FailedAttachVolume", attached),
        solved
    ])));
    assert_cause(&workload, attached, "#if-a-node-has-died");
}

/// `tests/e2e/test_dead_servers.py` has the real logs of a locked and of a damaged store.
#[test]
fn a_crash_shows_the_last_error_of_the_log() {
    let killed = crashing(&json!({"exitCode": 137, "reason": "OOMKilled"}));
    assert_cause(
        &workload(&[killed]),
        "OOMKilled",
        "leaseApiserver.resources.limits.memory",
    );
    let read_log = "kubectl logs --previous -c lease-apiserver -l app.kubernetes.io/name=lease-apiserver -n px";
    for (log, message, remedy) in [
        ("", "has ended with status 1", read_log),
        (
            "error: unexpected argument '--x' found\n\nUsage: lease-apiserver\n\nFor more information, try '--help'.\n",
            "1: error: unexpected argument",
            read_log,
        ),
        (
            "thread 'main' panicked at a.rs:1:1:\nbroken\nnote: run with `RUST_BACKTRACE=1`\n",
            "1: broken",
            read_log,
        ),
        (
            "cut off\"}\n{\"message\":\"failed\",\"error\":\"no such file\"}\n",
            "1: no such file",
            read_log,
        ),
        (
            "exec /usr/local/bin/lease-apiserver: exec format error\n",
            "exec format error",
            "platform",
        ),
    ] {
        let pod = crashing(&json!({"exitCode": 1, "reason": "Error", "message": log}));
        assert_cause(&workload(&[pod]), message, remedy);
    }
}

#[test]
fn only_a_recent_crash_explains_a_container_that_runs() {
    for (finished, message) in [
        ("2030-01-01T11:59:00Z", "OOMKilled"),
        ("2029-12-01T00:00:00Z", "is not ready yet"),
    ] {
        let last_state =
            json!({"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": finished}});
        let pod = with_container("Running", &json!({"running": {}}), &last_state);
        assert_cause(&workload(&[pod]), message, "");
    }
}

/// From `pkg/controller/replicaset`, and the admission plugins for quotas and Pod Security.
#[test]
fn the_deployment_says_why_there_is_no_pod() {
    let mut workload = workload(&[]);
    assert_cause(
        &workload,
        "it has no pod in namespace px",
        "kubectl describe deployment",
    );
    workload.deployments = Some(objects(json!([deployment(0, &json!([]))])));
    assert_cause(
        &workload,
        "0 replicas",
        "kubectl scale deployment lease-apiserver --replicas=1 -n px",
    );
    for (message, remedy) in [
        (
            r#"pods "a" is forbidden: exceeded quota: small, requested: pods=1, used: pods=2, limited: pods=2"#,
            "raise the quota",
        ),
        (
            r#"pods "a" is forbidden: violates PodSecurity "restricted:latest": host namespaces (hostNetwork=true)"#,
            "what the message names",
        ),
    ] {
        let refused = json!([{"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": message}]);
        workload.deployments = Some(objects(json!([deployment(1, &refused)])));
        assert_cause(&workload, message, remedy);
    }
    workload.deployments = Some(Vec::new());
    assert_cause(&workload, "no Deployment and no pod", "as in the demo");
}

#[test]
fn a_ready_pod_is_a_cause_only_in_maintenance_mode() {
    let mut pod = running("True");
    let evicted = self::pod(
        Some("n1"),
        &json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: memory. "}),
    );
    assert_eq!(causes(&workload(&[evicted.clone(), pod.clone()])), []);
    assert_cause(&workload(&[evicted]), "low on resource", "describe pods");
    pod["spec"]["containers"][0]["env"] =
        json!([{"name": "LEASE_APISERVER_MAINTENANCE", "value": "true"}]);
    assert_cause(
        &workload(&[pod]),
        "maintenance mode",
        "LEASE_APISERVER_MAINTENANCE- -n px",
    );
}

#[test]
fn pods_with_the_same_remedy_share_a_finding() {
    let killed = crashing(&json!({"exitCode": 137, "reason": "OOMKilled"}));
    let pods = [
        killed.clone(),
        killed,
        unschedulable("0/2 nodes are available"),
    ];
    assert_eq!(causes(&workload(&pods)).len(), 2);
}
