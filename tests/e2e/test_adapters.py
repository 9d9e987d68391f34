"""Runs the same cases with our adapters for requests, httpx, aiohttp, Crawlee and curl_cffi.

`shop` is a fake site, and the pools `six` and `one` have six exits and one. A control request is a GET of the front
page, to tell a refused page from a banned exit. A plain lease comes from `lease`, without an adapter.
An account is a client with the option `session`, which keeps its exit.

The site always refuses /forbidden, /captcha and /crash. `ban_first` makes it refuse the first exits that visit it, and
`break_first` makes the first proxy fail. A refused exit pauses at first, and gets a cooldown only if that lasts.
"""

import asyncio
import gc
import logging
import os
import pickle
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager

import aiohttp
import httpx
import pytest
import requests
from crawlee import Request
from crawlee.crawlers import BasicCrawler, HttpCrawler
from crawlee.storage_clients import MemoryStorageClient
from crawlee.storages import RequestQueue
from crawling.proxy_sites import apply_site, site_status, wait_for_refusal
from crawling.run import pages
from crawling.system import cooldowns, kubectl, objects, wait_for
from crawling.usage import usage
from crawling.web import CAPTCHA, DIRECT, EXITS, SECRETS

from crawl_leases import Client, ConfigurationError, NoProxyAvailable, PageRefused, _background, alease, lease
from crawl_leases._log import crawl_log
from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient, lease_crawler
from crawl_leases.curl_cffi import AsyncLeaseSession
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")
LIBRARIES = ["requests", "httpx", "async httpx", "aiohttp", "crawlee", "curl_cffi", "async curl_cffi"]
SYNC_LIBRARIES = ["requests", "httpx", "curl_cffi"]
each_library = pytest.mark.parametrize("library", LIBRARIES)
TOO_MANY = (429, {"Retry-After": "1"}, "Slow down")


def captcha(response):
    return "Banned" if "captcha" in response.text else None


async def async_captcha(response):
    return "Banned" if b"captcha" in await response.read() else None


def _new_session(library, pool, **options):
    """Returns the library's session with our adapter, and with a rule that takes a captcha for a ban."""
    match library:
        case "requests":
            return LeaseSession(pool, rule=captcha, **options)
        case "httpx":
            return httpx.Client(transport=LeaseTransport(pool, verify=False, rule=captcha, **options))
        case "async httpx":
            return httpx.AsyncClient(transport=AsyncLeaseTransport(pool, verify=False, rule=captcha, **options))
        case "aiohttp":
            return lease_session(LeaseMiddleware(pool, rule=async_captcha, **options))
        case "crawlee":
            return LeaseHttpClient(pool, impit={"verify": False}, rule=async_captcha, **options)
        case "curl_cffi":
            return CurlSession(pool, verify=False, rule=captcha, **options)
        case "async curl_cffi":
            return AsyncLeaseSession(pool, verify=False, rule=captcha, **options)


@contextmanager
def entered(library, session, runner):
    """Enters the session with `with` or, on the runner's event loop, with `async with`, as its library needs."""
    stack = AsyncExitStack()
    if library in SYNC_LIBRARIES:
        open_session = stack.enter_context(session)
    else:
        open_session = runner.run(stack.enter_async_context(session))
    try:
        yield open_session
    finally:
        runner.run(stack.aclose())


async def _send(library, session, method, url, body):
    """Sends one request, and returns its status code. With a synchronous library, it blocks its event loop."""
    match library:
        case "async curl_cffi":
            return (await session.request(method, url, data=body)).status_code
        case "requests" | "curl_cffi":
            return session.request(method, url, data=body, verify=False).status_code
        case "httpx":
            return session.request(method, url, content=body, follow_redirects=True).status_code
        case "async httpx":
            return (await session.request(method, url, content=body, follow_redirects=True)).status_code
        case "aiohttp":
            return (await session.request(method, url, data=body, ssl=False)).status
        case "crawlee":
            return (await session.send_request(url, method=method, payload=body)).status_code


async def _get_in_parallel(library, session, urls):
    calls = [_send(library, session, "GET", url, body=None) for url in urls]
    if library in SYNC_LIBRARIES:
        # These calls block, so each gets a thread with an event loop of its own.
        calls = [asyncio.to_thread(asyncio.run, call) for call in calls]
    return await asyncio.gather(*calls)


