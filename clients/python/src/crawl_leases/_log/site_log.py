"""Follows the requests to one site, and describes its state in a line for the log. No I/O and no clock.

A line has the figures (counts.py) and a verdict (verdicts.py), which is a sentence about the state and its remedy. An
outage (streaks.py) decides the state if there is one. Otherwise the counts and the banned exits do.

The npm package writes the same lines in `site-log.ts`. Both pass testing/log-cases.json.
They share their thresholds with the summary of kubectl-px, through testing/health-cases.json.
"""

import math
from typing import NamedTuple, TypeVar

from .._rule.attempt import SUSPECT_STREAK, Kind
from .._rule.host import MAX_EXITS
from .counts import MANY_HELD_BACK, MANY_LOST, Counts, Failure, rounded
from .exit_counts import ExitsSeen
from .streaks import DepthStreak, Streaks
from .verdicts import (
    ALL_BANNED,
    AT_LIMIT,
    FEW_EXPIRED,
    FEW_LOST,
    NO_PAGES,
    RATE_OF_OTHERS,
    SUSPICION,
    THROUGH_ONE_EXIT,
    State,
    through_one_exit,
)

T = TypeVar("T")

#: The seconds for which requests must end without another wait before the log drops the reason for the last wait.
WAIT_SECONDS = 10.0
#: The refusals in a row after which an exit counts as banned. One is enough if it has never worked.
BANNED = 2


class Problem(NamedTuple):
    """Identifies a problem of a site, so that the log does not announce the same one twice."""

    state: State
    reason: str
    is_of_one_exit: bool


class SiteLog:
    """What the log knows about one site."""

    def __init__(self, host: str, started: float) -> None:
        self.host = host if host.isprintable() else ascii(host)
        self.total = Counts(started)
        #: It is None if the site has not been busy in this minute.
        self.minute: Counts | None = None
        #: When one of its requests last ended or waited.
        self.ended = started
        #: Why its requests get no proxy, and when that was last so.
        self.waits_for: str | None = None
        self._waited_at = started
        self._has_login_moved = False
        #: The problems that the log has named in this minute.
        self.announced: set[Problem] = set()
        self._streaks = Streaks(self.total)
        #: The exits that have failed since the last successful request, and the proxy of the last of them.
        self.tried = ExitsSeen()
        self.last_proxy = ""
        #: The refusals in a row of each exit, up to BANNED.
        self._refusals_by_exit: dict[str, list[Failure]] = {}
        #: When the latest successful request began.
        self._worked_from = -math.inf
        #: The origins of this host that have given a good response.
        self._working_origins: set[str] = set()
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

    def note_moved_login(self) -> None:
        self._has_login_moved = True

    def wait(self, reason: str | None, now: float) -> None:
        self.ended = now
        if reason:
            self.waits_for = reason
            self._waited_at = now

    def _end_request(self, now: float) -> None:
        self.ended = now
        if now > self._waited_at + WAIT_SECONDS:
            self.waits_for = None

    def succeed(self, exit: str | None, origin: str | None, started: float, now: float) -> None:
        self._end_request(now)
        if origin is not None:
            self._working_origins.add(origin)
        self._streaks.clear()
        self.tried = ExitsSeen()
        self._worked_from = max(self._worked_from, started)
        if exit:
            _remember(self._refusals_by_exit, exit, [])
            self._failed_at.pop(exit, None)

    def fail(self, exit: str | None, failure: Failure, started: float, now: float) -> None:
        """Adds a failure to the streaks and to the record of its exit. The caller adds it to the counts afterwards."""
        self._end_request(now)
        self.note_attempt(exit)
        self.last_proxy = failure.proxy
        concerns_site = not self.total.pages or self._concerns_site(exit, failure, started)
        self._streaks.fail(exit, failure, now, concerns_site=concerns_site)
        if exit and not failure.may_be_page:
            self._count_against_exit(exit, failure, now)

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
        """Whether a failure says something about the whole site, and not only about one page, exit or port."""
        if failure.kind is Kind.PROXY_ERROR:
            return True
        if failure.origin not in self._working_origins:
            return False
        exit_fails_since = min(started, self._failed_at.get(exit or "", started))
        site_has_worked_since = exit_fails_since < self._worked_from
        return not (site_has_worked_since or failure.may_be_page)

    def outage(self, *, is_over: bool = False) -> DepthStreak | None:
        """Returns the failures if the site gets no page any more. `is_over` says that the crawl has ended."""
        return self._streaks.outage(self.ended, is_over=is_over)

    def describe(self, counts: Counts, now: float, setting: str = "") -> tuple[State, str]:
        """Returns the state and the line. `setting` names a setting of the crawler that holds it back.

        `counts` is `minute` for a routine line, and `total` for the summary at the end of the crawl.
        """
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
            figures.append(f"limit {rounded(counts.limit.rate)}/s for each proxy")
        if bans and not outage:
            figures.append(f"{len(bans)} of {len(self._refusals_by_exit)} banned ({bans[-1].name})")
        start = f"{'Summary of ' if is_summary else ''}{self.host}: {', '.join(figures)}."

        moved = State.LOGIN_MOVED.value if self._has_login_moved else ""
        if moved and not state.is_problem:
            state, verdict = State.LOGIN_MOVED, self._losses(counts, bans)
        elif state is State.HEALTHY:
            verdict = self._losses(counts, bans) or _healthy_verdict(counts, own_limit)
        elif state is status_state:
            verdict = status_verdict
        else:
            verdict = self._verdict(state, counts, outage, bans)
        sentences = [start, moved, verdict, *self._remarks(state, counts, own_limit, bans)]
        return state, " ".join(filter(None, sentences))

    def _losses(self, counts: Counts, bans: list[Failure]) -> str:
        """Returns the verdict for failures that are too few to change the state, but have cost pages or may do so."""
        if counts.last_lost:
            return FEW_LOST.format(answer=counts.last_lost.answer)
        if bans and len(bans) == len(self._refusals_by_exit):
            return ALL_BANNED.format(answer=bans[-1].answer)
        return ""

    def _remarks(self, state: State, counts: Counts, own_limit: str, bans: list[Failure]) -> list[str]:
        """Returns the sentences that follow the verdict."""
        remarks = []
        has_losses = state is State.HEALTHY and self._losses(counts, bans)
        if own_limit and (has_losses or state in (State.MANY_EXPIRED, State.LOGIN_MOVED)):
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
            return through_one_exit(THROUGH_ONE_EXIT[state].format(**cause._asdict()), tried)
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


def _remember(exits: dict[str, T], exit: str, value: T) -> None:
    """Stores the value for this exit, and forgets the oldest entry beyond MAX_EXITS."""
    exits.pop(exit, None)
    exits[exit] = value
    if len(exits) > MAX_EXITS:
        del exits[next(iter(exits))]
