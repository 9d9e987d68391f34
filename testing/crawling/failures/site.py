"""The fake site for one crawl of a case of the benchmark `failures`. It serves all hosts, and logs each request.

An overloaded site has a front: a reverse proxy that answers with an error if the server behind it is too slow.
"""

import asyncio
import math
import time
from collections.abc import Callable
from random import Random
from typing import NamedTuple

from ..limits import Bucket, Limit, Window
from ..web import _read, _write
from . import answers
from .answers import Answer
from .cases import BROAD_HOSTS, Case, Outage

#: The page to which answers.REDIRECT leads.
BLOCK_PAGE = "/sorry/index"
KEEP_ALIVE_SECONDS = 30
REFUSAL_SECONDS = 0.05
WINDOW_SECONDS = 10
#: The seconds after which the front of an overloaded server answers 504.
FRONT_TIMEOUT = 2
#: The seconds of queued work above which the front answers 502 at once.
LONGEST_QUEUE = 6


class Entry(NamedTuple):
    """A line in the log of the site or of the proxies."""

    #: Seconds since the start of the crawl.
    at: float
    exit: str
    target: str
    answer: Answer

    def __str__(self) -> str:
        return f"{self.at:7.2f} {self.exit} {self.target} {self.answer}"


def text_of(url: str) -> str:
    return f"<h1>{url}</h1>{'<p>An item.</p>' * 20}"


def send(writer: asyncio.StreamWriter, answer: Answer, text: str = "", **headers: str) -> None:
    if answer.body is None:
        headers["Content-Type"] = "text/html"
    headers |= answer.headers
    _write(writer, f"HTTP/1.1 {answer.status} {answer.reason}", headers, text.encode())


class Site:
    """All hosts of a case. `answer` decides what a request gets, and `serve` speaks HTTP on a connection.

    A proxy asks `connect_error` before it connects, because some failures keep a request from arriving at all. The
    owner of the site sets `started` when the crawl begins. No outage begins before that.
    """

    def __init__(self, case: Case, is_banned: Callable[[str], bool], name: str) -> None:
        self._case = case
        self._is_banned = is_banned
        self._chance = Random(f"site {case.seed}")
        self.hosts = [f"{name}{number}.example" for number in range(BROAD_HOSTS if case.is_broad else 1)]
        pages = range(1 if case.is_broad else case.pages)
        self.urls = [f"{case.scheme}://{host}/page/{page}" for host in self.hosts for page in pages]
        # A fifth of the hosts are dead, so a site with a single host has no dead one.
        dead = self._chance.sample(self.hosts, len(self.hosts) // 5)
        self._dead = {host: self._chance.choice([answers.NO_NAME, answers.NO_LISTENER]) for host in dead}
        self.forbidden = set(self._chance.sample(self.urls, round(case.forbidden_share * len(self.urls))))
        alive = {url for url in self.urls if url.split("/")[2] not in self._dead}
        #: The pages that a crawl can get.
        self.good = set() if case.closed else alive - self.forbidden
        #: When each good page was first served. `end_of` relies on the entries being in that order.
        self.served: dict[str, float] = {}
        self.log: list[Entry] = []
        #: The value of time.monotonic() at the start of the crawl. Until then it is infinite, so `now` is negative.
        self.started = math.inf
        self._limit = self._make_limit()
        #: When an overloaded server will have made all pages in its queue.
        self._busy_until = 0.0

    def _make_limit(self) -> Limit:
        limit = self._case.rate_limit
        if not limit:
            return Limit()
        if limit.burst:
            return Bucket(limit.rate, limit.burst)
        return Window(round(limit.rate * WINDOW_SECONDS), WINDOW_SECONDS, penalty=limit.penalty)

    @property
    def now(self) -> float:
        """Seconds since the start of the crawl. They are negative before it."""
        return time.monotonic() - self.started

    def end_of(self, outage: Outage) -> float:
        """When the outage ends, in seconds since the start of the crawl. It is infinite until the outage begins."""
        if len(self.served) < outage.after_pages:
            return math.inf
        times_of_pages = list(self.served.values())
        start = times_of_pages[outage.after_pages - 1] if outage.after_pages else 0
        return start + outage.seconds

    def is_in(self, outage: Outage | None) -> bool:
        """Whether this outage has begun and not yet ended."""
        return outage is not None and 0 <= self.now < self.end_of(outage) < math.inf

    def _failure_for_all(self, host: str) -> Answer | None:
        outage = self._case.outage
        return self._case.closed or self._dead.get(host) or (outage.answer if self.is_in(outage) else None)

    def connect_error(self, host: str, exit: str) -> Answer | None:
        """Why a proxy cannot connect to the host, if it cannot."""
        failure = self._failure_for_all(host)
        if failure not in (answers.NO_NAME, answers.NO_LISTENER):
            return None
        self.log.append(Entry(self.now, exit, host, failure))
        return failure

    def _refusal(self, exit: str, host: str, path: str, url: str) -> Answer | None:
        """The first reason to refuse a request. One that is refused before the rate limit does not count there."""
        case = self._case
        failure = self._failure_for_all(host)
        if failure:
            return failure
        if path.startswith(BLOCK_PAGE):
            return answers.TOO_MANY
        if case.banned and self._is_banned(exit):
            return case.banned.answer
        if self._limit.refusal(exit, self.now):
            return case.rate_limit.answer
        if case.random_errors and self._chance.random() < case.random_errors.share:
            return case.random_errors.answer
        return answers.FORBIDDEN if url in self.forbidden else None

    async def _make_page(self) -> Answer:
        """Waits as long as a page takes. An overloaded server queues the page, and its front may answer 502 or 504."""
        seconds = self._case.page_seconds
        if not self._case.capacity:
            return await asyncio.sleep(seconds, answers.OK)
        queue = max(0, self._busy_until - self.now)
        if queue > LONGEST_QUEUE:
            return answers.BAD_GATEWAY
        # The server also makes the pages for which its front no longer waits.
        self._busy_until = self.now + queue + 1 / self._case.capacity
        await asyncio.sleep(min(queue + seconds, FRONT_TIMEOUT))
        return answers.OK if queue + seconds <= FRONT_TIMEOUT else answers.GATEWAY_TIMEOUT

    async def answer(self, exit: str, host: str, path: str) -> Answer:
        """Takes as long as the site needs for this request. An answer without a status cuts the connection."""
        url = f"{self._case.scheme}://{host}{path}"
        arrived = self.now
        refusal = self._refusal(exit, host, path, url)
        if refusal:
            await asyncio.sleep(REFUSAL_SECONDS)
            answer = refusal
        else:
            answer = await self._make_page()
        self.log.append(Entry(arrived, exit, url, answer))
        if answer == answers.HANG:
            # Only an outage has this answer, and its requests hang until it ends.
            await asyncio.sleep(self.end_of(self._case.outage) - self.now)
        if answer == answers.OK:
            self.served.setdefault(url, self.now)
        return answer

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        exit = writer.get_extra_info("peername")[0]
        while True:
            _, path, headers, _ = await asyncio.wait_for(_read(reader), KEEP_ALIVE_SECONDS)
            host = headers["host"].partition(":")[0]
            answer = await self.answer(exit, host, path)
            if not answer.status:
                return writer.transport.abort()
            if answer == answers.REDIRECT:
                send(writer, Answer(302, "Found"), Location=f"{BLOCK_PAGE}?continue={path}")
            elif answer == answers.OK:
                send(writer, answer, text_of(f"{self._case.scheme}://{host}{path}"))
            else:
                send(writer, answer, answer.reason if answer.body is None else answer.body)
