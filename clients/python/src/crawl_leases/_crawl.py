"""What all adapters share: collects the evidence for the classifier, and acts on its verdicts.

It runs in the threads of the crawler. `R` is the type of a request in the adapter's library.
"""

import logging
import threading
from collections import OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from os.path import commonprefix
from time import monotonic
from typing import Generic, TypeVar
from urllib.parse import urlsplit

from . import _background
from ._classifier import (
    REFUSALS,
    Evidence,
    Outcome,
    Result,
    Verdict,
    classify,
    classify_in_hindsight,
    host_and_path,
    is_ban_by_redirect,
    needs_control,
)
from ._holding import MAX_ERRORS
from ._lease_manager import LeaseManager
from ._lease_set import HANDOVER_SECONDS, Tried, Use
from ._wanted import Wanted
from .errors import ConfigurationError

log = logging.getLogger("crawl_leases")

R = TypeVar("R")

#: So many pages that worked are remembered for each of so many hosts.
GOOD_PAGES, HOSTS = 16, 1000
#: So many refused pages are remembered, in case a redirect leads to one.
REFUSED_PAGES = 10_000
SAFE_METHODS = ("GET", "HEAD")
#: A page waits for a `Retry-After` of up to so many seconds before it tries the same exit again.
MAX_PAGE_PAUSE = 60


def wanted_for(pool: str | None, site: str, session: str | None, ttl: int, pace: bool = False) -> Wanted:
    return Wanted(pool, f"[{site}]" if ":" in site else site, None, ("http", "https"), ttl, 60, None, session, pace)


def at_least(minimum: int, name: str, value: int) -> int:
    if not isinstance(value, int) or value < minimum:
        raise ConfigurationError(f"{name} must be an integer of at least {minimum}, not {value!r}")
    return value


@dataclass(eq=False)
class GoodPage(Generic[R]):
    url: str
    request: R


class Crawl(Generic[R]):
    """The leases of a crawler, and the pages that control requests can use."""

    def __init__(self, leases: LeaseManager, on_verdict: Callable[[Verdict], None] = lambda _: None) -> None:
        self.leases = leases
        self.on_verdict = on_verdict
        self._lock = threading.Lock()
        self._good: OrderedDict[object, deque[GoodPage[R]]] = OrderedDict()
        self._refused: OrderedDict[str, None] = OrderedDict()

    def remember_result(self, url: str, result: Result) -> None:
        if result == Result.ERROR or (name := host_and_path(url)) is None:
            return
        with self._lock:
            self._refused.pop(name, None)
            if result in REFUSALS:
                self._refused[name] = None
            if len(self._refused) > REFUSED_PAGES:
                self._refused.popitem(last=False)

    def redirects_to_refusal(self, outcome: Outcome) -> bool:
        with self._lock:
            return outcome.result == Result.OK and outcome.redirect in self._refused

    def remember(self, host: object, page: GoodPage[R]) -> None:
        with self._lock:
            self._good.setdefault(host, deque(maxlen=GOOD_PAGES)).appendleft(page)
            self._good.move_to_end(host)
            if len(self._good) > HOSTS:
                self._good.popitem(last=False)

    def most_similar(self, host: object, url: str) -> GoodPage[R] | None:
        """A site may ban an exit from its search, but not from its images."""
        with self._lock:
            pages = self._good.get(host, ())
            return max(pages, key=lambda page: (page.url != url, len(commonprefix([page.url, url]))), default=None)

    def distrust(self, host: object, page: GoodPage[R]) -> None:
        """The page itself may have become forbidden, so the next exit is judged by another one."""
        with self._lock:
            if page in (pages := self._good.get(host, deque())) and len(pages) > 1:
                pages.remove(page)


