"""Tests that only a purge deletes the store, the cloud credentials or the record of abandoned machines."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from administration import CHART, OwnCluster, block, own_cluster
from crawling import REPOSITORY

pytestmark = pytest.mark.group("install")

RELEASE = "proxy-operator charts/proxy-operator -n proxy-operator"
CLAIM = "pvc/lease-apiserver"
KEPT = f"{CLAIM} secret/cloud-credentials configmap/proxy-operator-abandoned-instances"
STORE = "operate/store.md"
#: An existing VM with a login for each lease, as the operator leaves it, and with the finalizer of another program.
EXISTING_VM = """kubectl apply -f - <<'END'
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata: {name: vm, finalizers: [example.com/other, crawl.example.com/logins]}
spec:
  mode: External
  endpoint: {host: 127.0.0.1, port: 9}
  auth: {perLease: true, secretRef: {name: vm}}
END"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[OwnCluster]:
    """It works on a copy of the script, which writes a file into the repository."""
    with own_cluster(tmp_path) as cluster:
        cluster.run(f"rm hack && mkdir hack && cp {REPOSITORY}/hack/uninstall.sh hack")
        yield cluster


def uids(cluster: OwnCluster, objects: str) -> list[str]:
    """Identifies objects in the operator's namespace, none of which may be on its way out."""
    found = cluster.get(f"{objects} -n proxy-operator")
    metadata = [item["metadata"] for item in found.get("items", [found])]
    assert not any("deletionTimestamp" in each for each in metadata)
    return [each["uid"] for each in metadata]


def add_credentials_and_record(cluster: OwnCluster) -> None:
    cluster.run("kubectl create secret generic cloud-credentials -n proxy-operator --from-literal=token=x")
    cluster.run("kubectl create configmap proxy-operator-abandoned-instances -n proxy-operator --from-literal=uid=vm")


def install_last_release(cluster: OwnCluster) -> None:
    """Helm compares only what two charts render, so the released manifest can stand in for the released chart."""
    old_chart = cluster.folder / "old"
    (old_chart / "templates").mkdir(parents=True)
    shutil.copy(CHART / "Chart.yaml", old_chart)
    shutil.copy(REPOSITORY / "tests/released/last/install.yaml", old_chart / "templates")
    cluster.run("kubectl apply -f config/crd && helm install proxy-operator ./old -n proxy-operator --create-namespace")


def test_each_installation_goes_on_with_what_the_last_one_has_kept(cluster: OwnCluster) -> None:
    cluster.run("kubectl apply -f manifests/demo.yaml")
    add_credentials_and_record(cluster)
    cluster.run(EXISTING_VM)
    kept = uids(cluster, KEPT)
    values = "demo.enabled=true,networkPolicy.enabled=true,grafanaDashboard.enabled=true,secretNamespaces={default}"
    for step in (
        "hack/uninstall.sh",
        f"helm install {RELEASE} --create-namespace",
        "helm uninstall proxy-operator -n proxy-operator",
        f"helm install {RELEASE} --set '{values}'",
        "hack/uninstall.sh",
    ):
        cluster.run(step)
        assert uids(cluster, KEPT) == kept, step
    kinds = "deployments,services,configmaps,pdb,networkpolicies,rolebindings,validatingadmissionpolicies"
    assert not cluster.run(f"kubectl get {kinds} -A -o name -l app.kubernetes.io/part-of=proxy-operator")
    assert cluster.get("proxy vm")["metadata"]["finalizers"] == ["example.com/other"]

    for step in (f"helm install {RELEASE}", "hack/uninstall.sh", "kubectl apply -f manifests/install.yaml"):
        cluster.run(step)
        assert uids(cluster, KEPT) == kept, step