@contextmanager
def client(library, pool, **options):
    """Yields a function `fetch` that works alike with every library. `options` are those of the adapter.

    - `fetch(url)` sends a GET, and returns its status code.
    - `fetch(url, body)` does the same with a POST.
    - `fetch([url, ...])` sends GETs in parallel, and returns a list of status codes.
    """
    with asyncio.Runner() as runner, entered(library, _new_session(library, pool, **options), runner) as session:

        def fetch(url, body=None):
            if isinstance(url, list):
                return runner.run(_get_in_parallel(library, session, url))
            return runner.run(_send(library, session, "POST" if body else "GET", url, body))

        yield fetch


def shows_password(error, log=""):
    text = repr(error) + "".join(traceback.format_exception(error)) + log
    return any(secret in text for secret in SECRETS)


@pytest.mark.group("slow", main=["requests"])
@each_library
def test_bans_bad_pages_and_broken_proxies_are_told_apart(library, shop, monkeypatch):
    """The first proxy is broken, the next exit gets captchas, and some pages fail through every exit.

    So the order reaches the site twice: through the banned exit, and through a good one. The bad pages must cost no
    exit a cooldown, and the payment is not repeated after its 500, because the site may have carried it out.
    """
    monkeypatch.setenv("NO_PROXY", f"*,{shop.host}")
    shop.break_first(502)
    shop.ban_first(1, CAPTCHA)
    with client(library, "six") as fetch:
        assert fetch(f"{shop.https}/form?item=a%20b c#top", b"order") == 200
        assert [visit.body for visit in shop.visits] == [b"order"] * 2
        # The POST may have been a login, so the first page takes its exit. The other three test the suspected exits.
        # Each scheme needs a page of its own before it gets control requests.
        assert [fetch(url) for url in pages(shop.http, 2) + pages(shop.https, 2)] == [200] * 4
        assert [fetch(url) for url in pages(shop.https, 3, "forbidden")] == [403] * 3
        with pytest.raises(PageRefused):
            fetch(f"{shop.http}/captcha")
        shop.proxy_error = lambda exit: None
        assert fetch(f"{shop.http}/crash", b"payment") == 500
    # The banned exit may get its turn again after a pause. A POST that it refuses is not carried out, and is retried.
    banned = shop.addresses()[0]
    assert sum(visit.body == b"payment" and visit.address != banned for visit in shop.visits) == 1
    assert cooldowns(shop) <= {banned, *shop.broken}
    wait_for_refusal(shop)
    assert DIRECT not in shop.addresses()
    assert not any("authorization" in name for visit in shop.visits for name in visit.headers)


@pytest.mark.group("slow")
def test_a_refused_exit_does_not_use_up_the_last_attempt_of_a_page(shop):
    """The site refuses the page twice, and then the control request."""
    shop.policy = lambda visit: (403 if 2 <= len(shop.visits) <= 4 else 200, {}, "page")
    with LeaseSession("one", retries=1) as session:
        assert [session.get(url).status_code for url in pages(shop.http, 2)] == [200, 200]


def test_a_request_that_outlives_its_session_causes_no_second_summary(shop, caplog):
    """The site holds back a redirect until the session is closed, and has logged its summary.

    The request still follows the redirect, but that must not count as a new crawl with a summary of its own.
    """

    def redirect_late(visit):
        if visit.path != "/late":
            return None
        was_closed_in_time = is_closed.wait(60)
        return (302, {"Location": "/page/0"}, "") if was_closed_in_time else None

    caplog.set_level(logging.INFO)
    is_closed = threading.Event()
    shop.policy = redirect_late
    with ThreadPoolExecutor() as threads:
        with LeaseSession("six") as session:
            assert all(session.get(url).ok for url in pages(shop.http, 10))
            late = threads.submit(session.get, f"{shop.http}/late")
            wait_for("the last request", lambda: len(shop.visits) > 10)
        is_closed.set()
        assert late.result().ok
    session.close()
    crawl_log.end_all()
    assert caplog.text.count("Summary of") == 1


@pytest.mark.group("slow", main=["rotating-httpx", "sessions-aiohttp"])
@each_library
@pytest.mark.parametrize("pool", ["rotating", "sessions"])
def test_a_gateway_changes_the_exit_after_a_ban(library, pool, shop):
    shop.ban_first(3)
    with client(library, pool) as fetch:
        assert fetch(shop.https) == 200


