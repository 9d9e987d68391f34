"""Runs hack/kind.sh with stand-ins for Docker and kind, on a real control plane with our servers.

The part `chart` of `make test-node` also runs it with the image on a real kubelet.
"""

import json
import os
import re
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import yaml
from administration import OwnCluster, own_cluster
from crawling import REPOSITORY
from crawling.system import reserve_port, wait_for
from pod_statuses import container_status, crashing, pods_of, unschedulable, write_status

pytestmark = pytest.mark.group("install")

NAMESPACE = "proxy-operator"
#: Apart from Docker and kind, the script finds only these programs.
HOST_PROGRAMS = ["bash", "cat", "dirname", "grep", "kubectl", "mktemp", "rm", "sed", "sleep", "uname"]


class Laptop:
    """Has a clone in a folder with a space, and a kubeconfig whose current context is that of another cluster."""

    def __init__(self, folder: Path, other_cluster: socket.socket) -> None:
        self.clone = folder / "My Projects"
        self.programs = folder / "programs"
        self.state = folder / "stand-ins"
        for path in (self.clone, self.programs, self.state):
            path.mkdir()
        for name in ("config", "examples", "hack", "manifests"):
            shutil.copytree(REPOSITORY / name, self.clone / name)
        shutil.copy(REPOSITORY / "Cargo.toml", self.clone)
        for name in HOST_PROGRAMS:
            (self.programs / name).symlink_to(shutil.which(name))
        for name in ("docker", "kind"):
            (self.programs / name).symlink_to(REPOSITORY / "tests/e2e/scripts/kind-stand-in.sh")
        (self.state / "curl").symlink_to(shutil.which("curl"))
        (self.state / "calls").touch()
        self.environment = {
            "DOCKER_DEFAULT_PLATFORM": "linux/amd64",
            "HOME": str(self.clone),
            "PATH": str(self.programs),
            "STAND_IN_STATE": str(self.state),
        }
        self.run(f"""
            kubectl config set-cluster production --server=https://127.0.0.1:{other_cluster.getsockname()[1]}
            kubectl config set-credentials production --token=secret
            kubectl config set-context production --cluster=production --user=production --namespace=shop
            kubectl config use-context production""")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-e", "-c", script],
            cwd=self.clone,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=600,
            check=False,
        )

    def run(self, script: str) -> str:
        """Returns the output and the errors of a script that has to succeed."""
        result = self.attempt(script)
        print(result.stdout)
        assert result.returncode == 0
        return result.stdout

    def calls(self) -> str:
        return (self.state / "calls").read_text()


@pytest.fixture
def laptop(tmp_path: Path) -> Iterator[Laptop]:
    """Checks in the end that nothing has connected to the other cluster."""
    with socket.create_server(("127.0.0.1", 0)) as other_cluster:
        yield Laptop(tmp_path, other_cluster)
        other_cluster.setblocking(False)
        with pytest.raises(BlockingIOError):
            other_cluster.accept()


