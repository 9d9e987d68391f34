"""Tests `lease` and `alease`, which give a program one proxy and leave its requests to the program itself.

The pool `eu` has three proxies, and each allows one lease for a site. So a fourth lease for SHOP has to wait.
"""

import asyncio
import multiprocessing
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import aiohttp
import pytest
import requests
from conftest import Leases, wait_for, wait_for_async
from crawling.limits import Bucket
from crawling.proxy_sites import apply_site, site_status
from crawling.system import cooldowns
from crawling.web import Site

from crawl_leases import ApiError, LeaseError, NoProxyAvailable, Proxy, _background, alease, lease
from crawl_leases._kube.api import Api

SHOP = "shop.example.com"


def visitor(proxy: Proxy, site: str) -> str:
    """The address that the site sees."""
    answer = requests.get(site, proxies=proxy.requests, timeout=30)
    return answer.text.partition("Hello, ")[2].partition("<")[0]


def test_requests_use_the_exit_of_the_lease_and_the_end_releases_it(leases: Leases, site: str) -> None:
    with lease("eu", target=SHOP) as proxy:
        assert visitor(proxy, site) == proxy.exit_ip
        (status,) = leases.all().values()
        assert status["exitIP"] == proxy.exit_ip
    assert leases.all() == {}
    with pytest.raises(LeaseError, match="released"):
        _ = proxy.url


def test_a_banned_exit_is_replaced(leases: Leases, site: str) -> None:
    with lease("eu", target=SHOP) as proxy:
        first = proxy.exit_ip
        proxy.banned(status=403)
        assert proxy.exit_ip != first
        assert visitor(proxy, site) == proxy.exit_ip
        assert len(leases.all()) == 1


def fetch_with_recipe(proxy: Proxy, url: str) -> int:
    """The recipe "Report bans" of docs/crawlers/single-proxy.md. Returns the last status code."""
    for _ in range(5):
        answer = requests.get(url, proxies=proxy.requests)
        if answer.status_code == 403:
            proxy.banned(status=403)
        elif answer.status_code == 429:
            proxy.rate_limited(answer.headers.get("Retry-After"), status=429)
        else:
            proxy.ok()
            break
    return answer.status_code


def test_the_recipe_keeps_its_exit_at_a_rate_limit_and_the_server_learns_the_rate(shop: Site) -> None:
    limit = Bucket(rate=4, burst=2)
    with limit.guarding(shop) as url, lease("six", target=shop.host) as proxy, ThreadPoolExecutor(4) as threads:

        def rate_after(pages: int) -> float | None:
            assert list(threads.map(fetch_with_recipe, [proxy] * pages, [url] * pages)) == [200] * pages
            return site_status(shop).get("learnedRequestsPerSecond")

        # The server learns from several reports. If those are slow, the crawl has to go on for them.
        assert rate_after(24) or wait_for("the rate", lambda: rate_after(4))
    assert any(hit.was_refused for hit in limit.hits)
    assert len(shop.addresses()) == 1
    assert cooldowns(shop) == set()


@pytest.mark.parametrize(("options", "retry_after"), [({"pace": False}, 1), ({}, 3600)])
def test_a_rate_limit_starts_a_cooldown_without_a_pace_or_if_it_lasts(
    shop: Site, options: dict[str, Any], retry_after: int
) -> None:
    with lease("six", target=shop.host, **options) as proxy:
        first = proxy.exit_ip
        proxy.rate_limited(retry_after, status=429)
        assert proxy.exit_ip != first
    assert cooldowns(shop) == {first}


def test_a_block_reaches_a_lease_that_keeps_a_ceiling(shop: Site) -> None:
    """The pool has one password, so only the client can stop. A proxy that checks logins may answer 407 before that."""
    apply_site(shop, maxRequestsPerSecond=20)
    with lease("listed", target=shop.host) as proxy:
        assert fetch_with_recipe(proxy, shop.http) == 200
        apply_site(shop, blocked=True)
        with pytest.raises(NoProxyAvailable) as denied:
            wait_for("the block", lambda: fetch_with_recipe(proxy, shop.http) != 200)
    assert list(denied.value.causes) == ["SiteBlocked"]


