"""Transports for httpx. They send each request through a leased proxy, report bans and retry.

with httpx.Client(transport=LeaseTransport("eu")) as client:
    response = client.get("https://shop.example.com/")

`Adapter` does the leasing and the retries. `_Blocking` and `_Async` send one attempt for it, each with one transport of
httpx for each exit. Usually httpx's client reads the body after our transport has returned. We read it earlier in three
cases, and leave the raw bytes in the response for the client:

- The user has a rule, which is a function that recognises bans. `send` loads the content for it.
- The page has a deadline, and the program wants no stream. `send` reads the body while the deadline holds.
- The response may be a known block page, and the program wants no stream. `Adapter` then calls `body`.
"""

import ssl
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import aclosing, closing
from datetime import timedelta
from time import monotonic
from typing import Any, NoReturn, Self, TypeVar, Unpack, cast
from weakref import WeakKeyDictionary

from . import _versions

_versions.require("httpx")

import httpx

from ._adapter import control
from ._adapter.adapter import Adapter, Options, run_blocking
from ._adapter.library import Library, twin_of
from ._adapter.uploads import position_in
from ._blocks.known import decompress
from ._httpx_caller import Caller
from ._httpx_deadline import ShrinkingTimeouts, read_until_deadline
from ._lease.downloads import Download
from ._page.deadline import running_deadline
from ._pool import Ticket
from ._private import httpx as private
from ._responses.meter import Meter
from ._responses.proxy_errors import TunnelFailure, record_failure
from .errors import ApiError, ConfigurationError, UnusableUrl

T = TypeVar("T")

# A request of httpx has no room for our own data, so these two tables hold it for as long as the request exists.
#: The files of each upload, and where its body begins in them.
_positions: WeakKeyDictionary[httpx.Request, list[tuple[Any, int]]] = WeakKeyDictionary()
#: The client that has sent each request.
_callers: WeakKeyDictionary[httpx.Request, Caller] = WeakKeyDictionary()


class _InvalidURL(UnusableUrl, httpx.InvalidURL, httpx.UnsupportedProtocol):
    """httpx raises a TransportError for such a host, and the kind UnsupportedProtocol for a URL without one."""


class _MeteredStream(httpx.SyncByteStream, httpx.AsyncByteStream):
    """A body whose bytes are counted as they pass."""

    def __init__(self, stream: Any, meter: Meter) -> None:
        self._stream = stream
        self._meter = meter
        self._is_closed = False

    def progress(self) -> int | None:
        return None if self._is_closed else self._meter.passed

    def __iter__(self) -> Iterator[bytes]:
        return map(self._meter.chunk, self._stream)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for chunk in self._stream:
            yield self._meter.chunk(chunk)

    def close(self) -> None:
        self._is_closed = True
        self._stream.close()

    async def aclose(self) -> None:
        self._is_closed = True
        await self._stream.aclose()


class _Trace:
    """Finds out whether an attempt has failed at the proxy, and records that in its error.

    It follows the attempt with the extension `trace`, and passes the events on to the program's own callback.
    """

    def __init__(self, request: httpx.Request) -> None:
        self._callback = request.extensions.get("trace")
        #: What an error would mean at this moment. It is None once the request has passed the proxy.
        self._failure: TunnelFailure | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, httpx.TransportError):
            record_failure(error, self._failure)

    def note(self, event: str, details: dict[str, Any]) -> Any:
        if event == "connection.connect_tcp.started":
            self._failure = TunnelFailure(None)  # The proxy would be unreachable.
        elif event.endswith(".send_request_headers.started"):
            # An error would leave a CONNECT without an answer. Any other request is already for the site.
            self._failure = TunnelFailure(b"") if details["request"].method == b"CONNECT" else None
        elif event == "http11.receive_response_headers.complete" and self._failure:
            # This is the proxy's answer to the CONNECT.
            _, status, reason, headers = details["return_value"]
            self._failure = None if 200 <= status < 300 else TunnelFailure.refusal(status, reason, headers)
        return self._callback(event, details) if self._callback else None

    def note_blocking(self, event: str, details: dict[str, Any]) -> Any:
        """Like `note`. It also makes the reads of a new connection end at the deadline."""
        if running_deadline.get().is_set and event.endswith((".connect_tcp.complete", ".start_tls.complete")):
            read_until_deadline(details["return_value"])
        return self.note(event, details)

    async def note_async(self, event: str, details: dict[str, Any]) -> None:
        result = self.note(event, details)
        if self._callback:
            await result


def _attempt_of(request: httpx.Request, meter: Meter, trace: object) -> httpx.Request:
    """Returns a copy of the request for one attempt, with its files rewound."""
    for file, position in _positions.get(request, ()):
        file.seek(position)
    stream = _MeteredStream(request.stream, meter) if "transfer-encoding" in request.headers else request.stream
    extensions = {**request.extensions, "trace": trace}
    if running_deadline.get().is_set:
        extensions["timeout"] = ShrinkingTimeouts(extensions.get("timeout", {}))
    return httpx.Request(request.method, request.url, headers=request.headers, stream=stream, extensions=extensions)