@pytest.mark.group("more-crawls", main=["aiohttp", "requests"])
@each_library
def test_a_refusal_at_a_gateway_costs_only_its_own_connection(library, shop):
    """One lease has two connections, and the site bans the address of one.

    The client must never use that connection again, but must keep the other, whose address the site then sees again.
    """
    # Each connection to the gateway has its own address, and the site bans the second one.
    shop.policy = lambda visit: CAPTCHA if visit.address in shop.addresses()[1:2] else None
    shop.delay = 0.05
    with client(library, "rotating", max_leases=1, requests_per_proxy=2) as fetch:

        def fetch_two():
            """Fetches two pages at once, and returns the addresses that the site has seen meanwhile."""
            earlier = len(shop.visits)
            assert fetch(pages(shop.https, 2)) == [200, 200]
            return {visit.address for visit in shop.visits[earlier:]}

        wait_for("a second connection", lambda: fetch_two() and len(shop.addresses()) > 1)
        good, banned = shop.addresses()[:2]
        wait_for("the good connection", lambda: good in fetch_two(), timeout=20)
    assert sum(visit.address == banned for visit in shop.visits) == 1


@pytest.mark.group("slow", main=["aiohttp", "requests"])
@each_library
def test_a_rate_limit_pauses_the_exit_and_bytes_are_counted(library, shop):
    shop.policy = lambda visit: TOO_MANY if len(shop.visits) == 1 else (200, {}, "x" * 100_000)
    with client(library, "one") as fetch:
        assert fetch(shop.http) == 200
    assert len(shop.visits) == 2
    assert cooldowns(shop) == set()
    counted = usage(shop)
    assert counted["pages"] == 1
    assert counted["refusals"] == 1
    # The page's body has 100,000 bytes. The rest are the headers and the refusal.
    assert 100_200 < counted["bytes"] < 101_500


def test_waiting_for_a_ceiling_is_no_lack_of_proxies(shop, caplog, monkeypatch):
    """The ceiling holds the last requests back for longer than `wait`, which must not count as a lack of proxies."""
    apply_site(shop, maxRequestsPerSecond=4)
    with ThreadPoolExecutor(32) as threads, LeaseSession("six", wait=0) as session:
        # On a busy machine, the first lease can take any time.
        with monkeypatch.context() as patient:
            patient.setattr("crawl_leases._adapter.adapter.MIN_REPLACE_SECONDS", 120)
            assert session.get(shop.http).ok
        caplog.clear()
        assert all(response.ok for response in threads.map(session.get, pages(shop.http, 32)))
        assert len(objects("proxyleases")) < 6
    assert "waiting for a proxy" not in caplog.text


def test_a_blocked_site_is_refused_at_once(shop):
    apply_site(shop, blocked=True)
    with LeaseSession("six") as session, pytest.raises(NoProxyAvailable, match="SiteBlocked"):
        session.get(shop.http)
    assert shop.visits == []


@pytest.mark.group("slow", main=["requests"])
@each_library
def test_errors_and_logs_have_no_password(library, shop, caplog):
    caplog.set_level(logging.DEBUG)
    shop.proxy_error = lambda exit: 503
    with client(library, "six") as fetch, pytest.raises(Exception) as failure:
        fetch(shop.https)
    assert shop.proxy_errors >= 6, "the first attempt and five retries have failed"
    assert not shows_password(failure.value, caplog.text)


def test_a_plain_lease_gives_aiohttp_the_login_apart(shop):
    async def main():
        async with alease("six") as proxy, aiohttp.ClientSession() as session:
            assert proxy.exit_ip in await (await session.get(shop.http, **proxy.aiohttp)).text()
            shop.proxy_error = lambda exit: 503
            await session.get(shop.https, **proxy.aiohttp)

    with pytest.raises(aiohttp.ClientHttpProxyError, match="503") as failure:
        asyncio.run(main())
    assert not shows_password(failure.value)


def test_each_move_of_a_plain_lease_with_a_session_causes_a_warning(shop, caplog):
    with lease("six", target=shop.host, session=f"account-{shop.host}") as proxy:
        for _ in range(2):
            first = proxy.exit
            proxy.banned()
            wait_for("another exit", lambda first=first: proxy.exit != first)
    assert caplog.text.count("SessionMoved") == 2


def test_the_only_exit_gets_no_cooldown_and_a_refusal_is_returned_after_the_wait(shop):
    """If a site refuses every exit of a pool, nothing shows that an exit is at fault, so the site is reported."""
    # The server calls a host closed after five seconds of refusals, and may hear of the first one late.
    with LeaseSession("one", wait=10) as session:
        assert session.get(shop.http).ok
        shop.ban_first()
        assert session.get(f"{shop.http}/next").status_code == 403
    wait_for("the status", lambda: site_status(shop).get("hosts", [{}])[0].get("refusesAllExitsSince"))
    assert f"{shop.host} refuses every exit" in kubectl("px", "why", "--pool=one", f"--site={shop.host}")
    assert cooldowns(shop) == set()


