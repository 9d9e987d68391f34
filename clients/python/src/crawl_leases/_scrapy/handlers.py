"""Finds the download handler that will send a request, and checks that it would not bypass the leased proxy."""

from contextlib import suppress
from typing import Any

from scrapy import Request, signals, version_info
from scrapy.crawler import Crawler
from scrapy.http import Response
from scrapy.utils.httpobj import urlparse_cached
from scrapy.utils.misc import load_object

from .._lease.exit import Exit, Secret
from .._private import scrapy as private
from ..errors import ConfigurationError
from .webrtc import restrict_webrtc

ALLOWED = "CRAWL_LEASES_ALLOWED_HANDLERS"
#: The handlers of these schemes are checked at the start, and all others with their first request.
WEB_SCHEMES = ("http", "https")
#: Older versions ignore `meta["download_handler"]`, and their default handler cannot put TLS inside that of a proxy.
HAS_NAMED_HANDLERS = version_info >= (2, 20)
HAS_TLS_IN_TLS = version_info >= (2, 20)
DEFAULT = "scrapy.core.downloader.handlers.http11.HTTP11DownloadHandler"
AIOHTTP = "scrapy.core.downloader.handlers._aiohttp.AiohttpDownloadHandler"
HTTPX = "scrapy.core.downloader.handlers._httpx.HttpxDownloadHandler"
PLAYWRIGHT = "scrapy_playwright.handler.ScrapyPlaywrightDownloadHandler"
IMPERSONATE = "scrapy_impersonate.handler.ImpersonateDownloadHandler"
#: These use `meta["proxy"]`; the first one only for requests without a browser.
KNOWN = {
    PLAYWRIGHT,
    IMPERSONATE,
    DEFAULT,
    AIOHTTP,
    HTTPX,
    "scrapy.core.downloader.handlers.s3.S3DownloadHandler",
}


class Handlers:
    def __init__(self, crawler: Crawler) -> None:
        settings = crawler.settings
        self._crawler = crawler
        self._named = settings.getdict("DOWNLOAD_HANDLERS_BY_NAME") if HAS_NAMED_HANDLERS else {}
        entries = [*settings.getwithbase("DOWNLOAD_HANDLERS").items(), *self._named.items()]
        #: The import path of each handler, by its scheme or name.
        self._paths = {name: path for name, path in entries if path}
        self._checked: set[str] = set()
        self._allowed = set(map(load_object, settings.getlist(ALLOWED)))
        for scheme in WEB_SCHEMES:
            self._check(scheme)
        crawler.signals.connect(self._prepare_browsers, signal=signals.spider_opened)

    def exists(self, request: Request) -> bool:
        """Whether there is a handler for this request. If not, Scrapy fails the request itself."""
        return _handler_name(request) in self._paths

    @property
    def has_browser(self) -> bool:
        return bool(self._browser_names())

    def _browser_names(self) -> list[str]:
        return [name for name in (*WEB_SCHEMES, *self._named) if self._is_configured_as(name, PLAYWRIGHT)]

    def _prepare_browsers(self) -> None:
        """Runs before the engine starts, which is the earliest moment at which a browser is launched."""
        for name in self._browser_names():
            # If a private name is missing, each request for the browser fails with that error.
            with suppress(ConfigurationError):
                restrict_webrtc(private.handler_for(self._crawler, name, is_needed=True))

    def check(self, request: Request) -> None:
        """Raises an exception if the handler of this request might send it without a proxy."""
        if (name := _handler_name(request)) not in self._checked:
            self._check(name)
            self._checked.add(name)

    def needs_plain_proxy(self, request: Request) -> bool:
        """Whether the handler could not send this request through an https:// proxy."""
        if HAS_TLS_IN_TLS or urlparse_cached(request).scheme != "https" or self.browser(request) is not None:
            return False
        return self._is_configured_as("https", DEFAULT)

    def find(self, request: Request, *, is_needed: bool = False) -> Any:
        """Returns the handler that will send the request, or None. `is_needed` says that the proxy depends on it."""
        if not self.exists(request):
            return None
        return private.handler_for(self._crawler, _handler_name(request), is_needed=is_needed)

    def browser(self, request: Request) -> Any:
        """The handler of scrapy-playwright, if it will open the request in a browser."""
        return self._instance(request, PLAYWRIGHT) if request.meta.get("playwright") else None

    def uses_curl(self, request: Request) -> bool:
        """Whether scrapy-impersonate sends the request. Without that key, it leaves it to Scrapy's default handler."""
        return bool(request.meta.get("impersonate")) and self._is_configured_as(_handler_name(request), IMPERSONATE)

    def connection_pool(self, request: Request) -> Any:
        """Returns the handler's pool of connections, or None. Only the default handler and its subclasses have one."""
        handler = self._instance(request, DEFAULT)
        return None if handler is None else private.connection_pool(handler)

    def _check(self, name: str) -> None:
        if name not in self._paths or (handler := load_object(self._paths[name])) in self._allowed:
            return
        # A subclass of a known handler is trusted, unless it overrides a method that sends requests.
        for kind in getattr(handler, "__mro__", ()):
            if _path(kind) in KNOWN:
                return
            if private.SENDING_METHODS & vars(kind).keys():
                break
        message = (
            f"the download handler for {name} might send requests without a proxy. If it uses meta['proxy'], "
            f"add {_path(handler)!r} to {ALLOWED}"
        )
        if name not in WEB_SCHEMES:
            message += ". If the request needs no proxy, set meta['proxy'] to None"
        raise ConfigurationError(message)

    def _is_configured_as(self, name: str, base: str) -> bool:
        # Scrapy itself reports a handler that it cannot load.
        with suppress(Exception):
            return inherits(load_object(self._paths[name]), base)
        return False

    def _instance(self, request: Request, base: str) -> Any:
        """Returns the handler that will send the request, if it has this base class."""
        handler = self.find(request, is_needed=base == PLAYWRIGHT)
        return handler if inherits(type(handler), base) else None


def curl_meta(request: Request, exit: Exit) -> dict[str, Any]:
    """The keys of `meta` that take a request of scrapy-impersonate through this exit, beside the spider's own."""
    ours: dict[str, dict[Any, Any]] = {
        # Before 1.7.1, it would send a header Proxy-Authorization on to the site.
        "impersonate_args": {"proxy": Secret(exit.requests["https"])},
        # Without NOPROXY, the variable no_proxy could make the request leave directly.
        "impersonate_curl_options": {"NOPROXY": ""},
    }
    return {key: request.meta.get(key, {}) | values for key, values in ours.items()}


def curl_bytes(request: Request, response: Response) -> int:
    """The bytes on the wire, if a recent scrapy-impersonate has fetched this response. Otherwise it returns 0."""
    keys = ("impersonate_request_bytes", "impersonate_response_bytes") if "impersonate" in response.flags else ()
    return sum(request.meta.get(key, 0) for key in keys)


def _handler_name(request: Request) -> str:
    name: str | None = request.meta.get("download_handler") if HAS_NAMED_HANDLERS else None
    return urlparse_cached(request).scheme if name is None else name


def inherits(kind: type, base: str) -> bool:
    return base in map(_path, kind.__mro__)


def _path(kind: Any) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
