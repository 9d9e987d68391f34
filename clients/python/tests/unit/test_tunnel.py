"""Tests that the adapter of each HTTP library recognises a proxy that opens no tunnel, and reports the proxy's answer.

Each test sends one real request to a fake proxy on loopback. The `Outcome` is the client's reading of the failure.
"""

import asyncio
import socket
import threading
import traceback
from base64 import b64encode
from contextlib import AsyncExitStack, contextmanager, suppress
from datetime import timedelta
from types import SimpleNamespace
from urllib.parse import quote

import aiohttp
import curl_cffi
import httpx
import pytest
import requests

from crawl_leases._crawlee_request import Hop
from crawl_leases._curl import library as curl
from crawl_leases._curl.request import Request
from crawl_leases._lease.exit import Exit
from crawl_leases._responses.meter import Meter
from crawl_leases._responses.outcome import StatusCodes
from crawl_leases._responses.tunnel import NetworkError, control_connect
from crawl_leases.aiohttp import _Aiohttp
from crawl_leases.aiohttp import _Request as AiohttpRequest
from crawl_leases.crawlee import _Crawlee
from crawl_leases.httpx import _Async, _Blocking
from crawl_leases.requests import _Request as RequestsRequest
from crawl_leases.requests import _Requests

PASSWORD = "s3cr\\et p@ss'wörd"
#: Besides a text, a fake proxy may have these answers: it stays silent, it closes at once, or nothing listens.
HANG = object()
CLOSE = ""
UNREACHABLE = None
LIBRARIES = ["requests", "httpx", "async httpx", "aiohttp", "crawlee", "curl_cffi", "async curl_cffi"]
each_library = pytest.mark.parametrize("library", LIBRARIES)


@contextmanager
def proxy(answer):
    """Yields the exit of a proxy that gives this answer to a request."""

    def serve():
        # aiohttp tries once more after a closed connection.
        connections = 2 if answer == CLOSE else 1
        for _ in range(connections):
            with suppress(OSError), server.accept()[0] as connection:
                connection.recv(9999)
                if answer == CLOSE:
                    continue
                if answer is not HANG:
                    connection.sendall(answer.encode())
                # Keep the connection until the client sends more or closes it.
                connection.recv(9999)

    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if answer is not UNREACHABLE:
            server.listen()
            threading.Thread(target=serve, daemon=True).start()
        yield Exit(f"http://me:{quote(PASSWORD)}@127.0.0.1:{server.getsockname()[1]}", None, "uid", 1)


async def send(library, exit, url, seconds):
    """Sends one request through our adapter's class for this library, with a timeout of `seconds`."""
    ticket = SimpleNamespace(exit=exit, route="route")
    meter = Meter(lambda size: None)
    async with AsyncExitStack() as stack:
        match library:
            case "requests":
                sender = _Requests()
                prepared = requests.Request("GET", url).prepare()
                request = RequestsRequest(prepared, {"timeout": seconds, "stream": False}, caller=None)
            case "httpx" | "async httpx":
                sender = (_Blocking if library == "httpx" else _Async)(verify=False, http2=False, options={})
                request = httpx.Request("GET", url, extensions={"timeout": httpx.Timeout(seconds).as_dict()})
            case "crawlee":
                sender = _Crawlee({})
                request = Hop(url, timedelta(seconds=seconds))
            case "curl_cffi" | "async curl_cffi":
                sender = curl.Blocking(None) if library == "curl_cffi" else curl.Async()
                request = Request.of(curl_cffi.Session(), "GET", url, {"timeout": seconds})
            case "aiohttp":
                sender = _Aiohttp({})
                session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(connect=seconds))
                await stack.enter_async_context(session)

                async def middleware(original, handler):
                    request = AiohttpRequest(original, handler, own_cookies=[])
                    return await sender.send(sender.open(ticket), request, meter)

                # Only a session can build the request. It fails here, so that the lines below are not reached.
                await session.get(url, middlewares=[middleware])
        transport = sender.open(ticket)
        stack.push_async_callback(sender.close, transport)
        await sender.send(transport, request, meter)


