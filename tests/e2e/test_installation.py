"""Installs the servers with kustomize, and upgrades them from the manifest of the last release."""

import json
import shutil
import threading
from base64 import b64decode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import requests
import yaml
from administration import CHART, OwnCluster, block, own_cluster
from crawling import REPOSITORY
from crawling.system import wait_for

pytestmark = [pytest.mark.group("install"), pytest.mark.needs("pinned-kubernetes")]

MANIFEST = REPOSITORY / "manifests/install.yaml"
NAMESPACE = "proxy-operator"
RELEASED_MANIFEST = REPOSITORY / "tests/released/last/install.yaml"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[OwnCluster]:
    with own_cluster(tmp_path) as cluster:
        yield cluster


@contextmanager
def no_failed_request(cluster: OwnCluster) -> Iterator[None]:
    """Lists leases as a crawler again and again while the block runs, and checks that every request succeeds."""
    cluster.run("kubectl create serviceaccount crawler")
    cluster.run("kubectl create rolebinding crawler --clusterrole=crawl-leaser --serviceaccount=default:crawler")
    headers = {"Authorization": "Bearer " + cluster.run("kubectl create token crawler").strip()}
    server = json.loads(Path(cluster.kubeconfig).read_text())["clusters"][0]["cluster"]
    authority = cluster.folder / "ca.crt"
    authority.write_bytes(b64decode(server["certificate-authority-data"]))
    url = f"{server['server']}/apis/leases.crawl.example.com/v1alpha1/namespaces/default/proxyleases"
    stop = threading.Event()

    with requests.Session() as session, ThreadPoolExecutor(1) as thread:

        def status() -> int:
            return session.get(url, headers=headers, verify=str(authority), timeout=60).status_code

        def all_statuses() -> set[int]:
            statuses = set()
            while not stop.wait(0.02):
                statuses.add(status())
            return statuses

        wait_for("the crawler's permission", lambda: status() == 200)
        seen = thread.submit(all_statuses)
        try:
            yield
        finally:
            stop.set()
        assert seen.result() == {200}


def test_the_kustomization_of_the_manual_moves_the_servers_and_sets_their_image(cluster: OwnCluster) -> None:
    kustomization = block("fleet/gitops.md", "resources: [install.yaml]")
    (cluster.folder / "kustomization.yaml").write_text(kustomization)
    (cluster.folder / "install.yaml").write_text(cluster.with_local_port(MANIFEST.read_text()))
    namespace = yaml.safe_load(kustomization)["namespace"]
    assert f"namespace: {NAMESPACE}" not in cluster.run("kubectl kustomize .").replace('"', "")

    cluster.run("kubectl apply -k .")
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    images = cluster.run(f"kubectl get deployments -n {namespace} -o jsonpath={{..image}}").split()
    assert images == [f"registry.example.com/proxy-operator:{version}"] * 2
    variables = cluster.get("validatingadmissionpolicy proxy-operator-machines")["spec"]["variables"]
    assert {"name": "home", "expression": f'"{namespace}"'} in variables
    with cluster.lease_apiserver(namespace), cluster.operator(namespace):
        wait_for("a leader", lambda: cluster.run(f"kubectl get leases -n {namespace} -o jsonpath={{..holderIdentity}}"))

    cluster.run("kubectl delete -k . --ignore-not-found")
    assert "crawl" not in cluster.run("kubectl get namespaces,apiservices,clusterroles,flowschemas -o name")


def test_the_lease_api_answers_during_an_upgrade_with_kubectl(cluster: OwnCluster) -> None:
    (cluster.folder / "old.yaml").write_text(cluster.with_local_port(RELEASED_MANIFEST.read_text()))
    (cluster.folder / "new.yaml").write_text(cluster.with_local_port(MANIFEST.read_text()))
    cluster.run(f"kubectl create namespace {NAMESPACE} --save-config && kubectl apply -f config/crd -f old.yaml")
    upgrade = block("operate/upgrade.md", "kubectl apply -f manifests/install.yaml")
    with cluster.lease_apiserver(NAMESPACE), no_failed_request(cluster):
        cluster.run(upgrade.replace("manifests/install.yaml", "new.yaml"))

    # A cluster that was first installed before 0.7.0 still has this binding.
    role = "--role=extension-apiserver-authentication-reader"
    cluster.run(f"kubectl create rolebinding lease-apiserver-auth-reader -n kube-system {role}")
    cluster.run("hack/uninstall.sh")
    assert "lease-apiserver" not in cluster.run("kubectl get rolebindings --all-namespaces -o name")


def test_the_lease_api_answers_during_an_upgrade_and_a_rollback_with_helm(cluster: OwnCluster) -> None:
    """Helm compares only what two charts render, so the released manifest can stand in for the released chart."""
    old_chart = cluster.folder / "old"
    (old_chart / "templates").mkdir(parents=True)
    shutil.copy(CHART / "Chart.yaml", old_chart)
    (old_chart / "templates/all.yaml").write_text(cluster.with_local_port(RELEASED_MANIFEST.read_text()))
    cluster.run(f"kubectl apply -f config/crd && helm install proxy-operator ./old -n {NAMESPACE} --create-namespace")
    cluster.use_chart_with_local_port()
    (cluster.folder / "my-values.yaml").write_text(block("start/install.md", "image: {repository"))

    with cluster.lease_apiserver(NAMESPACE), no_failed_request(cluster):
        cluster.run(block("operate/upgrade.md", "helm upgrade"))
        cluster.run(f"helm rollback proxy-operator --namespace {NAMESPACE}")
        cluster.run(block("operate/upgrade.md", "helm upgrade"))
    # A running server keeps what it has read. Only a new one shows that the new roles are enough.
    with cluster.lease_apiserver(NAMESPACE):
        assert cluster.get("proxyleases")["items"] == []
