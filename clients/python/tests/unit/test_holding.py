"""Tests the `Holding`, which renews one lease, replaces it when it has ended, and shares its exit between threads.

The fake server first grants the lease BOUND, whose token is 5. A token identifies one assignment of a proxy to a lease.
"""

import asyncio
import json
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from crawling.system import wait_for
from fake_server import BOUND, fake_server

from crawl_leases import Client, Exit, LeaseError, _background, lease
from crawl_leases._lease.holding import Bound, Holding, Wanted
from crawl_leases._lease.term import Term

WANTED = Wanted(pool="eu", target="shop.example.com", selector=None, schemes=("http",), ttl=300, wait=0, name=None)
#: The same lease with the next token, 6.
OTHER: dict[str, Any] = json.loads(json.dumps(BOUND).replace('"lastToken": 5', '"lastToken": 6'))


@pytest.mark.parametrize(
    ("status", "reason", "name", "token"),
    [(403, "Forbidden", "a", 5), (409, "LeaseExpired", "a", 6), (404, "NotFound", "a", 6), (404, "NotFound", "", 5)],
)
def test_another_proxy_is_leased_only_if_the_lease_has_ended(
    tmp_path: Path, status: int, reason: str, name: str, token: int
) -> None:
    """The server refuses a renewal with this status and reason. `token` is that of the exit that is used afterwards."""

    async def hold(kubeconfig: Path) -> None:
        holding = Holding(Client(kubeconfig).api(), WANTED)
        await holding.acquire()
        with suppress(LeaseError):
            await holding._renew(holding.state, 0)
        assert (await holding.next_exit()).token == token
        await holding.release()

    refusal = {"message": "no", "reason": reason, "details": {"name": name}}
    with fake_server((201, BOUND), (201, OTHER)) as server:
        server.batch_answers = [(201, {"items": [{"code": status, "body": refusal}]})]
        asyncio.run(hold(server.write_kubeconfig(tmp_path / "config", {"token": "t"})))


def test_other_threads_wait_while_the_exit_changes(tmp_path: Path) -> None:
    """The test begins a change of the exit, which does not end until it sets the result of `granted`."""
    granted: Future[Exit] = Future()

    async def get_exit() -> Bound:
        exit = await asyncio.wrap_future(granted)
        return Bound(exit, proxy._held()._sender_of(exit), Term(monotonic() + 300, {}))

    async def begin_change(holding: Holding) -> None:
        holding._change(get_exit, previous=holding.exit)

    with fake_server((201, BOUND)) as server, ThreadPoolExecutor() as threads:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with lease("eu", client=client) as proxy:
            other = replace(proxy.exit, token=6)
            _background.submit(begin_change(proxy._held())).result()
            reading = threads.submit(lambda: proxy.exit)
            with pytest.raises(TimeoutError):
                reading.result(timeout=0.2)
            granted.set_result(other)
            assert reading.result() == other


def test_renewals_continue_after_a_response_that_makes_no_sense(tmp_path, monkeypatch):
    monkeypatch.setattr("crawl_leases._lease.holding.RETRY_SECONDS", 0.5)
    with fake_server((201, BOUND)) as server:
        server.batch_answers = [(200, {})]
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with lease("eu", name="worker-0", client=client):
            wait_for("two renewals", lambda: str(server.requests).count("LeaseRenewal") > 1)


@pytest.mark.parametrize(("session", "sent"), [(7, "7"), (0, "0"), ("", None)])
def test_sessions_may_be_numbers_and_seconds_may_have_fractions(tmp_path, session, sent):
    with fake_server((201, BOUND)) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with lease("eu", session=session, wait=2.5, ttl=60.0, client=client):
            spec = server.requests[0].body["spec"]
    assert spec.get("session") == sent
    # These compare the JSON, because 60.0 would equal 60.
    assert json.dumps(spec["waitSeconds"]) == "3"
    assert json.dumps(spec["ttlSeconds"]) == "60"


@pytest.mark.parametrize(
    ("name", "value"), [("session", object()), ("wait", float("nan")), ("wait", -1), ("ttl", "5m")]
)
def test_a_wrong_argument_is_refused_by_name(name, value):
    with pytest.raises(LeaseError, match=name):
        lease("eu", **{name: value})
