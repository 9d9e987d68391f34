"""A client deletes the leases that certainly have no holder any more, and no others."""

import base64
import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fake_server import BOUND, LOST, fake_server

from crawl_leases import Client, NoProxyAvailable, lease
from crawl_leases._kube import leftovers
from crawl_leases._kube.leftovers import Pod, is_leftover, pod_of
from crawl_leases._kube.process import CLIENT_LABEL, NETWORK_LABEL, Process, this_process

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")

POD = Pod("system:serviceaccount:crawlers:crawler", "uid-1")
DENIAL = (409, {"kind": "Status", "reason": "NoProxyAvailable", "message": "no proxy is free"})


@pytest.fixture(autouse=True)
def wait_for_each_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a create could otherwise overtake the sweep."""
    monkeypatch.setattr(leftovers, "PATIENCE", 600.0)


def token_of(claims: object) -> str:
    return f"header.{base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip('=')}.signature"


POD_TOKEN = token_of({"sub": POD.username, "kubernetes.io": {"pod": {"name": "crawler-0", "uid": POD.uid}}})


def wait_for(what: str, check: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not check():
        assert time.monotonic() < deadline, what
        time.sleep(0.001)


def unused_name() -> str:
    return uuid.uuid4().hex


def stored(client: str, *, network: str | None = "", holder: Pod = POD, request_id: str = "1") -> dict[str, Any]:
    """Returns a lease of this client. It is in our network namespace, unless `network` is another one or None."""
    labels = {CLIENT_LABEL: client}
    if network is not None:
        labels[NETWORK_LABEL] = network or this_process().network
    return {
        "metadata": {"name": "crawler-old", "uid": "uid-old", "labels": labels},
        "spec": {"requestID": request_id},
        "status": {"holder": {"username": holder.username, "podUID": holder.uid}},
    }


def test_only_a_token_that_is_bound_to_a_pod_names_one() -> None:
    assert pod_of(POD_TOKEN) == POD
    of_account = token_of({"sub": POD.username, "kubernetes.io": {"namespace": "crawlers"}})
    for token in (None, "", "opaque", "a.b.c", "a.é.c", token_of([]), token_of({"sub": "jane"}), of_account):
        assert pod_of(token) is None


def test_a_lease_of_a_dead_process_stays_in_any_doubt() -> None:
    dead = unused_name()
    assert is_leftover(stored(dead), this_process(), POD)
    assert not is_leftover(stored(dead), this_process(), None)
    for doubtful in (
        stored(dead, network="another"),
        stored(dead, network=None),
        stored(dead, holder=POD._replace(uid="uid-2")),
        stored(dead, holder=POD._replace(username="jane")),
        stored(""),
        stored("No_Name"),
    ):
        assert not is_leftover(doubtful, this_process(), POD)


def test_a_process_without_a_socket_judges_no_other_and_is_not_judged(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("crawl_leases._kube.process.Path", lambda _: Path("/nonexistent"))
        blind = Process()
    assert not is_leftover(stored(unused_name(), network=blind.network), blind, POD)
    assert not is_leftover(stored(blind.name, network=blind.network), this_process(), POD)
    assert is_leftover(stored(blind.name, network=blind.network), blind, None)


def test_a_process_lives_until_its_last_forked_child_has_ended() -> None:
    program = """
import os, sys
from crawl_leases._kube.process import this_process
print(this_process().name, flush=True)
if os.fork() == 0:
    print(this_process().name, flush=True)
    sys.stdin.read()
"""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], env=environment, text=True, **pipes) as parent:
        assert parent.stdin and parent.stdout
        names = {parent.stdout.readline().strip() for _ in range(2)}
        assert len(names) == 2
        parent.wait()
        assert not any(map(this_process().sees_end_of, names))
        parent.stdin.close()
        wait_for("the end of the child", lambda: all(map(this_process().sees_end_of, names)))


def test_a_pod_deletes_the_leases_of_its_dead_processes_before_its_first_create(tmp_path: Path) -> None:
    with fake_server((200, {}), (201, BOUND)) as server:
        server.list_answer = (200, {"items": [stored(unused_name())]})
        with lease("eu", client=Client(server.write_kubeconfig(tmp_path / "config", {"token": POD_TOKEN}))):
            pass
    assert server.methods() == ["DELETE", "POST", "DELETE"]
    assert server.requests[0].path.endswith("/crawler-old")
    assert server.requests[0].body["preconditions"] == {"uid": "uid-old"}


@pytest.mark.parametrize("answer", [(403, {}), (500, {}), (200, {"items": [{}]}), (200, {})])
def test_a_failed_list_costs_no_lease(answer: tuple[int, dict[str, Any]], tmp_path: Path) -> None:
    with fake_server((201, BOUND)) as server:
        server.list_answer = answer
        with lease("eu", client=Client(server.write_kubeconfig(tmp_path / "config", {"token": POD_TOKEN}))) as proxy:
            assert proxy.exit_ip
    assert server.lists >= 1


def test_a_lease_with_a_name_has_no_mark(tmp_path: Path) -> None:
    with fake_server((201, BOUND)) as server:
        with lease("eu", name="worker-0", client=Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))):
            pass
        assert server.lists == 0
    assert set(server.requests[0].body["metadata"]["labels"]) == {CLIENT_LABEL}


def test_a_released_lease_that_is_back_after_an_outage_is_released_before_the_next_create(tmp_path: Path) -> None:
    with fake_server((201, BOUND), (201, BOUND)) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with lease("eu", client=client):
            with lease("eu", client=client):
                pass
            held, released = (it.body["spec"]["requestID"] for it in server.requests[:2])
            returned = [stored(this_process().name, request_id=it) for it in (held, released)]
            returned[0]["metadata"]["name"] = "crawler-held"
            server.list_answer = (200, {"items": returned})
            server.answers += [LOST, (200, {}), (201, BOUND)]
            server.requests.clear()
            with lease("eu", client=client):
                assert server.methods() == ["POST", "DELETE", "POST"]
    deleted = {it.path.rpartition("/")[2] for it in server.requests if it.method == "DELETE"}
    assert deleted == {"crawler-old", "crawler-x1"}


def test_denials_cause_fewer_and_fewer_lists(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = 0
    monkeypatch.setattr(leftovers, "monotonic", lambda: seconds)
    with fake_server(*[DENIAL] * 13) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        api = client.api()
        while server.answers:
            with pytest.raises(NoProxyAvailable), lease("eu", client=client):
                pass
            wait_for("the end of the sweep", lambda: api._leftovers._sweep is None)
            seconds += 10
    # They begin after 0, 10, 20, 40, 70 and 100 seconds.
    assert server.lists == 6
