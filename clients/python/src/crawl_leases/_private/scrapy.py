"""The private names of Scrapy that we use.

Each `Feature` checks that such names exist, and its text says what the user loses if they do not. If a name is missing,
`check` warns and returns false, and `require` raises an error.
"""

import asyncio
import sys
from collections.abc import Callable, Collection
from functools import partial
from traceback import walk_tb
from typing import Any

from . import Feature

# --- The download handlers ---------------------------------------------------------------------

FINDING_HANDLERS = Feature("scrapy", "this request cannot be kept on its proxy")
WATCHING_CONNECTIONS = Feature(
    "scrapy", "idle connections stay open, and a proxy that hangs or closes the connection looks like a failing site"
)
WATCHING_AIOHTTP = Feature("aiohttp", "a proxy that hangs or closes the connection looks like a failing site")
CLOSING_LOGINS = Feature("scrapy", "the connections of ended leases stay open")
#: A subclass of a handler with one of these methods may send requests in its own way. We never call them.
SENDING_METHODS = {"download_request", "_download_request", "_make_request"}
#: The tasks that close clients of httpx. The event loop keeps only weak references to them.
_closing: set[asyncio.Future[None]] = set()


def handler_for(crawler: Any, name: str, *, is_needed: bool) -> Any:
    """Returns the download handler with this name or scheme, or None. `is_needed` says that the proxy depends on it."""
    downloader = crawler.engine.downloader
    if is_needed:
        FINDING_HANDLERS.require(downloader, "handlers._get_handler")
    elif not WATCHING_CONNECTIONS.check(downloader, "handlers._get_handler"):
        return None
    return downloader.handlers._get_handler(name)


def connection_pool(default_handler: Any) -> Any:
    """Returns Twisted's HTTPConnectionPool, or None."""
    return default_handler._pool if WATCHING_CONNECTIONS.check(default_handler, "_pool.getConnection") else None


def close_httpx_clients(handler: Any, user: str) -> None:
    """Closes the clients that the handler for httpx has for this user of a proxy. It would never do so itself."""
    if not CLOSING_LOGINS.check(handler, "_proxy_clients"):
        return
    for key in list(handler._proxy_clients):
        # The key is the proxy's URL, or a tuple that begins with it.
        if f"//{user}:" in str(key):
            task = asyncio.ensure_future(handler._proxy_clients.pop(key).aclose())
            _closing.add(task)
            task.add_done_callback(_closing.discard)


def close_aiohttp_connections(handler: Any, user: str) -> None:
    """Closes the idle connections that the handler for aiohttp has for this user of a proxy."""
    if not CLOSING_LOGINS.check(handler, "_session.connector._conns"):
        return
    idle = handler._session.connector._conns
    for key in list(idle):
        if key.proxy is not None and key.proxy.user == user:
            for protocol, _ in idle.pop(key):
                protocol.close()


def is_from_aiohttp_connector(exception: BaseException) -> bool:
    """Whether the error of Scrapy's handler for aiohttp was raised before the request had its connection."""
    aiohttp = sys.modules.get("aiohttp")
    if aiohttp is None or not WATCHING_AIOHTTP.check(aiohttp, "BaseConnector.connect.__code__"):
        return False
    errors = filter(None, (exception, exception.__cause__))
    frames = (frame for error in errors for frame, _ in walk_tb(error.__traceback__))
    return any(frame.f_code is aiohttp.BaseConnector.connect.__code__ for frame in frames)


# --- The engine and the downloader -------------------------------------------------------------

FETCHING = Feature("scrapy", "a stop drops the pages that need a retry, and a spider's own robots.txt may stall it")
WAITING = Feature("scrapy", "requests that wait count in CONCURRENT_REQUESTS, and may hold up other sites")
ESTIMATING = Feature("scrapy", "requests that wait count in RESPONSE_MAX_ACTIVE_SIZE, and may hold up other sites")
MAKING_SLOTS = Feature("scrapy", "the delay of AutoThrottle starts anew with each exit")
LAST_MIDDLEWARE = Feature("scrapy", "requests fail, because a later middleware could take them off their proxy")
CLOSING = Feature("scrapy", "a stop may drop the pages that wait for a proxy, and waits for files without a limit")
FAST_STOP = Feature("scrapy", "a second Ctrl-C does not end the wait for a proxy")
LIMITING_RETRIES = Feature("scrapy", "RetryMiddleware adds its retries to those of CRAWL_LEASES_RETRY_TIMES")

#: Key in `meta`. HttpProxyMiddleware sets it for a proxy from the environment.
SCHEME_PROXY = "_scheme_proxy"
#: Key in `meta`: the value of `download_slot` if the spider has not chosen it. Scrapy uses it too, from version 2.20.
AUTOMATIC_SLOT = "_download_slot_stamp"