class Page(Generic[R]):
    """The attempts to fetch one URL. Each is `take`, then `observe` and `decide`, or `abandon`."""

    def __init__(self, crawl: Crawl[R], wanted: Wanted, url: str, retries: int = 0) -> None:
        parts = urlsplit(url)
        self._crawl = crawl
        self.wanted = wanted
        #: Without a login, for messages.
        self.url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
        self._host = (wanted, parts.hostname)
        self._is_robots_txt = parts.path == "/robots.txt"
        self.retries = retries
        self._undecided: list[tuple[Use, Evidence]] = []
        self._redirected_exits: set[str] = set()
        self._failed_at = self._not_before = 0.0
        self._control: GoodPage[R] | None = None

    @property
    def is_undecided(self) -> bool:
        return bool(self._undecided)

    def take(self, gives_up: Callable[[], bool]) -> "Future[Use | None]":
        """Waits for a lease, if possible with an exit that was not tried. The future may be cancelled at any time."""
        exits = {use.exit.name for use, _ in self._undecided} | self._redirected_exits
        with_error = {use.exit.name for use, seen in self._undecided if seen.outcome.result == Result.ERROR}
        tried = Tried(exits, with_error, self._failed_at, self._not_before) if exits else None
        taken: Future[Use | None] = Future()

        def deliver(taking: "Future[Use | None]") -> None:
            if not taken.set_running_or_notify_cancel():
                self._abandon_result(taking)
            elif error := taking.exception():
                taken.set_exception(error)
            else:
                taken.set_result(taking.result())

        waiting = self._crawl.leases.take(self.wanted, tried, lambda: taken.cancelled() or gives_up())
        _background.submit(waiting).add_done_callback(deliver)
        return taken

    def cancel(self, taken: "Future[Use | None]") -> None:
        """The caller of `take` was interrupted, perhaps just when its lease came."""
        if not taken.cancel():
            taken.add_done_callback(self._abandon_result)

    def abandon(self, use: Use) -> None:
        """The attempt says nothing about the exit."""
        _background.submit(self._crawl.leases.put_back(use))

    def reopen(self, exit: str | None) -> None:
        """The redirect that this exit got has led to a refusal. The retry avoids the exit, but does not blame it."""
        log.info("retrying %s, because it was redirected to a page that is refused", self.url)
        self._undecided = []
        self._redirected_exits = {exit} if exit else set()
        self._failed_at = monotonic()
        self.retries += 1

    def remember(self, method: str, outcome: Outcome, request: Callable[[], R]) -> None:
        """Keeps a request for control requests, if it has worked and is safe to repeat."""
        is_good = outcome.result == Result.OK and outcome.status == 200
        if is_good and method in SAFE_METHODS and not self._is_robots_txt:
            self._crawl.remember(self._host, GoodPage(self.url, request()))

    def observe(self, use: Use, method: str, outcome: Outcome, *, may_retry: bool) -> tuple[Evidence, R | None]:
        """Also returns the control request to send through the same lease, if one is needed and possible."""
        self._crawl.remember_result(self.url, outcome.result)
        refused = {earlier.exit.name for earlier, seen in self._undecided if seen.outcome.result in REFUSALS}
        evidence = Evidence(
            outcome,
            attempt=self.retries + 1,
            is_last_attempt=not may_retry,
            is_robots_txt=self._is_robots_txt,
            page_was_refused=bool(refused),
            is_same_exit=use.exit.name in refused,
            exit_was_refused=use.history.was_refused,
            has_fixed_address=use.exit.exit_ip is not None,
            redirects_to_refusal=method in SAFE_METHODS and self._crawl.redirects_to_refusal(outcome),
        )
        self._control = self._crawl.most_similar(self._host, self.url) if needs_control(evidence) else None
        return evidence, self._control.request if self._control else None

    def decide(self, use: Use, evidence: Evidence, control: Outcome | None, bytes: int = 0) -> bool:
        """Reports what is proven, and gives the lease back. Returns whether to try again."""
        if is_ban_by_redirect(evidence, control):
            log.warning(
                "the site bans with a redirect to %s. Requests that have followed it may be lost. "
                'To lose none, let a rule return "Banned" for this Location',
                evidence.outcome.redirect,
            )
            control = replace(evidence.outcome, result=Result.BANNED)
            evidence = replace(evidence, outcome=control)
        outcome = evidence.outcome
        verdict, reason = classify(evidence, control.result if control else None)
        tries_again = verdict not in (Verdict.OK, Verdict.BAD_PAGE) and not evidence.is_last_attempt
        _update_history(use, outcome, control)
        if verdict == Verdict.OK:
            self._blame_earlier_exits(use)
        else:
            self._log(verdict, use, outcome, reason if tries_again else f"{reason}; giving up", final=not tries_again)
        if verdict == Verdict.BANNED_EXIT:
            self._report(use, outcome)
            self._undecided = [earlier for earlier in self._undecided if earlier[0].exit.name != use.exit.name]
            if self._control is not None:
                self._crawl.distrust(self._host, self._control)
        elif verdict == Verdict.UNDECIDED:
            self._keep_undecided(use, evidence)
        for earlier, _ in self._undecided:
            earlier.history.keep_until = monotonic() + HANDOVER_SECONDS if tries_again else 0
        # Without a retry, nothing will show whose error page it was.
        is_unexplained = outcome.result == Result.ERROR and verdict == Verdict.UNDECIDED and not tries_again
        counted = (
            "Error" if outcome.is_proxy_failure or is_unexplained else "OK" if outcome.result == Result.OK else None
        )
        ends_retries = self.retries > 0 and not tries_again
        _background.submit(self._crawl.leases.put_back(use, counted, ends_retries=ends_retries, bytes=bytes))
        self.retries += tries_again
        return tries_again

    def _keep_undecided(self, use: Use, evidence: Evidence) -> None:
        outcome = evidence.outcome
        self._undecided.append((use, evidence))
        self._failed_at = monotonic()
        if outcome.result == Result.RATE_LIMITED:
            asked = 0 if evidence.page_was_refused else outcome.retry_after or 0
            self._not_before = max(self._not_before, monotonic() + (asked if 0 < asked <= MAX_PAGE_PAUSE else 1))
        # With neither a second lease nor a control request, only another exit can show more. It starts no cooldown.
        has_one_lease = self.wanted.session is not None or evidence.is_last_attempt
        is_first_refusal = outcome.result in REFUSALS and not evidence.page_was_refused and not self._is_robots_txt
        if has_one_lease and is_first_refusal and self._crawl.most_similar(self._host, self.url) is None:
            self._report(use, Outcome(Result.OK))

    def _blame_earlier_exits(self, working: Use) -> None:
        for use, evidence in {earlier[0].exit: earlier for earlier in self._undecided}.values():
            verdict = classify_in_hindsight(evidence)
            if verdict == Verdict.UNDECIDED or use.exit.name == working.exit.name:
                continue
            self._log(verdict, use, evidence.outcome, f"the page came through {working.exit.name}")
            use.history.strikes += 1
            if verdict == Verdict.BANNED_EXIT or use.history.strikes == MAX_ERRORS:
                self._report(use, evidence.outcome)

    def _report(self, use: Use, outcome: Outcome) -> None:
        report = {"result": outcome.result, "httpStatus": outcome.status, "retryAfterSeconds": outcome.retry_after}
        given = {key: value for key, value in report.items() if value is not None}
        _background.submit(self._crawl.leases.replace(use, given))

    def _log(self, verdict: Verdict, use: Use, outcome: Outcome, reason: str, *, final: bool = False) -> None:
        self._crawl.on_verdict(verdict)
        level = logging.WARNING if final else logging.DEBUG if verdict == Verdict.UNDECIDED else logging.INFO
        response = outcome.status or "no response"
        log.log(level, "%s: %s from %s through %s: %s", verdict, response, self.url, use.exit.name, reason)

    def _abandon_result(self, taken: "Future[Use | None]") -> None:
        if taken.exception() is None and (use := taken.result()):
            self.abandon(use)


def _update_history(use: Use, outcome: Outcome, control: Outcome | None) -> None:
    history, last = use.history, (control or outcome).result
    history.has_failed, history.was_refused = last != Result.OK, last in REFUSALS
    if last == Result.OK:
        history.has_worked, history.strikes = True, 0
    if outcome.result != Result.OK and use.exit.exit_ip is None and use.leases.wanted.session is None:
        # A rotating gateway changes the exit only with the connection.
        history.generation += 1
