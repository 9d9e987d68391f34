"""Writes what the scheduler and the kubelet would write about the servers' pods, on a control plane without nodes."""

import json
import shlex
from typing import Any

from administration import OwnCluster

NAMESPACE = "proxy-operator"

Status = dict[str, Any]


def conditions(ready: bool, containers_ready: bool) -> list[dict[str, str]]:
    values = {"PodScheduled": True, "ContainersReady": containers_ready, "Ready": ready}
    return [{"type": name, "status": str(value)} for name, value in values.items()]


READY: Status = {"phase": "Running", "conditions": conditions(ready=True, containers_ready=True)}
#: The controller of nodes changes only the condition Ready.
ON_DEAD_NODE: Status = {"phase": "Running", "conditions": conditions(ready=False, containers_ready=True)}


def unschedulable(message: str) -> Status:
    return {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}]}


def container_status(name: str, state: Status, last_state: Status | None = None) -> Status:
    """The status of a pod whose container is not ready."""
    container = {"name": name, "image": "proxy-operator", "imageID": "", "ready": False, "restartCount": 0}
    return {
        "phase": "Running",
        "conditions": conditions(ready=False, containers_ready=False),
        "containerStatuses": [container | {"state": state, "lastState": last_state or {}}],
    }


def crashing(name: str, log: str) -> Status:
    """With FallbackToLogsOnError, the kubelet keeps the last 2,048 bytes of the log."""
    waiting = {"reason": "CrashLoopBackOff", "message": f"back-off 40s restarting failed container={name}"}
    terminated = {"exitCode": 1, "reason": "Error", "message": log[-2048:]}
    return container_status(name, {"waiting": waiting}, {"terminated": terminated})


def pods_of(cluster: OwnCluster, server: str) -> list[str]:
    """The names of a server's pods, except those that are being deleted."""
    pods = cluster.get(f"pods -n {NAMESPACE} -l app.kubernetes.io/name={server}")["items"]
    return [pod["metadata"]["name"] for pod in pods if "deletionTimestamp" not in pod["metadata"]]


def write_status(cluster: OwnCluster, pod: str, status: Status) -> None:
    patch = shlex.quote(json.dumps({"status": {"containerStatuses": None} | status}))
    cluster.run(f"kubectl patch pod {pod} -n {NAMESPACE} --subresource=status --type=merge -p {patch}")


def add_node(cluster: OwnCluster, name: str) -> None:
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}}
    cluster.run(f"kubectl create -f - <<<'{json.dumps(node)}'")


def bind(cluster: OwnCluster, pod: str, node: str) -> None:
    binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": pod}, "target": {"name": node}}
    cluster.run(f"kubectl create -n {NAMESPACE} -f - <<<'{json.dumps(binding)}'")
