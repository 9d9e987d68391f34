"""The private and the undocumented names of aiohttp that we use.

Each `Feature` checks that such names exist, and its text says what the user loses if they do not. A rule is the user's
function that judges responses.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from aiohttp import ClientRequest, ClientResponse, StreamReader
from aiohttp.base_protocol import BaseProtocol
from multidict import CIMultiDictProxy

from . import Feature

KEEPING_THE_PROXY = Feature("aiohttp", "requests could leave without a proxy")
READING_BODIES = Feature(
    "aiohttp", "block pages are recognised only by their status and headers, unless you have a rule"
)
WATCHING_CONNECTIONS = Feature(
    "aiohttp",
    "a dropped CONNECT counts as no response, each request counts a handshake, old connections stay open, and a "
    "middleware can add a login to the requests that test an exit",
)
RETRYING_REDIRECTS = Feature("aiohttp", "each hop of a redirect is retried like a page of its own")
COUNTING_UPLOADS = Feature("aiohttp", "the bytes of uploads of unknown length are not counted")
STREAMING_AFTER_RULES = Feature("aiohttp", "a rule would leave response.content empty")


def check(*, has_rule: bool) -> None:
    KEEPING_THE_PROXY.require(ClientRequest, "update_proxy", "connection_key")
    READING_BODIES.check(StreamReader, "_wait", "_buffer", "get_read_buffer_limits")
    WATCHING_CONNECTIONS.check(ClientRequest, "send")
    # Versions before 3.14 have no such count, which the manual says.
    if hasattr(ClientResponse, "output_size"):
        COUNTING_UPLOADS.check(ClientResponse, "_output_size")
    if has_rule:
        STREAMING_AFTER_RULES.require(StreamReader, "feed_data", "feed_eof")


def when_connected(request: Any, callback: Callable[[Any], None]) -> None:
    """Calls back with the protocol of the request's connection, just before the request is sent."""

    async def send(connection: Any) -> Any:
        del request.send
        callback(connection.protocol)
        return await request.send(connection)

    if WATCHING_CONNECTIONS.is_on:
        request.send = send


def with_last_step(request_class: Any, step: Callable[[ClientRequest], None]) -> Any:
    """Returns a subclass whose requests pass `step` after all middlewares, each time that they are sent."""

    class WithLastStep(request_class):  # type: ignore[misc]
        async def send(self, connection: Any) -> Any:
            step(self)
            return await super().send(connection)

    return WithLastStep


async def peek(content: StreamReader, max_bytes: int, seconds: float) -> bytes | None:
    """Returns the whole body if it comes within these limits, and leaves it in the buffer for the program."""
    if content.at_eof():
        return b""
    if not READING_BODIES.is_on:
        return None
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while not (content.is_eof() or content.exception()):
                _, high_water = content.get_read_buffer_limits()
                if content.total_bytes > min(max_bytes, high_water):
                    return None
                await content._wait("body")
    return b"".join(content._buffer) if content.is_eof() else None


class _NoConnection(BaseProtocol):
    def resume_reading(self, *_: object, **__: object) -> None:
        pass


def refill(response: ClientResponse, body: bytes) -> None:
    """Lets the program stream a body that has been read."""
    if body:
        loop = asyncio.get_running_loop()
        response.content = StreamReader(_NoConnection(loop), len(body), loop=loop)
        response.content.feed_data(body)
        response.content.feed_eof()


def uploaded_bytes(response: ClientResponse) -> int:
    return getattr(response, "_output_size", 0)


def is_same_call(request: ClientRequest, first: ClientRequest, redirect: ClientResponse) -> bool:
    """Whether both requests belong to one call of the program. If this returns True, `set_headers` works too.

    Such requests share their list of traces.
    """
    is_on = RETRYING_REDIRECTS.check(request, "_traces") and RETRYING_REDIRECTS.check(redirect, "_headers", "_cache")
    return is_on and request._traces is first._traces


def set_headers(response: ClientResponse, headers: CIMultiDictProxy[str]) -> None:
    response._headers = headers
    response._cache["headers"] = headers
