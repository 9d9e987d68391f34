"""Tests that a lease stays while the bytes of a body keep arriving, and when it is given up all the same.

The tests shorten the times after which an idle lease and a silent download lose their exit. The pool `one` has a single
slot, and closes the tunnels of an ended lease.
"""

import asyncio
import inspect
import io
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest
import requests
from crawling.system import administer, objects, pools, wait_for
from crawling.web import self_signed

from crawl_leases._lease import downloads
from crawl_leases._pool import slots
from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient
from crawl_leases.curl_cffi import AsyncLeaseSession
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport
from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.filterwarnings("ignore:Unverified HTTPS"), pytest.mark.group("slow")]

SILENT_SECONDS = 3
#: A file has one byte for each of these pauses.
BYTE_SECONDS = 0.05
#: The size of a file that takes twice SILENT_SECONDS, and of one that outlasts any test.
SIZE = 120
ENDLESS = 10**6


@pytest.fixture(autouse=True)
def short_idle_time(monkeypatch):
    monkeypatch.setattr(slots, "IDLE_SECONDS", 0.5)


def leases_for(host):
    return [it["metadata"]["name"] for it in objects("proxyleases") if it["spec"].get("target") == host]


class SlowFile(BaseHTTPRequestHandler):
    """Sends as many bytes as the path says. The last one is "!" if its host has had the same lease all the time."""

    def do_GET(self):
        size = int(self.path.removeprefix("/"))
        host, _ = self.server.server_address
        first_leases = leases_for(host)
        self.send_response_only(200)
        self.send_header("Content-Type", "application/zip")
        self.send_header("Content-Length", str(size))
        self.end_headers()
        with suppress(OSError):
            for _ in range(size - 1):
                self.wfile.write(b".")
                time.sleep(BYTE_SECONDS)
            self.wfile.write(b"!" if first_leases and leases_for(host) == first_leases else b"?")


@cache
def tls():
    context, _, _ = self_signed()
    return context


@contextmanager
def slow_site(host):
    """Serves `SlowFile` with TLS, and yields its URL."""
    with ThreadingHTTPServer((host, 0), SlowFile) as server:
        server.socket = tls().wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()
        try:
            yield f"https://{host}:{server.server_port}"
        finally:
            server.shutdown()


@pytest.fixture
def endless(shop):
    """The URL of a file on the shop's host that never ends."""
    with slow_site(shop.host) as url:
        yield f"{url}/{ENDLESS}"


def requests_in_one_chunk(url):
    with LeaseSession("wide") as session:
        return b"".join(session.get(url, stream=True, verify=False).iter_content(ENDLESS))


def requests_without_its_response(url):
    with LeaseSession("wide", session="account") as session, io.BytesIO() as file:
        shutil.copyfileobj(session.get(url, stream=True, verify=False).raw, file)
        return file.getvalue()


def requests_with_a_deadline(url):
    with LeaseSession("wide", deadline=60) as session:
        return session.get(url, stream=True, verify=False).raw.read()


def httpx_stream(url):
    with httpx.Client(transport=LeaseTransport("wide", verify=False)) as client, client.stream("GET", url) as response:
        return b"".join(response.iter_bytes(ENDLESS))


def httpx_without_its_response(url):
    with LeaseTransport("wide", verify=False) as transport:
        stream = transport.handle_request(httpx.Request("GET", url)).stream
        return b"".join(stream)


async def async_httpx(url):
    async with httpx.AsyncClient(transport=AsyncLeaseTransport("wide", verify=False), timeout=60) as client:
        return (await client.get(url)).content


async def aiohttp_read(url):
    async with lease_session(LeaseMiddleware("wide")) as session, session.get(url, ssl=False) as response:
        return await response.read()


def curl_cffi_stream(url):
    with CurlSession("wide") as session:
        return b"".join(session.get(url, stream=True, verify=False).iter_content())


async def async_curl_cffi_stream(url):
    async with AsyncLeaseSession("wide") as session, session.stream("GET", url, verify=False) as response:
        return await response.acontent()


async def crawlee_stream(url):
    async with LeaseHttpClient("wide", impit={"verify": False}) as client, client.stream(url) as response:
        return b"".join([chunk async for chunk in response.read_stream()])


