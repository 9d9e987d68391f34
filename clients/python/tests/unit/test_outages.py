"""Tests that a lease outlasts an outage of the lease API, and nothing else.

testing/outage-cases.json describes the format of its cases. lease-client passes them too.
"""

import json
import math
from collections import Counter
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from test_batches import PAGE_BYTES, Server, count_page, hold, offer, until

from crawl_leases import ApiError
from crawl_leases._kube.api import Api, refusal, was_not_served
from crawl_leases._kube.availability import Availability, is_unavailable
from crawl_leases._kube.http import Response
from crawl_leases._lease.holding import Holding
from crawl_leases._lease.sender import ONLY_COUNTS
from crawl_leases._lease.states import Bound
from crawl_leases._lease.term import Term

CASES = json.loads((Path(__file__).parents[4] / "testing/outage-cases.json").read_text())


def response_of(name: str) -> Response:
    answer = CASES["answers"][name]
    headers = {"Retry-After": str(answer["retryAfter"])} if "retryAfter" in answer else {}
    body = answer.get("text") or json.dumps(answer["status"])
    return Response(answer["code"], headers, body.encode())


def error_of(name: str) -> ApiError:
    return refusal(response_of(name))


@pytest.mark.parametrize("name", CASES["answers"])
def test_answer(name: str) -> None:
    assert is_unavailable(error_of(name)) == CASES["answers"][name]["unavailable"]
    assert was_not_served(error_of(name)) != CASES["answers"][name]["mayBeServed"]


@pytest.mark.parametrize("case", CASES["terms"], ids=lambda case: case["name"])
def test_term(case: dict[str, Any]) -> None:
    term = Term(300, case)
    for second, name in case["failures"]:
        term.note_failure(error_of(name), second)
    assert term.end == case["end"]


@pytest.mark.parametrize(("name", "counts_for_any_request"), [("marked", True), ("no leader", False)])
def test_the_servers_own_503_shows_an_outage_only_to_a_renewal(name: str, counts_for_any_request: bool) -> None:
    availability = Availability()
    availability.note_failure(error_of(name), is_renewal=False)
    assert (availability.error is not None) == counts_for_any_request
    availability.note_failure(error_of(name), is_renewal=True)
    assert availability.error is not None


class FailingServer(Server):
    """Gives every request the answer with the name `failure`, while that is set."""

    def __init__(self, role: str = "full", limit: str | None = None) -> None:
        super().__init__(role, limit)
        self.failure: str | None = None
        self._http.request = self._refuse

    async def _refuse(self, *_: object, **__: object) -> Response:
        return response_of(self.failure)

    async def _call(self, method: str, path: str, body: Any = None, *arguments: Any, **options: Any) -> Any:
        if self.failure:
            return await Api._call(self, method, path, body, 0)
        self._failure = None
        return await super()._call(method, path, body, *arguments, **options)

    def _status(self, name: str) -> dict[str, Any]:
        return super()._status(name) | {"outageSeconds": 3600}


@pytest.mark.parametrize("role", ["full", "narrow"])
@pytest.mark.parametrize("failure", ["marked", "store full"])
def test_an_outage_extends_the_lease_and_its_end_renews_all_leases(
    role: str, failure: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def steps(holding: Holding, other: Holding) -> None:
        bound = holding.state
        end = bound.term.end
        other_term = other.state.term
        server.failure = failure
        count_page(holding)
        holding.check_lease(holding.exit)
        await until(lambda: bound.term.end > end)
        assert other.is_cut_off
        server.failure = None
        await until(lambda: other.state.term is not other_term)
        assert holding.state is bound
        assert not other.is_cut_off

    monkeypatch.setattr("crawl_leases._lease.holding.RETRY_SECONDS", 0.5)
    server = FailingServer(role)
    hold(server, steps, leases=2)
    assert server.usage == Counter(ok=1, bytes=PAGE_BYTES)
    assert caplog.text.count("requests go on with the leases that they have") == 1
    assert "was not renewed" not in caplog.text


def test_a_lease_is_given_up_when_its_time_for_outages_is_over() -> None:
    async def steps(holding: Holding) -> None:
        server.failure = "marked"
        bound = Bound(holding.exit, holding.state.sender, Term(monotonic() + 0.5, {"outageSeconds": 0.5}))
        holding.check_lease(holding.exit)
        holding._enter(bound, holding._keep_renewing(bound))
        await until(lambda: holding.state is not bound)
        server.failure = None

    server = FailingServer()
    hold(server, steps)
    assert "delete" in server.effects


def test_counts_outlast_a_report_that_an_outage_has_outlasted() -> None:
    async def steps(holding: Holding) -> None:
        holding._delivery._report_patience = 0
        server.failure = "marked"
        count_page(holding)
        report = holding.start_report(holding.exit, {"result": "Error"})
        await until(report.done)
        await until(lambda: any(it.spec == ONLY_COUNTS for it in holding.state.sender.waiting))
        server.failure = None
        await until(lambda: server.usage["ok"] == 1)

    server = FailingServer()
    hold(server, steps)


def test_a_refused_login_ends_the_lease_in_an_outage() -> None:
    async def steps(holding: Holding) -> None:
        assert not await holding.has_lost(holding.exit)
        server.failure = "marked"
        assert await holding.has_lost(holding.exit)
        server.failure = None

    server = FailingServer()
    hold(server, steps)


@pytest.mark.parametrize("failure", ["refused", "cut"])
def test_a_lease_has_its_share_of_a_ceiling_in_an_outage_that_begins_with_an_offer(
    failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def steps(holding: Holding) -> None:
        server.failure = failure
        assert await offer(holding) is None
        holding.pacer.report_soon()
        await until(lambda: holding.pacer.keeper.turn < math.inf)
        server.failure = None

    monkeypatch.setattr("crawl_leases._lease.holding.OFFER_SECONDS", 0)
    server = FailingServer(limit="Ceiling")
    hold(server, steps)
