"""Counts the requests to one site, and describes its state in a line for the log. No I/O and no clock.

A line has the figures and a verdict, which is a sentence about the state and its remedy. A control request repeats a
page that has worked, to test an exit.

The npm package writes the same lines in `site-log.ts`. Both pass testing/log-cases.json.
They share their thresholds with the summary of kubectl-px, through testing/health-cases.json.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple, TypeVar

from .._lease.pace import MAX_PAUSE, Limit
from .._rule.attempt import SUSPECT_STREAK, Kind
from .._rule.host import MAX_EXITS
from .exit_counts import ExitsSeen, LoneStatus, PagesByExit

T = TypeVar("T")

#: The seconds without a good request after which a site is failing. If that may be due to the rate, it gets MAX_PAUSE.
FAILING_SECONDS = 10.0
#: The seconds for which requests must end without another wait before the log drops the reason for the last wait.
WAIT_SECONDS = 10.0
#: Fewer requests than this say little.
FEW_REQUESTS = 10
#: A shorter wait than this for one of our limits says little too.
FEW_SECONDS = 2
#: These shares change the verdict: of pages that fail, of requests that fail, and of pages that wait for a limit.
MANY_LOST = 0.1
MANY_FAILED = 0.25
MANY_HELD_BACK = 0.2
#: The refusals in a row after which an exit counts as banned. One is enough if it has never worked.
BANNED = 2
#: The most statuses or block names that a line lists.
MAX_NAMES = 5
#: How far a failed request has come. Other kinds are responses of the site, and have the depth RESPONSE.
DEPTH = {Kind.PROXY_ERROR: 0, Kind.NO_TUNNEL: 1, Kind.NO_RESPONSE: 1}
RESPONSE = 2

#: The verdict for each kind of limit that can hold a crawl back.
AT_LIMIT = {
    "SitePerExit": "The site limits each proxy, so only more proxies make the crawl faster.",
    "SiteTotal": "The site limits all proxies together, so more proxies would not help.",
    "CeilingPerExit": "Your ceiling limits each proxy, so only more proxies make the crawl faster.",
    "Ceiling": "Your ceiling limits all proxies together, so more proxies would not help.",
}
FEW_EXPIRED = "The crawl is healthy, but fetch the pages that have reached their deadline again."
#: This is no warning, because a host may have nothing but redirects to another one.
NO_PAGES = (
    "No page has arrived. Redirects and robots.txt do not count, nor does a response for which a rule raises an "
    "exception."
)
RATE_OF_OTHERS = (
    "This crawl was never refused, so the rate was learned from another crawl of this namespace, or an earlier one. "
    "If that fetches other paths, give each crawl a namespace of its own, because all paths of a host share a rate."
)
SUSPICION = (
    'Some pages may be block pages or a login form, so read the earlier warning that a proxy "keeps getting" the same '
    "answer."
)


class State(Enum):
    """The state of a site, with the worst one first. Each value is the template of its verdict."""

    PROXIES_FAIL = (
        "The proxies are failing, so check your balance and your password at the vendor. The last one to fail was "
        '{proxy} ("{answer}").'
    )
    NO_PROXY = ""
    BAD_CERTIFICATE = 'No proxy gets a page ("{answer}"), so check the certificate and the authorities that you trust.'
    HOST_DOWN = (
        'No proxy gets a page ("{answer}"), so check the host\'s name and whether it is up; more proxies would not '
        "help."
    )
    BLOCK_PAGES = "The site answers every request with {block}"
    REFUSES_ALL = (
        "The site refuses every request, so check your headers, cookies and login. If those are right, crawl it more "
        "gently or use other proxies."
    )
    DROPPED = "The crawl has stopped before all of its downloads had ended, so pages or files are missing."
    STALLED = "No request has ended lately. The site is slow, or requests wait for their turn; see kubectl px why."
    MOSTLY_BANNED = "The site has banned most proxies{advice}"
    MANY_LOST = 'Many pages have failed ("{answer}"), so check their URLs before you fetch them again.'
    MANY_ERRORS = "Many requests have got no response, so check the proxies with kubectl px why."
    MANY_REFUSALS = "The site has refused many requests{advice}"
    LONE_STATUS = (
        "Only {proxy} has got the status {status}, for {errors} of its {pages} pages, while other proxies have got "
        '{other_pages} without it. If that status is a ban, let a rule return "Banned" for it.'
    )
    MOSTLY_4XX = "Most pages have the status {status}, so check your URLs, headers and keys."
    MANY_EXPIRED = "Many pages have reached their deadline, so raise it or fetch fewer pages at a time."
    SUSPECT = SUSPICION
    AT_LIMIT = "{limit}"
    HEALTHY = "The crawl is healthy, so there is nothing to do."

    @property
    def is_problem(self) -> bool:
        return self not in (State.AT_LIMIT, State.HEALTHY)


#: These verdicts replace the usual ones if a single exit has shown the problem.
THROUGH_ONE_EXIT = {
    State.PROXIES_FAIL: 'The proxy {proxy} is failing ("{answer}"), so check it with kubectl px why.',
    State.BAD_CERTIFICATE: (
        'Requests through {proxy} get no page ("{answer}"), so check the certificate and the authorities that you '
        "trust."
    ),
    State.HOST_DOWN: 'Requests through {proxy} get no page ("{answer}"). The cause may be that proxy or the site.',
    State.BLOCK_PAGES: "The site answers every request through {proxy} with {block}",
    State.REFUSES_ALL: (
        "The site refuses every request through {proxy}. The cause may be that proxy or the requests themselves."
    ),
    State.MANY_LOST: (
        'Many pages have failed ("{answer}"), all of them through {proxy}. The cause may be that proxy or their URLs.'
    ),
    State.MOSTLY_4XX: (
        "Most pages have the status {status}, and all of those came through {proxy}. The cause may be that proxy or "
        "the requests themselves."
    ),
}
NO_OTHER_EXIT = "No other proxy has been tried for these pages."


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
    #: Whether the site has served no page that a control request could repeat.
    lacks_control: bool = False
    is_bad_certificate: bool = False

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
    held_back: int = 0
    refused: int = 0
    errors: int = 0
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
        if failure.kind in DEPTH:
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
            return State.MOSTLY_4XX, _through_one_exit(verdict, self.tried)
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
        figures.append(f"{_rounded(self.pages / seconds)} pages/s")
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


class DepthStreak(NamedTuple):
    """Failures in a row that have all come equally far."""

    since: float
    until: float
    length: int
    last: Failure
    exits: ExitsSeen


class Problem(NamedTuple):
    """Identifies a problem of a site, so that the log does not announce the same one twice."""

    state: State
    reason: str
    is_of_one_exit: bool


class SiteLog:
    """What the log knows about one site.

    A failure has a depth, which says how far its request has come: to the proxy, to the tunnel or to the site. Failures
    in a row form one streak for each depth, and a success ends all streaks. A streak that lasts is an outage.
    """

    def __init__(self, host: str, started: float) -> None:
        self.host = host if host.isprintable() else ascii(host)
        self.total = Counts(started)
        #: It is None if the site has not been busy in this minute.
        self.minute: Counts | None = None
        self.ended = started
        #: Why its requests get no proxy, and when that was last so.
        self.waits_for: str | None = None
        self._waited_at = started
        #: The problems that the log has named in this minute.
        self.announced: set[Problem] = set()
        self._streaks: dict[int, DepthStreak] = {}
        #: The exits that have failed since the last successful request, and the proxy of the last of them.
        self.tried = ExitsSeen()
        self.last_proxy = ""
        #: The refusals in a row of each exit, up to BANNED.
        self._refusals_by_exit: dict[str, list[Failure]] = {}
        #: When the latest successful request began.
        self._worked_from = -math.inf
        #: When each exit first failed after its last success.
        self._failed_at: dict[str, float] = {}

    def begin_minute(self, since: float) -> Counts:
        self.minute = Counts(max(since, self.total.since))
        return self.minute

    def end_minute(self, problem: Problem) -> None:
        """Closes the minute's counts. Its line has named `problem`, so the next minute does not announce that."""
        self.minute = None
        self.announced = {problem}

    def announce(self, problem: Problem) -> None:
        self.announced.add(problem)

    def wait(self, reason: str | None, now: float) -> None:
        self.ended = now
        if reason:
            self.waits_for = reason
            self._waited_at = now

    def _end_request(self, now: float) -> None:
        self.ended = now
        if now > self._waited_at + WAIT_SECONDS:
            self.waits_for = None

    def succeed(self, exit: str | None, started: float, now: float) -> None:
        self._end_request(now)
        self._streaks.clear()
        self.tried = ExitsSeen()
        self._worked_from = max(self._worked_from, started)
        if exit:
            _remember(self._refusals_by_exit, exit, [])
            self._failed_at.pop(exit, None)

    def fail(self, exit: str | None, failure: Failure, started: float, now: float) -> None:
        """Counts a failure. Each depth has its own streak, and a request that comes further ends the earlier ones."""
        self._end_request(now)
        self.note_attempt(exit)
        self.last_proxy = failure.proxy
        depth = DEPTH.get(failure.kind, RESPONSE)
        self._end_shallower_streaks(depth)
        if not self.total.pages or self._concerns_site(exit, failure, started):
            self._extend_streak(depth, exit, failure, now)
        if exit and not failure.may_be_page:
            self._count_against_exit(exit, failure, now)

    def _end_shallower_streaks(self, depth: int) -> None:
        """Drops the streaks below this depth. If one of them was long, the streak at this depth begins anew too."""
        shallower = [streak for its_depth, streak in self._streaks.items() if its_depth < depth]
        if any(streak.length >= SUSPECT_STREAK for streak in shallower):
            self._streaks.pop(depth, None)
        self._streaks = {its_depth: streak for its_depth, streak in self._streaks.items() if its_depth >= depth}

    def _extend_streak(self, depth: int, exit: str | None, failure: Failure, now: float) -> None:
        """Adds the failure to the streak at this depth, or begins one."""
        streak = self._streaks.get(depth)
        if streak is None:
            streak = DepthStreak(since=now, until=now, length=0, last=failure, exits=ExitsSeen())
        self._streaks[depth] = DepthStreak(
            since=streak.since, until=now, length=streak.length + 1, last=failure, exits=streak.exits.with_exit(exit)
        )

    def _count_against_exit(self, exit: str, failure: Failure, now: float) -> None:
        """Notes when the exit began to fail, and counts a refusal towards its ban."""
        _remember(self._failed_at, exit, self._failed_at.get(exit, now))
        if failure.kind is Kind.FORBIDDEN and not failure.is_retry:
            # An exit without a record has never worked, so it counts as banned at its first refusal.
            earlier = self._refusals_by_exit.get(exit, [failure] * BANNED)
            _remember(self._refusals_by_exit, exit, [*earlier, failure][-BANNED:])

    def note_attempt(self, exit: str | None) -> None:
        self.tried = self.tried.with_exit(exit)

    def _concerns_site(self, exit: str | None, failure: Failure, started: float) -> bool:
        """Whether a failure says something about the whole site, and not only about a bad page or a banned exit."""
        if failure.kind is Kind.PROXY_ERROR:
            return True
        exit_fails_since = min(started, self._failed_at.get(exit or "", started))
        site_has_worked_since = exit_fails_since < self._worked_from
        return not (site_has_worked_since or failure.may_be_page)

    def outage(self, *, is_over: bool = False) -> DepthStreak | None:
        """Returns the failures if the site gets no page any more. `is_over` says that the crawl has ended."""
        for _, streak in sorted(self._streaks.items()):
            if self._has_lasted(streak):
                return streak
        if self.total.pages or not self._streaks:
            return None
        # For a site that has never served a page, a short streak is enough once waiting can no longer help.
        has_lost_pages = self.total.lost > 0 and self.total.requests >= SUSPECT_STREAK
        if is_over or has_lost_pages:
            return self._streaks[max(self._streaks)]
        return None

    def _has_lasted(self, streak: DepthStreak) -> bool:
        """Whether a streak has enough failures, over a long enough time, to count as an outage."""
        last = streak.last
        # Proxies that fail soon count as unhealthy, so the wait for another one belongs to their outage.
        until = self.ended if last.kind is Kind.PROXY_ERROR else streak.until
        is_paced_refusal = last.kind is Kind.FORBIDDEN and self.total.limit is not None
        may_be_due_to_rate = last.kind in (Kind.RATE_LIMITED, Kind.BUSY) or bool(last.block) or is_paced_refusal
        needed_seconds = MAX_PAUSE if may_be_due_to_rate and self.total.pages else FAILING_SECONDS
        return streak.length >= SUSPECT_STREAK and until - streak.since >= needed_seconds

    def describe(self, counts: Counts, now: float, setting: str = "") -> tuple[State, str]:
        """Returns the state and the line. `setting` names a setting of the crawler that holds it back."""
        is_summary = counts is self.total
        until = self.ended if is_summary else now
        own_limit = setting or counts.own_limit(until)
        outage = self.outage(is_over=is_summary)
        # The last refusal of each banned exit.
        bans = [refusals[-1] for refusals in self._refusals_by_exit.values() if len(refusals) == BANNED]
        status_state, status_verdict = counts.judge_statuses(self.total) or (None, "")
        if outage:
            state = state_of(outage.last)
        else:
            state = self._state(counts, len(bans), status_state, has_setting=bool(own_limit))

        figures = counts.figures(until, is_summary=is_summary, quotes_error=not outage)
        if counts.limit and counts.limit.by.endswith("PerExit"):
            figures.append(f"limit {_rounded(counts.limit.rate)}/s for each proxy")
        if bans and not outage:
            figures.append(f"{len(bans)} of {len(self._refusals_by_exit)} banned ({bans[-1].name})")
        start = f"{'Summary of ' if is_summary else ''}{self.host}: {', '.join(figures)}."

        if state is State.HEALTHY:
            verdict = _healthy_verdict(counts, own_limit)
        elif state is status_state:
            verdict = status_verdict
        else:
            verdict = self._verdict(state, counts, outage, bans)
        sentences = [start, verdict, *self._remarks(state, counts, own_limit)]
        return state, " ".join(filter(None, sentences))

    def _remarks(self, state: State, counts: Counts, own_limit: str) -> list[str]:
        """Returns the sentences that follow the verdict."""
        remarks = []
        if state is State.MANY_EXPIRED and own_limit:
            remarks.append(f"The speed is limited by {own_limit}.")
        is_at_learned_rate = state is State.AT_LIMIT and counts.limit is not None and counts.limit.by.startswith("Site")
        if is_at_learned_rate and not self.total.refused:
            remarks.append(RATE_OF_OTHERS)
        if counts.is_suspect and state is not State.SUSPECT:
            remarks.append(SUSPICION)
        if self.waits_for:
            verb = "have waited" if self.ended > self._waited_at else "are waiting"
            remarks.append(f"Requests {verb} for a proxy: {self.waits_for}")
        return remarks

    def _verdict(self, state: State, counts: Counts, outage: DepthStreak | None, bans: list[Failure]) -> str:
        """Fills in the template of the state. `bans` has the last refusal of each banned exit."""
        cause = outage.last if outage else counts.last_lost
        failing_exits = outage.exits if outage else counts.failed_through
        if cause and failing_exits.is_one and state in THROUGH_ONE_EXIT:
            tried = self.tried if outage else counts.tried
            return _through_one_exit(THROUGH_ONE_EXIT[state].format(**cause._asdict()), tried)
        limit = AT_LIMIT.get(counts.limit.by, AT_LIMIT["SiteTotal"]) if counts.limit else ""
        block = self._block_to_name(state, counts, bans)
        advice = f" with {block}" if block else ", so crawl it more gently or use other proxies."
        fields_of_cause = cause._asdict() if cause else {}
        return state.value.format(limit=limit, advice=advice, **fields_of_cause)

    def _block_to_name(self, state: State, counts: Counts, bans: list[Failure]) -> str:
        """Returns the known block whose advice the verdict gives, or "" for the general advice."""
        if state is State.MOSTLY_BANNED:
            return bans[-1].block
        most_refusals_are_blocks = 2 * counts.blocked > counts.refused
        other_exits_help = len(bans) > 0 and 2 * len(bans) <= len(self._refusals_by_exit)
        if most_refusals_are_blocks and not other_exits_help:
            return counts.block
        return ""

    def _state(self, counts: Counts, banned: int, status_state: State | None, *, has_setting: bool) -> State:
        """Returns the worst state that applies to a site without an outage."""
        is_at_limit = counts.held_back > MANY_HELD_BACK * counts.pages and not has_setting
        conditions = {
            State.NO_PROXY: self.waits_for,
            State.DROPPED: counts.dropped,
            State.STALLED: not (counts.requests or counts.expired),
            State.MOSTLY_BANNED: banned >= SUSPECT_STREAK and 2 * banned > len(self._refusals_by_exit),
            State.MANY_LOST: counts.lost > MANY_LOST * counts.pages,
            State.MANY_ERRORS: counts.is_many(counts.errors),
            State.MANY_REFUSALS: counts.is_many(counts.refused) and not is_at_limit,
            State.LONE_STATUS: status_state is State.LONE_STATUS,
            State.MOSTLY_4XX: status_state is State.MOSTLY_4XX,
            State.MANY_EXPIRED: counts.expired > MANY_LOST * counts.pages,
            State.SUSPECT: counts.is_suspect,
            State.AT_LIMIT: is_at_limit,
        }
        return next((state for state, holds in conditions.items() if holds), State.HEALTHY)


