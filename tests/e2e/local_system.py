"""Starts the system for the tests of this folder, and describes it in environment variables."""

import base64
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from crawling import REPOSITORY
from crawling.system import objects, wait_for

POD = "crawler-0"
SAMPLE_POOL_SIZE = 3


def _namespace_of(worker: int) -> str:
    return f"worker-{worker}"


@contextmanager
def running_servers(folder: Path, workers: int) -> Iterator[None]:
    """Runs Kubernetes, our servers and a mock cloud. They also stop if this process is killed."""
    if "TEST_PROGRAMS_ARE_BUILT" not in os.environ:
        subprocess.run(["cargo", "build", "--locked", "--bins"], cwd=REPOSITORY, check=True)
    # Without cached bytecode, each crawl would compile the client again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    os.environ["KUBECACHEDIR"] = str(folder / "kubectl-cache")
    command = [Path(__file__).with_name("run-servers.sh"), folder, ",".join(map(_namespace_of, range(workers)))]
    log = folder / "start.log"
    with (
        log.open("w") as errors,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True, start_new_session=True
        ) as script,
    ):
        # When the system is ready, the script prints lines of the form NAME=VALUE, and then an empty line.
        lines = iter(lambda: script.stdout.readline().strip(), "")
        variables = dict(line.split("=", 1) for line in lines)
        if not variables:
            pytest.exit(f"the system has not started:\n{log.read_text()}")
        os.environ.update(variables, TEST_FOLDER=str(folder))
        yield


def prepare_namespace(worker: int) -> None:
    """Creates a namespace with the sample pool `eu`, and makes this process a pod that may lease its proxies."""
    namespace = _namespace_of(worker)

    def kubectl(*arguments: str) -> str:
        flags = ["--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"], "--namespace", namespace]
        return subprocess.check_output(["kubectl", *arguments, *flags], cwd=REPOSITORY, text=True).strip()

    def bind(name: str, role: str, account: str) -> None:
        kubectl("create", "rolebinding", name, f"--clusterrole={role}", f"--serviceaccount={account}")

    kubectl("create", "namespace", namespace)
    for server in ("proxy-operator", "lease-apiserver"):
        bind(f"{server}-secrets", f"{server}-secrets", f"proxy-operator:{server}")
    kubectl("apply", "-f", "config/samples/proxypool.yaml")
    kubectl("create", "serviceaccount", "crawler")
    bind("leases", "crawl-leaser", f"{namespace}:crawler")
    kubectl("run", POD, "--image=crawler", '--overrides={"spec": {"serviceAccountName": "crawler"}}')
    bound = ["--bound-object-kind=Pod", f"--bound-object-name={POD}"]
    token = kubectl("create", "token", "crawler", "--duration=24h", *bound)
    _use_credentials(namespace, token)
    wait_for(
        "the proxies of the sample pool",
        lambda: sum(item["status"].get("accepting", False) for item in objects("proxyendpoints")) == SAMPLE_POOL_SIZE,
    )


def _use_credentials(namespace: str, token: str) -> None:
    """Writes a kubeconfig, and a folder like the one in which a pod finds its ServiceAccount."""
    config = json.loads(Path(os.environ["TEST_ADMIN_KUBECONFIG"]).read_text())
    config["users"] = [{"name": POD, "user": {"token": token}}]
    config["contexts"][0]["context"] |= {"user": POD, "namespace": namespace}
    cluster = config["clusters"][0]["cluster"]
    account = Path(os.environ["TEST_FOLDER"], namespace)
    account.mkdir()
    (account / "token").write_text(token)
    (account / "namespace").write_text(namespace)
    (account / "ca.crt").write_bytes(base64.b64decode(cluster["certificate-authority-data"]))
    kubeconfig = account.with_suffix(".kubeconfig")
    kubeconfig.write_text(json.dumps(config))
    os.environ.update(KUBECONFIG=str(kubeconfig), TEST_ACCOUNT=str(account), TEST_SERVER=cluster["server"])