class Node:
    """Starts our servers as processes when their pods appear, and reports those pods as ready.

    Each version of a Deployment gets a new loopback address, and a new mock cloud has no instances, as in a new pod.
    """

    def __init__(self, cluster: OwnCluster) -> None:
        self._cluster = cluster
        self._cloud_api = f"127.0.0.1:{reserve_port()}"
        self._servers = {name: ExitStack() for name in ("mock-cloud", "lease-apiserver", "proxy-operator")}
        #: The address of each version of a Deployment, by the hash of its pod template.
        self._addresses: dict[str, str] = {}

    def run_until(self, stop: threading.Event) -> None:
        with ExitStack() as all_servers:
            for server in self._servers.values():
                all_servers.enter_context(server)
            while not stop.wait(0.5):
                for pod in self._cluster.get(f"pods -n {NAMESPACE}")["items"]:
                    if "podIP" not in pod["status"]:
                        self._start_pod(pod["metadata"])

    def _start_pod(self, metadata: dict) -> None:
        version = metadata["labels"]["pod-template-hash"]
        if version not in self._addresses:
            self._addresses[version] = f"127.9.{os.getpid() % 256}.{len(self._addresses) + 1}"
            self._replace_server(metadata["labels"]["app.kubernetes.io/name"], self._addresses[version])
        ready = {"type": "Ready", "status": "True"}
        patch = json.dumps({"status": {"phase": "Running", "podIP": self._addresses[version], "conditions": [ready]}})
        self._cluster.run(f"kubectl patch pod {metadata['name']} -n {NAMESPACE} --subresource=status -p '{patch}'")

    def _replace_server(self, name: str, address: str) -> None:
        server = self._servers[name]
        server.close()
        folder = self._cluster.folder / address
        folder.mkdir()
        if name == "lease-apiserver":
            server.enter_context(self._cluster.lease_apiserver(NAMESPACE))
        elif name == "mock-cloud":
            flags = [f"--listen={self._cloud_api}", f"--state={folder}", f"--shared-address={address}"]
            server.enter_context(running("mock-cloud", "serve", *flags))
        else:
            flags = [f"--listen={address}:8444", f"--self-signed-dir={folder}", f"--self-signed-names={address}"]
            server.enter_context(running("proxy-operator", "echo", *flags))
            wait_for("the key of the echo target", (folder / "echo.key").exists)
            providers = self._cluster.get(f"configmap proxy-operator -n {NAMESPACE}")["data"]["providers.yaml"]
            (folder / "providers.yaml").write_text(
                providers.replace(f"mock-cloud.{NAMESPACE}.svc:7070", self._cloud_api)
            )
            flags = [
                f"--providers-config={folder}/providers.yaml",
                f"--echo-url=https://{address}:8444/",
                f"--echo-key-file={folder}/echo.key",
                f"--probe-ca-file={folder}/ca.crt",
                "--allow-proxy-cidrs=127.0.0.0/8",
            ]
            server.enter_context(self._cluster.operator(NAMESPACE, *flags))


@contextmanager
def running(*command: str) -> Iterator[None]:
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.fixture
def cluster(laptop: Laptop, tmp_path: Path) -> Iterator[OwnCluster]:
    """The cluster that the stand-in for kind pretends to create."""
    with own_cluster(tmp_path) as cluster, ThreadPoolExecutor(1) as thread:
        shutil.copy(cluster.kubeconfig, laptop.state / "kubeconfig")
        manifest = laptop.clone / "manifests/demo.yaml"
        manifest.write_text(cluster.with_local_port(manifest.read_text()))
        stop = threading.Event()
        node = thread.submit(Node(cluster).run_until, stop)
        yield cluster
        stop.set()
        node.result()


def check_tour(output: str, cluster: OwnCluster) -> None:
    exit_ip = re.escape(cluster.get("proxy tour -n crawlers")["status"]["exitIP"])
    in_order = [
        r"^tour +Managed +local +Ready ",
        r"^tour .*\bBound\b",
        r'^Error from server \(Forbidden\).*"system:serviceaccount:default:stranger" cannot create',
        rf"the request came from {exit_ip}\.$",
        rf"{exit_ip} .*\bBanned\b",
        r"^The proxy answers 407",
        r"Try this next",
        r"make demo",
        r"hack/kind\.sh delete$",
    ]
    assert re.search("(?s:.*)".join(in_order), output, re.MULTILINE)
    assert cluster.get("proxyleases,proxycooldowns --all-namespaces")["items"] == []


def try_what_is_next(output: str, laptop: Laptop, cluster: OwnCluster) -> None:
    """Runs the commands that the script suggests, and fetches a page with the lease of the example."""
    suggested = re.findall(r"^  (kubectl .*)$", output, re.MULTILINE)
    shown = laptop.run("\n".join(suggested))
    assert re.search(r"mock-0 +Managed +local +Ready ", shown)
    assert re.search(r"shop-0 .*\bBound\b", shown)
    proxy = laptop.run("kubectl create -f examples/lease.yaml -o jsonpath={.status.proxyURL}")
    site = re.search(r"https://\S+/ip", output)[0]
    seen = cluster.run(f"curl -sSfk --noproxy '' -x '{proxy}' {site}")
    assert seen.strip() == cluster.get("proxy tour -n crawlers")["status"]["exitIP"]
    laptop.run("kubectl delete -f examples/lease.yaml")


