"""Tests what is special about our adapter for curl_cffi, and about scrapy-impersonate, which is built on curl_cffi.

test_adapters.py has the cases that all adapters share. `shop` is a fake site, and `vendor` a fake proxy that a test
can make refuse tunnels.
"""

import asyncio
import io
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import curl_cffi
import pytest
from conftest import wait_for_async
from crawling.failures.answers import block_pages
from crawling.run import crawl, pages
from crawling.system import kubectl, wait_for
from crawling.usage import usage
from crawling.web import DIRECT, EXITS, _read
from curl_cffi import CurlMime, CurlOpt
from curl_cffi.requests import exceptions
from test_counts import PAGES, RESPONSES, assert_true_counts, sites_with
from test_proxy_failures import POOL, QUOTED, USED_UP, lines, vendor  # noqa: F401

from crawl_leases import ConfigurationError, PageRefused
from crawl_leases.curl_cffi import AsyncLeaseSession, LeaseSession

each_kind = pytest.mark.parametrize("kind", ["sync", "async"])
BLOCK = next(page for page in block_pages() if page.code == "imperva" and page.status == 200)
BLOCK_PAGE = (BLOCK.status, BLOCK.headers | {"Set-Cookie": "suspect=1"}, BLOCK.body)
HANDLER = "scrapy_impersonate.ImpersonateDownloadHandler"
IMPERSONATE = {"DOWNLOAD_HANDLERS": {"http": HANDLER, "https": HANDLER}}
META = {"impersonate": "chrome", "impersonate_args": {"verify": False}}


def unchanged(result):
    return result


@contextmanager
def client(kind, pool, **arguments):
    """Yields the session and a function `run`, so that `run(session.get(url))` is the response with both kinds."""
    with asyncio.Runner() as runner:
        if kind == "sync":
            session = LeaseSession(pool, verify=False, **arguments)
            run = unchanged
        else:
            session = AsyncLeaseSession(pool, verify=False, **arguments)
            run = runner.run
        try:
            yield session, run
        finally:
            run(session.close())


@each_kind
def test_all_pages_come_past_a_known_block_and_its_cookies_stay_behind(kind, shop):
    shop.ban_first(2, BLOCK_PAGE)
    with client(kind, "six") as (session, run):
        assert all(run(session.get(url)).text.startswith("Hello") for url in pages(shop.https, 10))
        assert not session.cookies
    assert not any("cookie" in visit.headers for visit in shop.visits)
    wait_for("the name", lambda: BLOCK.code in kubectl("px", "why", "--pool=six", f"--site={shop.host}"))


@pytest.mark.group("more-crawls")
@each_kind
def test_a_block_page_raises_unless_the_user_wants_it(kind, shop):
    shop.page = BLOCK_PAGE
    with client(kind, "six", retries=0) as (session, run), pytest.raises(PageRefused) as refused:
        run(session.get(shop.https))
    assert refused.value.block == BLOCK.code
    with client(kind, "six", retries=0, raise_refused=False) as (session, run):
        assert run(session.get(shop.https)).lease_block == BLOCK.code
        assert session.cookies["suspect"] == "1"


