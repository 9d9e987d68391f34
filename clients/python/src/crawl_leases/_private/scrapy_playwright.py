"""The private names of scrapy-playwright that we use, with attributes of its handler that it does not document.

Each `Feature` checks that such names exist, and its text says what the user loses if they do not.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import nullcontext
from typing import Any
from weakref import WeakValueDictionary

from scrapy import Request

from . import Feature

CONTEXTS = Feature("scrapy-playwright", "this request cannot get a browser context with its proxy")
LAUNCHING = Feature("scrapy-playwright", "the WebRTC of this request's browser cannot be kept on its proxy")
OWN_LOOP = Feature("scrapy-playwright", "unused pages and contexts may stay open on Windows")
RELOADS = Feature("scrapy-playwright", "a challenge counts as a refusal even if its page would reload itself")
FULL_BROWSER = Feature("scrapy-playwright", "requests may wait for each other when the browser is at its limits")


def open_contexts(handler: Any) -> dict[str, Any]:
    """Returns Playwright's contexts by their names."""
    CONTEXTS.require(handler, "context_wrappers")
    wrappers = dict(handler.context_wrappers)
    for wrapper in wrappers.values():
        CONTEXTS.require(wrapper, "context")
    return {name: wrapper.context for name, wrapper in wrappers.items()}


def launch_options(handler: Any) -> tuple[str, dict[str, Any]]:
    """Returns the type of the handler's browser, and the very dictionary with which it will be launched."""
    LAUNCHING.require(handler, "config.browser_type_name", "config.launch_options")
    return handler.config.browser_type_name, handler.config.launch_options


def page_download(handler: Any) -> Any:
    """Returns the method that loads a request in an open page, or None if it is missing."""
    return handler._download_request_with_page if RELOADS.check(handler, "_download_request_with_page") else None


def set_page_download(handler: Any, download: object) -> None:
    handler._download_request_with_page = download


async def run_in_its_loop(handler: Any, work: Awaitable[object]) -> None:
    """Awaits `work` in the handler's event loop, which on Windows is in another thread."""
    if OWN_LOOP.check(handler, "_maybe_future_from_coro"):
        work = handler._maybe_future_from_coro(work)
    await work


def lock_each_context_by_itself(handler: Any) -> None:
    """Replaces the handler's one lock for all contexts with one for each.

    The handler holds its lock while it waits at PLAYWRIGHT_MAX_CONTEXTS. Requests for an open context would wait for
    that lock, so their context would never be done and make room.
    """
    if not FULL_BROWSER.check(handler, "_create_page", "context_launch_lock"):
        return
    create_page = handler._create_page
    locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def create_page_in_turn(request: Request, **others: Any) -> Any:
        name = request.meta.get("playwright_context", "default")
        if name in handler.context_wrappers:
            return await create_page(request=request, **others)
        lock = locks.setdefault(name, asyncio.Lock())
        async with lock:
            return await create_page(request=request, **others)

    handler._create_page = create_page_in_turn
    handler.context_launch_lock = nullcontext()
