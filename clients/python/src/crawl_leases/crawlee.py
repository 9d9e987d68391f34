"""An HTTP client for Crawlee. It sends each request through a leased proxy, reports bans and retries.

crawler = lease_crawler(ParselCrawler, LeaseHttpClient("eu"))
"""

import zlib
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from time import monotonic
from typing import Any, NamedTuple, TypeVar, Unpack
from urllib.parse import unquote, urlsplit

from . import _versions

_versions.require("crawlee")

import impit
from crawlee import HttpHeaders, Request
from crawlee.crawlers import AbstractHttpCrawler
from crawlee.errors import ProxyError
from crawlee.http_clients import HttpClient, HttpCrawlingResult, HttpResponse, ImpitHttpClient
from crawlee.proxy_configuration import ProxyInfo

from ._adapter import control
from ._adapter.adapter import Adapter, Options
from ._adapter.library import Library
from ._crawlee_request import Hop
from ._crawlee_robots import except_robots_txt, obey_robots_txt
from ._lease.exit import Secret
from ._page.case import IDEMPOTENT
from ._pool import Ticket
from ._responses.meter import Meter, content_length
from .errors import ApiError, ConfigurationError, UnusableUrl

C = TypeVar("C", bound=AbstractHttpCrawler[Any, Any, Any])

#: The size of the headers with which impit imitates a browser.
BROWSER_HEADER_BYTES = 400
#: The level of gzip with which we estimate a body's size on the wire. Web servers mostly use one between 1 and 6.
USUAL_COMPRESSION = 4
#: The default of ImpitHttpClient.
MAX_REDIRECTS = 20


class _Transport(NamedTuple):
    client: HttpClient
    anonymous_client: HttpClient
    proxy: ProxyInfo


class _InvalidURL(UnusableUrl, impit.InvalidURL):
    pass


class _Crawlee(Library[Hop, HttpResponse, _Transport]):
    """Sends requests with impit, Crawlee's HTTP library, and follows redirects. `Library` describes each method.

    A `Hop` is one request in a chain of redirects. Each response and error gets its hop as the attribute `lease_hop`.
    """

    dialect = "crawlee"
    has_own_queue = True
    network_errors = (ProxyError, TimeoutError, impit.HTTPError)

    def __init__(self, arguments: dict[str, Any]) -> None:
        self._arguments = arguments

    def open(self, ticket: Ticket) -> _Transport:
        url = urlsplit(ticket.exit.url)
        proxy = ProxyInfo(
            url=Secret(ticket.exit.url),
            scheme=url.scheme,
            hostname=url.hostname or "",
            port=url.port or 0,
            username=unquote(url.username or ""),
            password=Secret(unquote(url.password or "")),
        )
        arguments: dict[str, Any] = self._arguments | {"follow_redirects": False}
        headers = {name: it for name, it in (arguments.get("headers") or {}).items() if control.keeps_header(name)}
        anonymous_arguments: dict[str, Any] = arguments | {"headers": headers}
        return _Transport(ImpitHttpClient(**arguments), ImpitHttpClient(**anonymous_arguments), proxy)

    async def close(self, transport: _Transport) -> None:
        await transport.client.cleanup()
        await transport.anonymous_client.cleanup()

    async def send(self, transport: _Transport, request: Hop, meter: Meter) -> HttpResponse:
        hop = request
        deadline = monotonic() + request.timeout.total_seconds()
        limit = self._arguments.get("max_redirects", MAX_REDIRECTS)
        follows_redirects = not request.is_control and self._arguments.get("follow_redirects", True)
        try:
            while True:
                response = await _send_hop(transport, hop, deadline, meter)
                following = hop.follow(response) if follows_redirects else None
                if following is None:
                    return response
                await self.discard(response)
                if following.redirects > limit:
                    raise impit.TooManyRedirects(f"{request.url} has more than {limit} redirects")
                hop = following
        except impit.TooManyRedirects:
            raise  # No hop has failed, so a retry begins at the first URL.
        except self.network_errors as error:
            vars(error)["lease_hop"] = hop
            raise

    def request_headers(self, request: Hop) -> Mapping[str, str]:
        return HttpHeaders({**(self._arguments.get("headers") or {}), **request.headers_with_login})

    def control_request(self, request: Hop, method: str, url: str) -> Hop:
        return request.control_request(method, url)

    def head(self, response: HttpResponse) -> tuple[int, Mapping[str, str]]:
        return response.status_code, response.headers

    async def body(self, response: HttpResponse) -> bytes | None:
        return None if self.is_streaming(response) else await response.read()

    def final_url(self, response: Any) -> str | None:
        return response.lease_hop.url if response.lease_hop.redirects else None

    def last_hop(self, response: Any) -> tuple[Hop, str] | None:
        # An error goes on to the program, so it does not keep its hop.
        hop = vars(response).pop("lease_hop", None) if isinstance(response, Exception) else response.lease_hop
        if hop is None or not hop.redirects:
            return None
        return hop, hop.method

    async def discard(self, response: HttpResponse) -> None:
        stream = vars(response).pop("lease_stream", None)
        if stream:
            await stream.aclose()

    def is_streaming(self, response: HttpResponse) -> bool:
        return hasattr(response, "lease_stream")

    def url_error(self, refusal: ApiError, url: str) -> Exception:
        return _InvalidURL.of(refusal)

    def was_not_sent(self, error: Exception) -> bool:
        return isinstance(error.__cause__ or error, impit.ConnectError | impit.ProxyError)


