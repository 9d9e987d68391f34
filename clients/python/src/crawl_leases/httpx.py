"""Transports for httpx. They send each request through a leased proxy, report bans and retry.

with httpx.Client(transport=LeaseTransport("eu")) as client:
    response = client.get("https://shop.example.com/")
"""

import inspect
import ssl
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import aclosing, closing
from datetime import timedelta
from time import monotonic
from typing import Any, NoReturn, TypeVar, Unpack, cast

from . import _versions

_versions.require("httpx")

import httpx

from ._crawling.adapter import Adapter, Library, Options, run_blocking
from ._crawling.blocks import decompress
from ._crawling.meter import Meter
from ._leases.lease_set import Use
from .errors import ConfigurationError

T = TypeVar("T")


class _MeteredStream(httpx.SyncByteStream, httpx.AsyncByteStream):
    def __init__(self, stream: Any, meter: Meter) -> None:
        self._stream, self._meter = stream, meter

    def __iter__(self) -> Iterator[bytes]:
        return map(self._meter.chunk, self._stream)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for chunk in self._stream:
            yield self._meter.chunk(chunk)

    def close(self) -> None:
        self._stream.close()

    async def aclose(self) -> None:
        await self._stream.aclose()


def _metered(request: httpx.Request, meter: Meter) -> httpx.Request:
    if "transfer-encoding" not in request.headers:
        return request
    stream = _MeteredStream(request.stream, meter)
    return httpx.Request(
        request.method, request.url, headers=request.headers, stream=stream, extensions=request.extensions
    )


def _measure(request: httpx.Request, response: httpx.Response, meter: Meter) -> None:
    meter.connection(request.url, response.extensions.get("network_stream"))
    meter.request(request.url, request.headers)
    meter.response(request.method, response.status_code, response.headers)
    response.request, response.stream = request, _MeteredStream(response.stream, meter)


def _is_streamed() -> bool:
    """httpx does not tell its transport whether the program wants a stream. Only the client's `send` knows that."""
    frame = inspect.currentframe()
    while frame and (frame.f_code.co_name, frame.f_globals.get("__name__")) != ("send", "httpx._client"):
        frame = frame.f_back
    return frame is None or bool(frame.f_locals.get("stream", True))


def _replay(response: httpx.Response, raw: bytes) -> bytes | None:
    """Returns the decompressed body. A transport around ours, such as a cache, can still read the raw one."""
    response.stream = httpx.ByteStream(raw)
    return decompress(raw, response.headers.get("content-encoding"))


class _Httpx(Library[httpx.Request, httpx.Response, T]):
    dialect = "httpx"
    network_errors = (httpx.NetworkError, httpx.TimeoutException, httpx.ProxyError, httpx.RemoteProtocolError)

    def __init__(self, verify: ssl.SSLContext | bool, http2: bool, options: Options) -> None:
        # To load the CAs takes long, so all exits share them.
        self._arguments: dict[str, Any] = {"verify": httpx.create_ssl_context(verify), "http2": http2}
        self._reads_body = options.get("rule") is not None

    def request_headers(self, request: httpx.Request) -> Mapping[str, str]:
        return request.headers

    def head(self, response: httpx.Response) -> tuple[int, Mapping[str, str]]:
        return response.status_code, response.headers

    def was_not_sent(self, error: Exception) -> bool:
        return isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.ProxyError)

    def replace_request(self, hop: httpx.Request, earlier: httpx.Request, response: httpx.Response) -> None:
        vars(hop).update(vars(earlier))

    def is_streaming(self, response: httpx.Response) -> bool:
        return not response.is_closed


class _Blocking(_Httpx[httpx.HTTPTransport]):
    blocks = True

    def open(self, use: Use) -> httpx.HTTPTransport:
        return httpx.HTTPTransport(proxy=use.exit.url, **self._arguments)

    async def close(self, transport: httpx.HTTPTransport) -> None:
        transport.close()

    async def send(self, transport: httpx.HTTPTransport, request: httpx.Request, meter: Meter) -> httpx.Response:
        started = monotonic()
        response = transport.handle_request(_metered(request, meter))
        _measure(request, response, meter)
        if self._reads_body:
            response.read()
            response.elapsed = timedelta(seconds=monotonic() - started)
        return response

    async def body(self, response: httpx.Response) -> bytes | None:
        if self._reads_body:
            return response.content
        if _is_streamed():
            return None
        with closing(cast(_MeteredStream, response.stream)) as stream:
            return _replay(response, b"".join(stream))

    async def discard(self, response: httpx.Response) -> None:
        response.close()


class _Async(_Httpx[httpx.AsyncHTTPTransport]):
    def open(self, use: Use) -> httpx.AsyncHTTPTransport:
        return httpx.AsyncHTTPTransport(proxy=use.exit.url, **self._arguments)

    async def close(self, transport: httpx.AsyncHTTPTransport) -> None:
        await transport.aclose()

    async def send(self, transport: httpx.AsyncHTTPTransport, request: httpx.Request, meter: Meter) -> httpx.Response:
        started = monotonic()
        response = await transport.handle_async_request(_metered(request, meter))
        _measure(request, response, meter)
        if self._reads_body:
            await response.aread()
            response.elapsed = timedelta(seconds=monotonic() - started)
        return response

    async def body(self, response: httpx.Response) -> bytes | None:
        if self._reads_body:
            return response.content
        if _is_streamed():
            return None
        async with aclosing(cast(_MeteredStream, response.stream)) as stream:
            return _replay(response, b"".join([chunk async for chunk in stream]))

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
    in_memory = isinstance(request.stream, httpx.ByteStream)
    return await adapter.fetch(request, request.method, str(request.url), can_resend=in_memory)