@pytest.mark.group("slow")
def test_pages_wait_while_only_a_broken_exit_is_not_banned(shop, caplog):
    """Five exits are reported as banned, and the proxy of the sixth fails. The pages must wait instead of failing."""
    shop.proxy_error = {EXITS[0]: 502}.get
    with ExitStack() as stack:
        proxies = [stack.enter_context(lease("six", target=shop.host)) for _ in EXITS]
        for exit in [proxy.exit for proxy in proxies]:
            if exit.exit_ip != EXITS[0]:
                ban = {"result": "Banned", "binding": exit.binding}
                _background.submit(Client().api().report(exit.lease_name, ban)).result()
    assert cooldowns(shop) == set(EXITS[1:])
    with ThreadPoolExecutor(8) as threads, LeaseSession("six") as session:
        waiting = [threads.submit(session.get, url) for url in pages(shop.http, 8)]
        wait_for("the reason", lambda: "InCooldown" in caplog.text)
        assert not any(page.done() for page in waiting)


@pytest.mark.group("slow")
def test_an_account_keeps_its_exit_while_it_pauses_and_leaves_it_when_the_pauses_run_out(shop):
    """The greeting names the exit. It stays the same after a few 503s, and changes after a lasting ban."""
    with LeaseSession("six", session=shop.host) as session:
        greeting = session.get(shop.http).text
        shop.policy = lambda visit: (503, {}, "Later") if len(shop.visits) < 6 else None
        assert session.get(f"{shop.http}/busy").text == greeting
        shop.ban_first()
        response = session.get(f"{shop.http}/next")
        assert response.ok
        assert response.text != greeting


def test_an_account_leaves_its_exit_for_a_ban_but_not_for_a_page(shop):
    """The account moves from the banned first exit to the one in `greeting`, and stays there after /forbidden."""
    shop.ban_first()
    with LeaseSession("six", session=shop.host) as session:
        greeting = session.get(shop.http).text
        assert session.get(f"{shop.http}/forbidden").status_code == 403
        assert session.get(shop.http).text == greeting
    assert cooldowns(shop) == set()


def test_a_broken_proxy_is_left_even_without_retries(shop):
    """The first page gets the proxy's error, as it has no retry. The only lease must still move for later pages."""
    shop.break_first(402)
    with LeaseSession("six", retries=0, max_leases=1) as session:
        assert session.get(shop.http).status_code == 402
        wait_for("another exit", lambda: session.get(shop.http).ok)
    assert cooldowns(shop) == set()


def test_a_rule_that_fails_does_not_keep_the_lease(shop):
    """The rule returns True for the first response, which is no verdict. The only exit must be free after that."""
    with LeaseSession("one", rule=lambda response: len(shop.visits) == 1) as session:
        with pytest.raises(ConfigurationError, match='"Banned".*True'):
            session.get(shop.http)
        assert session.get(shop.http).ok


def test_no_side_door_leaves_without_a_proxy(shop):
    """Tries the features with which a library could send a request around our adapter.

    The second request of a digest login must use the lease. Another HTTPAdapter, a request without middlewares, and a
    BasicCrawler must be refused.
    """
    challenge = (401, {"WWW-Authenticate": 'Digest realm="shop", nonce="1"'}, "")
    shop.policy = lambda visit: None if "authorization" in visit.headers else challenge
    with LeaseSession("six") as session:
        assert session.get(shop.http, auth=requests.auth.HTTPDigestAuth("jane", "secret")).ok
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=3))
        with pytest.raises(ConfigurationError):
            session.get(shop.http)

    async def without_middlewares():
        async with lease_session(LeaseMiddleware("six")) as session:
            await session.get(shop.http, middlewares=())

    with pytest.raises(ConfigurationError):
        asyncio.run(without_middlewares())
    with pytest.raises(ConfigurationError):
        lease_crawler(BasicCrawler, LeaseHttpClient("six"))
    assert DIRECT not in shop.addresses()


def test_cancelled_requests_give_their_places_back(shop):
    async def main():
        async with httpx.AsyncClient(transport=AsyncLeaseTransport("one", verify=False)) as session:
            await session.get(shop.http)
            # Each request is cancelled a tenth of a millisecond later than the one before.
            for step in range(40):
                await asyncio.gather(asyncio.wait_for(session.get(shop.http), step / 10_000), return_exceptions=True)
            return await asyncio.wait_for(session.get(shop.http), 60)

    assert asyncio.run(main()).status_code == 200


