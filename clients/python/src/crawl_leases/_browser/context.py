"""Gives a context of Playwright a leased exit, and replaces the `goto` of its pages with one that retries.

The browser's proxy is a relay on loopback, which passes its connections on to the exit. Each context is a sticky
session. After a failure, control.py may test an exit.
"""

import asyncio
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial, wraps
from typing import Any
from urllib.parse import urldefrag, urljoin, urlsplit

from .. import _background
from .._adapter.adapter import Adapter, Attempted, Options, run_blocking
from .._lease.wanted import Wanted, session_name, wanted_for
from .._page.crawl import Crawl
from .._page.page import Page
from .._pool import MAX_PACED, Ticket
from .._private.playwright import connection_of
from .._responses.outcome import Outcome, Result
from ..errors import ConfigurationError
from .control import ControlRelay, options_without_login, send_from_new_context
from .documents import MAX_RELOADS, POLL_MILLISECONDS, Documents, may_pass, result_of
from .navigation import BlockingBrowser, Browser, Navigation, NoResponse, SiteResponse, Tab, running_tab
from .relay import Relay

#: The arguments for a `page.route` that matches no request. While a page has any route, Playwright turns its cache off.
WITHOUT_CACHE = "https://px.invalid/", lambda route: route.fallback()
#: The options that a context refuses, with the reason.
REFUSED_OPTIONS = {
    "proxy": "the context uses the leased proxy",
    "rotate": "a context keeps its exit. Open another context for another exit",
    "max_leases": "a context has one exit. Open more contexts to use more",
}


