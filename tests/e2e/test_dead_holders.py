"""Tests that the leases of a dead process end when another one starts in its pod, and that no other lease does.

All processes of a test have the token of one pod, unless it says otherwise. The leases have their default TTL, which
no test waits for.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import requests
from crawling import CLIENT_SOURCE
from crawling.endless import Crawler
from crawling.run import ADDON
from crawling.system import administer, kubectl, namespace, objects, pod, reserve_port, wait_for, write_kubeconfig
from crawling.web import Site

pytestmark = pytest.mark.group("crashes")

#: Holds leases with the options in its argument, and prints their exits. With `forks`, a child then does the same.
HOLDER = """
import json, os, sys
from contextlib import ExitStack
from crawl_leases import lease

options = json.loads(sys.argv[1])
forks = options.pop("forks", False)
with ExitStack() as stack:
    exits = [stack.enter_context(lease("six", **options)).exit_ip for _ in range(options.pop("count", 1))]
    if not forks or os.fork() == 0:
        if forks:
            exits.append(stack.enter_context(lease("six", **options)).exit_ip)
        print(json.dumps(exits), flush=True)
    sys.stdin.read()
"""
#: A container has its own processes and mounts, but the network of its pod.
CONTAINER = ("unshare", *(("--map-root-user",) if os.geteuid() else ()), "--pid", "--kill-child", "--mount-proc")
EXITS = 6

Process = subprocess.Popen[str]


class Pod:
    """Starts processes that lease proxies for one site. Each has its own process group, which is killed in the end."""

    def __init__(self, site: Site, stack: ExitStack) -> None:
        self.site = site
        self._stack = stack

    def _start(self, command: Sequence[str], kubeconfig: str | None) -> Process:
        environment = os.environ | {
            "PYTHONPATH": str(CLIENT_SOURCE),
            "KUBECONFIG": kubeconfig or os.environ["KUBECONFIG"],
        }
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen(command, env=environment, text=True, process_group=0, **pipes)
        self._stack.enter_context(process)
        self._stack.callback(kill, process)
        return process

    def start_python(self, *, kubeconfig: str | None = None, wrapper: Sequence[str] = (), **options: object) -> Process:
        arguments = json.dumps({"target": self.site.host, **options})
        return self._start([*wrapper, sys.executable, "-c", HOLDER, arguments], kubeconfig)

    def python(self, **options: Any) -> tuple[Process, str]:
        """Returns the process when it has its leases, and the exit of the first one."""
        process = self.start_python(**options)
        return process, exits_of(process)[0]

    def start_forwarder(self, port: int, kubeconfig: str | None = None, wrapper: Sequence[str] = ()) -> Process:
        flags = ["--pool=six", f"--listen=127.0.0.1:{port}", "--listen-without-auth=none", "--release-after=1h"]
        return self._start([*wrapper, "kubectl-px", "connect", *flags], kubeconfig)

    def forwarder(self, *, session: str = "", **options: Any) -> tuple[Process, str]:
        """Returns a forwarder when it has served a page, and the exit of that page. It has exactly one lease."""

        def fetch() -> bool:
            with suppress(requests.ConnectionError):
                proxies = {"http": f"http://{user}:x@127.0.0.1:{port}"}
                return requests.get(self.site.http, proxies=proxies).status_code == 200
            return False

        port = reserve_port()
        user = session or f"port-{port}"
        process = self.start_forwarder(port, **options)
        wait_for("a page", fetch)
        return process, self.site.visits[-1].address


def exits_of(process: Process) -> list[str]:
    assert process.stdout
    return json.loads(process.stdout.readline())


def kill(process: Process) -> None:
    """Kills the process with its children, and waits until they have closed their files."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    assert process.stdout
    process.stdout.read()
    process.wait()


def uids() -> set[str]:
    return {lease["metadata"]["uid"] for lease in objects("proxyleases")}


@pytest.fixture
def our_pod(shop: Site) -> Iterator[Pod]:
    with ExitStack() as stack:
        stack.callback(administer, "DELETE", "proxyleases")
        yield Pod(shop, stack)


@pytest.fixture(params=["python", "forwarder"])
def start(request: pytest.FixtureRequest, our_pod: Pod) -> Callable[..., tuple[Process, str]]:
    """Runs a test with each kind of client as the one that cleans up."""
    return getattr(our_pod, request.param)


@pytest.mark.parametrize("first", ["python", "forwarder"])
def test_a_session_keeps_its_exit_across_a_restart(first: str, start: Callable[..., Any], our_pod: Pod) -> None:
    process, exit = getattr(our_pod, first)(session="account-7")
    dead = uids()
    kill(process)
    assert start(session="account-7")[1] == exit
    assert dead.isdisjoint(uids())


def test_a_restart_frees_all_exits_at_once(start: Callable[..., Any], our_pod: Pod) -> None:
    kill(our_pod.python(count=EXITS)[0])
    start()
    assert len(exits_of(our_pod.start_python(count=EXITS - 1, wait=0))) == EXITS - 1


def test_a_waiting_lease_gets_the_exit_of_a_process_that_dies_later(our_pod: Pod) -> None:
    first, _ = our_pod.python(count=EXITS)
    second = our_pod.start_python(wait=120)
    wait_for("the waiting lease", lambda: len(uids()) > EXITS)
    kill(first)
    assert exits_of(second)


