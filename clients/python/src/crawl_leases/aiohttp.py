"""A client middleware for aiohttp. It sends each request through a leased proxy, reports bans and retries.

async with lease_session(LeaseMiddleware("eu")) as session, session.get("https://shop.example.com/") as response:
    page = await response.text()
"""

import asyncio
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from copy import copy
from functools import partial
from typing import Any, NamedTuple, Unpack
from urllib.parse import urljoin
from weakref import WeakSet

from . import _versions

_versions.require("aiohttp")

import aiohttp
from aiohttp import ClientHandlerType, ClientRequest, ClientResponse
from multidict import CIMultiDictProxy
from yarl import URL

from ._adapter import control, renewal
from ._adapter.adapter import Adapter, Options
from ._adapter.library import Library
from ._blocks.known import MAX_BODY_BYTES
from ._lease.downloads import Download
from ._lease.exit import Exit
from ._page.deadline import running_deadline
from ._pool import Ticket
from ._private import aiohttp as private
from ._responses.meter import Meter, content_length
from ._responses.outcome import REDIRECTS
from ._responses.proxy_errors import TunnelFailure, record_failure
from .errors import ApiError, ConfigurationError, UnusableUrl

#: A total timeout would include the wait for a proxy. Only `connect` ends a CONNECT that hangs.
TIMEOUT = aiohttp.ClientTimeout(total=None, connect=180, sock_connect=30, sock_read=180)
#: The seconds after its headers within which a body must end to be a possible block page. Otherwise it is a stream.
BODY_SECONDS = 2.0


class _Request(NamedTuple):
    original: ClientRequest
    handler: ClientHandlerType
    #: The cookies that the request has besides those of the jar.
    own_cookies: list[str]


class _Transport(NamedTuple):
    proxy_url: URL
    exit: Exit
    #: The protocols of the connections through this exit.
    protocols: WeakSet[Any]


class _InvalidURL(UnusableUrl, aiohttp.InvalidUrlClientError):
    pass