def _wrap_method(feature: Feature, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replaces a method with the wrapper, which gets the original one as its first argument."""
    if feature.check(owner, name):
        setattr(owner, name, partial(wrapper, getattr(owner, name)))


def wrap_fetch(crawler: Any, wrapper: Callable[..., Any]) -> None:
    """Wraps the downloader's `fetch`, which takes a request through all middlewares and returns a Deferred."""
    _wrap_method(FETCHING, crawler.engine.downloader, "fetch", wrapper)


def wrap_downloader(
    crawler: Any, fetch: Callable[..., Any], download: Callable[..., Any], needs_backout: Callable[..., bool]
) -> None:
    """Wraps three methods of the downloader.

    `download` follows the last `process_request`. While `needs_backout` is true, no request leaves the scheduler.
    """
    engine = crawler.engine
    wrappers = {"fetch": fetch, "_enqueue_request": download, "needs_backout": needs_backout}
    WAITING.check(engine, "_slot.nextcall.schedule", "_slot.scheduler")
    WAITING.check(engine.downloader, "_get_slot", "total_concurrency", *wrappers)
    for name, wrapper in wrappers.items():
        _wrap_method(WAITING, engine.downloader, name, wrapper)


def wake_engine(crawler: Any) -> None:
    """Lets the engine check whether it can start more requests."""
    if WAITING.is_on:
        crawler.engine._slot.nextcall.schedule()


def scheduled_slots(crawler: Any) -> Collection[str] | None:
    """Returns the names of the slots that have a queue in the scheduler, or None if it has other kinds of queues.

    The queues themselves must not be touched. Even `peek` corrupts a queue on disk in queuelib 1.10.
    """
    scheduler = crawler.engine._slot.scheduler
    in_memory = getattr(getattr(scheduler, "mqs", None), "pqueues", None)
    on_disk = getattr(getattr(scheduler, "dqs", None), "pqueues", None)
    names = (in_memory or on_disk or {}).keys()
    return names if in_memory is not None and isinstance(next(iter(names), ""), str) else None


def count_estimated_size(crawler: Any, request: Any, *, counts: bool) -> None:
    """Adds a request to Scrapy's limit on memory, or takes it out. That limit has such estimates from 2.20 on."""
    manager = crawler.engine.downloader.middleware
    has_estimates = hasattr(crawler.engine, "response_active_size")
    if has_estimates and ESTIMATING.check(manager, "_count_rough_size", "_discount_rough_size"):
        if counts:
            manager._count_rough_size(request)
        else:
            manager._discount_rough_size(request)


def slot_of(crawler: Any, request: Any) -> Any:
    """Returns the request's downloader slot, which is created if necessary, or None if that is not possible."""
    downloader = crawler.engine.downloader
    if not MAKING_SLOTS.check(downloader, "_get_slot"):
        return None
    _, slot = downloader._get_slot(request)
    return slot


def add_last_middleware(
    crawler: Any, on_request: Callable[..., Any], on_response: Callable[..., Any], on_exception: Callable[..., Any]
) -> None:
    """Adds three steps that are closer to the download than all middlewares in the settings."""
    if LAST_MIDDLEWARE.check(crawler.engine.downloader, "middleware.methods"):
        methods = crawler.engine.downloader.middleware.methods
        methods["process_request"].append(on_request)
        methods["process_response"].appendleft(on_response)
        methods["process_exception"].appendleft(on_exception)


def require_last_middleware(crawler: Any) -> None:
    LAST_MIDDLEWARE.require(crawler.engine.downloader, "middleware.methods")


def is_closing(crawler: Any) -> bool:
    """Whether the spider closes. Scrapy signals that only after all requests have left the middlewares."""
    engine = crawler.engine
    if hasattr(engine, "state"):
        return bool(engine.state.name == "SPIDER_CLOSING")
    slot = engine._slot if CLOSING.check(engine, "_slot") else None
    return slot is not None and CLOSING.check(slot, "closing") and slot.closing is not None


def stops_fast(crawler: Any) -> bool:
    """Whether a second Ctrl-C has come. From version 2.20, that drops all downloads, but waits for the middlewares."""
    engine = crawler.engine
    return hasattr(engine, "state") and FAST_STOP.check(engine, "_stop_mode") and engine._stop_mode == "fast"


def wrap_retry(middleware: object, wrapper: Callable[..., Any]) -> None:
    """Wraps the method of RetryMiddleware that gets a failed request and the reason, and returns the retry or None."""
    _wrap_method(LIMITING_RETRIES, middleware, "_retry", wrapper)