async def _send_hop(transport: _Transport, hop: Hop, deadline: float, meter: Meter) -> HttpResponse:
    client = transport.anonymous_client if hop.is_control else transport.client
    timeout = timedelta(seconds=deadline - monotonic())
    response = await hop.send(client, hop.url, proxy_info=transport.proxy, timeout=timeout, **hop.arguments)
    vars(response)["lease_hop"] = hop
    headers = response.headers
    # impit hides its connections, so each exit is assumed to keep one.
    meter.connection(hop.url, None if headers.get("connection") == "close" else client)
    meter.add(BROWSER_HEADER_BYTES + len(hop.url) + len(hop.payload or b""))
    meter.response(hop.method, response.status_code, headers)
    await _measure_body(response, headers, meter)
    return response


async def _open_stream(client: HttpClient, url: str, **arguments: Any) -> HttpResponse:
    """Opens a streamed response, which has the attribute `lease_stream` until it is discarded."""
    stream = AsyncExitStack()
    response = await stream.enter_async_context(client.stream(url, **arguments))
    vars(response)["lease_stream"] = stream
    return response


async def _measure_body(response: Any, headers: Mapping[str, str], meter: Meter) -> None:
    """Counts the body. impit shows it only decompressed, so without a Content-Length we compress it for an estimate."""
    was_compressed = headers.get("content-encoding", "identity") != "identity"
    compressor = zlib.compressobj(USUAL_COMPRESSION) if was_compressed else None
    original_read_stream: Callable[[], AsyncIterator[bytes]] = response.read_stream

    def size_on_wire(chunk: bytes) -> int:
        if compressor is None:
            return len(chunk)
        return len(compressor.compress(chunk) + compressor.flush(zlib.Z_SYNC_FLUSH))

    async def read_stream_and_count() -> AsyncIterator[bytes]:
        async for chunk in original_read_stream():
            meter.body(size_on_wire(chunk))
            yield chunk

    if response.lease_hop.is_stream:
        response.read_stream = read_stream_and_count
    elif content := await response.read():
        meter.body(content_length(headers) or size_on_wire(content))


class LeaseHttpClient(HttpClient):
    """An HTTP client for Crawlee. `timeout` limits each attempt, and `impit` has arguments for `ImpitHttpClient`."""

    def __init__(
        self,
        pool: str | None = None,
        *,
        timeout: timedelta = timedelta(minutes=1),
        impit: dict[str, Any] | None = None,
        **options: Unpack[Options],
    ) -> None:
        super().__init__()
        if "proxy" in (impit or {}):
            raise ConfigurationError("LeaseHttpClient chooses the proxy: remove proxy from impit")
        self._timeout = timeout
        if rule := options.get("rule"):
            options["rule"] = except_robots_txt(rule)
        self._library = _Crawlee(impit or {})
        self._adapter = Adapter(self._library, pool, **options)

    async def crawl(self, request: Request, **arguments: Any) -> HttpCrawlingResult:
        """Fetches a page of the crawler's queue. If we have given it up, Crawlee does not retry it either."""
        statistics = arguments.pop("statistics", None)

        async def send(client: HttpClient, url: str, **hop_arguments: Any) -> HttpResponse:
            """Sends one hop with the `crawl` of Crawlee's client, which takes it as a copy of the request."""
            hop_fields = {name: hop_arguments.pop(name) for name in ("method", "headers", "payload")}
            hop_request = request.model_copy(update={"url": url, **hop_fields})
            response = (await client.crawl(hop_request, **hop_arguments)).http_response
            vars(response)["lease_url"] = hop_request.loaded_url
            return response

        def end_retries() -> None:
            request.no_retry = True

        fields = {"method": request.method, "headers": request.headers, "payload": request.payload}
        hop = Hop(request.url, send=send, **self._for_attempt(arguments | fields))
        response = await self._adapter.fetch(hop, hop.method, hop.url, on_give_up=end_retries)
        request.loaded_url = vars(response)["lease_url"]
        if statistics:
            statistics.register_status_code(response.status_code)
        if response.status_code >= 500 and request.method not in IDEMPOTENT:
            end_retries()
        return HttpCrawlingResult(response)

    async def send_request(self, url: str, **arguments: Any) -> HttpResponse:
        hop = Hop(url, **self._for_attempt(arguments))
        return await self._adapter.fetch(hop, hop.method, url)

    @asynccontextmanager
    async def stream(self, url: str, **arguments: Any) -> AsyncIterator[HttpResponse]:
        hop = Hop(url, send=_open_stream, is_stream=True, **self._for_attempt(arguments))
        response = await self._adapter.fetch(hop, hop.method, url, is_stream=True)
        try:
            yield response
        finally:
            await self._library.discard(response)

    async def cleanup(self) -> None:
        await self._adapter.close()

    def _for_attempt(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Returns Crawlee's arguments as fields of a `Hop`, whose timeout is at most that of this client."""
        if arguments.pop("proxy_info", None) is not None:
            raise ConfigurationError("LeaseHttpClient chooses the proxy: remove proxy_configuration from the crawler")
        return {**arguments, "timeout": min(arguments.get("timeout") or self._timeout, self._timeout)}


def lease_crawler(kind: type[C], leases: LeaseHttpClient, **arguments: Any) -> C:
    """A crawler with these arguments that uses the leases, and leaves timeouts and retries after bans to them."""
    if not issubclass(kind, AbstractHttpCrawler):
        raise ConfigurationError(
            f"{kind.__name__} would send requests without a proxy: use an HTTP crawler, such as ParselCrawler"
        )
    # The navigation includes the wait for a proxy.
    arguments = {"navigation_timeout": timedelta(days=365), "retry_on_blocked": False, **arguments}
    crawler = kind(http_client=leases, **arguments)
    if arguments.get("respect_robots_txt_file"):
        obey_robots_txt(crawler, leases)
    return crawler