class _Aiohttp(Library[_Request, ClientResponse, _Transport]):
    """What `Adapter`, which does the leasing and the retries, needs of aiohttp. `Library` describes each method."""

    dialect = "aiohttp"
    network_errors = (aiohttp.ClientConnectionError, aiohttp.ClientResponseError, aiohttp.ClientPayloadError)

    def __init__(self, options: Options) -> None:
        self._reads_body = options.get("rule") is not None
        private.check(has_rule=self._reads_body)

    def open(self, ticket: Ticket) -> _Transport:
        # aiohttp keeps connections apart by the URL of the proxy, and does not send the fragment.
        return _Transport(URL(ticket.exit.server).with_fragment(uuid.uuid4().hex), ticket.exit, WeakSet())

    async def close(self, transport: _Transport) -> None:
        """The session owns the connections, and drops the idle ones that are closed here."""
        for protocol in list(transport.protocols):
            if not protocol.should_close:
                protocol.close()

    async def send(self, transport: _Transport, request: _Request, meter: Meter) -> ClientResponse:
        url, exit, protocols = transport
        original, handler, _ = request
        # aiohttp adds the login to the headers, where the next proxy must not find it.
        attempt = copy(original)
        attempt.headers = original.headers.copy()
        attempt.update_proxy(url, None, exit.aiohttp["proxy_headers"])
        if exit.authorization and not attempt.is_ssl():
            # aiohttp 3.12 sends the login only with the first request of a connection.
            attempt.headers["Proxy-Authorization"] = exit.authorization
        if "Expect" in attempt.headers:
            # The refusal of an earlier attempt has ended the wait for its 100 Continue.
            attempt.update_expect_continue()
        connected: list[Any] = []
        private.when_connected(attempt, connected.append)
        try:
            response = await handler(attempt)
        except aiohttp.ClientConnectionError as error:
            if not connected and private.WATCHING_CONNECTIONS.is_on:
                record_failure(error, _failure_to_connect(error, attempt, url))
            raise
        protocols.update(connected)
        meter.connection(attempt.url, connected[0] if connected else None)
        _measure(attempt, response, meter)
        if self._reads_body:
            private.refill(response, await response.read())
        _end_body_at_deadline(response)
        return response

    def request_headers(self, request: _Request) -> Mapping[str, str]:
        return request.original.headers

    def head(self, response: ClientResponse) -> tuple[int, Mapping[str, str]]:
        return response.status, response.headers

    async def body(self, response: ClientResponse) -> bytes | None:
        """Any response of aiohttp may be streamed. So this only looks into the buffer, and leaves it to the program."""
        if self._reads_body:
            return await response.read()
        return await private.peek(response.content, MAX_BODY_BYTES, BODY_SECONDS)

    async def discard(self, response: ClientResponse) -> None:
        response.close()

    def follows(self, request: _Request, first: _Request, redirect: ClientResponse) -> bool:
        return private.is_same_call(request.original, first.original, redirect)

    def set_cookie(self, response: ClientResponse) -> str:
        return ", ".join(response.headers.getall("Set-Cookie", ()))

    def keep_cookies(self, request: _Request, response: ClientResponse) -> None:
        request.original.session.cookie_jar.update_cookies(response.cookies, response.url)

    def renew(self, request: _Request) -> _Request:
        """Returns a copy with the jar's present cookies. Only the middlewares after ours run again for it."""
        original, handler, own_cookies = request
        renewed = copy(original)
        renewed.headers = original.headers.copy()
        renewal.set_cookies(renewed.headers, own_cookies, _cookies_for(original))
        return _Request(renewed, handler, own_cookies)

    def control_request(self, request: _Request, method: str, url: str) -> _Request:
        page, handler, _ = request
        target = URL(url)
        request_class = private.with_last_step(type(page), partial(_keep_anonymous, target))
        front = request_class(
            method,
            target,
            headers=[(name, value) for name, value in page.headers.items() if control.keeps_header(name)],
            skip_auto_headers=page.skip_auto_headers,
            version=page.version,
            loop=page.loop,
            response_class=page.response_class,
            session=page.session,
            ssl=page.ssl,
            server_hostname=page.server_hostname,
        )
        return _Request(front, handler, own_cookies=[])

    def replace_request(self, hop: _Request, earlier: _Request, response: ClientResponse) -> None:
        """Makes a relative Location absolute, because the session would resolve it against the wrong request."""
        if response.status in REDIRECTS and "Location" in (headers := response.headers.copy()):
            with suppress(ValueError):
                headers["Location"] = urljoin(str(response.url), headers["Location"])
            private.set_headers(response, CIMultiDictProxy(headers))

    def is_streaming(self, response: ClientResponse) -> bool:
        return not response.closed

    def download(self, response: ClientResponse, meter: Meter) -> Download[Any]:
        """The meter counts a body only at its end."""
        return Download(response, lambda it: it.content.total_bytes if self.is_streaming(it) else None)

    def timeout_error(self, message: str, request: _Request) -> Exception:
        """It is both a TimeoutError and a ClientError."""
        return aiohttp.ServerTimeoutError(message)

    def url_error(self, refusal: ApiError, url: str) -> Exception:
        error = _InvalidURL.of(refusal)
        aiohttp.InvalidURL.__init__(error, url, str(refusal))
        return error

    def was_not_sent(self, error: Exception) -> bool:
        return isinstance(
            error, aiohttp.ClientConnectorError | aiohttp.ClientHttpProxyError | aiohttp.ConnectionTimeoutError
        )


def _cookies_for(request: ClientRequest) -> str:
    morsels = request.session.cookie_jar.filter_cookies(request.url)
    return "; ".join(f"{name}={morsel.coded_value}" for name, morsel in morsels.items())


