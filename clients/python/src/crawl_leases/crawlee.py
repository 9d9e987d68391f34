"""An HTTP client for Crawlee. It sends each request through a leased proxy, reports bans and retries.

crawler = lease_crawler(ParselCrawler, LeaseHttpClient("eu"))
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from operator import attrgetter
from typing import Any, TypeVar, Unpack
from urllib.parse import unquote, urlsplit

import impit
from crawlee import Request
from crawlee.crawlers import AbstractHttpCrawler
from crawlee.errors import ProxyError
from crawlee.http_clients import HttpClient, HttpCrawlingResult, HttpResponse, ImpitHttpClient
from crawlee.proxy_configuration import ProxyInfo
from yarl import URL

from ._crawling.adapter import Adapter, Library, Options
from ._crawling.crawl import IDEMPOTENT
from ._leases.exit import Secret
from ._leases.lease_set import Use
from .errors import ConfigurationError

C = TypeVar("C", bound=AbstractHttpCrawler[Any, Any, Any])

_Request = Callable[[HttpClient, ProxyInfo], Awaitable[HttpResponse]]
_Transport = tuple[HttpClient, ProxyInfo]


class _Crawlee(Library[_Request, HttpResponse, _Transport]):
    extra = "crawlee"
    network_errors = (ProxyError, TimeoutError, impit.HTTPError)

    def __init__(self, arguments: dict[str, Any]) -> None:
        self._arguments = arguments

    def open(self, use: Use) -> _Transport:
        url = urlsplit(use.exit.url)
        proxy = ProxyInfo(
            url=Secret(use.exit.url),
            scheme=url.scheme,
            hostname=url.hostname or "",
            port=url.port or 0,
            username=unquote(url.username or ""),
            password=Secret(unquote(url.password or "")),
        )
        return ImpitHttpClient(**self._arguments), proxy

    async def close(self, transport: _Transport) -> None:
        await transport[0].cleanup()

    async def send(self, transport: _Transport, request: _Request) -> HttpResponse:
        return await request(*transport)

    def head(self, response: HttpResponse) -> tuple[int, Mapping[str, str]]:
        return response.status_code, response.headers

    async def discard(self, response: HttpResponse) -> None:
        """It has been read, or `stream` closes it."""

    def length_of_body(self, response: Any) -> int:
        return len(response._response.content) if response._response.is_closed else 0

    def is_streaming(self, response: Any) -> bool:
        return not response._response.is_closed

    def was_not_sent(self, error: Exception) -> bool:
        return isinstance(error.__cause__ or error, impit.ConnectError | impit.ProxyError)

    def was_redirected(self, response: Any, url: str) -> bool:
        # Only the inner response has a URL, and impit spells it in its own way.
        parts = attrgetter("scheme", "host", "port", "path", "query")
        return parts(URL(response._response.url)) != parts(URL(url))


class LeaseHttpClient(HttpClient):
    """`timeout` limits each attempt. `impit` has arguments for Crawlee's `ImpitHttpClient`, which sends it."""

    def __init__(
        self,
        pool: str | None = None,
        *,
        timeout: timedelta = timedelta(minutes=1),
        impit: dict[str, Any] | None = None,
        **options: Unpack[Options],
    ) -> None:
        super().__init__()
        self._timeout = timeout
        self._adapter = Adapter(_Crawlee(impit or {}), pool, **options)

    async def crawl(self, request: Request, **arguments: Any) -> HttpCrawlingResult:
        arguments = self._for_attempt(arguments)

        async def send(client: HttpClient, proxy: ProxyInfo) -> HttpResponse:
            return (await client.crawl(request, proxy_info=proxy, **arguments)).http_response

        def end_retries() -> None:
            request.no_retry = True

        response = await self._adapter.fetch(send, request.method, request.url, on_give_up=end_retries)
        if response.status_code >= 500 and request.method not in IDEMPOTENT:
            end_retries()
        return HttpCrawlingResult(response)

    async def send_request(self, url: str, **arguments: Any) -> HttpResponse:
        arguments = self._for_attempt(arguments)

        async def send(client: HttpClient, proxy: ProxyInfo) -> HttpResponse:
            return await client.send_request(url, proxy_info=proxy, **arguments)

        return await self._adapter.fetch(send, arguments.get("method", "GET"), url)

    @asynccontextmanager
    async def stream(self, url: str, **arguments: Any) -> AsyncIterator[HttpResponse]:
        arguments = self._for_attempt(arguments)
        async with AsyncExitStack() as streams:

            async def send(client: HttpClient, proxy: ProxyInfo) -> HttpResponse:
                return await streams.enter_async_context(client.stream(url, proxy_info=proxy, **arguments))

            yield await self._adapter.fetch(send, arguments.get("method", "GET"), url, is_stream=True)

    async def cleanup(self) -> None:
        await self._adapter.close()

    def _for_attempt(self, arguments: dict[str, Any]) -> dict[str, Any]:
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
    return kind(http_client=leases, **arguments)