@pytest.mark.group("more-crawls")
@each_kind
@pytest.mark.parametrize(
    ("status", "method", "arguments"),
    [
        (301, "GET", {}),
        (302, "POST", {"data": {"a": "b"}, "cookies": {"own": "1", "first": "old"}, "auth": ("jane", "secret")}),
        (303, "HEAD", {"headers": {"Authorization": "Bearer 1", "X-Own": "1"}, "impersonate": "firefox"}),
        (302, "DELETE", {"headers": {"Accept": None}, "referer": "https://example.com/"}),
        (307, "PUT", {"json": [1], "discard_cookies": True}),
        (308, "POST", {"content": io.BytesIO(b"file")}),
        (302, "GET", {"allow_redirects": False}),
    ],
)
def test_options_cookies_and_redirects_work_as_without_the_adapter(kind, web, shop, status, method, arguments):
    other = web.site()
    locations = {"/start?key=1&page=2": "next page", "/next%20page": f"{other.https}/end?x=%2F"}
    cookies = {"/start?key=1&page=2": "first=1", "/next%20page": "gone=; Max-Age=0"}
    shop.policy = lambda visit: (status, {"Location": locations[visit.path], "Set-Cookie": cookies[visit.path]}, "")
    settings = {"base_url": shop.https, "params": {"key": 1}, "headers": {"X-Session": "1"}, "cookies": {"all": "1"}}

    def observe(session, run):
        """Sends the request, and returns all that the program and the sites can see of it."""
        session.cookies.set("gone", "1", domain=shop.host)
        if "content" in arguments:
            arguments["content"].seek(0)
        response = run(session.request(method, "/start", {"page": 2}, **arguments))
        visits = shop.visits + other.visits
        shop.visits = []
        other.visits = []
        for visit in visits:
            # The order of the cookies does not matter.
            visit.headers["cookie"] = sorted(visit.headers.get("cookie", "").split("; "))
        return {
            "url": response.url,
            "status": response.status_code,
            "redirects": response.redirect_count,
            "history": [(hop.url, hop.status_code) for hop in response.history],
            "cookies": dict(session.cookies),
            "visits": [(visit.method, visit.path, visit.headers, visit.body) for visit in visits],
        }

    with curl_cffi.Session(verify=False, proxy=web.static[0], **settings) as plain:
        expected = observe(plain, unchanged)
    with client(kind, "six", **settings) as (session, run):
        assert observe(session, run) == expected
    expected_pages = 1 if arguments.get("allow_redirects", True) else 0
    assert usage(other)["pages"] == expected_pages, "the other host has its own lease"


@pytest.mark.group("more-crawls")
def test_redirects_end_with_the_errors_of_curl_cffi(shop):
    odd = {"/file": "file:///none", "/mail": f"mailto:me@{shop.host}", "/port": f"http://{shop.host}:port/"}
    shop.policy = lambda visit: (307, {"Location": odd.get(visit.path, "/")}, "")
    with LeaseSession("six", max_redirects=3, raise_for_status=True) as session:
        with pytest.raises(exceptions.TooManyRedirects):
            session.get(shop.http)
        assert len(shop.visits) == 4, "the first request and three redirects"
        for path in odd:
            with pytest.raises((exceptions.InvalidSchema, exceptions.InvalidURL)):
                session.get(shop.http + path)
        with pytest.raises(exceptions.UnrewindableBodyError):
            session.put(shop.http, content=iter([b"once"]))
        shop.policy = lambda visit: (404, {}, "")
        with pytest.raises(exceptions.HTTPError, match="404"):
            session.get(shop.http)


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("argument", ["data", "content", "multipart"])
def test_a_retry_sends_the_whole_body_again(shop, argument):
    form = CurlMime()
    form.addpart("file", filename="list.txt", data=b"items")
    shop.ban_first()
    body = {"multipart": form, "data": {"a": "b"}} if argument == "multipart" else {argument: io.BytesIO(b"items")}
    with LeaseSession("six") as session:
        assert session.post(shop.http, **body).ok
    refused, accepted = shop.visits
    assert b"items" in accepted.body
    assert accepted.body == refused.body


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("streams", [False, True])
def test_threads_share_the_tunnels_and_close_ends_them_all(vendor, shop, streams):  # noqa: F811
    def fetch(url):
        with one_at_a_time:
            response = session.get(url, stream=streams)
            assert b"Hello" in (b"".join(response.iter_content()) if streams else response.content)
        # The barrier makes sure that each page has a thread of its own.
        everybody.wait()

    tunnels = []
    one_at_a_time = threading.Lock()
    everybody = threading.Barrier(8)
    # This counts each tunnel, and lets it through because it returns None.
    vendor.answer = lambda: tunnels.append(1)
    with ThreadPoolExecutor(8) as threads:
        with LeaseSession("vendor", verify=False) as session:
            list(threads.map(fetch, pages(shop.https, 8)))
        assert len(tunnels) <= 2
        wait_for("the end of the tunnels", lambda: not vendor.open)


