"""Tests that a control request, with which a client tests an exit after a failure, shows no login of any kind.

Each program has a token wherever its library can carry one. It gets a page, and then one that is forbidden, after which
the client asks for the front page. That answers with a cookie and a redirect, and a last page shows what the jar holds.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

import aiohttp
import httpx
import pytest
from crawlee.sessions import Session as CrawleeSession
from crawling.run import crawl
from crawling.web import FORBIDDEN, Site, Visit, Web

from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient
from crawl_leases.curl_cffi import AsyncLeaseSession
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS", "ignore:Setting per")

TOKEN = "t0ken"
AGENT = "reader/1.0"
LOGIN = ("jane", TOKEN)
OF_CLIENT = {"User-Agent": AGENT, "X-API-Key": TOKEN}
OF_REQUEST = {"X-Request-Key": TOKEN, "Referer": f"https://shop.test/{TOKEN}"}
#: What a control request may have, apart from the headers whose names begin with `HINTS`.
HARMLESS = {"host", "connection", "user-agent", "accept", "accept-encoding", "accept-language"}
HINTS = ("sec-ch-ua", "sec-fetch-")
#: Crawlee's HTTP client imitates a browser, and adds these to every request.
OF_BROWSER = {"priority", "upgrade-insecure-requests"}


def answer(visit: Visit) -> tuple[int, dict[str, str], str] | None:
    if "/private" in visit.path:
        return FORBIDDEN
    if TOKEN in visit.path.partition("?")[0]:
        return 200, {"Set-Cookie": f"jar={TOKEN}; Path=/"}, "Hello"
    return 302, {"Location": "/elsewhere", "Set-Cookie": "front=1; Path=/"}, ""


@pytest.fixture
def urls(shop: Site, web: Web) -> list[str]:
    """The three pages. They have a host name, because aiohttp keeps no cookies for an address."""
    name = f"shop-{shop.host.replace('.', '-')}.test"
    web.name(shop, [name])
    shop.policy = answer
    return [f"https://{name}/{TOKEN}/{page}?key={TOKEN}" for page in ("first", "private", "last")]


def with_user_info(urls: list[str]) -> list[str]:
    return [url.replace("//", f"//jane:{TOKEN}@") for url in urls]


def check_visits(shop: Site, *further_headers: str) -> None:
    """Checks that the pages have shown the login, also in `further_headers`, and that no other request has."""
    pages = [visit for visit in shop.visits if visit.path.startswith(f"/{TOKEN}/")]
    controls = [visit for visit in shop.visits if visit not in pages]
    last = pages[-1]
    assert "/last" in last.path
    assert last.headers.keys() >= {"authorization", "x-api-key", "x-request-key", "referer", *further_headers}
    assert f"jar={TOKEN}" in last.headers["cookie"]
    assert not any("front" in visit.headers.get("cookie", "") for visit in pages)
    assert sum("/first" in visit.path for visit in pages) == 1

    assert controls[0].path == "/"
    for control in controls:
        # OPTIONS asks for the page's path without its secret, which leaves nothing of this one.
        assert control.method == "GET" or (control.method, control.path) == ("OPTIONS", "/")
        assert control.body == b""
        is_random_path = control.path[1:].isalnum() and control.path != "/elsewhere"
        assert control.path == "/" or is_random_path
        assert control.headers["user-agent"] == AGENT
        assert {name for name in control.headers if not name.startswith(HINTS)} <= HARMLESS | OF_BROWSER
        assert TOKEN not in repr(control)


def sign(request: httpx.Request | aiohttp.ClientRequest) -> None:
    request.headers["X-Signature"] = TOKEN


def with_requests(urls: list[str]) -> None:
    with LeaseSession("one", retries=1) as session:
        session.headers.update(OF_CLIENT)
        session.params = {"account": TOKEN}
        session.auth = LOGIN
        for url in with_user_info(urls):
            session.get(url, headers=OF_REQUEST, cookies={"own": TOKEN}, verify=False)


def with_httpx(urls: list[str]) -> None:
    transport = LeaseTransport("one", retries=1, verify=False)
    with httpx.Client(transport=transport, headers=OF_CLIENT, auth=LOGIN, event_hooks={"request": [sign]}) as client:
        for url in with_user_info(urls):
            client.get(url, headers=OF_REQUEST, follow_redirects=True)


async def with_async_httpx(urls: list[str]) -> None:
    transport = AsyncLeaseTransport("one", retries=1, verify=False)
    async with httpx.AsyncClient(transport=transport, headers=OF_CLIENT, cookies={"own": TOKEN}) as client:
        for url in with_user_info(urls):
            await client.get(url, headers=OF_REQUEST, follow_redirects=True)


async def with_aiohttp(urls: list[str]) -> None:
    async with lease_session(LeaseMiddleware("one", retries=1), headers=OF_CLIENT) as session:
        for url in with_user_info(urls):
            await session.get(url, headers=OF_REQUEST, cookies={"own": TOKEN}, ssl=False)


async def with_aiohttp_and_middleware(urls: list[str]) -> None:
    """The program's middleware comes after ours, so that it signs each attempt."""

    async def signs(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        sign(request)
        request.url = request.url.update_query(signature=TOKEN)
        return await handler(request)

    leases = LeaseMiddleware("one", retries=1)
    headers = OF_CLIENT | {"Authorization": f"Bearer {TOKEN}"}
    async with lease_session(leases, middlewares=(leases, signs), headers=headers) as session:
        for url in urls:
            await session.get(url, headers=OF_REQUEST, ssl=False)


def with_curl_cffi(urls: list[str]) -> None:
    settings = {"headers": OF_CLIENT, "auth": LOGIN, "params": {"account": TOKEN}, "cookies": {"own": TOKEN}}
    with CurlSession("one", retries=1, verify=False, **settings) as session:
        for url in with_user_info(urls):
            session.get(url, headers=OF_REQUEST)


async def with_async_curl_cffi(urls: list[str]) -> None:
    arguments = {"auth": LOGIN, "params": {"account": TOKEN}, "cookies": {"own": TOKEN}, "referer": urls[0]}
    async with AsyncLeaseSession("one", retries=1, verify=False, headers=OF_CLIENT) as session:
        for url in urls:
            await session.get(url, headers={"X-Request-Key": TOKEN}, **arguments)


async def with_crawlee(urls: list[str]) -> None:
    session = CrawleeSession()
    async with LeaseHttpClient("one", retries=1, impit={"verify": False, "headers": OF_CLIENT}) as client:
        for url in with_user_info(urls):
            await client.send_request(url, headers=OF_REQUEST, session=session)


@pytest.mark.group("slow", main=["with_requests"])
@pytest.mark.parametrize(
    "program",
    [
        with_requests,
        with_httpx,
        with_async_httpx,
        with_aiohttp,
        with_aiohttp_and_middleware,
        with_curl_cffi,
        with_async_curl_cffi,
        with_crawlee,
    ],
)
def test_the_control_request_of_an_adapter_shows_no_login(program: Callable, shop: Site, urls: list[str]) -> None:
    coroutine = program(urls)
    if coroutine:
        asyncio.run(coroutine)
    check_visits(shop)


MIDDLEWARES = f"""
from w3lib.url import add_or_replace_parameter

class AddsHeader:
    def process_request(self, request):
        request.headers["X-Signature"] = "{TOKEN}"

class AddsParameter:
    def process_request(self, request):
        if "signature=" not in request.url:
            return request.replace(url=add_or_replace_parameter(request.url, "signature", "{TOKEN}"))
"""


def run_spider(folder: Path, urls: list[str], middlewares: dict[str, int]) -> None:
    """Crawls the pages one after the other."""
    (folder / "signing.py").write_text(MIDDLEWARES)
    run = crawl(
        folder,
        with_user_info(urls),
        CRAWL_LEASES_POOL="one",
        CRAWL_LEASES_RETRY_TIMES=1,
        CONCURRENT_REQUESTS=1,
        SCHEDULER_START_MEMORY_QUEUE="scrapy.squeues.FifoMemoryQueue",
        USER_AGENT=AGENT,
        DEFAULT_REQUEST_HEADERS={"X-API-Key": TOKEN, "Authorization": f"Bearer {TOKEN}"} | OF_REQUEST,
        DOWNLOADER_MIDDLEWARES=middlewares,
    )
    assert len(run.results) == len(urls)
    assert len(run.parsed) == len(urls) - 1


@pytest.mark.group("slow")
def test_the_control_request_of_scrapy_shows_no_login(shop: Site, urls: list[str], tmp_path: Path) -> None:
    run_spider(tmp_path, urls, {"signing.AddsHeader": 950})
    check_visits(shop, "x-signature")


@pytest.mark.group("slow")
@pytest.mark.parametrize("position", [500, 950], ids=["before ours", "after ours"])
def test_scrapy_drops_a_control_request_to_which_a_middleware_adds_a_parameter(
    position: int, shop: Site, urls: list[str], tmp_path: Path
) -> None:
    run_spider(tmp_path, urls, {"signing.AddsParameter": position})
    assert "'crawl_leases/control_requests'" in (tmp_path / "log").read_text()
    assert all(visit.path.startswith(f"/{TOKEN}/") and "signature=" in visit.path for visit in shop.visits)
