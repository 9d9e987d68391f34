"""Adds the proxy's password to a request and reads its response, between the last middleware and the download handler.

Scrapy's signals let us act there. No cache, job folder or other middleware gets the password, and the cache stores no
ban page. A control request is our own anonymous request, which tests an exit.

On the way, this module counts the bytes that the request costs, and closes a gateway's connection after a failure.
"""

from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.exceptions import IgnoreRequest
from scrapy.http import Headers, Response
from scrapy.settings import BaseSettings
from scrapy.utils.httpobj import urlparse_cached

from .._adapter.control import keeps_header
from .._browser.documents import may_pass
from .._lease.exit import Exit
from .._page.crawl import Crawl
from .._page.deadline import NO_DEADLINE, Deadline
from .._page.page import Page
from .._page.steps import Cursor
from .._pool import Ticket
from .._responses.meter import FRAMING_BYTES, HANDSHAKE_BYTES, header_bytes
from .._responses.outcome import Outcome, Result
from .._responses.proxy_errors import TunnelFailure
from ..errors import ConfigurationError
from .bodies import BODY_FILE, file_of
from .browser import BrowserContexts
from .connections import Connections
from .handlers import Handlers, curl_bytes, curl_meta
from .logins import Logins
from .page_watch import PageWatch
from .reader import Reader
from .slots import Place, Slots

#: Key in `meta`. It also marks requests whose proxy is ours: Scrapy copies `meta` when it retries and redirects.
EXIT_IP = "lease_exit_ip"
#: Key in `meta` of a request for which the cache has a ban page.
REFRESH = "lease_refresh"
#: Key in `meta` of a control request, with its method and URL.
CONTROL = "lease_control"
#: The arguments of scrapy-impersonate that a control request keeps. Others may carry a login.
_CURL_ARGUMENTS = {"akamai", "extra_fp", "http_version", "ja3", "verify"}
_ABSENT = object()


@dataclass
class Download:
    """One request on its way through a lease."""

    ticket: Ticket
    place: Place
    #: The page, and how far its attempt has got. A control request has neither.
    page: Page | None = None
    cursor: Cursor | None = None
    deadline: Deadline = NO_DEADLINE
    was_sent: bool = False
    has_temporary_file: bool = False
    #: Whether the handler has passed on the bytes of the body as they came. A browser does not.
    has_counted_body: bool = False
    #: What the response looks like, or what the rule has raised.
    outcome: Outcome | Exception | None = None
    #: The response that `outcome` is about.
    response: Response | None = None
    #: The handler of scrapy-playwright, if it has the request.
    browser: Any = None
    page_watch: PageWatch | None = None
    #: How the browser's relay has failed at the proxy, if it has.
    failure_at_proxy: TunnelFailure | None = None
    #: The connection of the response, if Scrapy's default handler has sent the request through a gateway.
    connection: Any = None
    #: The spider's values of the keys in `meta` that are changed for the moment.
    saved: dict[str, Any] = field(default_factory=dict)

    @property
    def is_control(self) -> bool:
        return self.page is None

    def override(self, request: Request, values: dict[str, Any]) -> None:
        """Sets these keys of `meta` until `restore` is called."""
        for key, value in values.items():
            self.saved.setdefault(key, request.meta.get(key, _ABSENT))
            request.meta[key] = value

    def restore(self, request: Request) -> None:
        """Undoes all calls of `override` so far."""
        while self.saved:
            key, value = self.saved.popitem()
            if value is _ABSENT:
                request.meta.pop(key, None)
            else:
                request.meta[key] = value


def _check_sticky_keys(settings: BaseSettings) -> None:
    """Raises an error if Scrapy would copy our proxy to other requests, but not the key that marks it as ours."""
    sticky = settings.getlist("STICKY_META_KEYS")
    if "proxy" in sticky and EXIT_IP not in sticky:
        raise ConfigurationError(
            f"STICKY_META_KEYS has 'proxy', so add {EXIT_IP!r} to it. Otherwise the following requests would use a "
            "leased proxy without its lease and its password"
        )


def _keep_anonymous(request: Request) -> None:
    """Takes the headers out of a control request that middlewares have added, or drops it if they have done more."""
    if (request.method, request.url, request.body) != (*request.meta[CONTROL], b""):
        raise IgnoreRequest
    for name in [name for name in request.headers if not keeps_header(name)]:
        del request.headers[name]
    # A browser would add its cookies, follow redirects and run the page.
    request.meta.pop("playwright", None)
    request.meta.pop("impersonate_curl_options", None)
    arguments = request.meta.get("impersonate_args", {})
    request.meta["impersonate_args"] = {name: arguments[name] for name in arguments.keys() & _CURL_ARGUMENTS}


