"""Hands a running pool to an AutoScaler and takes it back, with each tool, as docs/fleet/gitops.md describes."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from administration import NamespaceOwner, block
from crawling.system import POOL_LABEL, administer, namespace, wait_for
from gitops_tools import Flux, Helm, Kubectl, Manifest, Tool

pytestmark = [pytest.mark.group("install"), pytest.mark.needs("pinned-clients")]

CRAWL_API = "crawl.example.com/v1alpha1"
#: The manual calls its pool `eu`, but the namespace already has a pool of that name.
NAME = "handed-over"
#: The size of the pool in the manual.
SIZE = 5


def from_manual(text: str) -> str:
    return re.sub(r"\beu\b", NAME, block("fleet/gitops.md", text)).replace("NAMESPACE", namespace())


def pool(replicas: int | None, max_leases: int = 4) -> Manifest:
    spec: dict[str, Any] = {"template": {"spec": {"provider": "local", "maxLeases": max_leases}}}
    if replicas is not None:
        spec["replicas"] = replicas
    return {"apiVersion": CRAWL_API, "kind": "ProxyPool", "metadata": {"name": NAME}, "spec": spec}


def autoscaler() -> Manifest:
    """Without a window, it acts on the first value of its metric, which is 0 because nobody holds a lease."""
    manifest = yaml.safe_load(from_manual("kind: AutoScaler"))
    manifest["spec"]["behavior"] = {"scaleDownStabilizationSeconds": 0}
    return manifest


def live_pool() -> dict[str, Any]:
    return administer("GET", f"proxypools/{NAME}", version=CRAWL_API)


def machines(count: int) -> set[str]:
    """Waits until the pool has exactly this number of members, all of them ready. Returns the IDs of their machines."""

    def all_ready() -> set[str] | None:
        members = administer("GET", f"proxies?labelSelector={POOL_LABEL}%3D{NAME}", version=CRAWL_API)["items"]
        statuses = [member.get("status", {}) for member in members]
        if [status.get("phase") for status in statuses] != ["Ready"] * count:
            return None
        return {status["providerID"] for status in statuses}

    return wait_for(f"{count} ready members", all_ready)


@dataclass(frozen=True)
class Way:
    """A tool with its flags."""

    tool: type[Tool]
    flags: str = ""
    #: What the tool needs to change a field that the AutoScaler has written.
    flags_to_take_back: str = ""


FORCE = "--force-conflicts"
WAYS = {
    "kubectl": Way(Kubectl),
    "kubectl-server-side": Way(Kubectl, "--server-side", FORCE),
    "helm-client-side": Way(Helm, "--server-side=false"),
    "helm-server-side": Way(Helm, "", FORCE),
    "flux": Way(Flux),
    # Argo CD calls the code of kubectl.
    "argo-cd": Way(Kubectl, "--field-manager=argocd-controller"),
    "argo-cd-server-side": Way(Kubectl, f"--field-manager=argocd-controller --server-side {FORCE}"),
}


@pytest.fixture
def owner(tmp_path: Path) -> Iterator[NamespaceOwner]:
    owner = NamespaceOwner(tmp_path)
    yield owner
    owner.run(f"helm uninstall {Helm.RELEASE} --cascade foreground --ignore-not-found")
    owner.run(f"kubectl delete autoscaler,proxypool {NAME} --cascade=foreground --ignore-not-found")


@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_a_pool_keeps_its_machines_on_the_way_to_an_autoscaler_and_back(owner: NamespaceOwner, way: Way) -> None:
    tool = way.tool(owner, way.flags)
    tool.sync([pool(SIZE)])
    first_machines = machines(SIZE)

    tool.sync([pool(None)])
    assert wait_for("the operator to write replicas", lambda: live_pool()["spec"].get("replicas")) == SIZE
    # Each change of the spec raises the generation, so it would show a fall that the AutoScaler has already undone.
    generation = live_pool()["metadata"]["generation"]
    tool.sync([pool(None), autoscaler()])
    owner.run(f"kubectl wait --for=condition=ScalingLimited --timeout=90s autoscaler {NAME}")
    assert live_pool()["metadata"]["generation"] == generation
    assert machines(SIZE) == first_machines

    # A later commit changes another field, and leaves the AutoScaler's number alone.
    grown = SIZE + 1
    scaler = autoscaler()
    scaler["spec"]["minReplicas"] = grown
    tool.sync([pool(None), scaler])
    all_machines = machines(grown)
    assert all_machines > first_machines
    generation = live_pool()["metadata"]["generation"]
    tool.sync([pool(None, max_leases=8), scaler])
    assert live_pool()["spec"]["template"]["spec"]["maxLeases"] == 8
    assert live_pool()["spec"]["replicas"] == grown
    assert live_pool()["metadata"]["generation"] == generation + 1

    # On the way back, the manifest gets the present number.
    owner.run(f"kubectl delete autoscaler {NAME}")
    tool.sync([pool(grown, max_leases=8)])
    assert live_pool()["metadata"]["generation"] == generation + 1
    assert machines(grown) == all_machines

    tool.flags += f" {way.flags_to_take_back}"
    tool.sync([pool(grown + 1, max_leases=8)])
    assert live_pool()["spec"]["replicas"] == grown + 1