def _prepare_resending(request: httpx.Request) -> bool:
    """Remembers the positions in the files of an upload. Returns whether the body can be sent again."""
    if isinstance(request.stream, httpx.ByteStream):
        return True
    if (files := private.sources_of(request.stream)) is None:
        return False
    positions = [(file, position_in(file)) for file in files]
    _positions[request] = [(file, position) for file, position in positions if position is not None]
    return len(_positions[request]) == len(files)


def _measure(request: httpx.Request, response: httpx.Response, meter: Meter) -> None:
    """Counts the heads, and wraps the body to count it too. The response gets the program's request, not our copy."""
    meter.connection(request.url, response.extensions.get("network_stream"))
    meter.request(request.url, request.headers)
    meter.response(request.method, response.status_code, response.headers)
    response.request = request
    response.stream = _MeteredStream(response.stream, meter)


def _read_raw(response: httpx.Response) -> bytes:
    with closing(cast(_MeteredStream, response.stream)) as stream:
        return b"".join(stream)


async def _read_raw_async(response: httpx.Response) -> bytes:
    async with aclosing(cast(_MeteredStream, response.stream)) as stream:
        return b"".join([chunk async for chunk in stream])


def _must_read_in_time() -> bool:
    """Whether we read the body ourselves. The client would do that after the transport, where no deadline holds."""
    return running_deadline.get().is_set and not private.is_streamed()


def _load_for_rule(response: httpx.Response, raw: bytes, started: float) -> None:
    """Gives the response its `content` for the user's rule. A program that streams it can still read the raw body."""
    # These attributes describe a response that nobody has read yet. For a stream, they are restored afterwards.
    unread = vars(response) | {"stream": httpx.ByteStream(raw)}
    vars(response).update(unread)
    response.read()
    response.elapsed = timedelta(seconds=monotonic() - started)
    if private.is_streamed():
        vars(response).update(unread)


def _put_back_and_decompress(response: httpx.Response, raw: bytes) -> bytes | None:
    """Returns the decompressed body. A transport around ours, such as a cache, can still read the raw one."""
    response.stream = httpx.ByteStream(raw)
    return decompress(raw, response.headers.get("content-encoding"))


class _Httpx(Library[httpx.Request, httpx.Response, T]):
    """What `Adapter`, which does the leasing and the retries, needs of httpx. `Library` describes each method."""

    dialect = "httpx"
    network_errors = (httpx.NetworkError, httpx.TimeoutException, httpx.ProxyError, httpx.RemoteProtocolError)

    def __init__(self, verify: ssl.SSLContext | bool, http2: bool, options: Options) -> None:
        private.check()
        # To load the CAs takes long, so all exits share them.
        self._arguments: dict[str, Any] = {"verify": httpx.create_ssl_context(verify), "http2": http2}
        self._has_rule = options.get("rule") is not None

    def request_headers(self, request: httpx.Request) -> Mapping[str, str]:
        return request.headers

    def head(self, response: httpx.Response) -> tuple[int, Mapping[str, str]]:
        return response.status_code, response.headers

    def for_rule(self, response: httpx.Response) -> httpx.Response:
        """Returns a copy, because `text` would fix the encoding before the client or the program has set it."""
        return twin_of(response)

    def timeout_error(self, message: str, request: httpx.Request) -> Exception:
        return httpx.ReadTimeout(message, request=request)

    def url_error(self, refusal: ApiError, url: str) -> Exception:
        return _InvalidURL.of(refusal)

    def was_not_sent(self, error: Exception) -> bool:
        return isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.ProxyError)

    def follows(self, request: httpx.Request, first: httpx.Request, redirect: httpx.Response) -> bool:
        """The requests of one call share their timeouts. A client sets `next_request` only if it does not follow."""
        return request.extensions.get("timeout") is first.extensions.get("timeout") and redirect.next_request is None

    def reaches_jar(self, request: httpx.Request) -> bool:
        return request in _callers

    def keep_cookies(self, request: httpx.Request, response: httpx.Response) -> None:
        if caller := _callers.get(request):
            caller.keep_cookies(response)

    def renew(self, request: httpx.Request) -> httpx.Request:
        if (caller := _callers.get(request)) is None:
            return request
        renewed = caller.renew(request)
        _positions[renewed] = _positions.get(request, [])
        return renewed

    def control_request(self, request: httpx.Request, method: str, url: str) -> httpx.Request:
        headers = [(name, value) for name, value in request.headers.raw if control.keeps_header(name)]
        extensions = {name: value for name, value in request.extensions.items() if name != "target"}
        return httpx.Request(method, url, headers=headers, extensions=extensions)

    def replace_request(self, hop: httpx.Request, earlier: httpx.Request, response: httpx.Response) -> None:
        """Turns `hop` into the earlier request, because the client takes its own object for the one that was sent."""
        vars(hop).update(vars(earlier))

    def is_streaming(self, response: httpx.Response) -> bool:
        return not (response.is_closed or self._has_rule or isinstance(response.stream, httpx.ByteStream))

    def download(self, response: httpx.Response, meter: Meter) -> Download[Any]:
        """It follows the stream, because a transport around ours may put that into a response of its own."""
        return Download(cast(_MeteredStream, response.stream), _MeteredStream.progress)