def test_one_ban_that_many_threads_report_replaces_one_exit(leases: Leases) -> None:
    with lease("eu", target=SHOP) as proxy:
        read = threading.Barrier(16)

        def request(_: int) -> str | None:
            used = proxy.exit_ip
            read.wait()
            proxy.banned(status=403)
            return used

        first = proxy.exit
        with ThreadPoolExecutor(16) as threads:
            assert set(threads.map(request, range(16))) == {first.exit_ip}
        (status,) = leases.all().values()
        assert proxy.exit_ip == status["exitIP"] != first.exit_ip


def test_a_lease_waits_for_a_free_proxy(leases: Leases) -> None:
    with ExitStack() as others, ThreadPoolExecutor(1) as thread:
        for _ in range(3):
            others.enter_context(lease("eu", target=SHOP))

        def wait() -> str | None:
            with lease("eu", target=SHOP, wait=60) as proxy:
                return proxy.exit_ip

        waiting = thread.submit(wait)
        wait_for("a waiting lease", lambda: any(status["phase"] == "Pending" for status in leases.all().values()))
        others.close()
        assert waiting.result()


def test_a_denial_has_its_causes_after_a_wait_too(leases: Leases) -> None:
    with ExitStack() as others:
        for _ in range(3):
            others.enter_context(lease("eu", target=SHOP))
        for wait in (0, 1):
            with pytest.raises(NoProxyAvailable) as denied, lease("eu", target=SHOP, wait=wait):
                pass
            assert list(denied.value.causes) == ["AtTargetCapacity"]
            assert denied.value.retry_after > 0


def test_a_lease_is_renewed(leases: Leases) -> None:
    with lease("eu", target=SHOP, ttl=10):

        def renewed() -> bool:
            (status,) = leases.all().values()
            return "renewedAt" in status

        wait_for("a renewal", renewed)


def test_a_holder_follows_when_somebody_else_rotates_its_lease(leases: Leases, site: str) -> None:
    with lease("eu", target=SHOP) as proxy:
        first = proxy.exit_ip
        (name,) = leases.all()
        subprocess.run(["kubectl", "px", "lease", "rotate", name], check=True)
        # The holder learns of the rotation with its next renewal, which this brings forward.
        held = proxy._held()
        _background.submit(held._renew(held.state, pause=0)).result()
        assert visitor(proxy, site) == leases.all()[name]["exitIP"] != first


def test_a_lease_that_ends_early_is_replaced(leases: Leases, site: str) -> None:
    with lease("eu", target=SHOP) as proxy:
        (name,) = leases.all()
        leases.delete(name)
        # After the first error, the client checks whether its lease still exists.
        proxy.error()
        (other,) = wait_for("another lease", lambda: leases.all())
        assert other != name
        assert visitor(proxy, site) == proxy.exit_ip


def test_an_exit_is_replaced_after_three_errors_in_a_row(leases: Leases) -> None:
    with lease("eu", target=SHOP) as proxy:
        first = proxy.exit
        # The success resets the count, so these end with two errors in a row. The third one follows below.
        for report in (proxy.error, proxy.error, proxy.ok, proxy.error, proxy.error):
            report()
        with lease("eu", target=SHOP, session="visitor-9") as account:
            # A lease with a session keeps its exit even after four errors.
            kept = account.exit
            for _ in range(4):
                account.error()
            proxy.error()
            wait_for("another exit", lambda: proxy.exit != first)
            assert account.exit == kept


def test_the_same_name_gives_the_same_lease(leases: Leases) -> None:
    with lease("eu", target=SHOP, name="worker-0") as proxy, lease("eu", target=SHOP, name="worker-0") as again:
        assert again.exit == proxy.exit
        with pytest.raises(ApiError, match="already exists"), lease("eu", target="other.test", name="worker-0"):
            pass
        assert list(leases.all()) == ["worker-0"]


