"""Leases for one site that many requests share. Everything here runs in the background loop."""

import asyncio
import logging
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from . import _background
from ._api import Api
from ._holding import Exit, Holding, Wanted
from .errors import ApiUnreachable, LeaseError, NoProxyAvailable

log = logging.getLogger("crawl_leases")

#: Leases without requests are released after so many seconds.
IDLE_SECONDS = 30.0
#: Seconds between two leases that got no proxy.
PAUSE_SECONDS = 1.0
#: Seconds until the next attempt after a refusal, such as that of a quota.
REFUSED_PAUSE_SECONDS = 10.0
#: After an error, the next request waits at most so many seconds for a new password or another exit.
ERROR_PAUSE_SECONDS = 2.0


@dataclass(eq=False)
class Member:
    holding: Holding
    #: Requests that use it now.
    requests: int = 0
    last_used: float = 0


@dataclass(frozen=True)
class Use:
    """One request's use of a lease."""

    member: Member
    exit: Exit


class LeaseSet:
    """Grows while requests wait, as far as proxies can be leased. So the number of requests at a time follows the
    number of free proxies."""

    def __init__(self, api: Api, wanted: Wanted, max_leases: int, requests_per_lease: int) -> None:
        self._api = api
        self._wanted = wanted
        self._max_leases = max_leases
        self._requests_per_lease = requests_per_lease
        self._members: list[Member] = []
        #: Before the first lease, a failure is probably a wrong configuration.
        self._has_leased = False
        self._waiting: deque[asyncio.Future[Member]] = deque()
        self._growing: asyncio.Task[None] | None = None

    async def take(self, patience: float) -> Use | None:
        """Waits for a lease that has room for another request. Returns None after `patience` seconds."""
        try:
            async with asyncio.timeout(patience):
                return await self._take()
        except TimeoutError:
            return None

    async def _take(self) -> Use:
        while True:
            member = await self._take_member()
            try:
                return Use(member, await member.holding.next_exit())
            except LeaseError as error:
                log.info("a lease has no proxy any more: %s", error)
                self._drop(member)
            except BaseException:
                self._put_back(member)
                raise

    async def finish(self, use: Use, result: str) -> None:
        """The request has ended, and its answer came or did not."""
        counting = _background.keep_running(use.member.holding.count(result, use.exit))
        try:
            if result == "Error":
                await asyncio.wait([counting], timeout=ERROR_PAUSE_SECONDS)
        finally:
            self._put_back(use.member)

    async def replace(self, use: Use, report: Mapping[str, Any]) -> None:
        """The request has ended, and the lease needs another exit."""
        try:
            await use.member.holding.replace(use.exit, report)
        except LeaseError as error:
            log.info("no other exit: %s", error)
            self._drop(use.member)
        else:
            self._put_back(use.member)

    async def close(self) -> None:
        if self._growing is not None:
            self._growing.cancel()
        members, self._members = self._members, []
        await asyncio.gather(*(member.holding.release() for member in members))

    # --- Members -------------------------------------------------------------------------------

    async def _take_member(self) -> Member:
        free = [member for member in self._members if member.requests < self._requests_per_lease]
        best = min(free, key=lambda member: (member.requests, member.last_used), default=None)
        if best is None or best.requests:
            self._grow()
        if best is not None:
            best.requests += 1
            return best
        waiter: asyncio.Future[Member] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        try:
            return await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                self._put_back(waiter.result())
            raise

    def _put_back(self, member: Member) -> None:
        """Gives the place to a request that waits."""
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(member)
                return
        loop = asyncio.get_running_loop()
        member.requests -= 1
        member.last_used = loop.time()
        loop.call_later(IDLE_SECONDS, self._release_idle)

    def _release_idle(self) -> None:
        idle_since = asyncio.get_running_loop().time() - IDLE_SECONDS
        for member in list(self._members):
            if member.requests == 0 and member.last_used <= idle_since:
                self._drop(member)

    def _drop(self, member: Member) -> None:
        if member in self._members:
            self._members.remove(member)
            _background.keep_running(member.holding.release())
        if self._waiting:
            self._grow()

    def _grow(self) -> None:
        if self._growing is None or self._growing.done():
            self._growing = asyncio.create_task(self._add_members())

    async def _add_members(self) -> None:
        """Leases one proxy after the other while requests wait. One lease at most waits for a proxy."""
        while len(self._members) < self._max_leases:
            member = Member(Holding(self._api, self._wanted))
            try:
                await member.holding.acquire()
            except NoProxyAvailable as error:
                log.info("%d requests wait: %s", len(self._waiting), error)
                # The server has waited already, so the next attempt may wait there again.
                await asyncio.sleep(PAUSE_SECONDS)
            except LeaseError as error:
                if isinstance(error, ApiUnreachable) and self._has_leased:
                    log.warning("%d requests wait: %s", len(self._waiting), error)
                    await asyncio.sleep(PAUSE_SECONDS)
                    continue
                if not self._members:
                    for waiter in self._waiting:
                        if not waiter.done():
                            waiter.set_exception(error)
                    self._waiting.clear()
                    return
                log.warning("requests share %d leases, because there are no more: %s", len(self._members), error)
                await asyncio.sleep(REFUSED_PAUSE_SECONDS)
            else:
                self._has_leased = True
                self._members.append(member)
                for _ in range(self._requests_per_lease):
                    member.requests += 1
                    self._put_back(member)
            if not self._waiting:
                return
