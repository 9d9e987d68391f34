"""Copies the cookies of a browser context into the one that follows it after a new lease.

Only a remote browser needs this. It cannot reach a relay, so it needs another context for each login at the proxy.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any

from scrapy import Request
from scrapy.utils.misc import load_object

#: What scrapy-playwright calls with a new page, before it loads the request.
InitCallback = Callable[[Any, Request], Awaitable[None]]


class Handover:
    def __init__(self) -> None:
        #: On Windows, the browser has an event loop in another thread.
        self._cookies: Future[list[Any]] = Future()
        self._adding: asyncio.Future[None] | None = None

    async def read(self, old_context: Any) -> None:
        cookies = []
        try:
            cookies = await old_context.cookies()
        finally:
            self._cookies.set_result(cookies)

    def before(self, callback_of_spider: InitCallback | str | None) -> InitCallback:
        """Returns a callback that lets a page wait until its context has the cookies, and then calls the spider's."""

        async def init(page: Any, request: Request) -> None:
            self._adding = self._adding or asyncio.ensure_future(self._add(page.context))
            await asyncio.shield(self._adding)
            if callback_of_spider:
                await load_object(callback_of_spider)(page, request)

        return init

    async def _add(self, new_context: Any) -> None:
        await new_context.add_cookies(await asyncio.wrap_future(self._cookies))
