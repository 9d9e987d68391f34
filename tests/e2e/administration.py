"""Runs the manual's commands as an administrator, on the shared system or on a control plane of the test's own."""

import json
import os
import re
import shutil
import subprocess
import textwrap
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from crawling import REPOSITORY
from crawling.system import namespace, reserve_port, wait_for

CHART = REPOSITORY / "charts/proxy-operator"
API_SERVICE = "apiservice/v1alpha1.leases.crawl.example.com"
COMMAND_TIMEOUT = 300


def block(page: str, text: str) -> str:
    """The one code block of a page in `docs` that contains this text. It may be part of a list."""
    blocks = re.findall(r"^ *```\w*\n(.*?)^ *```$", (REPOSITORY / "docs" / page).read_text(), re.MULTILINE | re.DOTALL)
    found = [textwrap.dedent(each) for each in blocks if text in each]
    assert len(found) == 1, f"{page} has {len(found)} blocks with {text!r}"
    return found[0]


@cache
def _helm_folder() -> Path:
    return Path(subprocess.check_output(["devcluster", "build", "helm"], text=True).strip()).parent


class Administrator:
    """Has kubectl, Helm and our plugins. Its commands run in `folder`, which looks like a clone of the repository."""

    def __init__(self, kubeconfig: str, folder: Path) -> None:
        self.kubeconfig = kubeconfig
        self.folder = folder
        for name in ("charts", "config", "hack", "manifests"):
            (folder / name).symlink_to(REPOSITORY / name)

    def start(self, script: str) -> subprocess.Popen[str]:
        variables = {"KUBECONFIG": self.kubeconfig, "PATH": f"{_helm_folder()}:{os.environ['PATH']}"}
        return subprocess.Popen(
            ["timeout", str(COMMAND_TIMEOUT), "bash", "-e", "-u", "-o", "pipefail", "-c", script],
            cwd=self.folder,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, script: str) -> str:
        """Returns the output of a script that has to succeed."""
        process = self.start(script)
        output, errors = process.communicate()
        assert process.returncode == 0, f"{script}\n{output}\n{errors}"
        return output

    def refused(self, script: str) -> str:
        """Returns the errors of a script that has to fail."""
        process = self.start(script)
        output, errors = process.communicate()
        assert process.returncode != 0, f"{script}\n{output}"
        return errors

    def get(self, arguments: str) -> Any:
        return json.loads(self.run(f"kubectl get {arguments} -o json"))


class NamespaceOwner(Administrator):
    """Works on the shared system, in the namespace of this worker."""

    def __init__(self, folder: Path) -> None:
        super().__init__(str(shutil.copy(os.environ["TEST_ADMIN_KUBECONFIG"], folder)), folder)
        self.run(f"kubectl config set-context --current --namespace={namespace()}")


class OwnCluster(Administrator):
    """A control plane without nodes. A test starts the servers itself, with the accounts of their pods."""

    def __init__(self, kubeconfig: str, folder: Path) -> None:
        super().__init__(kubeconfig, folder)
        self._lease_port = reserve_port()
        self._operator_address = f"127.0.0.1:{reserve_port()}"
        self.operator_url = f"http://{self._operator_address}"

    def with_local_port(self, text: str) -> str:
        """Gives the APIService in a manifest or a template the port of `lease_apiserver`, because 443 needs root."""
        port = "\n    port: 443\n"
        assert text.count(port) == 1
        return text.replace(port, f"\n    port: {self._lease_port}\n")

    def use_chart_with_local_port(self) -> None:
        """Replaces the link to the folder `charts` by a copy."""
        self.run(f"rm charts && cp -R {CHART.parent} charts")
        template = self.folder / "charts/proxy-operator/templates/lease-apiserver.yaml"
        template.write_text(self.with_local_port(template.read_text()))

    @contextmanager
    def _server(self, name: str, namespace: str, flags: list[str]) -> Iterator[None]:
        account = self.get(f"deployment {name} -n {namespace}")["spec"]["template"]["spec"]["serviceAccountName"]
        config = json.loads(Path(self.kubeconfig).read_text())
        config["users"][0]["user"] = {"token": self.run(f"kubectl create token {account} -n {namespace}").strip()}
        config["contexts"][0]["context"]["namespace"] = namespace
        kubeconfig = self.folder / f"{name}.kubeconfig"
        kubeconfig.write_text(json.dumps(config))
        # The server writes to the test's output, which pytest shows after a failure.
        with subprocess.Popen([name, f"--kubeconfig={kubeconfig}", *flags], cwd=self.folder) as server:
            try:
                yield
            finally:
                server.terminate()

    def operator(self, namespace: str, *flags: str) -> AbstractContextManager[None]:
        addresses = [f"--bind-address={self._operator_address}", f"--metrics-address=127.0.0.1:{reserve_port()}"]
        return self._server("proxy-operator", namespace, [*flags, *addresses])

    @contextmanager
    def lease_apiserver(self, namespace: str) -> Iterator[None]:
        """Waits until kube-apiserver forwards requests to it. As in a pod, it issues its own certificate."""
        local = json.dumps({"spec": {"type": "ExternalName", "externalName": "localhost"}})
        self.run(f"kubectl patch service lease-apiserver -n {namespace} -p '{local}'")
        flags = [
            "--bind-address=127.0.0.1",
            f"--secure-port={self._lease_port}",
            f"--admin-address=127.0.0.1:{reserve_port()}",
            f"--cert-dir={self.folder}",
            f"--store=redb://{self.folder}/leases.redb",
        ]
        list_leases = "kubectl get --raw /apis/leases.crawl.example.com/v1alpha1/proxyleases || true"
        with self._server("lease-apiserver", namespace, flags):
            self.run(f"kubectl wait --for=condition=Available --timeout=90s {API_SERVICE}")
            wait_for("the lease API", lambda: self.run(list_leases))
            yield


@contextmanager
def own_cluster(folder: Path) -> Iterator[OwnCluster]:
    devcluster = ["devcluster", "--dir", str(folder / "cluster")]
    try:
        subprocess.run([*devcluster, "up"], check=True)
        yield OwnCluster(subprocess.check_output([*devcluster, "kubeconfig"], text=True).strip(), folder)
    finally:
        subprocess.run([*devcluster, "down", "--purge"], check=True)