def fail(library, answer, scheme="https"):
    """Sends a request through a proxy with this answer. Returns the outcome, and the exception that the user gets."""
    with proxy(answer) as exit, pytest.raises(Exception) as raised:
        asyncio.run(send(library, exit, f"{scheme}://127.0.0.1:9/", 0.5 if answer is HANG else 60))
    return StatusCodes([], []).read_error(NetworkError(raised.value), exit), raised.value


@each_library
@pytest.mark.parametrize(("status", "is_at_fault"), [(402, True), (407, True), (429, True), (403, False), (503, False)])
def test_a_refused_connect_is_quoted(library, status, is_at_fault):
    outcome, error = fail(library, f"HTTP/1.1 {status} NO_RAY\r\nVia: us\r\nX-Error-Description: top up\r\n\r\n")
    assert outcome.no_tunnel
    assert outcome.was_not_sent
    assert outcome.is_proxy_at_fault == is_at_fault
    details = "" if library == "crawlee" else " NO_RAY (x-error-description: top up)"
    assert outcome.answer.lower() == f"the proxy answered {status}{details}".lower()
    assert outcome.answer in str(error)


@each_library
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_unreachable_proxy_is_at_fault(library, scheme):
    outcome, _ = fail(library, UNREACHABLE, scheme)
    assert outcome.no_tunnel
    assert outcome.is_proxy_at_fault
    assert "unreachable" in outcome.answer
    assert "Connection refused" in outcome.answer or library == "crawlee"


@each_library
@pytest.mark.parametrize("answer", [CLOSE, "SSH-2.0\r\n\r\n", HANG], ids=["closed", "junk", "hangs"])
def test_a_connect_without_an_answer_has_opened_no_tunnel(library, answer):
    outcome, _ = fail(library, answer)
    # Crawlee's HTTP library impit has one timeout for everything, so it cannot tell that the tunnel was what hung.
    cannot_tell = library == "crawlee" and answer is HANG
    assert outcome.no_tunnel == (not cannot_tell)
    assert not outcome.is_proxy_at_fault


@each_library
@pytest.mark.parametrize(
    ("scheme", "answer"), [("https", "HTTP/1.1 200 OK\r\n\r\n"), ("http", "Tunnel connection failed: 407 No\r\n\r\n")]
)
def test_a_failure_behind_the_proxy_is_not_that_of_the_proxy(library, scheme, answer):
    outcome, error = fail(library, answer, scheme)
    assert not outcome.no_tunnel
    assert outcome.answer == f"no response ({type(error).__name__})"


def test_an_earlier_error_that_the_caller_is_handling_does_not_count():
    _, earlier_error = fail("requests", UNREACHABLE)
    try:
        raise earlier_error
    except requests.ConnectionError:
        outcome, _ = fail("requests", CLOSE, "http")
        assert not outcome.no_tunnel


@each_library
@pytest.mark.parametrize(
    "echo", [PASSWORD, quote(PASSWORD), *(b64encode(f"me:{PASSWORD}".encode(it)).decode() for it in ("utf8", "latin1"))]
)
def test_a_proxy_cannot_put_the_password_or_a_flood_into_a_message(library, echo):
    """`echo` is the password in one of the encodings in which a proxy might repeat it."""
    outcome, error = fail(library, f"HTTP/1.1 407 Not {echo}\r\nX-Error: \u009b{echo}{' and so on' * 50}\r\n\r\n")
    shown = repr(error) + "".join(traceback.format_exception(error))
    assert len(outcome.answer) <= 200
    assert outcome.answer.isprintable()
    assert "answered 407" in str(error)
    # Not even the start of the password is left where a message was cut short.
    assert echo[:4] not in outcome.answer + shown


@pytest.mark.parametrize(
    ("answer", "stands"),
    [
        ("HTTP/1.0 200 OK\r\n\r\n", True),
        ("HTTP/1.1 403 Only port 443\r\n\r\n", True),
        ("HTTP/1.1 502 No\r\n\r\n", False),
        (CLOSE, False),
        (UNREACHABLE, False),
    ],
)
def test_a_control_connect_says_whether_the_tunnel_stood(answer, stands):
    """A control CONNECT tests whether the proxy itself works. `stands` is true if its answer shows that it does."""
    with proxy(answer) as exit:
        assert asyncio.run(control_connect(exit, "127.0.0.1:9")) == stands