@pytest.mark.group("more-crawls")
@each_kind
def test_closing_a_stream_ends_its_download(kind, web, shop):
    async def serve_for_ever(reader, writer):
        await _read(reader)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        while True:
            writer.write(b"x" * 10_000)
            await writer.drain()
            await asyncio.sleep(0)

    url = f"https://{shop.host}:{web._listen(serve_for_ever, shop.host, web._tls)}"
    with client(kind, "six") as (session, run):
        response = run(session.get(url, stream=True))
        run(response.close() if kind == "sync" else asyncio.wait_for(response.aclose(), 60))
    assert usage(shop)["bytes"] > 10_000


@each_kind
def test_no_argument_or_variable_bypasses_the_lease(kind, shop, monkeypatch):
    for variable in ("no_proxy", "NO_PROXY"):
        monkeypatch.setenv(variable, "*")
    refused_everywhere = {"proxy": shop.http, "proxies": {"all": ""}, "allow_redirects": "safe"}
    refused_for_session = refused_everywhere | {"retry": 2, "curl_options": {CurlOpt.NOPROXY: "*"}}
    refused_for_request = refused_everywhere | {"content_callback": print}
    for name, value in refused_for_session.items():
        with pytest.raises(ConfigurationError, match=name), client(kind, "six", **{name: value}):
            pass
    with client(kind, "six") as (session, run):
        for name, value in refused_for_request.items():
            with pytest.raises(ConfigurationError, match=name):
                run(session.get(shop.http, **{name: value}))
        with pytest.raises(ConfigurationError, match="WebSocket"):
            session.ws_connect(f"ws://{shop.host}")
        assert run(session.get(shop.https)).ok
        assert run(session.get(shop.http.removeprefix("http://"))).ok
    assert len(shop.visits) == 2
    assert DIRECT not in shop.addresses()
    assert not any("Mozilla" in visit.headers.get("user-agent", "") for visit in shop.visits)


@pytest.mark.group("more-crawls")
def test_cancelled_requests_give_their_places_back(shop):
    async def main():
        async with AsyncLeaseSession("one", verify=False, max_clients=1) as session:
            await session.get(shop.https)
            # Each request is cancelled a tenth of a millisecond later than the one before.
            for step in range(40):
                request = session.get(shop.https, stream=step % 2 == 0)
                await asyncio.gather(asyncio.wait_for(request, step / 10_000), return_exceptions=True)
            return await asyncio.wait_for(session.get(shop.https), 60)

    assert asyncio.run(main()).ok


@pytest.mark.group("more-crawls")
def test_a_request_fails_if_its_session_is_closed_meanwhile(shop):
    async def main():
        async with AsyncLeaseSession("six") as session:
            request = asyncio.create_task(session.get(shop.http, timeout=None))
            await wait_for_async("the request", lambda: shop.visits)
        await request

    shop.delay = 3600
    with pytest.raises(exceptions.SessionClosed):
        asyncio.run(main())


@pytest.mark.group("more-crawls")
def test_scrapy_impersonate_gets_all_pages_through_the_leases(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", shop.host)
    shop.ban_first(2, BLOCK_PAGE)
    urls = pages(shop.https, 10) + pages(shop.http, 10)
    run = crawl(tmp_path, [(url, META) for url in urls], CRAWL_LEASES_ALLOWED_HANDLERS=[], **IMPERSONATE)
    assert all(run.results[url]["text"].startswith("Hello") for url in urls)
    assert set(shop.addresses()) <= set(EXITS)
    assert all("sec-ch-ua" in visit.headers for visit in shop.visits if visit.path.startswith("/page"))
    assert not any("authorization" in name for visit in shop.visits for name in visit.headers)


@pytest.mark.group("more-crawls")
def test_scrapy_impersonate_counts_the_bytes_on_the_wire(web, tmp_path):
    sites = sites_with(web, RESPONSES)
    crawl(tmp_path, [(url, META) for site in sites.values() for url in pages(site.https, PAGES)], **IMPERSONATE)
    assert_true_counts(sites)


@pytest.mark.group("more-crawls")
def test_scrapy_impersonate_quotes_a_refused_tunnel(vendor, shop, tmp_path):  # noqa: F811
    vendor.refuse(USED_UP, "", USED_UP)
    url = f"{shop.https}/"
    run = crawl(tmp_path, [(url, META)], CRAWL_LEASES_RETRY_TIMES=1, **POOL, **IMPERSONATE)
    assert run.parsed == {url}
    assert QUOTED in run.log
