"""Tests that fabric8, a Kubernetes client for Java, can watch the lease API.

It asks for a WebSocket, and falls back to HTTP if it gets none. The test requires the WebSocket.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from conftest import Leases
from crawling import REPOSITORY
from crawling.system import kubectl, namespace, own_kubeconfig, wait_for

from crawl_leases import lease
from crawl_leases._kube.api import GROUP_VERSION

#: The kinds of the lease API that can be watched, with their resources.
RESOURCES = {
    "ProxyCooldown": "proxycooldowns",
    "ProxyEndpoint": "proxyendpoints",
    "ProxyLease": "proxyleases",
    "ProxySite": "proxysites",
}


def viewer_kubeconfig(folder: Path) -> Path:
    """Creates a ServiceAccount that may only read, and writes a kubeconfig with its token."""
    kubectl("create", "serviceaccount", "fabric8")
    kubectl(
        "create",
        "rolebinding",
        "fabric8",
        "--clusterrole=crawl-lease-viewer",
        f"--serviceaccount={namespace()}:fabric8",
    )
    config = own_kubeconfig()
    config["users"][0]["user"] = {"token": kubectl("create", "token", "fabric8").strip()}
    path = folder / "kubeconfig"
    path.write_text(json.dumps(config))
    return path


@pytest.mark.group("other-clients")
@pytest.mark.needs("java", "fabric8")
@pytest.mark.skipif(not shutil.which("javac") or not shutil.which("mvn"), reason="no JDK or no Maven is installed")
def test_an_informer_gets_a_new_lease_over_a_websocket(leases: Leases, tmp_path: Path) -> None:
    jars = subprocess.check_output([REPOSITORY / "hack/setup/fabric8.sh"], text=True).strip()
    program = REPOSITORY / "testing/crawling/Informers.java"
    command = ["java", "-cp", f"{jars}/*", str(program), namespace(), GROUP_VERSION, *RESOURCES]
    environment = os.environ | {"KUBECONFIG": str(viewer_kubeconfig(tmp_path))}
    output = tmp_path / "output"

    def has_printed(line: str) -> bool:
        assert informers.poll() is None, output.read_text()
        return line in output.read_text().splitlines()

    with (
        output.open("w") as file,
        subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=file) as informers,
    ):
        try:
            wait_for("the start of the informers", lambda: has_printed("ready"), timeout=300)
            # The informers have their lists, so only a watch can bring this lease.
            with lease("eu", target="shop.example.com"):
                (name,) = leases.all()
                wait_for("the event of the lease", lambda: has_printed(f"added ProxyLease {name}"))
        finally:
            informers.kill()

    # The status 101 accepts a WebSocket. A watch over HTTP would have 200, and a refused WebSocket 503.
    watches = {line for line in output.read_text().splitlines() if line.startswith("watch ")}
    assert watches == {f"watch {resource} 101" for resource in RESOURCES.values()}
