"""The attempts to fetch one page: collects the evidence for the classifier, and acts on its verdicts.

All adapters use it, in the threads of the crawler.
"""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from time import monotonic
from typing import Generic
from urllib.parse import urlsplit

from . import _background
from ._classifier import REFUSALS, Evidence, Outcome, Result, Verdict, classify, is_ban_by_redirect, needs_control
from ._crawl import SAFE_METHODS, WARN_AFTER, Crawl, FailedAttempt, GoodPage, R
from ._holding import MAX_ERRORS
from ._lease_set import HANDOVER_SECONDS, Tried, Use
from ._rate_refusals import MAX_PAGE_PAUSE, RateRefusals
from ._site_record import MIN_REFUSALS, Blackout
from ._wanted import Wanted

log = logging.getLogger("crawl_leases")

#: A page that waits before it asks for a lease checks after so many seconds whether it still has to.
POLL_SECONDS = 0.1
#: A success shows a ban of an exit that was left at most so many seconds ago. Later, an outage may have ended.
LEFT_SECONDS = 5.0


class Page(Generic[R]):
    """The attempts to fetch one URL. Each is `take`, then `observe` and `decide`, or `abandon`."""

    def __init__(self, crawl: Crawl[R], wanted: Wanted, url: str, retries: int = 0) -> None:
        parts = urlsplit(url)
        hostname, path = parts.hostname, parts.path or "/"
        self._crawl = crawl
        self.wanted = wanted
        #: Without a login, for messages.
        self.url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl() if "@" in parts.netloc else url
        self._host = (wanted.pool, wanted.session, hostname)
        self._host_and_path = f"{hostname}{path}"
        self._section = f"{hostname}/{path[1:].partition('/')[0]}"
        self._is_robots_txt = path == "/robots.txt"
        #: Without those that only wait for the end of a rate limit or of an outage.
        self.retries = retries
        #: Whether its retry should come before new pages, because an exit gets more requests until it has decided.
        self.is_urgent = False
        with crawl.lock:
            self._site = crawl.site(wanted)
        self._failures: list[FailedAttempt] = []
        self._rate_refusals: RateRefusals | None = None
        #: An exit that the next attempt avoids without blaming it.
        self._avoided_exit: str | None = None
        self._was_retried = retries > 0
        self._failed_at = 0.0
        #: Before these times, the page does not try the same exit again, or no exit at all.
        self._not_before = self._waits_until = 0.0
        self._control: GoodPage[R] | None = None

    @property
    def is_held_back(self) -> bool:
        """Whether `take` waits because the site has asked for that, or refuses every exit."""
        return monotonic() < self._waits_until or self._site.record.is_slowed_down

    def move(self, wanted: Wanted) -> None:
        """Its next attempts need another kind of lease."""
        self.wanted = wanted
        with self._crawl.lock:
            self._site = self._crawl.site(wanted)

    # --- Before an attempt ---------------------------------------------------------------------

    def take(self, gives_up: Callable[[], bool]) -> "Future[Use | None]":
        """Waits for a lease, if possible with an exit that was not tried. The future may be cancelled at any time."""
        if not self._delay():
            return self._crawl.leases.take_soon(self.wanted, self._tried(), gives_up)
        taken: Future[Use | None] = Future()

        def deliver(taking: "Future[Use | None]") -> None:
            if not taken.set_running_or_notify_cancel():
                self._abandon_result(taking)
            elif error := taking.exception():
                taken.set_exception(error)
            else:
                taken.set_result(taking.result())

        def is_over() -> bool:
            return taken.cancelled() or gives_up()

        def poll() -> None:
            if is_over():
                if taken.set_running_or_notify_cancel():
                    taken.set_result(None)
            elif delay := self._delay():
                asyncio.get_running_loop().call_later(min(delay, POLL_SECONDS), poll)
            else:
                self._crawl.leases.take_soon(self.wanted, self._tried(), is_over).add_done_callback(deliver)

        _background.call(poll)
        return taken

    def cancel(self, taken: "Future[Use | None]") -> None:
        """The caller of `take` was interrupted, perhaps just when its lease came."""
        if not taken.cancel():
            taken.add_done_callback(self._abandon_result)

    def abandon(self, use: Use) -> None:
        """The attempt says nothing about the exit."""
        self._crawl.leases.put_back_soon(use)

    def reopen(self, exit: str | None) -> None:
        """The redirect that this exit got has led to a refusal. The retry avoids the exit, but does not blame it."""
        log.info("retrying %s, because it was redirected to a page that is refused", self.url)
        self._failures, self._avoided_exit, self._failed_at = [], exit, monotonic()
        self._was_retried = True
        self.retries += 1

    def _delay(self) -> float:
        now = monotonic()
        if now < self._waits_until:
            return self._waits_until - now
        with self._crawl.lock:
            return self._site.record.take_turn(now)

    def _tried(self) -> Tried | None:
        record = self._site.record
        if not (self._failures or self._avoided_exit or record.suspects):
            return None
        with self._crawl.lock:
            exits = {failure.use.exit.name for failure in self._failures}
            # An exit whose control request has worked is as good as a new one, and needs no further lease.
            exits -= {failure.use.exit.name for failure in self._failures if _clears_exit(failure)}
            if record.blackout(monotonic()) != Blackout.NONE and record.wants_fresh_exit:
                exits |= record.suspects.keys()
        if self._avoided_exit:
            exits.add(self._avoided_exit)
        with_error = {
            failure.use.exit.name for failure in self._failures if failure.evidence.outcome.result == Result.ERROR
        }
        return Tried(exits, with_error, self._failed_at, self._not_before) if exits else None

    def _abandon_result(self, taken: "Future[Use | None]") -> None:
        if taken.exception() is None and (use := taken.result()):
            self.abandon(use)

    # --- After an attempt ----------------------------------------------------------------------

    def remember(self, method: str, outcome: Outcome, request: Callable[[], R]) -> None:
        """If the request has worked and is safe to repeat, `request` may later be called to make control requests."""
        is_good = outcome.result == Result.OK and outcome.status == 200
        if is_good and method in SAFE_METHODS and not self._is_robots_txt:
            with self._crawl.lock:
                self._crawl.remember(self._host, GoodPage(self.url, request))

    def observe(self, use: Use, method: str, outcome: Outcome, *, may_retry: bool) -> tuple[Evidence, R | None]:
        """Also returns the control request to send through the same lease, if one is needed and possible."""
        with self._crawl.lock:
            if outcome.result == Result.OK and outcome.redirect is None:
                evidence = Evidence(outcome, is_last_attempt=not may_retry)
            else:
                evidence = self._evidence(use, method, outcome, may_retry=may_retry)
            self._crawl.remember_result(self._host_and_path, evidence)
            self._control = self._crawl.most_similar(self._host, self.url) if needs_control(evidence) else None
        return evidence, self._control.request() if self._control else None

    def decide(self, use: Use, evidence: Evidence, control: Outcome | None, bytes: int = 0) -> bool:
        """Reports what is proven, and gives the lease back. Returns whether to try again."""
        with self._crawl.lock:
            if is_ban_by_redirect(evidence, control):
                self._site.warn(
                    "the site refuses with a redirect to %s. Requests that have followed it may be lost. "
                    'To lose none, let a rule return "Banned" for this Location',
                    evidence.outcome.redirect,
                )
                control = replace(evidence.outcome, result=Result.BANNED)
                evidence = replace(evidence, outcome=control)
            elif control is not None and control.result == Result.RATE_LIMITED and use.keeps_pace:
                self._crawl.leases.pause_soon(use, control.status, control.retry_after, counts=True)
                control = Outcome(Result.ERROR)
            outcome = evidence.outcome
            counted: str | None = None
            is_cleared = tries_again = False
            if outcome.result == Result.OK:
                counted, is_cleared = "OK", self._succeed(use, outcome)
            elif evidence.pauses_exit:
                tries_again = self._pause(use, evidence)
            else:
                failure = FailedAttempt(use, evidence, control.result if control else None, monotonic())
                verdict, tries_again = self._fail(failure)
                # Without a retry, nothing will show whose error page it was.
                is_unexplained = outcome.result == Result.ERROR and verdict == Verdict.UNDECIDED and not tries_again
                counted = "Error" if outcome.is_proxy_failure or is_unexplained else None
            _update_history(use, evidence, control)
            for failure in self._failures:
                failure.use.history.keep_until = monotonic() + HANDOVER_SECONDS if tries_again else 0
            # A suspected exit keeps its lease, so that the next pages can test it.
            ends_retries = (is_cleared or self._was_retried) and not tries_again and not self._site.record.has_open_case
        self._crawl.leases.put_back_soon(use, counted, ends_retries=ends_retries, bytes=bytes)
        self._was_retried |= tries_again
        return tries_again

    def _evidence(self, use: Use, method: str, outcome: Outcome, *, may_retry: bool) -> Evidence:
        record, exit, is_safe = self._site.record, use.exit.name, method in SAFE_METHODS
        refusals = [failure for failure in self._failures if failure.evidence.outcome.result in REFUSALS]
        unexplained = sum(
            not (failure.control in REFUSALS or failure.evidence.site_refuses_all) for failure in refusals
        )
        # A pause needs no retry, so other failures cannot have used them up.
        may_wait = use.keeps_pace and outcome.result == Result.RATE_LIMITED and self.retries > 0 and is_safe
        return Evidence(
            outcome,
            attempt=self.retries + 1,
            is_last_attempt=not (may_retry or may_wait),
            is_robots_txt=self._is_robots_txt,
            page_was_refused=bool(refusals),
            is_same_exit=any(failure.use.exit.name == exit for failure in refusals),
            page_is_refused_often=unexplained + 1 >= record.refusals_needed,
            control_has_worked=any(failure.control == Result.OK for failure in refusals),
            site_refuses_all=record.blackout(monotonic()) != Blackout.NONE,
            exit_is_suspect=exit in record.suspects,
            keeps_pace=use.keeps_pace,
            exit_was_refused=use.history.was_refused,
            has_fixed_address=use.exit.exit_ip is not None,
            redirects_to_refusal=is_safe and self._crawl.redirects_to_refusal(outcome),
        )

    # --- A response that is no refusal ---------------------------------------------------------

    def _succeed(self, use: Use, outcome: Outcome) -> bool:
        """Returns whether this clears an exit that was suspected of a ban."""
        site, exit, status = self._site, use.exit.name, outcome.status or 0
        if site.statuses.add(exit, status):
            log.warning(
                "%s keeps getting status %d from %s, but other exits do not. If that is a ban, add %d to %s",
                *(exit, status, self.wanted.target, status, self._crawl.banned_status_option),
            )
        # An error page of the site does not show that it serves this exit.
        is_served = status < 500
        is_cleared = is_served and site.record.succeed(exit, self._section)
        if is_served and self._rate_refusals is not None:
            self._rate_refusals.succeed(monotonic())
        if is_served and (left := site.left) is not None:
            site.left = None
            self._blame(left, use)
        for failure in {failure.use.exit: failure for failure in self._failures}.values():
            if is_served or failure.streaks is None:
                self._blame(failure, use)
        return is_cleared

    def _blame(self, failure: FailedAttempt, working: Use) -> None:
        """The page has come after this failure."""
        use, outcome, record = failure.use, failure.evidence.outcome, self._site.record
        reason = f"the page came through {working.exit.name}"
        if failure.streaks is not None:
            refusals = 2 if failure.control in REFUSALS else 1
            is_proven = record.witness(failure.streaks, failure.at, refusals, monotonic())
            if use.exit.name != working.exit.name and (is_proven or self._was_left_for_ban(failure)):
                self._ban(use, outcome, f"it was refused again and again, and {reason}")
        elif use.exit.name == working.exit.name:
            return
        elif outcome.result == Result.ERROR:
            self._log(Verdict.BROKEN_PROXY, use, outcome, reason)
            use.history.strikes += 1
            if use.history.strikes == MAX_ERRORS:
                self._report(use, outcome)
        elif not failure.evidence.is_robots_txt:
            # The exit of this rate limit cannot pause.
            self._ban(use, outcome, reason)

    def _was_left_for_ban(self, failure: FailedAttempt) -> bool:
        record = self._site.record
        if not failure.was_left or failure.streaks is None or monotonic() > failure.at + LEFT_SECONDS:
            return False
        if any(other.evidence.site_refuses_all for other in [failure, *self._failures]):
            return False
        if failure.control in REFUSALS:
            return failure.streaks[0].refusals >= record.refusals_needed
        return record.refusals_needed == MIN_REFUSALS and record.may_report_without_proof(failure.use.exit.name)

    # --- A refusal for rate, through an exit that can pause ------------------------------------

    def _pause(self, use: Use, evidence: Evidence) -> bool:
        """Returns whether to try again."""
        outcome, now = evidence.outcome, monotonic()
        self._rate_refusals = self._rate_refusals or RateRefusals(
            self._site.record, is_account=self.wanted.session is not None, is_robots_txt=self._is_robots_txt
        )
        step = self._rate_refusals.add(use.exit.name, use.started, now, outcome.retry_after)
        self._crawl.leases.pause_soon(use, outcome.status, outcome.retry_after, counts=step.counts)
        self._waits_until, self._failed_at, self.is_urgent = now + step.delay, now, step.is_urgent
        self._avoided_exit = use.exit.name if step.needs_other_exit else None
        tries_again = step.tries_again and not evidence.is_last_attempt
        if not step.tries_again:
            self._log(Verdict.BAD_PAGE, use, outcome, "it was refused after every pause", gives_up=True)
        elif step.counts:
            self._log(Verdict.PAUSED_EXIT, use, outcome, "the site asks for fewer requests", gives_up=not tries_again)
        else:
            reason = "the cause may be the page or the rate"
            self._log(Verdict.UNDECIDED, use, outcome, reason, gives_up=not tries_again)
        return tries_again

    # --- Other refusals, and errors ------------------------------------------------------------

    def _fail(self, failure: FailedAttempt) -> tuple[Verdict, bool]:
        """Returns the verdict, and whether to try again."""
        use, outcome = failure.use, failure.evidence.outcome
        blackout = Blackout.NONE
        if outcome.result in REFUSALS and not outcome.is_rate_limit and not self._is_robots_txt:
            blackout = self._record_refusal(failure)
        if failure.control in REFUSALS and self._control is not None:
            self._crawl.distrust(self._host, self._control)
        verdict, reason = classify(failure.evidence, failure.control)
        if verdict == Verdict.UNDECIDED and (presumption := self._presume_ban(failure, blackout)):
            verdict, reason = Verdict.BANNED_EXIT, presumption
        is_hopeless = verdict == Verdict.BAD_PAGE or blackout == Blackout.LASTING
        tries_again = not is_hopeless and not failure.evidence.is_last_attempt
        if verdict == Verdict.BANNED_EXIT:
            self._ban(use, outcome, reason, gives_up=not tries_again)
            self._failures = [other for other in self._failures if other.use.exit.name != use.exit.name]
        else:
            self._log(verdict, use, outcome, reason, gives_up=not tries_again)
        if verdict == Verdict.UNDECIDED:
            self._keep_undecided(failure, blackout)
        self.retries += tries_again and blackout not in (Blackout.RECENT, Blackout.OF_BANS)
        # A site that is down needs time.
        self.is_urgent = bool(self._failures) and (outcome.result != Result.ERROR or self.retries == 1)
        return verdict, tries_again

    def _record_refusal(self, failure: FailedAttempt) -> Blackout:
        site, exit, now = self._site, failure.use.exit.name, failure.at
        record, with_control = site.record, failure.control in REFUSALS
        failure.streaks = record.refuse(exit, self._section, now, with_control=with_control)
        if failure.control == Result.OK:
            record.succeed(exit, self._section)
        if with_control:
            record.suspect(exit, now, has_worked=failure.use.history.has_worked)
        blackout = record.blackout(now)
        failure.evidence = replace(failure.evidence, site_refuses_all=blackout != Blackout.NONE)
        if blackout != Blackout.NONE:
            site.left = None
            if retry_after := failure.evidence.outcome.retry_after:
                record.slow_down(min(retry_after, MAX_PAGE_PAUSE))
            if record.blackout_seconds(now) > WARN_AFTER:
                site.warn(
                    "%s refuses every exit with status %s, also for pages that worked before. The cause is probably "
                    "not the address, but an outage, a cookie or a login. The crawl slows down until a page works",
                    *(self.wanted.target, failure.evidence.outcome.status),
                )
        return blackout

    def _presume_ban(self, failure: FailedAttempt, blackout: Blackout) -> str | None:
        """Returns the reason if the exit is reported although no other exit can confirm the ban."""
        evidence, exit, record = failure.evidence, failure.use.exit.name, self._site.record
        if evidence.outcome.is_rate_limit and not self._is_robots_txt:
            is_first = failure.control is None and evidence.attempt == 1
            return "the site asks for fewer requests" if is_first and record.may_report_without_proof(exit) else None
        if blackout == Blackout.OF_BANS and exit in record.suspects:
            return "the site has banned one exit after the other"
        is_only_exit = evidence.is_same_exit and self.wanted.session is None and blackout == Blackout.NONE
        if is_only_exit and self._refuses_exit(failure):
            reason = "a page that worked before is refused, too, and no other exit is free"
            return reason if record.may_report_without_proof(exit) else None
        return None

    def _refuses_exit(self, failure: FailedAttempt) -> bool:
        """Whether the exit was refused so often in a row that it is no accident, also for a page that worked before."""
        record = self._site.record
        is_suspect = failure.use.exit.name in record.suspects
        return is_suspect and failure.streaks is not None and failure.streaks[0].refusals >= record.refusals_needed

    def _keep_undecided(self, failure: FailedAttempt, blackout: Blackout) -> None:
        evidence, outcome = failure.evidence, failure.evidence.outcome
        self._failures.append(failure)
        self._failed_at = failure.at
        if outcome.result == Result.RATE_LIMITED:
            asked = 0 if evidence.page_was_refused and outcome.is_rate_limit else outcome.retry_after or 0
            self._not_before = max(self._not_before, failure.at + (asked if 0 < asked <= MAX_PAGE_PAUSE else 1))
        if self._must_leave(failure, blackout):
            # This starts no cooldown.
            self._report(failure.use, Outcome(Result.OK))
            failure.was_left = True
            if evidence.is_last_attempt and failure.control in REFUSALS and self.wanted.session is None:
                self._site.left = failure

    def _must_leave(self, failure: FailedAttempt, blackout: Blackout) -> bool:
        """Whether no second lease will test this exit, so that only its replacement can show more."""
        evidence = failure.evidence
        if evidence.outcome.result not in REFUSALS or self._is_robots_txt:
            return False
        has_one_lease = self.wanted.session is not None or evidence.is_last_attempt
        if self._crawl.most_similar(self._host, self.url) is None:
            return has_one_lease and not evidence.page_was_refused
        if blackout == Blackout.NONE:
            return (has_one_lease or evidence.is_same_exit) and self._refuses_exit(failure)
        may_be_outage = blackout == Blackout.RECENT and failure.use.history.has_worked
        is_worth_it = has_one_lease and not may_be_outage and self._site.record.wants_fresh_exit
        return is_worth_it and self._refuses_exit(failure)

    # --- Reports and messages ------------------------------------------------------------------

    def _ban(self, use: Use, outcome: Outcome, reason: str, *, gives_up: bool = False) -> None:
        self._log(Verdict.BANNED_EXIT, use, outcome, reason, gives_up=gives_up)
        self._site.record.close_case(use.exit.name)
        self._report(use, outcome)

    def _report(self, use: Use, outcome: Outcome) -> None:
        report = {"result": outcome.result, "httpStatus": outcome.status, "retryAfterSeconds": outcome.retry_after}
        given = {key: value for key, value in report.items() if value is not None}
        self._crawl.leases.replace_soon(use, given)

    def _log(self, verdict: Verdict, use: Use, outcome: Outcome, reason: str, *, gives_up: bool = False) -> None:
        self._crawl.on_verdict(verdict)
        is_routine = verdict in (Verdict.UNDECIDED, Verdict.PAUSED_EXIT)
        level = logging.WARNING if gives_up else logging.DEBUG if is_routine else logging.INFO
        response, ending = outcome.status or "no response", "; giving up" if gives_up else ""
        log.log(level, "%s: %s from %s through %s: %s%s", verdict, response, self.url, use.exit.name, reason, ending)


def _clears_exit(failure: FailedAttempt) -> bool:
    return failure.control == Result.OK and failure.streaks is not None and failure.evidence.page_was_refused


def _update_history(use: Use, evidence: Evidence, control: Outcome | None) -> None:
    history, last = use.history, (control or evidence.outcome).result
    history.has_failed, history.was_refused = last != Result.OK, last in REFUSALS and not evidence.pauses_exit
    if last == Result.OK:
        history.has_worked, history.strikes = True, 0
    if evidence.outcome.result != Result.OK and use.exit.exit_ip is None and use.leases.wanted.session is None:
        # A rotating gateway changes the exit only with the connection.
        history.generation += 1
