"""Tests what a client does when it gets no proxy, because of a full pool, a cordon, a quota or an outage.

Each scenario runs against the forwarder and against the Python client, because both implement the same rules.
"""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import quote

import pytest
import requests
from crawling.system import killed, kubectl, objects, pools, wait_for
from crawling.web import EXITS
from test_forwarder import Forwarder

from crawl_leases import ApiError, Client, NoProxyAvailable, lease
from crawl_leases._lease.wanted import Wanted
from crawl_leases._pool import Pool

#: Seconds that a request waits for a proxy. This is the forwarder's default, and an idle lease is kept for longer.
WAIT = 20
_numbers = itertools.count()


class Refused(Exception):
    """The client has given up a request. The message has the reasons."""


def visit(site, proxy_url):
    """Returns the exit that the site has seen."""
    with requests.Session() as session:
        session.trust_env = False
        response = session.get(site.http, proxies={"http": proxy_url}, headers={"Connection": "close"}, timeout=90)
    if response.status_code != 200:
        raise Refused(response.reason)
    return response.text.removeprefix("Hello, ").removesuffix(".")


@contextmanager
def forwarder_client(web, folder, site, wait, ttl):
    forwarder = Forwarder(web, folder)

    def get(pool, session):
        user = quote(f"pool={pool}" + (f",session={session}" if session else ""), safe="")
        return visit(site, f"http://{user}:x@{forwarder.address}")

    with forwarder.running("kubectl", "px", "connect", f"--wait={wait}s", f"--ttl={ttl}s"):
        yield get


@contextmanager
def python_client(web, folder, site, wait, ttl):
    """Scrapy and all adapters get their leases from a `Pool`. A program that does not wait calls `lease`."""
    manager = Pool(Client().api(), max_leases=4, requests_per_lease=1)

    def get(pool, session):
        if wait == 0:
            try:
                with lease(pool, target=site.host, session=session, wait=0) as proxy:
                    return visit(site, proxy.url)
            except NoProxyAvailable as denial:
                raise Refused(" ".join(denial.causes)) from denial
        wanted = Wanted(pool, site.host, selector=None, schemes=("http",), ttl=ttl, wait=60, name=None, session=session)
        deadline = time.monotonic() + wait
        no_tried_exits = None
        use = manager.acquire(wanted, no_tried_exits, lambda: time.monotonic() > deadline).result()
        if use is None:
            raise Refused(manager.obstacle(wanted))
        try:
            return visit(site, use.exit.url)
        finally:
            manager.finish(use)

    try:
        yield get
    finally:
        manager.close().result()


@pytest.fixture(params=[forwarder_client, python_client], ids=["forwarder", "python"])
def start(request, web, shop, pool, tmp_path):
    """Yields a function that starts the forwarder or the Python client.

    The started client is a function `get(pool, session)`, which fetches a page and returns the exit that it has used.
    """
    with ExitStack() as clients:

        def start_client(wait=WAIT, ttl=300):
            return clients.enter_context(request.param(web, tmp_path, shop, wait, ttl))

        yield start_client


@pytest.fixture
def pool(web):
    """The name of a new pool with one proxy and one slot. No earlier test counts in its demand."""
    name = f"scenario-{next(_numbers)}"
    with pools(web, {name: (web.static[:1], {"maxLeases": 1})}):
        yield name


def unserved(pool):
    """How many leases an autoscaler sees waiting or denied."""
    (demand,) = (item["status"] for item in objects("leasedemands") if item["metadata"]["name"] == pool)
    return demand["waiting"] + demand["denied"]


def attempt(get, *arguments):
    """Returns the exit, or None if the request is refused."""
    with suppress(Refused):
        return get(*arguments)


def test_two_sessions_share_the_one_slot_of_a_proxy_that_was_cordoned(start, pool):
    def endpoint():
        return next(item for item in objects("proxyendpoints") if item["metadata"]["name"].startswith(f"{pool}-"))

    proxy = endpoint()["metadata"]["name"]
    kubectl("px", "cordon", proxy)
    wait_for("the cordon", lambda: not endpoint()["status"].get("accepting"))
    get = start()
    with ThreadPoolExecutor() as threads:
        waiting = [threads.submit(get, pool, session) for session in "ab"]
        wait_for("the denial of both sessions", lambda: unserved(pool) == 2)
        kubectl("px", "uncordon", proxy)
        assert [request.result() for request in waiting] == [EXITS[0]] * 2


@pytest.mark.parametrize("session", [None, "a"])
def test_a_client_that_is_denied_again_and_again_counts_once(start, pool, session):
    get = start(wait=0)
    with lease(pool):
        # A client may answer for a second from its last denial, so the attempts go on for longer than that.
        end = time.monotonic() + 2.5
        attempts = 0
        while attempts < 8 or time.monotonic() < end:
            with pytest.raises(Refused, match="AtCapacity"):
                get(pool, session)
            attempts += 1
        assert unserved(pool) == 1


def test_two_spellings_of_a_pool_share_its_slot(start, pool):
    get = start()
    assert get(pool, "a") == EXITS[0]
    assert get(f"{Client().api().namespace}/{pool}", "b") == EXITS[0]
    assert get(pool, "a") == EXITS[0]


def test_a_request_waits_in_a_full_pool_until_another_holder_releases(start, pool):
    get = start()
    with ThreadPoolExecutor() as threads:
        with lease(pool):
            waiting = threads.submit(get, pool, None)
            wait_for("the denial", lambda: unserved(pool) == 1)
            assert not waiting.done()
        assert waiting.result() == EXITS[0]


@contextmanager
def quota_of_one_lease():
    def refusal():
        """What the server says about a second lease."""
        try:
            with lease("six", wait=0), lease("six", wait=0):
                return None
        except ApiError as error:
            return error

    kubectl("create", "quota", "scenario", "--hard=count/proxyleases.leases.crawl.example.com=1")
    try:
        assert list(wait_for("the quota", refusal).causes) == ["QuotaExceeded"]
        yield
    finally:
        kubectl("delete", "quota", "scenario")
        wait_for("the end of the quota", lambda: refusal() is None)


def test_an_idle_lease_in_another_pool_gives_way_when_the_quota_is_used_up(start, pool):
    with quota_of_one_lease():
        get = start()
        assert get("six", "a") in EXITS
        assert get(pool, "b") == EXITS[0]


@pytest.mark.group("crashes")
@pytest.mark.alone
def test_a_lease_with_a_budget_serves_in_an_outage_until_it_expires_and_is_deleted_afterwards(start, pool):
    kubectl("patch", "proxypool", pool, "--type=merge", "--patch", '{"spec": {"pricePerGB": "1", "budgetPerDay": "5"}}')
    get = start(wait=3, ttl=10)
    wait_for("the first lease", lambda: attempt(get, pool, "a"))
    wait_for("the budget", lambda: "outageSeconds" not in objects("proxyleases")[0]["status"])
    (first,) = (item["metadata"]["uid"] for item in objects("proxyleases"))
    with killed("lease-apiserver"):
        assert get(pool, "a") == EXITS[0]
        wait_for("the end of the lease", lambda: not attempt(get, pool, "a"))
    # The server has given the lease its full time again. If it only expired, it would stay in the list.
    wait_for("the release", lambda: first not in [item["metadata"]["uid"] for item in objects("proxyleases")])
    assert wait_for("another lease", lambda: attempt(get, pool, "a")) == EXITS[0]
