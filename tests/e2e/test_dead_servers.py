"""Drains the servers' node, asks the doctor about dead servers, and follows the runbook to a new volume.

The control plane is real. It has no scheduler and no kubelet, so the tests write what these would.
"""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from administration import API_SERVICE, OwnCluster, block, own_cluster
from crawling.system import reserve_port, wait_for
from pod_statuses import (
    NAMESPACE,
    ON_DEAD_NODE,
    READY,
    Status,
    add_node,
    bind,
    crashing,
    pods_of,
    unschedulable,
    write_status,
)

pytestmark = pytest.mark.group("install")

RUNBOOK = "operate/runbook.md"
NODE = "worker"
HELM_INSTALL = f"helm install proxy-operator charts/proxy-operator -n {NAMESPACE} --create-namespace"
APPLY = "kubectl apply -f manifests/install.yaml"
PROXY = """kubectl apply -f - <<'END'
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: eu}
spec: {replicas: 1, template: {spec: {provider: local}}}
---
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata: {name: eu-1, labels: {crawl.example.com/pool: eu}}
spec: {provider: local}
END
kubectl patch proxy eu-1 --subresource=status --type=merge -p '{"status": {"phase": "Ready"}}'"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[OwnCluster]:
    with own_cluster(tmp_path) as cluster:
        add_node(cluster, NODE)
        yield cluster


def place(cluster: OwnCluster, server: str, replicas: int, status: Status) -> list[str]:
    """Puts the new pods of a server on the node, and gives them this status."""
    wait_for(f"the pods of {server}", lambda: len(pods_of(cluster, server)) == replicas)
    pods = pods_of(cluster, server)
    for pod in pods:
        bind(cluster, pod, NODE)
        write_status(cluster, pod, status)
    return pods


def doctor(cluster: OwnCluster, arguments: str = "") -> str:
    """Returns the output of a doctor that has to fail."""
    return cluster.run(f"if kubectl px doctor {arguments}; then exit 1; fi")


def add_users(cluster: OwnCluster) -> None:
    cluster.run("kubectl create rolebinding on-call --clusterrole=crawl-lease-manager --user=on-call")
    cluster.run(f"kubectl create rolebinding viewer -n {NAMESPACE} --clusterrole=view --user=viewer")
    for check in ("list proxies --as on-call", f"list proxies -n {NAMESPACE} --as viewer"):
        wait_for(check, lambda check=check: "yes" in cluster.run(f"kubectl auth can-i {check} || true"))


def test_a_plain_drain_evicts_all_pods_even_if_both_operators_crash(cluster: OwnCluster) -> None:
    cluster.run("kubectl apply -f manifests/demo.yaml")
    place(cluster, "proxy-operator", 2, crashing("proxy-operator", ""))
    place(cluster, "lease-apiserver", 1, READY)
    place(cluster, "mock-cloud", 1, READY)
    on_node = f"pods -n {NAMESPACE} --field-selector spec.nodeName={NODE}"

    def are_all_evicted() -> bool:
        assert drain.poll() is None, drain.communicate()
        return all("deletionTimestamp" in pod["metadata"] for pod in cluster.get(on_node)["items"])

    with cluster.start(f"kubectl drain {NODE}") as drain:
        try:
            wait_for("the evictions", are_all_evicted)
            # The kubelet would do this when the containers have ended.
            cluster.run(f"kubectl delete {on_node} --force")
            output, errors = drain.communicate()
        finally:
            drain.terminate()
    assert f"node/{NODE} drained" in output, errors


def test_no_form_of_the_doctor_trusts_what_a_dead_operator_has_left(cluster: OwnCluster) -> None:
    cluster.run(f"{APPLY} && kubectl wait --for=condition=Established crds --all")
    cluster.run(PROXY)
    add_users(cluster)
    failed = subprocess.run(["proxy-operator", "--wrong"], capture_output=True, text=True, check=False)
    pods = place(cluster, "proxy-operator", 2, crashing("proxy-operator", failed.stderr))

    for form in ("", "--pool eu", "eu-1"):
        text = doctor(cluster, form)
        assert "unexpected argument '--wrong'" in text
        assert "no replica is the leader" in text
        assert "unknown" in text
        assert "are ready" not in text
        assert "is ready" not in text
    for form in ("--pool eu", "eu-1"):
        assert json.loads(doctor(cluster, f"{form} -o json"))["isStatusOutdated"] is True
    assert "unexpected argument '--wrong'" in doctor(cluster, f"-n {NAMESPACE} --as viewer")
    for form in ("", "--pool eu", "eu-1"):
        text = cluster.run(f"kubectl px doctor {form} -n default --as on-call || true")
        assert "The health of proxies is current only if it runs" in text
    unchecked = cluster.run("kubectl px doctor eu-1 -o json -n default --as on-call || true")
    assert json.loads(unchecked)["isStatusOutdated"] is None

    write_status(cluster, pods[0], READY)
    findings = json.loads(doctor(cluster, "-o json"))["findings"]
    assert [each["level"] for each in findings if each["subject"] == "proxy-operator"] == ["warn"]


def last_log(cluster: OwnCluster, store: Path) -> str:
    """Runs a lease-apiserver that cannot open this store."""
    flags = f"--store=redb://{store} --secure-port={reserve_port()} --admin-address=127.0.0.1:{reserve_port()}"
    server = f"lease-apiserver --kubeconfig=$KUBECONFIG --bind-address=127.0.0.1 --cert-dir=. {flags}"
    return cluster.run(f"if {server} 2>&1; then exit 1; fi")


def test_the_doctor_names_what_keeps_the_lease_api_down(cluster: OwnCluster) -> None:
    cluster.use_chart_with_local_port()
    cluster.run(HELM_INSTALL)
    add_users(cluster)
    with cluster.lease_apiserver(NAMESPACE):
        locked = last_log(cluster, cluster.folder / "leases.redb")
    (cluster.folder / "damaged.redb").write_bytes(b"no database" * 1000)
    damaged = last_log(cluster, cluster.folder / "damaged.redb")
    cluster.run(f"kubectl wait --for=condition=Available=false --timeout=2m {API_SERVICE}")

    def cause(flags: str = f"-n {NAMESPACE} --as viewer") -> str:
        findings = json.loads(doctor(cluster, f"{flags} -o json"))["findings"]
        assert "delete apiservice" not in str(findings)
        (finding,) = (each for each in findings if each["subject"] == "lease-apiserver")
        return f"{finding['message']} -> {finding['remedy']}"

    assert f"you may not list pods in namespace {NAMESPACE}" in cause("-n default --as on-call")
    (pod,) = pods_of(cluster, "lease-apiserver")
    write_status(cluster, pod, unschedulable("0/1 nodes are available: 1 node(s) were unschedulable."))
    assert "uncordon" in cause()
    place(cluster, "lease-apiserver", 1, crashing("lease-apiserver", locked))
    assert "the store is locked" in cause()
    write_status(cluster, pod, crashing("lease-apiserver", damaged))
    assert "store.md#damaged-files" in cause()
    write_status(cluster, pod, ON_DEAD_NODE)
    assert f"node {NODE} does not answer" in cause()

    def replace_pod(command: str) -> None:
        cluster.run(f"{command} && kubectl delete pods -n {NAMESPACE} --field-selector spec.nodeName={NODE} --force")

    replace_pod(f"kubectl scale deployment lease-apiserver -n {NAMESPACE} --replicas=0")
    wait_for("the end of the pods", lambda: not pods_of(cluster, "lease-apiserver"))
    assert "0 replicas" in cause()
    cluster.run(block(RUNBOOK, "MAINTENANCE=true"))
    cluster.run(cause().rpartition(": ")[2])
    place(cluster, "lease-apiserver", 1, READY)
    assert "maintenance mode" in cause()

    cluster.run(f"kubectl create quota full -n {NAMESPACE} --hard=pods=0")
    cluster.run(f"kubectl wait -n {NAMESPACE} quota/full --for=jsonpath={{.status.hard.pods}}=0 --timeout=2m")
    replace_pod(cause().rpartition(": ")[2])
    wait_for("the refusal", lambda: "raise the quota" in doctor(cluster))


@pytest.mark.parametrize(("install", "step"), [(HELM_INSTALL, "helm upgrade"), (APPLY, APPLY)], ids=["helm", "kubectl"])
def test_the_runbook_replaces_a_claim_that_a_dead_node_holds(cluster: OwnCluster, install: str, step: str) -> None:
    claim = f"pvc lease-apiserver -n {NAMESPACE}"
    cluster.run(install)
    old_claim = cluster.get(claim)["metadata"]["uid"]
    (stuck,) = place(cluster, "lease-apiserver", 1, ON_DEAD_NODE)
    # The control plane evicts the pod, and no kubelet confirms that.
    cluster.run(f"kubectl delete pod {stuck} -n {NAMESPACE} --wait=false")

    for text in ("MAINTENANCE=true", "kubectl delete pvc", step):
        cluster.run(block(RUNBOOK, text))

    new_claim = cluster.get(claim)["metadata"]
    assert new_claim["uid"] != old_claim
    assert "deletionTimestamp" not in new_claim

    def has_only_a_pod_in_maintenance() -> bool:
        pods = cluster.get(f"pods -n {NAMESPACE} -l app.kubernetes.io/name=lease-apiserver")["items"]
        return ["LEASE_APISERVER_MAINTENANCE" in str(pod["spec"]) for pod in pods] == [True]

    wait_for("the new pod", has_only_a_pod_in_maintenance)