def test_a_session_gets_the_same_exit_again(leases: Leases) -> None:
    def account(session: str) -> Proxy:
        return lease("eu", target="accounts.example.org", session=session)

    def visit(session: str) -> str | None:
        with account(session) as proxy:
            return proxy.exit_ip

    # These names are new, because the sessions of other tests already have an exit.
    accounts = ["visitor-1", "visitor-2", "visitor-3"]
    with ExitStack() as stack:
        exits = [stack.enter_context(account(session)).exit_ip for session in accounts]
    assert len(set(exits)) == 3
    assert [visit(account) for account in accounts] == exits
    with account(accounts[0]) as proxy:
        proxy.rotate()
        rotated = proxy.exit_ip
    assert rotated != exits[0]
    assert visit(accounts[0]) == rotated


def _url_or_error(proxy: Proxy) -> str:
    try:
        return proxy.url
    except LeaseError as error:
        return str(error)


def test_a_child_process_needs_its_own_lease(leases: Leases) -> None:
    with lease("eu", target=SHOP) as proxy:
        context = multiprocessing.get_context("fork")
        results = context.SimpleQueue()

        def child() -> None:
            with lease("eu", target=SHOP) as own:
                results.put((_url_or_error(proxy), own.exit_ip))

        process = context.Process(target=child)
        process.start()
        process.join()
        refusal, exit_ip = results.get()
        assert "lease a proxy in each process" in refusal
        assert exit_ip != proxy.exit_ip


def test_asyncio_is_never_blocked(leases: Leases, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each request is held back until the crawler's loop has run a task. A call that blocks the loop prevents that."""
    send = Api._call
    requests_sent = []
    blocked = []

    async def crawl() -> None:
        loop = asyncio.get_running_loop()

        async def send_if_loop_runs(api: Api, method: str, path: str, *arguments: Any, **options: Any) -> Any:
            empty_task = asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop)
            if not blocked:
                _, unfinished = await asyncio.wait([asyncio.wrap_future(empty_task)], timeout=20)
                if unfinished:
                    blocked.append(f"{method} {path}")
            requests_sent.append(path.rpartition("/")[2])
            return await send(api, method, path, *arguments, **options)

        with monkeypatch.context() as patch:
            patch.setattr(Api, "_call", send_if_loop_runs)
            async with alease("eu", target=SHOP) as proxy:
                first = proxy.exit_ip
                await proxy.rate_limited("1", status=429)
                assert proxy.exit_ip != first
                proxy.ok()
                await wait_for_async("both reports", lambda: requests_sent.count("report") == 2)

    asyncio.run(crawl())
    assert not blocked


@pytest.mark.group("slow")
@pytest.mark.parametrize("status", [403, 429])
def test_a_throttled_program_in_asyncio_gets_its_page_after_a_refusal(shop: Site, status: int) -> None:
    """A ban moves the lease to another exit, whereas a short rate limit only pauses it."""
    shop.policy = lambda _: (status, {"Retry-After": "1"}, "Not now") if len(shop.visits) == 1 else None

    async def crawl() -> None:
        async with alease("six", target=shop.host, pace=True) as proxy, aiohttp.ClientSession() as session:

            async def fetch() -> int:
                await proxy.ready()
                async with session.get(shop.http, **proxy.aiohttp) as response:
                    return response.status

            assert await fetch() == status
            if status == 403:
                await proxy.banned(status=403)
            else:
                await proxy.rate_limited("1", status=429)
            assert await fetch() == 200

    asyncio.run(crawl())
    assert len(shop.addresses()) == (2 if status == 403 else 1)


def test_a_cancelled_wait_leaves_no_lease(leases: Leases) -> None:
    async def crawl() -> None:
        async with alease("eu", target=SHOP), alease("eu", target=SHOP), alease("eu", target=SHOP):
            waiting = asyncio.create_task(alease("eu", target=SHOP).__aenter__())
            await wait_for_async("a waiting lease", lambda: len(leases.all()) == 4)
            waiting.cancel()
            await wait_for_async("the end of the wait", lambda: len(leases.all()) == 3)

    asyncio.run(crawl())
