"""Tests the option `deadline`, which limits the whole time for a page, with all its waits, retries and redirects.

The sites and proxies here hang or ask for long pauses, so each page would take minutes without its deadline.
"""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest
import requests
from crawling.node import connect
from crawling.run import crawl
from crawling.system import pools, wait_for
from crawling.vendor_pools import Meter
from crawling.web import FORBIDDEN
from curl_cffi.requests.exceptions import Timeout as CurlTimeout
from test_adapters import client, each_library
from test_nodejs import CHEERIO, FETCH, launch_options, run

from crawl_leases import ConfigurationError, lease
from crawl_leases._log.crawl_log import end_all
from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")
DEADLINE = 4
COME_BACK_LATER = (429, {"Retry-After": "100"}, "Later")


def timeout_error_of(library):
    errors = {"requests": requests.Timeout, "httpx": httpx.TimeoutException, "curl_cffi": CurlTimeout}
    return errors.get(library.removeprefix("async "), TimeoutError)


def times_out(library):
    """Expects the timeout error of this library."""
    return pytest.raises(timeout_error_of(library), match="within its deadline")


@pytest.mark.group("more-crawls", main=["requests"])
@each_library
def test_the_program_gets_the_last_response_or_the_timeout_of_its_library(library, web, shop):
    hanging = web.site()
    shop.page = COME_BACK_LATER
    hanging.delay = 600
    with client(library, "six", deadline=DEADLINE) as get:

        def get_first_response():
            """On a busy machine, the deadline may pass before the site has answered at all."""
            with suppress(timeout_error_of(library)):
                return get(shop.https)
            return None

        assert wait_for("a response within the deadline", get_first_response) == 429
        with times_out(library):
            get(hanging.https)


@pytest.mark.group("more-crawls", main=["requests"])
@pytest.mark.parametrize("library", ["requests", "aiohttp"])
def test_the_wait_for_a_proxy_counts(library, shop):
    with lease("one", target=shop.host), client(library, "one", deadline=1) as get, times_out(library):
        get(shop.http)


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(
    ("library", "status"), [("requests", 302), ("httpx", 307), ("aiohttp", 302), ("curl_cffi", 307)]
)
def test_redirects_share_one_deadline(library, status, shop):
    shop.delay = 0.5
    shop.policy = lambda visit: (status, {"Location": f"{visit.path}x"}, "")
    with client(library, "six", deadline=2) as get, times_out(library):
        get(f"{shop.http}/x", b"form")


@pytest.mark.group("more-crawls")
def test_a_post_that_was_sent_again_does_not_get_its_earlier_refusal(shop):
    shop.ban_first(1, (429, {}, "Slow down"))
    shop.delay = 600
    shop.refusal_delay = 0
    with client("requests", "six", deadline=DEADLINE) as post, times_out("requests"):
        post(shop.http, b"order")


@pytest.mark.group("more-crawls")
def test_the_next_page_leaves_a_proxy_that_hangs(shop):
    exits = []

    def latency(exit):
        exits.append(exit)
        return 600 if exit == exits[0] else 0

    shop.latency = latency
    with client("requests", "six", deadline=DEADLINE) as get:
        with times_out("requests"):
            get(shop.http)
        assert get(shop.http) == 200


class FreezingProxy(Meter):
    """A proxy that accepts connections but never answers while `is_down` is set."""

    async def _serve(self, reader, writer):
        if self.is_down:
            await reader.read()
        else:
            await super()._serve(reader, writer)


@pytest.mark.group("more-crawls")
def test_a_busy_crawl_avoids_a_proxy_that_hangs_and_names_it(web, shop, caplog):
    caplog.set_level("INFO")
    shop.delay = 0.5
    frozen = FreezingProxy(web, web.static[0])
    with pools(web, {"freezing": ([frozen.lines(1), *web.static[1:]], {})}):
        frozen.is_down = True
        with LeaseSession("freezing", deadline=DEADLINE) as session, ThreadPoolExecutor(6) as threads:
            calls = [threads.submit(session.get, shop.http) for _ in range(180)]
    # Round robin would lose every sixth page to the frozen proxy.
    lost = sum(call.exception() is not None for call in calls)
    assert 1 <= lost < len(calls) / 30
    assert '"no response within the deadline" through freezing-' in caplog.text


