"""Hands a running pool to an AutoScaler and takes it back, with the steps that docs/fleet/gitops.md gives each tool."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from administration import NamespaceOwner, block
from crawling.system import POOL_LABEL, administer, namespace, wait_for
from gitops_tools import ArgoCD, Flux, Helm, Kubectl, Manifest, Tool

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


# Each of these functions makes a tool let go of `replicas`, and returns what the manifest has in that field afterwards.


def forget_last_applied(tool: Tool) -> None:
    tool.write([pool(None)])
    tool.administrator.run(from_manual("set-last-applied"))


def add_second_owner(tool: Tool) -> None:
    tool.administrator.run(from_manual("managedFields"))


def keep_the_value(tool: Tool) -> int:
    assert "server-side apply" not in tool.administrator.run(f"helm get metadata {Helm.RELEASE}")
    return SIZE


def add_second_owner_for_helm(tool: Tool) -> None:
    assert "APPLY_METHOD: server-side apply" in tool.administrator.run(f"helm get metadata {Helm.RELEASE}")
    add_second_owner(tool)


def add_second_owner_to_an_adopted_pool(tool: Tool) -> None:
    """Somebody has also applied the pool by hand, so Flux has managers to clean up at its next run."""
    Kubectl(tool.administrator).sync([pool(SIZE)])
    add_second_owner(tool)


def ignore_differences(tool: ArgoCD) -> int:
    tool.application = yaml.safe_load(from_manual("ignoreDifferences"))["spec"]
    return SIZE


@dataclass(frozen=True)
class Way:
    """A tool with its flags, and the manual's steps for it."""

    tool: type[Tool]
    flags: str
    let_go: Callable[[Any], int | None]
    #: What the tool needs to change a field that the AutoScaler has written.
    flags_to_take_back: str = ""


FORCE = "--force-conflicts"
WAYS = {
    "kubectl": Way(Kubectl, "", forget_last_applied),
    "kubectl-server-side": Way(Kubectl, "--server-side", add_second_owner, FORCE),
    "helm-client-side": Way(Helm, "--server-side=false", keep_the_value),
    "helm-server-side": Way(Helm, "", add_second_owner_for_helm, FORCE),
    "flux": Way(Flux, "", add_second_owner_to_an_adopted_pool),
    "argo-cd": Way(ArgoCD, "", ignore_differences),
    "argo-cd-server-side": Way(ArgoCD, f"--server-side {FORCE}", ignore_differences),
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
    # Each change of the spec raises the generation, so it would show a fall that the AutoScaler has already undone.
    generation = live_pool()["metadata"]["generation"]

    in_git = way.let_go(tool)
    tool.sync([pool(in_git)])
    tool.sync([pool(in_git), autoscaler()])
    owner.run(f"kubectl wait --for=condition=ScalingLimited --timeout=90s autoscaler {NAME}")
    assert live_pool()["metadata"]["generation"] == generation
    assert machines(SIZE) == first_machines

    # A later commit changes another field, and leaves the AutoScaler's number alone.
    grown = SIZE + 1
    scaler = autoscaler()
    scaler["spec"]["minReplicas"] = grown
    tool.sync([pool(in_git), scaler])
    all_machines = machines(grown)
    assert all_machines > first_machines
    generation = live_pool()["metadata"]["generation"]
    tool.sync([pool(in_git, max_leases=8), scaler])
    assert live_pool()["spec"]["template"]["spec"]["maxLeases"] == 8
    assert live_pool()["spec"]["replicas"] == grown
    assert live_pool()["metadata"]["generation"] == generation + 1

    # On the way back, the manifest gets the present number.
    owner.run(f"kubectl delete autoscaler {NAME}")
    tool.sync([pool(grown, max_leases=8)])
    if isinstance(tool, ArgoCD):
        tool.application = {}
    tool.sync([pool(grown, max_leases=8)])
    assert live_pool()["metadata"]["generation"] == generation + 1
    assert machines(grown) == all_machines

    tool.flags += f" {way.flags_to_take_back}"
    tool.sync([pool(grown + 1, max_leases=8)])
    assert live_pool()["spec"]["replicas"] == grown + 1

    # The tool owns the field again, so this shows what the manual warns of: without its steps, the pool falls to one.
    tool.sync([pool(None, max_leases=8)])
    assert live_pool()["spec"]["replicas"] == 1
