"""Tests that a page which fails in pool `a` is retried in the fallback pools `b` and `c`.

A real server may move a whole site to a fallback pool once clients report `fallbackWorked`. The fake one never does.
"""

from contextlib import contextmanager

import pytest
from test_pacing import Server, short_pauses  # noqa: F401

from crawl_leases import ApiError
from crawl_leases._adapter.adapter import Adapter, run_blocking
from crawl_leases._adapter.library import Library


class Pools(Server):
    """Grants leases of each pool except the `forbidden` ones."""

    def __init__(self, forbidden=()):
        super().__init__(proxies=200)
        self._forbidden = forbidden
        self._pools = {}

    async def create(self, metadata, spec, patience):
        assert spec["poolRef"]["namespace"] == "shared"
        self._requested_pool = spec["poolRef"]["name"]
        if self._requested_pool in self._forbidden:
            raise ApiError(403, "Forbidden", "not yours")
        return await super().create(metadata, spec, patience)

    def _grant(self, name, keeps_pace):
        lease = super()._grant(name, keeps_pace)
        pool = self._pools.setdefault(name, self._requested_pool)
        lease.status.update(pool=pool, fallbackPools=["b", "c"] if pool == "a" else [])
        return lease

    def has_heard_of_fallback(self):
        return any(spec.get("fallbackWorked") for spec in self.reports)


class Response:
    def __init__(self, status):
        self.status = status


class Scripted(Library):
    """A fake HTTP library. Its request is a function that gets the name of the pool, and returns the status code."""

    blocks = True
    network_errors = ()
    open = staticmethod(lambda use: use.exit.pool)
    request_headers = staticmethod(lambda request: {})
    head = staticmethod(lambda response: (response.status, {}))
    control_request = staticmethod(lambda request, method, url: request)
    was_not_sent = None

    async def send(self, transport, request, meter):
        return Response(request(transport))

    async def close(self, _):
        pass

    discard = close


@contextmanager
def crawler(server):
    """Yields a function that fetches one page. With `fetch(a=403, b=200)`, the site refuses pool `a` and serves `b`.

    The function returns the last status, and a string with the pool of each request, such as "aaab". A page has two
    retries, so it usually goes to a fallback pool after three requests.
    """
    adapter = Adapter(Scripted(), "shared/a", client=server, retries=2)
    statuses = {}
    pools = []

    def respond(pool):
        pools.append(pool)
        return statuses[pool]

    def fetch(method="GET", **given):
        statuses.update(given)
        pools.clear()
        fetching = adapter.fetch(respond, method, f"https://{server.site}/")
        return run_blocking(fetching).status, "".join(pools)

    try:
        yield fetch
    finally:
        run_blocking(adapter.close())


@pytest.mark.parametrize(
    ("forbidden", "statuses", "expected"),
    [
        ("", {"a": 403, "b": 200}, (200, "aaab")),
        ("", {"a": 403, "b": 403, "c": 200}, (200, "aaabbbbbbc")),
        ("", {"a": 503, "b": 503, "c": 503}, (503, "aaabbbbbbcccccc")),
        ("b", {"a": 403, "c": 200}, (200, "aaac")),
        ("bc", {"a": 403}, (403, "aaaa")),
        ("", {"a": 403, "b": 500, "method": "POST"}, (500, "aaab")),
    ],
)
def test_a_page_tries_the_pools_that_it_may_use_in_their_order(forbidden, statuses, expected):
    """A page gets three attempts in pool `a`, and six in each fallback pool, as the site may have banned all of `a`.

    `forbidden` has the pools that grant no lease, which are skipped. A POST is not repeated after a 500, because the
    site may have carried it out.
    """
    with crawler(Pools(forbidden)) as fetch:
        assert fetch(**statuses) == expected


@pytest.mark.parametrize(("later", "is_closed"), [(503, True), (200, False)])
def test_an_outage_that_ends_during_a_fallback_is_not_reported(later, is_closed):
    """The first page fails in pool `a`, and comes through `b`. That alone may be an outage that has just ended.

    `later` is the status that `a` gets for the second page. Only if that fails too is the fallback reported
    (`is_closed`).
    """
    server = Pools()
    with crawler(server) as fetch:
        first_status, _ = fetch(a=503, b=200)
        second_status, _ = fetch(a=later)
        assert first_status == second_status == 200
    assert server.has_heard_of_fallback() == is_closed


def test_a_page_that_waits_for_a_silent_pool_makes_an_early_fallback(monkeypatch):
    """A site that has served the pool must fail for MAX_PAUSE before a page falls back early. Here that is 0."""
    monkeypatch.setattr("crawl_leases._rule.fallbacks.MAX_PAUSE", 0)
    with crawler(Pools()) as fetch:
        assert fetch(a=200) == (200, "a")
        # The fourth request is a control request.
        assert fetch(a=403, b=200) == (200, "aaaab")
