"""A session for requests. It sends each request through a leased proxy, reports bans and retries.

with LeaseSession("eu") as session:
    response = session.get("https://shop.example.com/")
"""

from collections.abc import Iterator, Mapping
from http.client import HTTPResponse
from typing import Any, Unpack
from weakref import WeakSet

from . import _versions

_versions.require("requests")

from requests import PreparedRequest, Response, Session, exceptions
from requests.adapters import BaseAdapter, HTTPAdapter
from urllib3 import connection

from ._crawling.adapter import Adapter, Library, Options, run_blocking
from ._crawling.meter import Meter
from ._leases.exit import Exit
from ._leases.lease_set import Use
from .errors import ConfigurationError

#: Seconds for a request without a timeout. Otherwise a proxy that never responds would stop the crawl.
TIMEOUT = 180

_Request = tuple[PreparedRequest, dict[str, Any]]
_Transport = tuple["_ExitAdapter", Exit]


class _MeteredFile:
    """The file from which a response reads its body. The count of urllib3 leaves out chunked bodies."""

    def __init__(self, file: Any, meter: Meter) -> None:
        self._file, self._meter = file, meter

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._file, name)
        return (lambda *size: self._meter.chunk(found(*size))) if name in ("read", "read1", "readline") else found


class _TunnelResponse(HTTPResponse):
    def _read_status(self) -> Any:
        """http.client does not read the headers of a refused CONNECT, which often have the vendor's reason."""
        self.head = self.fp.peek().partition(b"\r\n\r\n")[0]
        return super()._read_status()  # type: ignore[misc]


class _ExitAdapter(HTTPAdapter):
    def __init__(self) -> None:
        super().__init__()
        self._pools: WeakSet[Any] = WeakSet()

    def get_connection_with_tls_context(self, *arguments: Any, **options: Any) -> Any:
        pool: Any = super().get_connection_with_tls_context(*arguments, **options)
        self._pools.add(pool)
        if pool.ConnectionCls is connection.HTTPSConnection:
            pool.ConnectionCls = _TunnelConnection
        return pool

    def close(self) -> None:
        """urllib3 leaves the connections of a pool open as long as the caller keeps one of its responses."""
        super().close()
        for pool in list(self._pools):
            pool.close()


_TunnelConnection = type("HTTPSConnection", (connection.HTTPSConnection,), {"response_class": _TunnelResponse})


class _Requests(Library[_Request, Response, _Transport]):
    blocks = True
    network_errors = (exceptions.ConnectionError, exceptions.Timeout, exceptions.ChunkedEncodingError)

    def open(self, use: Use) -> _Transport:
        return _ExitAdapter(), use.exit

    async def close(self, transport: _Transport) -> None:
        transport[0].close()

    async def send(self, transport: _Transport, request: _Request, meter: Meter) -> Response:
        (adapter, exit), (prepared, arguments) = transport, request
        sent: Any = prepared
        if "Transfer-Encoding" in sent.headers and isinstance(sent.body, Iterator):
            sent = prepared.copy()
            sent.body = map(meter.chunk, sent.body)
        response = adapter.send(sent, proxies=exit.requests, **arguments)
        response.request = prepared
        meter.connection(sent.url, getattr(getattr(response.raw, "connection", None), "sock", None))
        meter.request(sent.url, sent.headers)
        meter.response(sent.method, *self.head(response))
        if (inner := getattr(response.raw, "_fp", None)) and getattr(inner, "fp", None):
            inner.fp = _MeteredFile(inner.fp, meter)
        if not arguments["stream"]:
            _ = response.content  # A body that breaks off is retried, too.
        return response

    def request_headers(self, request: _Request) -> Mapping[str, str]:
        return request[0].headers

    def head(self, response: Response) -> tuple[int, Mapping[str, str]]:
        return response.status_code, response.headers

    async def body(self, response: Response) -> bytes | None:
        return response.content if response._content_consumed else None  # type: ignore[attr-defined]

    async def discard(self, response: Response) -> None:
        response.close()

    def replace_request(self, hop: _Request, earlier: _Request, response: Response) -> None:
        vars(hop[0]).update(vars(earlier[0].copy()))

    def is_streaming(self, response: Response) -> bool:
        return getattr(response.raw, "connection", None) is not None

    def was_not_sent(self, error: Exception) -> bool:
        # ProxyError also stands for a proxy that closes the connection after it has got the request.
        signs = ("NewConnectionError", "NameResolutionError", "ConnectTimeoutError", "Tunnel connection failed")
        return any(sign in str(error).rpartition("(Caused by ")[2] for sign in signs)


class LeaseAdapter(BaseAdapter):
    """For a session of your own. Mount it for both `http://` and `https://`."""

    def __init__(self, pool: str | None = None, **options: Unpack[Options]) -> None:
        super().__init__()
        self._adapter = Adapter(_Requests(), pool, **options)

    def send(
        self,
        request: PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: bool | str = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> Response:
        """The lease takes the place of `proxies`, which the session fills from the environment."""
        arguments = {"stream": stream, "timeout": timeout or TIMEOUT, "verify": verify, "cert": cert}
        request.headers.pop("Proxy-Authorization", None)
        in_memory = isinstance(request.body, bytes | str | None)
        method, url = request.method or "GET", request.url or ""
        response = run_blocking(self._adapter.fetch((request, arguments), method, url, can_resend=in_memory))
        # Digest authentication sends its second request here. The inner adapter would send it without a proxy.
        response.connection = self  # type: ignore[assignment]
        return response

    def close(self) -> None:
        run_blocking(self._adapter.close())


class LeaseSession(Session):
    def __init__(self, pool: str | None = None, **options: Unpack[Options]) -> None:
        super().__init__()
        adapter = LeaseAdapter(pool, **options)
        self.mount("http://", adapter)
        self.mount("https://", adapter)

    def get_adapter(self, url: str) -> BaseAdapter:
        adapter = super().get_adapter(url)
        if isinstance(adapter, HTTPAdapter):
            raise ConfigurationError("a mounted HTTPAdapter would send requests without a proxy: mount a LeaseAdapter")
        return adapter