class _Blocking(_Httpx[httpx.HTTPTransport]):
    blocks = True

    def open(self, ticket: Ticket) -> httpx.HTTPTransport:
        return httpx.HTTPTransport(proxy=ticket.exit.url, **self._arguments)

    async def close(self, transport: httpx.HTTPTransport) -> None:
        transport.close()

    async def send(self, transport: httpx.HTTPTransport, request: httpx.Request, meter: Meter) -> httpx.Response:
        started = monotonic()
        with _Trace(request) as trace:
            response = transport.handle_request(_attempt_of(request, meter, trace.note_blocking))
        _measure(request, response, meter)
        if self._has_rule:
            _load_for_rule(response, _read_raw(response), started)
        elif _must_read_in_time():
            response.stream = httpx.ByteStream(_read_raw(response))
        return response

    async def body(self, response: httpx.Response) -> bytes | None:
        if self._has_rule:
            return response.content
        return None if private.is_streamed() else _put_back_and_decompress(response, _read_raw(response))

    async def discard(self, response: httpx.Response) -> None:
        response.close()


class _Async(_Httpx[httpx.AsyncHTTPTransport]):
    def open(self, ticket: Ticket) -> httpx.AsyncHTTPTransport:
        return httpx.AsyncHTTPTransport(proxy=ticket.exit.url, **self._arguments)

    async def close(self, transport: httpx.AsyncHTTPTransport) -> None:
        await transport.aclose()

    async def send(self, transport: httpx.AsyncHTTPTransport, request: httpx.Request, meter: Meter) -> httpx.Response:
        started = monotonic()
        with _Trace(request) as trace:
            response = await transport.handle_async_request(_attempt_of(request, meter, trace.note_async))
        _measure(request, response, meter)
        if self._has_rule:
            _load_for_rule(response, await _read_raw_async(response), started)
        elif _must_read_in_time():
            response.stream = httpx.ByteStream(await _read_raw_async(response))
        return response

    async def body(self, response: httpx.Response) -> bytes | None:
        if self._has_rule:
            return response.content
        return None if private.is_streamed() else _put_back_and_decompress(response, await _read_raw_async(response))

    async def discard(self, response: httpx.Response) -> None:
        await response.aclose()


class LeaseTransport(httpx.BaseTransport):
    def __init__(
        self,
        pool: str | None = None,
        *,
        verify: ssl.SSLContext | bool = True,
        http2: bool = False,
        **options: Unpack[Options],
    ) -> None:
        self._adapter = Adapter(_Blocking(verify, http2, options), pool, **options)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        return run_blocking(_fetch(self._adapter, request))

    def close(self) -> None:
        run_blocking(self._adapter.close())

    def _refuse(self, *_: object) -> NoReturn:
        raise ConfigurationError("httpx.AsyncClient needs AsyncLeaseTransport instead of LeaseTransport")

    __aenter__ = __aexit__ = handle_async_request = _refuse


class AsyncLeaseTransport(httpx.AsyncBaseTransport):
    def __init__(
        self,
        pool: str | None = None,
        *,
        verify: ssl.SSLContext | bool = True,
        http2: bool = False,
        **options: Unpack[Options],
    ) -> None:
        self._adapter = Adapter(_Async(verify, http2, options), pool, **options)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        return await _fetch(self._adapter, request)

    async def aclose(self) -> None:
        await self._adapter.close()

    def _refuse(self, *_: object) -> NoReturn:
        raise ConfigurationError("httpx.Client needs LeaseTransport instead of AsyncLeaseTransport")

    __enter__ = __exit__ = handle_request = _refuse


async def _fetch(adapter: Adapter[httpx.Request, httpx.Response, Any], request: httpx.Request) -> httpx.Response:
    if not isinstance(request, httpx.Request):
        library = type(request).__module__.partition(".")[0]
        raise ConfigurationError(
            f"crawl_leases.httpx does not support a client of {library}: use httpx.Client or httpx.AsyncClient"
        )
    if caller := Caller.of(request):
        _callers[request] = caller
    return await adapter.fetch(request, request.method, str(request.url), can_resend=_prepare_resending(request))