def _end_body_at_deadline(response: ClientResponse) -> None:
    """Makes the body fail at the deadline, because the program reads it after the middleware has returned."""

    def end() -> None:
        response.content.set_exception(aiohttp.ServerTimeoutError("the body has not come within its deadline"))
        deadline.on_late_body()

    deadline = running_deadline.get()
    if response.connection is None or (seconds := deadline.shorten()) is None:
        return
    timer = asyncio.get_running_loop().call_later(seconds, end)
    response.connection.add_callback(timer.cancel)


def _failure_to_connect(error: Exception, request: ClientRequest, proxy: URL) -> TunnelFailure | None:
    """Returns how far a connection has got at the proxy, or None if only TLS with the site has failed."""
    if isinstance(error, aiohttp.ClientConnectorError):
        return TunnelFailure(None) if (error.host, error.port) == (proxy.raw_host, proxy.port) else None
    if isinstance(error, OSError | aiohttp.ServerDisconnectedError):
        return TunnelFailure(b"" if request.is_ssl() else None)
    return None


def _can_resend(body: object) -> bool:
    """Whether the body can be sent again. aiohttp rewinds a file itself, and one that it cannot rewind has no size."""
    if isinstance(body, aiohttp.MultipartWriter):
        return all(_can_resend(part) for part, *_ in body)
    if isinstance(body, aiohttp.IOBasePayload):
        # The first releases of aiohttp 3.12 lack `consumed`, and close a file when they have sent it.
        return body.size is not None and not getattr(body, "consumed", True)
    return isinstance(body, bytes | aiohttp.BytesPayload)


def _keep_anonymous(url: URL, request: ClientRequest) -> None:
    """Takes out of a control request what the middlewares after ours have added to its URL and its headers."""
    request.url = url
    for name in {name.lower() for name in request.headers} - {"host", "proxy-authorization"}:
        if not control.keeps_header(name):
            request.headers.popall(name)


def _measure(request: ClientRequest, response: ClientResponse, meter: Meter) -> None:
    def count_body() -> None:
        # aiohttp 3.12 has only the decompressed size.
        meter.body(getattr(content, "total_raw_bytes", min(content.total_bytes, length or content.total_bytes)))

    content = response.content
    length = content_length(response.headers)
    meter.request(request.url, request.headers)
    meter.response(request.method, response.status, response.headers)
    if request.chunked:
        meter.add(private.uploaded_bytes(response))
    if response.connection is None:
        count_body()
    else:
        response.connection.add_callback(count_body)


class LeaseMiddleware:
    def __init__(self, pool: str | None = None, **options: Unpack[Options]) -> None:
        self._adapter = Adapter(_Aiohttp(options), pool, **options)

    async def __call__(self, request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
        can_resend = _can_resend(request.body)
        header = request.headers.get("Cookie")
        own_cookies = renewal.own_cookies(header, _cookies_for(request)) if header else []
        sent = _Request(request, handler, own_cookies)
        return await self._adapter.fetch(sent, request.method, str(request.url), can_resend=can_resend)

    async def close(self) -> None:
        """Releases the leases."""
        await self._adapter.close()


class _ProxiedRequest(ClientRequest):
    @property
    def connection_key(self) -> Any:
        """Refuses a request without a proxy. aiohttp reads this property just before it connects."""
        if self.proxy is None:
            raise ConfigurationError("this request would leave without a proxy: add LeaseMiddleware to its middlewares")
        return super().connection_key


@asynccontextmanager
async def lease_session(leases: LeaseMiddleware, **arguments: Any) -> AsyncIterator[aiohttp.ClientSession]:
    """A `ClientSession` with these arguments that uses the leases, and releases them in the end.

    They come after all `middlewares`, unless these include them. A middleware after them runs for each attempt.
    """
    arguments = {"timeout": TIMEOUT, **arguments}
    request_class = arguments.get("request_class", ClientRequest)
    arguments["request_class"] = type(request_class.__name__, (_ProxiedRequest, request_class), {})
    middlewares = tuple(arguments.get("middlewares", ()))
    arguments["middlewares"] = middlewares if leases in middlewares else (*middlewares, leases)
    try:
        async with aiohttp.ClientSession(**arguments) as session:
            yield session
    finally:
        await leases.close()