def test_a_crawler_of_crawlee_gets_all_pages(shop):
    shop.ban_first()
    urls = sorted(pages(shop.http, 40))
    handled = []

    async def handle(context):
        handled.append(context.request.url)

    async def main():
        leases = LeaseHttpClient("six")
        options = {"storage_client": MemoryStorageClient(), "configure_logging": False, "respect_robots_txt_file": True}
        await lease_crawler(HttpCrawler, leases, request_handler=handle, **options).run(
            [*urls, f"{shop.http}/forbidden"]
        )
        async with leases, leases.stream(shop.http) as response:
            assert b"Hello" in b"".join([part async for part in response.read_stream()])

    asyncio.run(main())
    assert sorted(handled) == urls
    wait_for_refusal(shop)
    assert cooldowns(shop) <= set(shop.addresses()[:1])
    assert DIRECT not in shop.addresses()


def test_crawlee_adds_no_retries(web, shop):
    broken = web.site()
    broken.proxy_error = lambda exit: 503
    forms = [Request.from_url(f"{base}/crash/pay", method="POST", payload=base) for base in (shop.http, shop.https)]

    async def main():
        leases = LeaseHttpClient("six", retries=1, impit={"verify": False})
        queue = await RequestQueue.open(alias="retries", storage_client=MemoryStorageClient())
        options = {"storage_client": MemoryStorageClient(), "configure_logging": False, "request_manager": queue}
        await lease_crawler(HttpCrawler, leases, **options).run([*forms, f"{shop.http}/crash", broken.https])

    asyncio.run(main())
    # With `retries=1`, each GET is tried twice. Each POST, whose body is its base URL, is sent only once.
    assert sorted(visit.body.decode() for visit in shop.visits) == ["", "", shop.http, shop.https]
    assert broken.proxy_errors == 2


@pytest.mark.parametrize("library", ["requests", "httpx", "aiohttp"])
def test_a_body_from_a_pipe_is_sent_only_once(library, shop):
    """A pipe cannot be read again, so the program gets the 403 of the banned exit instead of a retry."""
    shop.ban_first()
    reader, writer = os.pipe()
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe, client(library, "six") as fetch:
        assert fetch(shop.https, pipe) == 403
    assert len(shop.visits) == 1


@each_library
def test_a_form_that_redirects_to_itself_is_sent_once_and_gets_its_page(library, shop):
    """The GET after the redirect gets a 429. Only that GET is repeated, and not the POST that has led to it."""
    answers = iter([(303, {"Location": "/form"}, ""), TOO_MANY])
    shop.policy = lambda visit: next(answers, None)
    with client(library, "six") as fetch:
        assert fetch(f"{shop.https}/form", b"order") == 200
    assert [visit.method for visit in shop.visits] == ["POST", "GET", "GET"]


def test_crawlee_repeats_only_the_hop_that_has_failed(shop):
    answers = iter([(302, {"Location": "/cart"}, ""), (500, {}, "")])
    shop.policy = lambda visit: next(answers, None)
    with client("crawlee", "six") as fetch:
        assert fetch(f"{shop.https}/add") == 200
    assert [visit.path for visit in shop.visits] == ["/add", "/cart", "/cart"]
    assert len(shop.addresses()) == 1


def test_aiohttp_waits_for_100_continue_again_in_a_retry(web, shop):
    """The server refuses the first request before its body. The retry must still have that body to send."""

    async def serve(reader, writer):
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        if len(heads) == 1:
            writer.write(b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n")
        else:
            writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n" + await reader.readexactly(5))
        await reader.read()

    async def main():
        async with lease_session(LeaseMiddleware("six")) as session:
            return await (await session.post(url, data=b"order", expect100=True, ssl=False)).read()

    heads = []
    url = f"https://{shop.host}:{web._listen(serve, shop.host, web._tls)}"
    assert asyncio.run(main()) == b"order"


def test_a_copy_of_a_session_keeps_its_options_and_releases_its_own_leases(shop):
    session = pickle.loads(pickle.dumps(LeaseSession("six", client=Client(), banned_status=[])))
    assert session.get(f"{shop.http}/forbidden").status_code == 403
    assert len(shop.visits) == 1
    del session
    gc.collect()
    wait_for("the release", lambda: not objects("proxyleases"))


def test_the_encoding_that_a_rule_sets_reaches_the_program(shop):
    shop.page = 200, {}, "Привет".encode("cp1251")

    def rule(response):
        response.encoding = "cp1251"
        return captcha(response)

    with httpx.Client(transport=LeaseTransport("six", rule=rule)) as session:
        assert session.get(shop.http).text == "Привет"
    with CurlSession("six", rule=rule) as session:
        assert session.get(shop.http).text == "Привет"
    with LeaseSession("six", rule=rule) as session:
        assert session.get(shop.http, stream=True).text == "Привет"