def test_a_release_with_another_name_takes_the_volume_of_the_manifest_over(cluster: OwnCluster) -> None:
    cluster.run("kubectl apply -f manifests/install.yaml")
    claim = uids(cluster, CLAIM)
    cluster.run("hack/uninstall.sh")
    cluster.run("helm install other charts/proxy-operator -n proxy-operator --take-ownership")
    assert uids(cluster, CLAIM) == claim
    # Any other manager would keep Helm from enlarging the volume.
    entries = cluster.get(f"{CLAIM} -n proxy-operator --show-managed-fields")["metadata"]["managedFields"]
    assert [entry["manager"] for entry in entries if "f:spec" in entry["fieldsV1"]] == ["helm"]


def test_purging_needs_the_operator_only_for_machines(cluster: OwnCluster) -> None:
    install_last_release(cluster)
    add_credentials_and_record(cluster)
    kept = uids(cluster, KEPT)
    cluster.run("hack/uninstall.sh")
    cluster.run(EXISTING_VM.replace("example.com/other, ", ""))
    cluster.run("kubectl apply -f config/samples/proxy_mock.yaml")

    assert "only the operator can delete machines" in cluster.refused("hack/uninstall.sh --purge --yes")
    cluster.run("kubectl delete -f config/samples/proxy_mock.yaml")
    cluster.refused("echo no | hack/uninstall.sh --purge")
    assert uids(cluster, KEPT) == kept

    cluster.run(f"helm install {RELEASE}")
    cluster.run("kubectl scale deployment proxy-operator -n proxy-operator --replicas=0")
    printed = cluster.run("echo yes | hack/uninstall.sh --purge")
    left = cluster.run("kubectl get namespaces,crds,clusterroles,validatingadmissionpolicies -o name")
    assert "proxy-operator" not in left
    assert "crawl" not in left
    cluster.run(printed.partition("this before: ")[2].splitlines()[0])
    assert cluster.get("configmap proxy-operator-abandoned-instances -n proxy-operator")["data"] == {"uid": "vm"}


@pytest.mark.parametrize("server_side", ["true", "false"])
def test_the_volume_outlives_the_way_to_etcd_and_back(cluster: OwnCluster, server_side: str) -> None:
    """Helm 4 applies on the server's side, unless Helm 3 has installed the release."""

    def switch(text: str) -> str:
        """Runs a block of the manual without waiting for pods, and returns the strategy of the Deployment."""
        commands = block(STORE, text).partition("kubectl rollout")[0]
        cluster.run(commands.replace("--reuse-values", f"--reuse-values --server-side={server_side}"))
        return cluster.get("deployment lease-apiserver -n proxy-operator")["spec"]["strategy"]["type"]

    cluster.run(f"helm install {RELEASE} --create-namespace --server-side={server_side}")
    claim = uids(cluster, CLAIM)
    cluster.run("kubectl set env -n proxy-operator deployment/lease-apiserver LEASE_APISERVER_MAINTENANCE=true")
    assert switch("leaseApiserver.replicas=3") == "RollingUpdate"
    assert uids(cluster, CLAIM) == claim
    assert switch("leaseApiserver.replicas=1") == "Recreate"
    assert uids(cluster, CLAIM) == claim
    pod = str(cluster.get("deployment lease-apiserver -n proxy-operator")["spec"]["template"])
    assert "LEASE_APISERVER_MAINTENANCE" in pod
    assert "etcd" not in pod

    # The way back also works if the volume has been deleted.
    switch("leaseApiserver.replicas=3")
    cluster.run(f"kubectl delete {CLAIM} -n proxy-operator")
    switch("leaseApiserver.replicas=1")
    assert uids(cluster, CLAIM) != claim


def test_an_upgrade_that_also_switches_to_etcd_keeps_the_volume(cluster: OwnCluster) -> None:
    install_last_release(cluster)
    claim = uids(cluster, CLAIM)
    for _ in range(2):
        cluster.run(f"helm upgrade {RELEASE} --set 'leaseApiserver.etcd.servers={{http://127.0.0.1:9}}'")
        assert uids(cluster, CLAIM) == claim
