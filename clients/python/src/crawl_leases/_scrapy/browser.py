"""Browser contexts for scrapy-playwright, which ignores `meta["proxy"]`: each exit gets its own.

The handler is scrapy-playwright's download handler. A control request repeats a page that has worked, to test an exit.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from scrapy import Request
from scrapy.http import Response
from scrapy.settings import BaseSettings

from .._lease.exit import Secret
from .._pool import Ticket
from .._private import scrapy_playwright as private
from ..errors import ConfigurationError
from .reloads import follow_reloads

log = logging.getLogger("crawl_leases")

#: These are keys of scrapy-playwright in `meta`.
CONTEXT = "playwright_context"
ARGUMENTS = "playwright_context_kwargs"
PAGE = "playwright_page"


class BrowserContexts:
    """Turns each context of the spider into one context for each exit, and closes the unused ones above a limit.

    For example, the spider's context "default" has the key "default through ROUTE" on one exit. While that is open, it
    has a name such as "default through ROUTE#7". The number sets it apart from an earlier one that is still closing.
    """

    def __init__(self, settings: BaseSettings, may_pass: Callable[[Request, Response], bool]) -> None:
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
        self._last_number = 0
        self._tasks: set[asyncio.Future[None]] = set()

    def has_own_proxy(self, request: Request) -> bool:
        return bool(self._arguments_of(request).get("proxy"))

    def check(self, handler: Any, request: Request) -> None:
        """Raises what `enter` would raise. That runs in a signal handler, whose errors do not stop the request."""
        private.open_contexts(handler)
        if self._arguments_of(request).get("user_data_dir"):
            raise ConfigurationError(
                "a persistent browser context cannot change its proxy: use storage_state instead of user_data_dir"
            )

    def enter(self, handler: Any, request: Request, ticket: Ticket) -> dict[str, Any]:
        """Returns the keys of `meta` that put the request into the context of its exit. `leave` must follow."""
        if handler not in self._requests_in_context:
            follow_reloads(handler, self._may_pass)
            if self._max_contexts:
                private.lock_each_context_by_itself(handler)
        name = self._context_name(handler, request, ticket)
        requests = self._requests_in_context.setdefault(handler, {})
        requests[name] = requests.pop(name, 0) + 1  # This also moves the context to the end.
        self._close_page_of_other_context(handler, request, name)
        self._close_surplus(handler)
        proxy = {option: Secret(value) for option, value in ticket.exit.playwright.items()}
        return {CONTEXT: name, ARGUMENTS: {**self._arguments_of(request), "proxy": proxy}}

    def _context_name(self, handler: Any, request: Request, ticket: Ticket) -> str:
        """Returns the name of the request's context on the ticket's exit. It picks a new one if none is open."""
        key = f"{request.meta.get(CONTEXT, 'default')} through {ticket.route}"
        self._last_number += 1
        return self._names.setdefault((handler, key), f"{key}#{self._last_number}")

    def _close_page_of_other_context(self, handler: Any, request: Request, name: str) -> None:
        """Closes the open page that the spider has put into the request, unless it is in the context with this name."""
        page = request.meta.get(PAGE)
        if page is None or page.is_closed():
            return
        if page.context is not private.open_contexts(handler).get(name):
            log.warning("%s gets a new page, because playwright_page has another exit. Set lease_account", request)
            self.close_page(handler, request)

    def leave(self, handler: Any, request: Request) -> None:
        """Ends the request's use of its context. A page that the spider keeps holds the context until it is closed."""
        self._requests_in_context[handler][request.meta[CONTEXT]] -= 1
        if page := request.meta.get(PAGE):
            page.once("close", lambda _: self._close_surplus(handler))
        self._close_surplus(handler)

    def close_page(self, handler: Any, request: Request) -> None:
        """Closes a page that the spider will not get."""
        page = request.meta.pop(PAGE, None)
        if page:
            self._start(handler, page.close())

    @contextmanager
    def without_counting(self, handler: Any, request: Request) -> Iterator[None]:
        """Inside the block, the open page of this request and its context do not count towards the handler's limits.

        A refused page stays open until its control request is done. In a full browser, each would wait for the other.
        """
        limits: list[asyncio.Semaphore] = []
        if handler is not None and (page := request.meta.get(PAGE)) and not page.is_closed():
            limits = private.limits_of(handler, page, has_max_contexts=bool(self._max_contexts))

        async def release(limit: asyncio.Semaphore) -> None:
            limit.release()

        for limit in limits:
            self._start(handler, release(limit))
        try:
            yield
        finally:
            for limit in limits:
                self._start(handler, limit.acquire())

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
            limit = self._default_limit
        for name in list(requests):
            context = contexts.get(name)
            is_in_use = requests[name] or (context and context.pages)
            if len(requests) > limit and not is_in_use:
                key, _, _ = name.rpartition("#")
                del requests[name]
                del self._names[handler, key]
                if context is not None:
                    self._start(handler, context.close())

    def _start(self, handler: Any, work: Coroutine[Any, Any, object]) -> None:
        """Runs `work` in the handler's event loop, and does not wait for it."""

        async def run() -> None:
            # The browser may be gone already.
            with suppress(Exception):
                await private.run_in_its_loop(handler, work)

        task = asyncio.ensure_future(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def is_navigation_error(error: Exception) -> bool:
    """Whether the browser got no response, as opposed to a failure of a page method."""
    return type(error).__module__.startswith("playwright.") and str(error).startswith("Page.goto:")


def without_actions(meta: dict[str, Any]) -> dict[str, Any]:
    """The `meta` for a control request: it waits for the page as the original did, but clicks nothing."""
    dropped = (PAGE, "playwright_include_page", "playwright_page_event_handlers")
    meta = {key: value for key, value in meta.items() if key not in dropped}
    if methods := meta.get("playwright_page_methods"):
        methods = methods.values() if isinstance(methods, dict) else methods
        waits = (method for method in methods if str(getattr(method, "method", "")).startswith("wait_for_"))
        meta["playwright_page_methods"] = list(waits)
    return meta