def test_live_processes_and_forked_workers_keep_their_leases(start: Callable[..., Any], our_pod: Pod) -> None:
    our_pod.python()
    our_pod.forwarder(session="alive")
    stopped, _ = our_pod.python()
    stopped.send_signal(signal.SIGSTOP)
    # The worker may still use the lease of its parent, so that one stays too.
    parent, _ = our_pod.python(forks=True)
    parent.kill()
    parent.wait()
    kept = uids()
    assert len(kept) == EXITS - 1
    kill(our_pod.python()[0])
    start()
    assert kept < uids()


def test_leases_with_names_stay_and_the_restarted_program_gets_its_own_back(
    start: Callable[..., Any], our_pod: Pod
) -> None:
    host = our_pod.site.host
    named, exit = our_pod.python(name="worker-0")
    kill(named)
    subprocess.run(["kubectl", "create", "lease", "by-hand", "--pool=six", f"--site={host}"], check=True)
    manifest = {
        "apiVersion": "leases.crawl.example.com/v1alpha1",
        "kind": "ProxyLease",
        "metadata": {"generateName": "manifest-"},
        "spec": {"poolRef": {"name": "six"}, "target": host},
    }
    subprocess.run(["kubectl", "create", "-f-"], input=json.dumps(manifest), text=True, check=True)
    kept = uids()
    assert len(kept) == 3
    start()
    assert our_pod.python(name="worker-0")[1] == exit
    assert kept < uids()
    assert len(uids()) == len(kept) + 1


def test_only_a_pod_cleans_up_and_only_after_itself(start: Callable[..., Any], our_pod: Pod, tmp_path: Path) -> None:
    """All processes have the same ServiceAccount and the same network, as with `hostNetwork` or on a laptop."""
    no_pod = write_kubeconfig(tmp_path, kubectl("create", "token", "crawler").strip())
    with pod() as other_pod:
        kill(our_pod.python(kubeconfig=no_pod)[0])
        kill(our_pod.python(kubeconfig=other_pod)[0])
        kept = uids()
        kill(start()[0])
        assert kept < uids()
        kept = uids()
        start(kubeconfig=no_pod)
        assert kept < uids()


@pytest.mark.needs("namespaces")
def test_other_containers_keep_their_leases_until_they_die(start: Callable[..., Any], our_pod: Pod) -> None:
    earlier, _ = our_pod.python(wrapper=CONTAINER)
    of_earlier = uids()
    restarting, _ = start(wrapper=CONTAINER, session="restarting")
    of_restarting = uids() - of_earlier
    our_pod.forwarder(wrapper=CONTAINER, session="later")
    kept = uids() - of_restarting
    assert len(kept) == 2
    kill(restarting)
    start(wrapper=CONTAINER, session="restarting")
    assert kept < uids()
    assert of_restarting.isdisjoint(uids())
    kill(earlier)
    start(wrapper=CONTAINER)
    assert of_earlier.isdisjoint(uids())


@pytest.mark.parametrize("verbs", [["create", "get", "delete"], ["create", "get", "list", "watch"]], ids="-".join)
def test_a_role_that_cannot_clean_up_still_gets_leases(
    verbs: list[str], start: Callable[..., Any], our_pod: Pod, tmp_path: Path
) -> None:
    name = f"narrow-{os.urandom(4).hex()}"
    kubectl("create", "serviceaccount", name)
    kubectl("create", "role", name, f"--verb={','.join(verbs)}", "--resource=proxyleases")
    kubectl("create", "rolebinding", name, f"--role={name}", f"--serviceaccount={namespace()}:{name}")
    kubectl("run", name, "--image=crawler", "--overrides", json.dumps({"spec": {"serviceAccountName": name}}))
    token = kubectl("create", "token", name, "--bound-object-kind=Pod", f"--bound-object-name={name}")
    kubeconfig = write_kubeconfig(tmp_path, token.strip())
    can_lease = ["kubectl", "auth", "can-i", "create", "proxyleases", "--quiet", "--kubeconfig", kubeconfig]
    wait_for("the role", lambda: subprocess.run(can_lease, check=False).returncode == 0)
    kill(our_pod.python(kubeconfig=kubeconfig)[0])
    kept = uids()
    start(kubeconfig=kubeconfig)
    assert kept < uids()
    kubectl("delete", "pod", name, "--wait=false")


@pytest.mark.parametrize("library", ["scrapy", "requests", pytest.param("fetch", marks=pytest.mark.needs("npm"))])
def test_a_crawl_that_held_all_exits_goes_on_after_a_kill(library: str, our_pod: Pod) -> None:
    """With `fetch`, the forwarder is killed, and the crawler goes on. `pytest -s` shows the figures."""
    site = our_pod.site
    site.delay = 0.2
    port = reserve_port()
    options: dict[str, Any] = {
        "scrapy": {"ADDONS": ADDON, "CRAWL_LEASES_POOL": "six"},
        "requests": {"pool": "six"},
        "fetch": {"forwarder": f"http://127.0.0.1:{port}"},
    }[library]
    forwarder = our_pod.start_forwarder(port) if library == "fetch" else None
    with ExitStack() as stack:
        crawler = stack.enter_context(Crawler(library, site.https, **options))
        wait_for("all exits", lambda: len(site.addresses()) == EXITS)
        since = time.monotonic()
        dead = uids()
        if forwarder:
            kill(forwarder)
            our_pod.start_forwarder(port)
        else:
            crawler.process.kill()
            crawler.process.wait()
            crawler = stack.enter_context(Crawler(library, site.https, **options))
        goal = len(site.visits) + 200
        wait_for("further pages", lambda: len(site.visits) > goal)
        pause = site.longest_pause(since)
        print(f"\n{library} across a kill: {len(crawler.lost)} pages lost, longest pause {pause:.1f} s")
        assert dead.isdisjoint(uids())
        assert crawler.lost == []