class Downloads:
    """Knows the lease of each request that is being downloaded.

    A request passes these methods in this order. A response from the cache skips steps 3 to 5.

    1. `start`, when it has got its lease. If the cache has a ban page for it, this overrides `dont_cache`.
    2. `prepare`, after the last middleware.
    3. `_add_login`, before the download handler. It restores `meta`, and overrides the keys that the handler needs.
    4. `_read_response`, if a response comes.
    5. `_remove_login`, after the handler. It restores `meta`, and overrides `dont_cache` after a bad response.
    6. `finish`, when the response or error is back in our middleware. It restores `meta` for the last time.

    So each override is seen only by the part of Scrapy for which it is meant, and never by the spider.
    """

    def __init__(self, crawler: Crawler, crawl: Callable[[], Crawl], *, known_blocks: bool) -> None:
        self._crawl = crawl
        settings = crawler.settings
        _check_sticky_keys(settings)
        self.handlers = Handlers(crawler)
        self.connections = Connections(self.handlers)
        self.contexts = BrowserContexts(settings, crawl, self._may_pass)
        self._logins = Logins(self.handlers)
        self.slots = Slots(crawler)
        self.active: dict[Request, Download] = {}
        self.reader = Reader(crawler, self._is_control, known_blocks=known_blocks)
        #: The encoding of the proxy's login, if the spider has changed Scrapy's default, whose priority is 0.
        self._login_encoding = None
        if settings.getpriority("HTTPPROXY_AUTH_ENCODING"):
            self._login_encoding = settings["HTTPPROXY_AUTH_ENCODING"]
        #: Proxies whose connections may lead to a banned exit, and cannot be closed.
        self._without_keep_alive: set[str] = set()
        self._signals = crawler.signals
        self._notes_connections = False
        crawler.signals.connect(self._add_login, signal=signals.request_reached_downloader)
        crawler.signals.connect(self._count_chunk, signal=signals.bytes_received)
        crawler.signals.connect(self._read_response, signal=signals.response_downloaded)
        crawler.signals.connect(self._remove_login, signal=signals.request_left_downloader)

    def place_of(self, request: Request) -> Place:
        """Returns the slot of Scrapy's downloader that the request would have without a lease."""
        return self.slots.place_of(request, urlparse_cached(request).hostname or "")

    def start(self, request: Request, download: Download) -> None:
        """Puts the request on its lease's proxy, so far without the password."""
        self.active[request] = download
        ticket = download.ticket
        self.slots.assign(request, download.place, ticket)
        if ticket.exit.exit_ip is None and not self._notes_connections:
            # A handler for this signal slows down every response, and only a gateway's connections have to be closed.
            self._signals.connect(self._note_connection, signal=signals.headers_received)
            self._notes_connections = True
        if not ticket.standing.has_worked:
            # A new exit opens new connections, so this is when their number grows.
            self.connections.limit_idle()
        request.meta.update({"proxy": ticket.exit.server, EXIT_IP: ticket.exit.exit_ip})
        if request.meta.get(REFRESH):
            download.override(request, {"dont_cache": True})

    def check(self, request: Request) -> None:
        """Raises an exception if the handler of this request would not use our proxy."""
        self.handlers.check(request)
        if (browser := self.handlers.browser(request)) is not None:
            self.contexts.check(browser, request)

    def prepare(self, request: Request) -> None:
        """Checks and adjusts the request. Call it after the last middleware, as each may choose another handler or
        file.
        """
        if (download := self.active.get(request)) is None:
            return
        if download.is_control:
            _keep_anonymous(request)
        if download.is_control and request.meta.get(BODY_FILE):
            # A control request must not overwrite the file of the page that has failed.
            request.meta[BODY_FILE] = True
            download.has_temporary_file = True
        if request.meta.get("proxy") or self.handlers.browser(request):
            self.check(request)
            self.connections.watch(request)

    def finish(self, request: Request) -> Download | None:
        """Undoes our changes to `meta`, and returns the download. Returns None if the request has no lease."""
        download = self.active.pop(request, None)
        if download is None:
            return None
        if download.has_temporary_file and download.response and (file := file_of(download.response)):
            file.unlink(missing_ok=True)
        download.restore(request)
        download.place.restore(request)
        return download

    def read_changes(self, download: Download, request: Request, response: Response) -> None:
        """Reads the response again if another middleware or a subclass has changed it since the download."""
        if not isinstance(download.outcome, Outcome) or "cached" in response.flags:
            return
        if response is not download.response or response.status != download.outcome.status:
            self._record_outcome(download, request, response)

    def _is_control(self, request: Request) -> bool:
        download = self.active.get(request)
        return download is not None and download.is_control

    def _may_pass(self, request: Request, response: Response) -> bool:
        """Whether a browser should wait, because the response may be a challenge that its own script passes."""
        # If the rule raises an exception, it does so again when the response is judged.
        with suppress(Exception):
            return may_pass(self.reader.read(request, response, self.active[request].ticket.exit))
        return False

    # --- What Scrapy's signals call around the download handler --------------------------------

    def _add_login(self, request: Request) -> None:
        """Gives the request the proxy's password and its timeout, just before the download handler gets it."""
        if (download := self.active.get(request)) is None:
            return
        # The cache was skipped, but it may store the response.
        download.restore(request)
        server = download.ticket.exit.server
        download.browser = self.handlers.browser(request)
        if download.browser is None and request.meta.get("proxy") != server:
            # A subclass or a later middleware has chosen another proxy, which must not get the password.
            return
        download.was_sent = True
        if download.deadline.is_set:
            timeout = download.deadline.shorten(request.meta.get("download_timeout") or None)
            download.override(request, {"download_timeout": timeout})
        self._crawl().pool.feedback.note_sent(download.ticket)
        request.meta["proxy"] = server
        request.headers.pop("Proxy-Authorization", None)
        if download.browser is not None:
            # A browser would send the header to the site.
            meta, download.page_watch = self.contexts.enter(download.browser, request, download.ticket)
            download.override(request, meta)
        else:
            self._add_login_without_browser(request, download)

    def _add_login_without_browser(self, request: Request, download: Download) -> None:
        """Puts the password where the request's download handler looks for it."""
        exit = download.ticket.exit
        if self._logins.note(request, download.ticket):
            # A new login opens new connections, so this is when their number grows.
            self._logins.close_ended(in_use={it.ticket.exit for it in self.active.values()})
        if "proxy_headers" in request.meta:
            # The login of the spider's former proxy would take the place of ours.
            headers = Headers(request.meta["proxy_headers"] or {})
            others = {name: values for name, values in headers.items() if name.lower() != b"proxy-authorization"}
            download.override(request, {"proxy_headers": others})
        if self.handlers.uses_curl(request):
            download.override(request, curl_meta(request, exit))
        elif authorization := self._authorization(exit):
            request.headers["Proxy-Authorization"] = authorization
        if exit.proxy_uid in self._without_keep_alive:
            request.headers["Connection"] = "close"

    def _note_connection(self, request: Request) -> None:
        """Remembers the connection on which the headers of a response are arriving, so that it can be closed."""
        if download := self.active.get(request):
            download.connection = self.connections.receiving

    def _count_bytes(self, ticket: Ticket, size: int) -> None:
        self._crawl().pool.reports.count(ticket, bytes=size)

    def _count_chunk(self, data: bytes, request: Request) -> None:
        if (download := self.active.get(request)) and download.was_sent:
            download.has_counted_body = True
            self._count_bytes(download.ticket, len(data))

    def _read_response(self, request: Request, response: Response) -> None:
        """Counts the bytes of a response that has come through the exit, and records what it means."""
        download = self.active.get(request)
        if download is None or not download.was_sent:
            return
        is_counted_by_relay = download.browser is not None and self.contexts.uses_relay(download.ticket)
        if not is_counted_by_relay:
            estimate = _uncounted_bytes(download, request, response)
            self._count_bytes(download.ticket, curl_bytes(request, response) or estimate)
        self._record_outcome(download, request, response)

    def _record_outcome(self, download: Download, request: Request, response: Response) -> None:
        """Stores the response and its outcome. After a failure at a gateway, it also gets rid of the connection."""
        download.response = response
        try:
            download.outcome = self.reader.read(request, response, download.ticket.exit)
        except Exception as error:
            download.outcome = error
            return
        exit = download.ticket.exit
        # A rotating gateway changes the exit only with the connection.
        may_rotate = download.outcome.result != Result.OK and exit.exit_ip is None
        if may_rotate:
            can_close = self.connections.close(request, download.connection)
            if not can_close:
                self._without_keep_alive.add(exit.proxy_uid)

    def _remove_login(self, request: Request) -> None:
        """Takes the password out of the request after the download, and keeps a failed response out of the cache."""
        # This also resets the count for a request without a lease, whose tunnels must not be charged to the next one.
        tunnels = self.connections.take_new_tunnels(request)
        if (download := self.active.get(request)) is None:
            return
        if tunnels and download.response is not None:
            self._count_bytes(download.ticket, tunnels * HANDSHAKE_BYTES)
        request.headers.pop("Proxy-Authorization", None)
        if download.browser is not None:
            download.failure_at_proxy = self.contexts.failure_at_proxy(request)
            self.contexts.leave(download.browser, request, download.ticket)
        download.restore(request)
        outcome = download.outcome
        if outcome is None:
            return  # No response has come.
        if isinstance(outcome, Exception) or outcome.result != Result.OK:
            request.meta.pop("cached_response", None)
            download.override(request, {"dont_cache": True})

    def _authorization(self, exit: Exit) -> str | None:
        """Returns the value of the header Proxy-Authorization, or None if the proxy has no login."""
        if self._login_encoding is None or exit.authorization is None:
            return exit.authorization
        login = "{username}:{password}".format_map(exit.playwright)
        return f"Basic {b64encode(login.encode(self._login_encoding)).decode()}"


def _uncounted_bytes(download: Download, request: Request, response: Response) -> int:
    """Estimates the bytes of a request and its response, without those that were counted as they came."""
    # `dict.items` gives each name with its list of values, without the work of Scrapy's own `items`.
    headers = [*dict.items(request.headers), *dict.items(response.headers)]
    size = header_bytes((name, value) for name, values in headers for value in values)
    size += FRAMING_BYTES + len(request.url) + len(request.body)
    if not download.has_counted_body and not file_of(response):
        size += len(response.body)
    return size