def state_of(failure: Failure) -> State:
    if failure.kind is Kind.PROXY_ERROR:
        return State.PROXIES_FAIL
    if failure.is_bad_certificate:
        return State.BAD_CERTIFICATE
    if failure.block:
        return State.BLOCK_PAGES
    return State.REFUSES_ALL if failure.kind in (Kind.FORBIDDEN, Kind.RATE_LIMITED) else State.HOST_DOWN


def _healthy_verdict(counts: Counts, own_limit: str) -> str:
    """Returns the verdict for a site that has no problem."""
    if not counts.pages:
        return NO_PAGES
    if own_limit:
        return f"The crawl is healthy. Its speed is limited by {own_limit}."
    if counts.expired:
        return FEW_EXPIRED
    return State.HEALTHY.value


def _through_one_exit(verdict: str, tried: ExitsSeen) -> str:
    return f"{verdict} {NO_OTHER_EXIT}" if tried.is_one else verdict


def _remember(exits: dict[str, T], exit: str, value: T) -> None:
    """Stores the value for this exit, and forgets the oldest entry beyond MAX_EXITS."""
    exits.pop(exit, None)
    exits[exit] = value
    if len(exits) > MAX_EXITS:
        del exits[next(iter(exits))]


def _most_common(counts: Counter[T]) -> T:
    return max(counts, key=lambda key: counts[key])


def _pages(count: int) -> str:
    return "1 page" if count == 1 else f"{count} pages"


def _rounded(rate: float) -> str:
    return f"{rate:.0f}" if rate >= 10 else f"{rate:.2g}"