READERS = [
    *(requests_in_one_chunk, requests_without_its_response, requests_with_a_deadline),
    *(httpx_stream, httpx_without_its_response, async_httpx, aiohttp_read),
    *(curl_cffi_stream, async_curl_cffi_stream, crawlee_stream),
]


def test_a_lease_stays_however_the_program_reads_its_body(web, monkeypatch):
    """All readers run side by side, because each mostly waits."""
    monkeypatch.setattr(downloads, "SILENT_SECONDS", SILENT_SECONDS)

    def download(reader, site):
        body = reader(f"{site}/{SIZE}")
        return asyncio.run(body) if inspect.iscoroutine(body) else body

    with ExitStack() as stack:
        stack.enter_context(pools(web, {"wide": (web.static[:1], {"maxLeases": len(READERS)})}))
        sites = [stack.enter_context(slow_site(web.new_host())) for _ in READERS]
        bodies = list(stack.enter_context(ThreadPoolExecutor(len(READERS))).map(download, READERS, sites))
    whole = b"." * (SIZE - 1) + b"!"
    assert [reader.__name__ for reader, body in zip(READERS, bodies, strict=True) if body != whole] == []


def test_a_response_that_nobody_reads_loses_its_lease(shop, endless, monkeypatch):
    monkeypatch.setattr(downloads, "SILENT_SECONDS", 1)
    with LeaseSession("one") as session, session.get(endless, stream=True, verify=False) as response:
        wait_for("the release", lambda: not leases_for(shop.host))
        assert not response.raw.closed


@pytest.mark.parametrize("end", ["closed", "dropped"])
def test_a_download_that_the_program_ends_keeps_no_lease(shop, endless, end):
    with LeaseSession("one") as session:
        response = session.get(endless, stream=True, verify=False)
        if end == "closed":
            response.close()
        else:
            del response
        wait_for("the release", lambda: not leases_for(shop.host))


@contextmanager
def downloading(session, url):
    """Reads the body in a thread, and yields the future of that."""
    response = session.get(url, stream=True, verify=False)
    with ThreadPoolExecutor(1) as thread:
        try:
            yield thread.submit(lambda: response.content)
        finally:
            with suppress(RuntimeError, ValueError, OSError):  # The proxy may have closed the connection.
                response.raw.shutdown()


@pytest.mark.parametrize("has_other_adapter", [False, True])
def test_a_download_gives_its_slot_to_a_request_of_its_program(web, endless, has_other_adapter):
    other_site = web.site()
    with LeaseSession("one", wait=60) as first, LeaseSession("one", wait=60) as second, downloading(first, endless):
        session = second if has_other_adapter else first
        assert session.get(other_site.http).status_code == 200


def test_a_download_keeps_its_slot_if_an_idle_lease_has_one(web, shop, endless, monkeypatch):
    monkeypatch.setattr(slots, "DOWNLOAD_SLOT_SECONDS", 60)
    two = {"two": (web.static[:1], {"maxLeases": 2})}
    with pools(web, two), LeaseSession("two") as session, downloading(session, endless):
        leases = leases_for(shop.host)
        assert [session.get(web.site().http).status_code for _ in range(3)] == [200] * 3
        assert leases
        assert leases_for(shop.host) == leases


def test_a_request_takes_the_slot_of_only_one_download(web, monkeypatch):
    monkeypatch.setattr(slots, "DOWNLOAD_SLOT_SECONDS", 8)
    hosts = [web.new_host() for _ in range(3)]
    with ExitStack() as stack:
        stack.enter_context(pools(web, {"three": (web.static[:1], {"maxLeases": 3})}))
        session = stack.enter_context(LeaseSession("three"))
        for host in hosts:
            stack.enter_context(downloading(session, f"{stack.enter_context(slow_site(host))}/{ENDLESS}"))
        assert session.get(web.site().http).status_code == 200
        assert sum(len(leases_for(host)) for host in hosts) == 2


def test_a_download_ends_with_a_revoked_lease(shop, endless):
    """The client gets a new lease in place of the revoked one, which the download must not keep."""
    with LeaseSession("one", ttl=10) as session, downloading(session, endless) as body:
        (lease,) = leases_for(shop.host)
        administer("DELETE", f"proxyleases/{lease}")
        wait_for("the end of the download", body.done)
        assert isinstance(body.exception(), requests.RequestException)
        wait_for("the release", lambda: not leases_for(shop.host))
