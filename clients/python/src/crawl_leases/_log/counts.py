"""Counts the requests of a minute or of a whole crawl, and gives the figures for the log. No I/O and no clock.

It also judges the error pages, such as 404, which count as pages and not as failures.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from .._lease.pace import Limit
from .._rule.attempt import Kind
from .exit_counts import ExitsSeen, LoneStatus, PagesByExit
from .verdicts import THROUGH_ONE_EXIT, State, through_one_exit

T = TypeVar("T")

#: Fewer requests than this say little.
FEW_REQUESTS = 10
#: A shorter wait than this for one of our limits says little too.
FEW_SECONDS = 2
#: These shares change the verdict: of pages that fail, of requests that fail, and of pages that wait for a limit.
MANY_LOST = 0.1
MANY_FAILED = 0.25
MANY_HELD_BACK = 0.2
#: The most statuses or block names that a line lists.
MAX_NAMES = 5
#: How far a failed request has come. Other kinds are responses of the site, and have the depth RESPONSE.
DEPTH = {Kind.PROXY_ERROR: 0, Kind.NO_TUNNEL: 1, Kind.NO_RESPONSE: 1}
RESPONSE = 2


class Failure(NamedTuple):
    """A request that has failed."""

    kind: Kind
    proxy: str
    #: What the proxy or the site has answered.
    answer: str
    #: The name of the block, or else the status.
    name: str = ""
    #: The title of the block, and a sentence about what helps.
    block: str = ""
    #: Whether its page gets no further attempt.
    is_lost: bool = False
    #: Whether its page has failed before. robots.txt always counts as a retry, because many sites forbid only that.
    is_retry: bool = False
    #: Whether no control request can show if the site is the cause.
    lacks_control: bool = False
    is_bad_certificate: bool = False
    #: The scheme, host and port of its URL.
    origin: str = ""

    @property
    def may_be_page(self) -> bool:
        """Whether the page itself may be the cause. A control request will then show whether the site is."""
        return self.is_retry and not (self.lacks_control or self.kind in (Kind.PROXY_ERROR, Kind.NO_TUNNEL))


@dataclass
class Counts:
    """The requests of a minute, or of a whole crawl."""

    since: float
    requests: int = 0
    pages: int = 0
    #: The good responses that came while requests were waiting for the pace, whose last known limit is `limit`.
    held_back: int = 0
    #: A failed request is refused if the site has answered, and otherwise an error.
    refused: int = 0
    errors: int = 0
    #: The pages that were given up.
    lost: int = 0
    #: The requests that a stop of Scrapy could neither finish nor save.
    dropped: int = 0
    #: The pages that have reached their deadline.
    expired: int = 0
    #: How many of the refusals were known blocks, and the `block` of the last one.
    blocked: int = 0
    block: str = ""
    #: Whether a response has looked like one about which `UnknownBlocks` has warned.
    is_suspect: bool = False
    refused_with: list[str] = field(default_factory=list)
    #: By status: the pages that are errors such as 401 or 404, which we neither retry nor count as refusals.
    error_pages: Counter[int] = field(default_factory=Counter)
    limit: Limit | None = None
    last_error: Failure | None = None
    last_lost: Failure | None = None
    #: The exits of all requests, and of those that have failed.
    tried: ExitsSeen = field(default_factory=ExitsSeen)
    failed_through: ExitsSeen = field(default_factory=ExitsSeen)
    _by_exit: PagesByExit = field(default_factory=PagesByExit)
    #: For how many seconds each of our own limits has held requests back.
    _own_limits: Counter[str] = field(default_factory=Counter)

    def begin(self, since: float) -> None:
        self.since = since

    def suspect(self) -> None:
        self.is_suspect = True

    def hold_back(self, limit: str) -> None:
        self._own_limits[limit] += 1

    def own_limit(self, until: float) -> str:
        """Returns the limit of ours that has held the crawl back most, if that matters."""
        matters = self._own_limits.total() > max(FEW_SECONDS, MANY_HELD_BACK * (until - self.since))
        return _most_common(self._own_limits) if matters else ""

    def expire(self) -> None:
        self.expired += 1

    def drop(self) -> None:
        self.dropped += 1

    def succeed(self, exit: str | None, proxy: str, limit: Limit | None, is_page: bool, status: int) -> None:
        self.requests += 1
        if is_page:
            self.pages += 1
        if not self.tried.are_several:
            self.tried = self.tried.with_exit(exit)
        if is_page and exit:
            self._by_exit.add(exit, proxy or exit, status)
        if is_page and status >= 400:
            self.error_pages[status] += 1
        if limit is not None:
            self.limit = limit
            if limit.holds_back:
                self.held_back += 1

    def fail(self, exit: str | None, failure: Failure) -> None:
        self.requests += 1
        self.tried = self.tried.with_exit(exit)
        self.failed_through = self.failed_through.with_exit(exit)
        has_no_response = failure.kind in DEPTH
        if has_no_response:
            self.errors += 1
            self.last_error = failure
        else:
            self.refused += 1
            if failure.block:
                self.blocked += 1
                self.block = failure.block
            if failure.name not in self.refused_with and len(self.refused_with) < MAX_NAMES:
                self.refused_with.append(failure.name)
        if failure.is_lost:
            self.lost += 1
            self.last_lost = failure

    @property
    def usual_error_status(self) -> int | None:
        """The most common error status, or None unless most pages are error pages."""
        is_most = self.pages >= FEW_REQUESTS and 2 * self.error_pages.total() > self.pages
        return _most_common(self.error_pages) if is_most else None

    def judge_statuses(self, total: "Counts") -> tuple[State, str] | None:
        """Returns the state and the verdict if the error pages are a problem. `total` has the whole crawl."""
        for status, _ in self.error_pages.most_common(MAX_NAMES):
            lone = self._lone_status(status, total)
            if lone and min(lone.errors, lone.other_pages) >= FEW_REQUESTS and 2 * lone.errors > lone.pages:
                return State.LONE_STATUS, State.LONE_STATUS.value.format(**lone._asdict())
        if (usual := self.usual_error_status) is None:
            return None
        if lone := self._lone_status(usual, total):
            verdict = THROUGH_ONE_EXIT[State.MOSTLY_4XX].format(**lone._asdict())
            return State.MOSTLY_4XX, through_one_exit(verdict, self.tried)
        return State.MOSTLY_4XX, State.MOSTLY_4XX.value.format(status=usual)

    def _lone_status(self, status: int, total: "Counts") -> LoneStatus | None:
        """Returns the figures if only one exit has got this status, both in these counts and in the whole crawl."""
        errors = self.error_pages[status]
        exit = self._by_exit.exit_with(status, errors)
        if exit is None or total._by_exit.exit_with(status, total.error_pages[status]) is None:
            return None
        return LoneStatus(status, exit.proxy, errors, exit.pages, self.pages - exit.pages)

    def is_many(self, failed: int) -> bool:
        return failed > MANY_FAILED * self.requests and (failed >= FEW_REQUESTS or not self.pages)

    def figures(self, until: float, *, is_summary: bool, quotes_error: bool = False) -> list[str]:
        seconds = max(1.0, until - self.since)
        figures = [f"{_pages(self.pages)} in {math.ceil(seconds)} s"] if is_summary else []
        figures.append(f"{rounded(self.pages / seconds)} pages/s")
        if self.error_pages:
            statuses = ", ".join(str(status) for status, _ in self.error_pages.most_common(MAX_NAMES))
            figures.append(f"{_pages(self.error_pages.total())} with an error status ({statuses})")
        if self.lost:
            figures.append(f"{_pages(self.lost)} failed")
        if self.expired:
            figures.append(f"{_pages(self.expired)} past the deadline")
        if self.dropped:
            figures.append(f"{_pages(self.dropped)} dropped at the stop")
        if self.refused:
            figures.append(f"{math.ceil(100 * self.refused / self.requests)}% refused ({', '.join(self.refused_with)})")
        if error := self.last_error:
            quote = f' ("{error.answer}" through {error.proxy})' if quotes_error else ""
            figures.append(f"{math.ceil(100 * self.errors / self.requests)}% errors{quote}")
        return figures


def _most_common(counts: Counter[T]) -> T:
    return max(counts, key=lambda key: counts[key])


def _pages(count: int) -> str:
    return "1 page" if count == 1 else f"{count} pages"


def rounded(rate: float) -> str:
    return f"{rate:.0f}" if rate >= 10 else f"{rate:.2g}"
