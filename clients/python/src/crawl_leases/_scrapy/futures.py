"""Lets Scrapy await the futures of the background loop, in which the leases are kept."""

import asyncio
from concurrent.futures import Future
from typing import TypeVar

from twisted.internet.defer import Deferred

T = TypeVar("T")


async def without_blocking(future: "Future[T]") -> T:
    """Awaits a future of the background loop, in whichever event loop Scrapy uses."""
    if future.done():
        return future.result()
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return await _to_deferred(future)
    return await asyncio.wrap_future(future)


def _to_deferred(future: "Future[T]") -> "Deferred[T]":
    from twisted.internet import reactor

    deferred: Deferred[T] = Deferred()

    def fire() -> None:
        if error := future.exception():
            deferred.errback(error)
        else:
            deferred.callback(future.result())

    future.add_done_callback(lambda _: reactor.callFromThread(fire))
    return deferred
