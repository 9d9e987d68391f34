"""Tests that Flux leaves alone what `kubectl px` writes, as docs/fleet/gitops.md says."""

from pathlib import Path

import pytest
from administration import NamespaceOwner
from gitops_tools import FILE, Flux

pytestmark = [pytest.mark.group("install"), pytest.mark.needs("pinned-clients")]

CRAWL_API = "crawl.example.com/v1alpha1"
NAME = "in-git"
MACHINE = {"provider": "local"}
SCALER = {
    "targetRef": {"apiVersion": CRAWL_API, "kind": "ProxyPool", "name": NAME},
    "minReplicas": 1,
    "maxReplicas": 3,
    "metrics": [{"name": "leases", "type": "LeaseDemand", "poolRef": {"name": NAME}, "targetPerReplica": 1}],
}
MANIFESTS = [
    {"apiVersion": version, "kind": kind, "metadata": {"name": NAME}, "spec": spec}
    for version, kind, spec in [
        (CRAWL_API, "Proxy", MACHINE),
        (CRAWL_API, "ProxyPool", {"template": {"spec": MACHINE}}),
        ("autoscale.example.com/v1alpha1", "AutoScaler", SCALER),
    ]
]


def test_flux_undoes_a_patch_but_no_command_of_the_plugin(tmp_path: Path) -> None:
    owner = NamespaceOwner(tmp_path)
    flux = Flux(owner)

    def specs() -> list[dict]:
        return [item["spec"] for item in owner.get(f"-f {FILE}")["items"]]

    try:
        flux.sync(MANIFESTS)
        owner.run(f"""
            kubectl wait --for=condition=Ready --timeout=90s proxy/{NAME} proxypool/{NAME}
            kubectl px drain {NAME}
            kubectl px replace --pool {NAME}
            kubectl px autoscaler pause {NAME}
            kubectl px autoscaler boost {NAME} --min 2 --for 1h
        """)
        proxy, pool, scaler = written = specs()
        assert proxy["drain"]
        assert pool["replaceRequests"]
        assert scaler["paused"]
        assert scaler["boost"]

        owner.run(f"""kubectl patch proxy {NAME} --type=merge -p '{{"spec": {{"maxLeases": 77}}}}'""")
        flux.sync(MANIFESTS)
        assert specs() == written
    finally:
        owner.run(f"kubectl delete -f {FILE} --cascade=foreground --ignore-not-found")
