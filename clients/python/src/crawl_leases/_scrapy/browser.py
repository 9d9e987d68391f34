"""Browser contexts for scrapy-playwright, which ignores `meta["proxy"]`: each exit gets its own.

A context cannot change its proxy's login. So if each lease has its own, the context connects through a relay, which
adds the present one. The handler is scrapy-playwright's download handler.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from scrapy import Request
from scrapy.http import Response
from scrapy.settings import BaseSettings
from scrapy.utils.httpobj import urlparse_cached

from .._lease.exit import Secret
from .._page.crawl import Crawl
from .._pool import LoginSign, Ticket
from .._private import scrapy_playwright as private
from .._responses.proxy_errors import TunnelFailure
from ..errors import ConfigurationError
from .handover import Handover
from .page_watch import PageWatch
from .relay import ContextRelay
from .reloads import follow_reloads

log = logging.getLogger("crawl_leases")

#: These are keys of scrapy-playwright in `meta`.
CONTEXT = "playwright_context"
ARGUMENTS = "playwright_context_kwargs"
PAGE = "playwright_page"
INIT_CALLBACK = "playwright_page_init_callback"
#: With one of these settings, the browser may run on another machine, from which it cannot reach a relay.
REMOTE_SETTINGS = ("PLAYWRIGHT_CDP_URL", "PLAYWRIGHT_CONNECT_URL", "PLAYWRIGHT_BROWSER_PROVIDER")


class BrowserContexts:
    """Turns each context of the spider into one context for each exit, and closes the unused ones above a limit.

    For example, the spider's context "default" has the key "default through EXIT" on one exit. While that is open, it
    has a name such as "default through EXIT#7". The number sets it apart from an earlier one that is still closing.
    """

    def __init__(
        self, settings: BaseSettings, crawl: Callable[[], Crawl], may_pass: Callable[[Request, Response], bool]
    ) -> None:
        self._crawl = crawl
        self._may_pass = may_pass
        #: The arguments of each of the spider's contexts, by name. As in scrapy-playwright, the first ones count.
        self._spider_contexts: dict[str, dict[str, Any]] = dict(settings.getdict("PLAYWRIGHT_CONTEXTS"))
        #: The handler's own limit, or 0. Without one, we keep `_default_limit` contexts open.
        self._max_contexts = settings.getint("PLAYWRIGHT_MAX_CONTEXTS")
        self._default_limit = max(16, settings.getint("CONCURRENT_REQUESTS"))
        #: The number of requests in each of our contexts, by handler and name. The last one was used last.
        self._requests_in_context: dict[Any, dict[str, int]] = {}
        #: The name of the open context for each handler and key.
        self._names: dict[tuple[Any, str], str] = {}
        #: The relays of the contexts that have one, by the context's name.
        self._relays: dict[str, ContextRelay] = {}
        self._may_be_remote = any(map(settings.get, REMOTE_SETTINGS))
        #: In a remote browser: the context that each visitor has used last, and what new contexts inherit.
        self._last_contexts: dict[tuple[Any, str, str], str] = {}
        self._handovers: dict[str, Handover] = {}
        #: The names of the contexts that may have logged in.
        self._with_login: set[str] = set()
        self._last_number = 0
        self._tasks: set[asyncio.Future[None]] = set()

    def has_own_proxy(self, request: Request) -> bool:
        return bool(self._arguments_of(request).get("proxy"))

    def check(self, handler: Any, request: Request) -> None:
        """Raises what `enter` would raise. That runs in a signal handler, whose errors do not stop the request."""
        private.open_contexts(handler)
        private.launch_options(handler)
        if self._arguments_of(request).get("user_data_dir"):
            raise ConfigurationError(
                "a persistent browser context cannot change its proxy: use storage_state instead of user_data_dir"
            )

    def enter(self, handler: Any, request: Request, ticket: Ticket) -> tuple[dict[str, Any], PageWatch]:
        """Returns the keys of `meta` that put the request into the context of its exit, and the watch of its page.

        `leave` must follow.
        """
        if handler not in self._requests_in_context:
            follow_reloads(handler, self._may_pass)
            if self._max_contexts:
                private.lock_each_context_by_itself(handler)
        name = self._context_name(handler, request, ticket)
        requests = self._requests_in_context.setdefault(handler, {})
        if ticket.exit.has_own_login and self._may_be_remote:
            self._inherit_cookies(handler, request, ticket, name)
        requests[name] = requests.pop(name, 0) + 1  # This also moves the context to the end.
        self._close_page_of_other_context(handler, request, name)
        self._close_surplus(handler)
        arguments = {**self._arguments_of(request), "proxy": self._proxy_for(handler, name, ticket)}
        callback = request.meta.get(INIT_CALLBACK)
        if handover := self._handovers.get(name):
            callback = handover.before(callback)
        watch = PageWatch(ticket, partial(self._note_login, name, ticket))
        return {CONTEXT: name, ARGUMENTS: arguments, INIT_CALLBACK: watch.before(callback)}, watch

    def _note_login(self, name: str, ticket: Ticket, sign: LoginSign, is_post: bool) -> None:
        self._with_login.add(name)
        self._crawl().pool.feedback.note_browser_login(ticket, sign, is_post=is_post)

    def uses_relay(self, ticket: Ticket) -> bool:
        return ticket.exit.has_own_login and not self._may_be_remote

    def _proxy_for(self, handler: Any, name: str, ticket: Ticket) -> dict[str, str]:
        """Returns Playwright's argument `proxy` for this context, and gives the ticket to its relay if it has one."""
        if not self.uses_relay(ticket):
            return {option: Secret(value) for option, value in ticket.exit.playwright.items()}
        if name not in self._relays:
            requests = self._requests_in_context[handler]
            self._relays[name] = ContextRelay(ticket, self._crawl, lambda: bool(requests.get(name)))
        self._relays[name].use(ticket)
        return {"server": self._relays[name].url}

    def _inherit_cookies(self, handler: Any, request: Request, ticket: Ticket, name: str) -> None:
        """If this context is new, it gets the cookies of the one that its visitor has used last."""
        visitor = (handler, request.meta.get(CONTEXT, "default"), ticket.visitor)
        last = self._last_contexts.get(visitor, "")
        self._last_contexts[visitor] = name
        requests = self._requests_in_context[handler]
        old_context = private.open_contexts(handler).get(last)
        if name in requests or old_context is None:
            return

        def free_old_context(_: object) -> None:
            requests[last] -= 1
            self._close_surplus(handler)

        self._handovers[name] = Handover()
        requests[last] += 1  # It must stay open while its cookies are read.
        self._start(handler, self._handovers[name].read(old_context)).add_done_callback(free_old_context)

    def _context_name(self, handler: Any, request: Request, ticket: Ticket) -> str:
        """Returns the name of the request's context on the ticket's exit. It picks a new one if none is open."""
        key = f"{request.meta.get(CONTEXT, 'default')} through {self._exit_key(ticket)}"
        self._last_number += 1
        return self._names.setdefault((handler, key), f"{key}#{self._last_number}")

    def _exit_key(self, ticket: Ticket) -> str:
        """Returns a key that is equal for the tickets that may share a context."""
        if not self.uses_relay(ticket):
            return ticket.route
        if ticket.wanted.session:
            return ticket.visitor
        # Sites do not share a relay, because the rotation of one would cut the connections of the other.
        return f"{ticket.visitor} to {ticket.wanted.target}"

    def _close_page_of_other_context(self, handler: Any, request: Request, name: str) -> None:
        """Closes the open page that the spider has put into the request, unless it is in the context with this name."""
        page = request.meta.get(PAGE)
        if page is None or page.is_closed():
            return
        if page.context is not private.open_contexts(handler).get(name):
            log.warning("%s gets a new page, because playwright_page has another exit. Set lease_account", request)
            self.close_page(handler, request)

    def failure_at_proxy(self, request: Request) -> TunnelFailure | None:
        """Returns what the request's relay knows about a failure, which the browser cannot see. Call before `leave`."""
        relay = self._relays.get(request.meta[CONTEXT])
        return relay.failures.get(urlparse_cached(request).hostname) if relay else None

    def close_relays(self) -> None:
        while self._relays:
            _, relay = self._relays.popitem()
            relay.end()

    def leave(self, handler: Any, request: Request, ticket: Ticket) -> None:
        """Ends the request's use of its context. A page that the spider keeps holds the context until it is closed."""
        self._requests_in_context[handler][request.meta[CONTEXT]] -= 1
        if page := request.meta.get(PAGE):
            page.once("close", lambda _: self._close_surplus(handler))
            if relay := self._relays.get(request.meta[CONTEXT]):
                relay.keep_for_page(page, ticket)
        self._close_surplus(handler)

    def close_page(self, handler: Any, request: Request) -> None:
        """Closes a page that the spider will not get."""
        page = request.meta.pop(PAGE, None)
        if page:
            self._start(handler, page.close())

    def _arguments_of(self, request: Request) -> dict[str, Any]:
        """Returns the arguments of the request's context. If that is new, it remembers those of this request."""
        name = request.meta.get(CONTEXT, "default")
        self._spider_contexts.setdefault(name, request.meta.get(ARGUMENTS) or {})
        return self._spider_contexts[name] or {}

    def _close_surplus(self, handler: Any) -> None:
        """Closes unused contexts above the limit, because at PLAYWRIGHT_MAX_CONTEXTS the handler waits for that."""
        requests = self._requests_in_context[handler]
        contexts = private.open_contexts(handler)
        if self._max_contexts:
            # The contexts that are open under the spider's own names count towards the handler's limit too.
            limit = self._max_contexts - len(contexts.keys() & self._spider_contexts.keys())
        else:
            # Busy contexts must not displace the logins, so those have as much room again.
            limit = self._default_limit + min(len(self._with_login), self._default_limit)
        for name in sorted(requests, key=self._with_login.__contains__):
            context = contexts.get(name)
            is_in_use = requests[name] or (context and context.pages)
            if len(requests) > limit and not is_in_use:
                key, _, _ = name.rpartition("#")
                del requests[name]
                del self._names[handler, key]
                self._handovers.pop(name, None)
                self._with_login.discard(name)
                self._last_contexts = {visitor: last for visitor, last in self._last_contexts.items() if last != name}
                if relay := self._relays.pop(name, None):
                    relay.end()
                if context is not None:
                    self._start(handler, context.close())

    def _start(self, handler: Any, work: Coroutine[Any, Any, object]) -> asyncio.Future[None]:
        """Runs `work` in the handler's event loop, and does not wait for it."""

        async def run() -> None:
            # The browser may be gone already.
            with suppress(Exception):
                await private.run_in_its_loop(handler, work)

        task = asyncio.ensure_future(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def is_navigation_error(error: Exception) -> bool:
    """Whether the browser got no response, as opposed to a failure of a page method."""
    return type(error).__module__.startswith("playwright.") and str(error).startswith("Page.goto:")