class LeasedContext(Adapter[Navigation, SiteResponse, None]):
    """The adapter of one browser context. `tab_page` is Playwright's page, and a `Page` is one URL with its attempts.

    - `open` starts the relay and creates the context. Each new tab gets our `goto`.
    - That calls `Adapter.fetch`, which calls `_attempt` and `_send` below until the page has come or is given up.
    - When the context closes or Playwright stops, `_end` closes the relay and releases the lease.
    """

    def __init__(self, pool: str | None, arguments: dict[str, Any], *, blocks: bool) -> None:
        """`arguments` has the options of the adapters and of `new_context`. `blocks` is true for the sync API."""
        for name in REFUSED_OPTIONS.keys() & arguments.keys():
            raise ConfigurationError(f"leave out {name}, because {REFUSED_OPTIONS[name]}")
        self._context_options = {name: it for name, it in arguments.items() if name not in Options.__annotations__}
        given = {name: it for name, it in arguments.items() if name in Options.__annotations__}
        options = {"requests_per_proxy": MAX_PACED, **given}
        named_session = session_name(options.get("session"))
        options["session"] = named_session or f"browser-{uuid.uuid4()}"
        #: Whether it may change its exit freely. That is so until its first page, unless the user has named a session.
        self._may_change_exit = not named_session
        #: Whether it may have logged in, because the user has named a session or a tab has submitted a form.
        self._has_login = bool(named_session)
        #: Whether a challenge that the browser does not pass is retried like other blocks, because nobody wants it.
        self._retries_challenges = not named_session and bool(options.get("raise_refused", True))
        self._relay = Relay(self._wanted_for_relay, self._crawl, lambda: self._loading_tabs > 0)
        library_class = BlockingBrowser if blocks else Browser
        library = library_class(self._relay.failures, has_rule=options.get("rule") is not None)
        super().__init__(library, pool, **options)
        #: The number of tabs that are loading a page, and the `Ticket.visitor` that they share.
        self._loading_tabs = 0
        self._loading_visitor = ""

    async def open(self, browser: Any) -> Any:
        """Returns the context. Its leases end when it closes."""
        server = await self._result(_background.submit(self._relay.start()))
        try:
            context = await result_of(browser.new_context(**self._context_options, proxy={"server": server}))
        except BaseException:
            _background.submit(self._relay.close())
            raise
        self._end_with(context)
        context.on("page", self._replace_goto)
        context.on("request", self._note_request)
        return context

    def _note_request(self, request: Any) -> None:
        if request.method == "POST" and request.is_navigation_request():
            self._has_login = True

    def _end_with(self, context: Any) -> None:
        """Arranges for `_end` to run when the context closes, or when the connection to Playwright does."""
        connection = connection_of(context)

        def end(*_: object) -> None:
            if connection is not None:
                connection.remove_listener("close", end)
            if self._library.blocks:
                run_blocking(self._end())
            else:
                # `asyncio.run` waits for this thread, whereas it would cancel a task.
                asyncio.get_running_loop().run_in_executor(None, lambda: asyncio.run(self._end()))

        if connection is not None:
            connection.on("close", end)
        context.on("close", end)

    async def _end(self) -> None:
        await self._result(_background.submit(self._relay.close()))
        await self.close()

    def _replace_goto(self, tab_page: Any) -> None:
        """Gives a new tab a `goto` that goes through the adapter."""
        goto = tab_page.goto

        @wraps(goto)
        async def load(url: str, **options: Any) -> Any:
            whole_url = urljoin(self._context_options.get("base_url") or "", url)
            return await self._goto(tab_page, goto, whole_url, options)

        @wraps(goto)
        def load_blocking(url: str, **options: Any) -> Any:
            return run_blocking(load(url, **options))

        tab_page.goto = load_blocking if self._library.blocks else load

    async def _goto(self, tab_page: Any, goto: Callable[..., Any], url: str, options: dict[str, Any]) -> Any:
        """Loads the URL with retries, and returns Playwright's response. `goto` is Playwright's own method."""
        scheme = urlsplit(url).scheme
        if not scheme:
            raise ConfigurationError("page.goto needs a whole URL, such as https://shop.example.com/, or base_url")
        only_scrolls = "#" in url and urldefrag(url).url == urldefrag(tab_page.url).url
        if scheme not in ("http", "https") or only_scrolls or tab_page.is_closed():
            # No request will leave, so no lease is needed.
            return await result_of(goto(url, **options))
        self._relay.let_go()
        navigation = Navigation(url, options)
        with Documents(tab_page) as documents:
            token = running_tab.set(Tab(tab_page, goto, documents))
            try:
                response = await self.fetch(navigation, "GET", url)
            except NoResponse as error:
                # The adapter has added the proxy's answer.
                error.original.args = error.args
                raise error.original from None
            finally:
                running_tab.reset(token)
        return response.original

    async def _attempt(
        self, page: Page, call: Any, resumed: Navigation | None, *, is_repeated: bool
    ) -> Attempted | None:
        """Makes an attempt, and leaves a broken proxy at once. Otherwise a session would wait two minutes for it."""
        if self._has_login:
            page.crawl.note_browser_login()
        attempted = await super()._attempt(page, call, resumed, is_repeated=is_repeated)
        if attempted is None:
            return None
        if attempted.outcome.result == Result.OK:
            self._may_change_exit = False  # From its first page on, the context keeps its exit.
        elif self._may_change_exit and attempted.outcome.is_proxy_at_fault:
            page.crawl.pool.reports.replace_exit(attempted.ticket, {"result": "OK"})
        return attempted

    async def _send(
        self, crawl: Crawl, ticket: Ticket, request: Navigation, url: str, *_: Any, is_control: bool = False, **__: Any
    ) -> tuple[SiteResponse | Exception, Outcome]:
        send = self._send_from_new_context if is_control else self._send_from_tab
        response, outcome = await send(crawl, ticket, request, url)
        if self._retries_challenges:
            outcome = replace(outcome, is_challenge=False)
        return response, outcome

    async def _send_from_new_context(
        self, crawl: Crawl, ticket: Ticket, request: Navigation, url: str
    ) -> tuple[SiteResponse | Exception, Outcome]:
        """Sends a control request through a relay of its own."""
        relay = ControlRelay(ticket, self._crawl)
        server = await self._result(_background.submit(relay.start()))
        try:
            options = options_without_login(self._context_options) | {"proxy": {"server": server}}
            browser = running_tab.get().page.context.browser
            request = replace(request, send_elsewhere=partial(send_from_new_context, browser, options, relay, request))
            return await super()._send(crawl, ticket, request, url, ticket.route, is_control=True)
        finally:
            _background.submit(relay.close())

    async def _send_from_tab(
        self, crawl: Crawl, ticket: Ticket, request: Navigation, url: str
    ) -> tuple[SiteResponse | Exception, Outcome]:
        """Switches the relay to the ticket's exit, and loads the page."""
        tab = running_tab.get()
        tab_page = tab.page
        if self._may_change_exit:
            crawl.pool.feedback.expect_move(ticket)
        # The relay cannot tell tabs apart, so it changes its exit only while none is loading.
        while self._loading_tabs and self._loading_visitor != ticket.visitor:
            await result_of(tab_page.wait_for_timeout(POLL_MILLISECONDS))
        self._loading_tabs += 1
        self._loading_visitor = ticket.visitor
        # A retry from the cache would say nothing about the exit.
        skips_cache = tab.has_navigated
        try:
            await self._result(_background.submit(self._relay.switch(ticket)))
            if skips_cache:
                await result_of(tab_page.route(*WITHOUT_CACHE))
            return await self._send_and_follow(crawl, ticket, request, url)
        finally:
            self._loading_tabs -= 1
            if skips_cache:
                with suppress(Exception):  # The page may be closed.
                    await result_of(tab_page.unroute(*WITHOUT_CACHE))

    async def _send_and_follow(
        self, crawl: Crawl, ticket: Ticket, request: Navigation, url: str
    ) -> tuple[SiteResponse | Exception, Outcome]:
        """Loads the page. If it is refused and reloads itself, the response that follows counts."""
        tab = running_tab.get()
        tab.note_reload(None)
        for reloads in range(MAX_RELOADS + 1):
            response, outcome = await super()._send(crawl, ticket, request, url, ticket.route)
            if isinstance(response, Exception) or reloads == MAX_RELOADS:
                break
            may_reload = response.is_gone or may_pass(outcome)
            if not may_reload:
                break
            reloaded = await tab.documents.next(response.original)
            if reloaded is None:
                break
            tab.note_reload(reloaded)  # With this, the next `_send` reads that document, and requests nothing.
        return response, outcome

    def _wanted_for_relay(self, host: str) -> Wanted:
        return wanted_for(self._source, host, self._session, self._ttl)