def test_the_script_shows_the_life_of_a_lease_twice(laptop: Laptop, cluster: OwnCluster) -> None:
    output = laptop.run("hack/kind.sh")
    check_tour(output, cluster)
    assert "kubectl config use-context production" in output
    assert "--build-arg PROFILE=quick" in laptop.calls()
    loaded = re.search(r"kind load docker-image (\S+)", laptop.calls())[1]
    assert set(cluster.run(f"kubectl get pods -n {NAMESPACE} -o jsonpath={{..image}}").split()) == {loaded}
    try_what_is_next(output, laptop, cluster)

    # Meanwhile, the user has taken a lease, has stopped the node, and has worked on the other cluster.
    laptop.run("kubectl create -f examples/lease.yaml")
    (laptop.state / "node").write_text("exited")
    laptop.run("kubectl config use-context production")
    old_pods = cluster.run(f"kubectl get pods -n {NAMESPACE} -o name").split()
    output = laptop.run(f"cd / && '{laptop.clone}/hack/kind.sh'")
    check_tour(output, cluster)
    assert not set(old_pods) & set(cluster.run(f"kubectl get pods -n {NAMESPACE} -o name").split())
    try_what_is_next(output, laptop, cluster)

    contexts = yaml.safe_load(laptop.run("kubectl config view"))["contexts"]
    assert {each["name"]: each["context"]["namespace"] for each in contexts} == {
        "kind-proxy-operator": "crawlers",
        "production": "shop",
    }
    laptop.run("hack/kind.sh delete")
    assert "proxy-operator" not in laptop.run("kind get clusters").split()


def test_an_interrupted_run_leaves_nothing_and_a_change_of_context_does_not_matter(
    laptop: Laptop, cluster: OwnCluster
) -> None:
    """The node's curl first changes the user's context, and ends the script once there is a cooldown."""
    curl = laptop.state / "curl"
    curl.unlink()
    curl.write_text(f"""#!/usr/bin/env bash
        kubectl config use-context production >/dev/null
        cooldowns=$(kubectl --context kind-proxy-operator get proxycooldowns -o name)
        [ -z "$cooldowns" ] || kill "$(cat pid)"
        exec {shutil.which("curl")} "$@"
    """)
    curl.chmod(0o755)
    result = laptop.attempt("echo $$ >pid && exec hack/kind.sh")
    assert result.returncode == 130, result.stdout
    assert "Everything has worked" not in result.stdout
    assert cluster.get("proxyleases,proxycooldowns --all-namespaces")["items"] == []


def test_a_long_wait_for_a_pod_shows_the_reasons_of_the_scheduler_and_the_kubelet(
    laptop: Laptop, tmp_path: Path
) -> None:
    """No node runs the pod, so the test writes its status. Its copy of the script waits for seconds, not a minute."""
    script = laptop.clone / "hack/kind.sh"
    assert "quiet_seconds=60\n" in script.read_text()
    script.write_text(script.read_text().replace("quiet_seconds=60\n", "quiet_seconds=2\n"))
    no_room = "0/1 nodes are available: 1 Insufficient memory."
    no_image = 'Back-off pulling image "proxy-operator"'
    statuses = {
        no_room: unschedulable(no_room),
        no_image: container_status("mock-cloud", {"waiting": {"reason": "ImagePullBackOff", "message": no_image}}),
        "the last words": crashing("mock-cloud", "the last words"),
    }
    log = tmp_path / "output"
    with own_cluster(tmp_path) as cluster, log.open("w") as output:
        shutil.copy(cluster.kubeconfig, laptop.state / "kubeconfig")
        with subprocess.Popen([script], env=laptop.environment, stdout=output, stderr=output) as process:
            try:
                pod = wait_for("the pod", lambda: pods_of(cluster, "mock-cloud"))[0]
                for reason, status in statuses.items():
                    write_status(cluster, pod, status)
                    wait_for(reason, lambda reason=reason: reason in log.read_text())
            finally:
                process.terminate()
    assert "mock-cloud is not ready after" in log.read_text()


@pytest.mark.parametrize(
    ("script", "remedy"),
    [
        ('rm "$PATH/docker"; hack/kind.sh', "install Docker"),
        ('rm "$PATH/kind"; hack/kind.sh', "install kind"),
        ('rm "$PATH/kubectl"; hack/kind.sh', "install kubectl"),
        (': >"$STAND_IN_STATE/docker-is-stopped"; hack/kind.sh', "start Docker"),
        ("STAND_IN_KIND_VERSION=v0.23.0 hack/kind.sh", "install kind 0.24 or newer"),
        ("hack/kind.sh remove", "usage"),
    ],
)
def test_the_first_line_says_what_is_missing(laptop: Laptop, script: str, remedy: str) -> None:
    result = laptop.attempt(script)
    assert result.returncode == 1
    assert result.stdout.startswith(f"error: {remedy}")
    assert "docker build" not in laptop.calls()