@pytest.fixture
def trickling(web):
    """The URL of a page whose body comes byte by byte. With the path /head, a header does so."""
    ended = threading.Event()

    def serve():
        with suppress(OSError), web._tls.wrap_socket(server.accept()[0], server_side=True) as connection:
            end = b"X-Slow: " if b"/head" in connection.recv(4096) else b"\r\n"
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n" + end)
            while not ended.wait(0.1):
                connection.sendall(b".")

    with socket.create_server((web.new_host(), 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        yield "https://{}:{}/".format(*server.getsockname())
        ended.set()


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("path", ["head", "body"])
def test_requests_ends_a_response_that_trickles(trickling, shop, path):
    with LeaseSession("six", deadline=2) as session, times_out("requests"):
        session.get(trickling + path, verify=False)


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("path", ["head", "body"])
def test_httpx_ends_a_response_that_trickles(trickling, shop, path):
    with httpx.Client(transport=LeaseTransport("six", verify=False, deadline=2)) as session, times_out("httpx"):
        session.get(trickling + path)


@pytest.mark.group("more-crawls")
def test_the_log_counts_a_body_that_aiohttp_has_ended(trickling, shop, caplog):
    async def read():
        leases = LeaseMiddleware("six", deadline=DEADLINE)
        async with lease_session(leases) as session, session.get(trickling, ssl=False) as response:
            await response.read()

    end_all()
    with times_out("aiohttp"):
        asyncio.run(read())
    end_all()
    assert "1 page past the deadline" in caplog.messages[-1]


@pytest.mark.group("more-crawls")
def test_a_program_may_read_a_stream_after_the_deadline(trickling, shop):
    with LeaseSession("six", deadline=DEADLINE) as session:
        assert session.get(trickling, verify=False, stream=True).raw.read(50) == 50 * b"."


@pytest.mark.group("more-crawls")
def test_the_first_warning_about_an_expired_token_names_both_options(shop, caplog):
    with LeaseSession("six", deadline=12) as session:
        session.get(shop.http)
        shop.page = FORBIDDEN
        assert session.get(shop.http).status_code == 403
    assert all(word in caplog.messages[0] for word in ("status 403", "deadline", "banned_status=[]"))


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("seconds", [0, -1, "30", True, float("nan")])
def test_a_deadline_is_a_positive_number(seconds):
    with pytest.raises(ConfigurationError, match="deadline must be a number of seconds above 0"):
        LeaseSession("six", deadline=seconds)


@pytest.mark.group("more-crawls")
def test_a_spider_gets_its_other_pages(web, shop, tmp_path):
    limited = web.site()
    hanging = web.site()
    limited.page = COME_BACK_LATER
    hanging.delay = 600
    urls = [f"{site.http}/" for site in (shop, limited, hanging)]
    spider = crawl(tmp_path, urls, CRAWL_LEASES_DEADLINE=str(DEADLINE))
    good_url, limited_url, hanging_url = urls
    assert spider.parsed == {good_url}
    assert "Timeout" in str(spider.results[hanging_url])
    assert limited_url in spider.results
    assert len(hanging.visits) == 1
    assert "1 page past the deadline" in spider.log


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_a_browser_raises_the_timeout_of_playwright(shop):
    from playwright import sync_api

    from crawl_leases.playwright import lease_context

    options = launch_options()
    shop.delay = 600
    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=options["executablePath"], args=options["args"])
        with (
            lease_context(browser, "six", deadline=2) as context,
            pytest.raises(sync_api.TimeoutError, match="deadline"),
        ):
            context.new_page().goto(shop.http)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_page_ends_at_its_deadline_in_node(web, shop):
    limited = web.site()
    hanging = web.site()
    limited.page = COME_BACK_LATER
    hanging.delay = 600
    text = """
        assert.throws(() => leaseFetch({ deadline: 0 }), /deadline must be/);
        const fetch = leaseFetch({ deadline, concurrency: 1 });
        const [good, limited, hanging] = urls;
        assert.equal(await (await fetch(limited)).text(), "Later");
        await Promise.all([1, 2].map(() => assert.rejects(fetch(hanging), { name: "TimeoutError" })));
        assert.equal((await fetch(good)).status, 200);
        const ends = [];
        await leaseCrawler(CheerioCrawler, { deadline }, {
            requestHandler() {},
            failedRequestHandler: ({ request }, { name }) => void ends.push([name, request.retryCount <= 1]),
        }).run([hanging, good]);
        assert.deepEqual(ends, [["TimeoutError", true]]);"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + CHEERIO + text, urls=[site.http for site in (shop, limited, hanging)], deadline=DEADLINE)


HANGING_PAGE = {
    "fetch": 'await assert.rejects(leaseFetch({ deadline })(url), { name: "TimeoutError" });',
    "crawlee": "await leaseCrawler(CheerioCrawler, { deadline }, { requestHandler() {} }).run([url]);",
}


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize("library", HANGING_PAGE)
def test_a_connect_that_hangs_keeps_no_process_alive_in_node(shop, library):
    shop.tunnel_delay = 600
    with connect("six", "--connect-timeout=10m") as forwarder:
        run(forwarder, FETCH + CHEERIO + HANGING_PAGE[library], url=shop.https, deadline=DEADLINE)


def hang_at_first_exit(shop):
    """Makes the tunnels of the first exit hang. `proxy_error` serves as a hook, which runs before each tunnel."""
    exits = []

    def open_tunnel(exit):
        exits.append(exit)
        shop.tunnel_delay = 600 if exit == exits[0] else 0

    shop.proxy_error = open_tunnel


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_the_next_pages_avoid_a_proxy_that_hangs_in_node(shop, capfd):
    hang_at_first_exit(shop)
    text = """
        await assert.rejects(leaseFetch({ deadline, tls })(url), { name: "TimeoutError" });
        // This deadline is enough on a busy machine. No timeout comes before it, so a page at the hanging proxy fails.
        const fetch = leaseFetch({ deadline: 60, timeout: 600, tls });
        for (let n = 0; n < 3; n++) await fetch(url);
        await Promise.all(Array.from({ length: 20 }, () => fetch(url)));"""
    with connect("six", "--connect-timeout=10m") as forwarder:
        run(forwarder, FETCH + text, url=shop.https, deadline=DEADLINE)
    assert '"no response within the deadline" through six-' in capfd.readouterr().err


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_timeout_below_the_deadline_leaves_time_for_another_proxy_in_node(shop):
    hang_at_first_exit(shop)
    text = "assert.equal((await leaseFetch({ deadline: 40, timeout: 3, tls })(url)).status, 200);"
    with connect("six", "--connect-timeout=10m") as forwarder:
        run(forwarder, FETCH + text, url=shop.https)
