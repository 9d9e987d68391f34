"""The fleet that the benchmark `plugin` asks about. It is laid out like that of docs/fleet/two-teams.md."""

import json
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from crawling.system import API_VERSION, POOL_LABEL, _administrator, _request, wait_for, write_kubeconfig

from crawl_leases import Client
from crawl_leases._kube.api import GROUP_VERSION

from .control_plane import create

POOL = "dc"
#: A pool of one machine, with an AutoScaler of the same name. By default, an AutoScaler allows only 1,000 replicas.
SCALED_POOL = "night"
SITE = "example.com"
#: A namespace may have only 1,000 leases, so several teams share the pool.
TEAMS = 4


def send(client: Client, method: str, path: str, body: object = None) -> dict[str, Any]:
    response = _request(client, method, path, json.dumps(body).encode() if body else b"")
    assert response.status < 300, f"{method} {path}: {response.body!r}"
    return json.loads(response.body)


def bind(namespace: str, role: str, *accounts: tuple[str, str]) -> None:
    """Grants a ClusterRole in a namespace to ServiceAccounts, each given by its namespace and its name."""
    create(
        f"/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/rolebindings",
        role,
        roleRef={"kind": "ClusterRole", "name": role},
        subjects=[{"kind": "ServiceAccount", "namespace": home, "name": name} for home, name in accounts],
    )


def account(folder: Path, namespace: str, role: str) -> str:
    """Creates a ServiceAccount that has only this role in its namespace, and returns the path of its kubeconfig."""
    create("/api/v1/namespaces", namespace)
    accounts = f"/api/v1/namespaces/{namespace}/serviceaccounts"
    create(accounts, role)
    bind(namespace, role, (namespace, role))
    token = create(f"{accounts}/{role}/token", role, spec={"expirationSeconds": 86_400})["status"]["token"]
    return write_kubeconfig(Path(tempfile.mkdtemp(dir=folder)), token)


@dataclass(frozen=True)
class User:
    kubeconfig: str
    namespace: str


class Fleet:
    """A shared pool of `size` machines, each with a lease of a team. A site has banned a tenth of them."""

    def __init__(self, size: int, folder: Path) -> None:
        self.size = size
        self.bans = size // 10
        #: The number of machines that have ended. The pool's history keeps 100.
        self.ends = min(size // 10, 100)
        self.namespace = f"fleet-{size}"
        self.owner = User(account(folder, self.namespace, "crawl-fleet-owner"), self.namespace)
        self.on_call = User(account(folder, self.namespace, "crawl-lease-manager"), self.namespace)
        names = [f"team-{size}-{number}" for number in range(TEAMS)]
        self.teams = [User(account(folder, name, "crawl-leaser"), name) for name in names]
        for name in names:
            bind(name, "crawl-lease-manager", (self.namespace, "crawl-lease-manager"))
        self._path = f"/apis/{API_VERSION}/namespaces/{self.namespace}"
        self._clients = [Client(team.kubeconfig) for team in self.teams]

    def build(self) -> None:
        servers = [("proxy-operator", name) for name in ("proxy-operator", "lease-apiserver")]
        bind(self.namespace, "proxy-operator-machines", *servers)
        self._create_pool(POOL, self.size)
        self._create_pool(SCALED_POOL, 1)
        self._create_autoscaler()
        self._wait_for_pool(ends=0)
        for name in self.members(self.ends):
            send(_administrator(), "DELETE", f"{self._path}/proxies/{name}")
        self._wait_for_pool(self.ends)
        wait_for("the free slots", lambda: self._free_slots() == 2 * self.size)
        with ThreadPoolExecutor(16) as threads:
            list(threads.map(self._lease, range(self.size)))
            list(threads.map(self._report, range(self.size)))
        wait_for("the leases in the ProxyEndpoints", lambda: self._published_leases() == self.size)

    def members(self, count: int) -> list[str]:
        """Returns the names of the first members."""
        found = send(_administrator(), "GET", f"{self._path}/proxies?labelSelector={POOL_LABEL}%3D{POOL}&limit={count}")
        return [item["metadata"]["name"] for item in found["items"]]

    def _create_pool(self, name: str, replicas: int) -> None:
        # Probes are rare, so that they take no processor time from the commands.
        health = {"intervalSeconds": 3600, "timeoutSeconds": 120}
        member = {"provider": "local", "maxLeases": 2, "auth": {"generate": True, "perLease": True}}
        spec = {
            "replicas": replicas,
            "allowedNamespaces": {"names": [team.namespace for team in self.teams]},
            "placementPolicy": "Spread",
            "placements": [{"zone": zone, "pricePerHour": "0.01"} for zone in ("local-a", "local-b")],
            "template": {"metadata": {"labels": {"geo": "de"}}, "spec": member | {"healthCheck": health}},
        }
        create(f"{self._path}/proxypools", name, apiVersion=API_VERSION, kind="ProxyPool", spec=spec)

    def _create_autoscaler(self) -> None:
        version = "autoscale.example.com/v1alpha1"
        metric = {"name": "leases", "type": "LeaseDemand", "poolRef": {"name": SCALED_POOL}, "targetPerReplica": 2}
        target = {"apiVersion": API_VERSION, "kind": "ProxyPool", "name": SCALED_POOL}
        spec = {"targetRef": target, "minReplicas": 1, "maxReplicas": 8, "metrics": [metric]}
        path = f"/apis/{version}/namespaces/{self.namespace}/autoscalers"
        create(path, SCALED_POOL, apiVersion=version, kind="AutoScaler", spec=spec)

    def _wait_for_pool(self, ends: int) -> None:
        def is_complete() -> bool:
            status = send(_administrator(), "GET", f"{self._path}/proxypools/{POOL}").get("status", {})
            ended = status.get("history", {}).get("machines", [])
            return (status.get("readyReplicas"), len(ended)) == (self.size, ends)

        wait_for(f"{self.size} ready machines and {ends} ended ones", is_complete, timeout=90 + self.size / 2)

    def _free_slots(self) -> int:
        pools = send(
            self._clients[0], "GET", f"/apis/{GROUP_VERSION}/namespaces/{self.teams[0].namespace}/leasablepools"
        )
        return sum(pool["status"]["freeSlots"] for pool in pools["items"] if pool["spec"]["poolRef"]["name"] == POOL)

    def _published_leases(self) -> int:
        endpoints = send(_administrator(), "GET", f"/apis/{GROUP_VERSION}/namespaces/{self.namespace}/proxyendpoints")
        return sum(endpoint["status"]["active"] for endpoint in endpoints["items"])

    def _post(self, number: int, path: str, body: object) -> None:
        """Sends a request about leases as the team that holds the lease with this number."""
        team = number % TEAMS
        leases = f"/apis/{GROUP_VERSION}/namespaces/{self.teams[team].namespace}/proxyleases"
        send(self._clients[team], "POST", leases + path, body)

    def _lease(self, number: int) -> None:
        spec = {"poolRef": {"namespace": self.namespace, "name": POOL}, "target": SITE, "ttlSeconds": 3600}
        metadata = {"name": f"crawl-{number}"}
        self._post(number, "", {"apiVersion": GROUP_VERSION, "kind": "ProxyLease", "metadata": metadata, "spec": spec})

    def _report(self, number: int) -> None:
        is_banned = number < self.bans
        spec = {"result": "Banned", "httpStatus": 403} if is_banned else {"result": "OK", "httpStatus": 200}
        self._post(number, f"/crawl-{number}/report", {"spec": spec})
