"""The attempts to fetch one page: takes a lease for each, and hands its result to the rule for refusals.

All adapters use it, in the threads of the crawler.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from time import monotonic

from .. import _background
from .._leases.holding import COUNTED_AS
from .._leases.lease_set import HANDOVER_SECONDS, Tried, Use
from .._leases.login import LoginSign
from .._leases.wanted import Wanted
from .attempts import Attempts
from .crawl import IDEMPOTENT, SAFE_METHODS, Crawl, FailedAttempt, GoodPage, R
from .detour import Detour
from .outcome import REFUSALS, Evidence, Outcome, Result, Verdict, is_ban_by_redirect
from .refusals import RefusalRule
from .site_record import Blackout
from .unpaced import UnpacedRule, needs_control

log = logging.getLogger("crawl_leases")

#: A page that waits before it asks for a lease checks after so many seconds whether it still has to.
POLL_SECONDS = 0.1


class Page(Attempts[R]):
    """The attempts to fetch one URL. Each is `take`, then `observe` and `decide`, or `abandon`."""

    def __init__(self, crawl: Crawl[R], wanted: Wanted, url: str, retries: int = 0, *, by_host: bool = False) -> None:
        """`by_host` says that the leases serve all hosts of a domain, each of which has its own pace."""
        super().__init__(crawl, wanted, url, retries)
        self._paced_host = self.hostname if by_host else None
        self._refusals, self._unpaced = RefusalRule(self), UnpacedRule(self)
        self.detour = Detour(self)
        #: An exit that the next attempt avoids without blaming it.
        self._avoided_exit: str | None = None
        self._was_retried = retries > 0

    @property
    def is_held_back(self) -> bool:
        """Whether `take` waits because the site has asked for that, or refuses every exit."""
        return monotonic() < self.waits_until or self.site.record.is_slowed_down

    def move(self, wanted: Wanted) -> None:
        """Its next attempts need another kind of lease."""
        self.wanted = wanted
        with self.crawl.lock:
            self.site = self.crawl.site(wanted, self.hostname)

    # --- Before an attempt ---------------------------------------------------------------------

    def take(self, gives_up: Callable[[], bool]) -> "Future[Use | None]":
        """Waits for a lease, if possible with an exit that was not tried. The future may be cancelled at any time."""
        if not self.detour.pools and not self._delay():
            return self.crawl.leases.take_soon(self.wanted, self._tried(), gives_up, self._paced_host)
        taken: Future[Use | None] = _background.Future()
        has_given_up = False

        def deliver(taking: "Future[Use | None]") -> None:
            if self.detour.pools and (taking.exception() or not (taking.result() or has_given_up)):
                self.detour.end_wait(taking.exception())
                _background.call(poll)
            elif not taken.set_running_or_notify_cancel():
                self._abandon_result(taking)
            elif error := taking.exception():
                taken.set_exception(error)
            else:
                taken.set_result(taking.result())

        def is_over() -> bool:
            nonlocal has_given_up
            has_given_up = taken.cancelled() or gives_up()
            return has_given_up

        def ends_wait() -> bool:
            return is_over() or self.detour.has_waited_enough()

        def poll() -> None:
            if is_over():
                if taken.set_running_or_notify_cancel():
                    taken.set_result(None)
            elif delay := self._delay():
                asyncio.get_running_loop().call_later(min(delay, POLL_SECONDS), poll)
            else:
                taking = self.crawl.leases.take_soon(self.detour.wanted, self._tried(), ends_wait, self._paced_host)
                taking.add_done_callback(deliver)

        _background.call(poll)
        return taken

    def cancel(self, taken: "Future[Use | None]") -> None:
        """The caller of `take` was interrupted, perhaps just when its lease came."""
        if not taken.cancel():
            taken.add_done_callback(self._abandon_result)

    def abandon(self, use: Use, *, was_sent: bool = False) -> None:
        """The attempt says nothing about the exit."""
        if was_sent:
            self.crawl.leases.count_soon(use, errors=1)
        self.crawl.leases.put_back_soon(use)

    def reopen(self, exit: str | None) -> None:
        """The redirect that this exit got has led to a refusal. The retry avoids the exit, but does not blame it."""
        log.info("retrying %s, because it was redirected to a page that is refused", self.url)
        self.failures, self._avoided_exit, self.failed_at = [], exit, monotonic()
        self._was_retried, self.may_stay, self.detour = True, False, Detour(self)
        self.retries += 1

    def _delay(self) -> float:
        now = monotonic()
        if now < self.waits_until:
            return self.waits_until - now
        with self.crawl.lock:
            return 0 if self.detour.pools else self.site.record.take_turn(now)

    def _tried(self) -> Tried | None:
        if self.detour.pools:
            return self.detour.tried
        record = self.site.record
        if not (self.failures or self._avoided_exit or record.suspects):
            return None
        with self.crawl.lock:
            latest = {failure.use.exit.name: failure for failure in self.failures}
            # An exit whose control request has just worked is as good as a new one, and needs no further lease.
            exits = {name for name, failure in latest.items() if not _clears_exit(failure)}
            if record.blackout(monotonic()) != Blackout.NONE and record.wants_fresh_exit:
                exits |= record.suspects.keys()
        if self._avoided_exit:
            exits.add(self._avoided_exit)
        with_error = {
            failure.use.exit.name
            for failure in self.failures
            if failure.evidence.outcome.result == Result.ERROR and not failure.evidence.outcome.is_from_site
        }
        return Tried(exits, with_error, self.failed_at, self.not_before, self.may_stay) if exits else None

    def _abandon_result(self, taken: "Future[Use | None]") -> None:
        if taken.exception() is None and (use := taken.result()):
            self.abandon(use)

    # --- After an attempt ----------------------------------------------------------------------

    def remember(self, method: str, outcome: Outcome, request: Callable[[], R]) -> None:
        """If the request has worked and is safe to repeat, `request` may later be called to make control requests."""
        is_good = outcome.result == Result.OK and outcome.status == 200 and not self.detour.pools
        # A page that was refused to the user who has logged in shows only the login form through another exit.
        is_good &= not any(failure.use.has_login for failure in self.failures)
        if is_good and method in SAFE_METHODS and not self.is_robots_txt:
            with self.crawl.lock:
                self.crawl.remember(self.key, GoodPage(self.url, request))

    def observe(
        self, use: Use, method: str, outcome: Outcome, *, may_retry: bool, may_repeat: bool = False
    ) -> tuple[Evidence, R | None]:
        """Also returns the control request to send through the same lease, if one is needed and possible.

        `may_repeat` says that the request could be sent again if it had a retry left.
        """
        self.may_repeat = may_repeat
        use.leases.login.has_posted |= method == "POST"
        with self.crawl.lock:
            if outcome.result == Result.OK and outcome.redirect is None:
                evidence = Evidence(outcome, is_last_attempt=not may_retry)
            else:
                evidence = self._evidence(use, method, outcome, may_retry=may_retry)
            self.crawl.remember_result(self.host_and_path, outcome.result, can_pause=use.keeps_pace)
            if self.detour.pools:
                is_needed = False
            elif outcome.result == Result.OK:
                is_needed = evidence.redirects_to_refusal and not self.is_robots_txt
            elif _pauses(use, outcome):
                is_needed = self._refusals.needs_control(use, evidence)
            else:
                is_needed = needs_control(evidence)
            self.control = self.crawl.most_similar(self.key, self.url) if is_needed else None
        return evidence, self.control.request() if self.control else None

    def decide(self, use: Use, evidence: Evidence, control: Outcome | None, sign: LoginSign) -> bool:
        """Reports what is proven, and gives the lease back. Returns whether to try again."""
        if self.detour.pools:
            return self._decide_on_detour(use, evidence)
        with self.crawl.lock:
            if is_ban_by_redirect(evidence, control):
                self.site.warn(
                    "the site refuses with a redirect to %s. Requests that have followed it may be lost. "
                    'To lose none, let a rule return "Banned" for this Location',
                    evidence.outcome.redirect,
                )
                control = replace(evidence.outcome, result=Result.BANNED)
                evidence = replace(evidence, outcome=control)
            _update_login(use, control or evidence.outcome, sign)
            requests = [outcome.counted_as for outcome in (evidence.outcome, control) if outcome]
            # These come first, so that they go with the reports that they cause.
            if refusals := requests.count("refusals"):
                self.crawl.leases.count_soon(use, refusals=refusals)
            counted: str | None = None
            is_cleared = tries_again = False
            if evidence.outcome.result == Result.OK:
                counted, is_cleared = "OK", self._succeed(use, evidence.outcome)
            else:
                counted, tries_again = self._fail(use, evidence, control)
            _update_history(use, evidence, control)
            self.site.attempts.append(evidence.outcome.result in REFUSALS)
            for failure in self.failures:
                failure.use.history.keep_until = monotonic() + HANDOVER_SECONDS if tries_again else 0
            # A suspected exit keeps its lease, so that the next pages can test it.
            ends_retries = (is_cleared or self._was_retried) and not tries_again and not self.site.record.has_open_case
        for result, name in COUNTED_AS.items():
            if others := requests.count(name) - (result == counted):
                self.crawl.leases.count_soon(use, **{name: others})
        self.crawl.leases.put_back_soon(use, counted, ends_retries=ends_retries)
        self._was_retried |= tries_again
        return tries_again

    def _decide_on_detour(self, use: Use, evidence: Evidence) -> bool:
        outcome, tries_again = evidence.outcome, False
        counted = outcome.result if outcome.result == Result.OK or outcome.is_proxy_failure else None
        if counted is None:
            self.crawl.leases.count_soon(use, **{outcome.counted_as: 1})
        with self.crawl.lock:
            if outcome.result != Result.OK:
                tries_again = self.detour.fail(use, outcome, may_repeat=self.may_repeat)
            elif outcome.is_served:
                self.detour.succeed()
            _update_history(use, evidence, None)
        self.crawl.leases.put_back_soon(use, counted, ends_retries=not tries_again)
        return tries_again

    def _fail(self, use: Use, evidence: Evidence, control: Outcome | None) -> tuple[str | None, bool]:
        """Returns what the attempt counts as for its proxy, and whether to try again."""
        outcome = evidence.outcome
        failure = FailedAttempt(use, evidence, control.result if control else None, monotonic())
        if failure.control == Result.OK:
            self.detour.note_success(use)
        self.has_fallback = self.detour.note_failure(failure) and self.may_repeat
        if not _pauses(use, outcome):
            verdict, tries_again = self._unpaced.fail(failure)
        else:
            verdict, tries_again = self._refusals.fail(failure, control)
        self._choose_next_exit(use, evidence, verdict)
        if self.has_fallback:
            self.detour.start_if_due(failure, is_last=not tries_again)
            tries_again = True
        if failure.control == Result.OK and _pauses(use, outcome):
            self._note_success(use)
            return "OK", tries_again
        # Without a retry, nothing will show whose error page it was.
        may_be_proxy = outcome.result == Result.ERROR and not outcome.is_from_site
        is_unexplained = may_be_proxy and verdict == Verdict.UNDECIDED and not tries_again
        return "Error" if outcome.is_proxy_failure or is_unexplained else None, tries_again

    def _choose_next_exit(self, use: Use, evidence: Evidence, verdict: Verdict) -> None:
        """Another exit would get the login form. So a crawl that has logged in stays, unless it may be banned."""
        outcome = evidence.outcome
        is_overload = outcome.is_overload and (use.keeps_pace or outcome.is_from_site)
        # The retries of a paused exit are free. Any other error is retried here only once.
        may_recover = outcome.result == Result.ERROR and (verdict == Verdict.PAUSED_EXIT or not self._was_retried)
        self.may_stay = self.wanted.pace and use.has_login and (is_overload or may_recover)
        if self.may_stay and not (self._was_retried or outcome.is_from_site or evidence.may_have_effect):
            # The proxy may be broken, so the other exits still get all retries.
            self.retries = 0

    def _evidence(self, use: Use, method: str, outcome: Outcome, *, may_retry: bool) -> Evidence:
        record, exit, is_safe = self.site.record, use.exit.name, method in SAFE_METHODS
        refusals = [failure for failure in self.failures if _is_refusal(failure)]
        unexplained = sum(
            not (failure.control in REFUSALS or failure.evidence.site_refuses_all) for failure in refusals
        )
        # A pause needs no retry, so other failures cannot have used them up.
        may_wait = use.keeps_pace and outcome.result == Result.RATE_LIMITED and self.retries > 0 and is_safe
        return Evidence(
            outcome,
            attempt=self.retries + 1,
            is_last_attempt=not (may_retry or may_wait),
            is_robots_txt=self.is_robots_txt,
            page_was_refused=bool(refusals),
            is_same_exit=any(failure.use.exit.name == exit for failure in refusals),
            page_is_refused_often=unexplained + 1 >= record.refusals_needed,
            control_has_worked=any(failure.control == Result.OK for failure in refusals),
            site_refuses_all=record.blackout(monotonic()) != Blackout.NONE,
            exit_is_suspect=exit in record.suspects,
            exit_was_refused=use.history.was_refused,
            has_fixed_address=use.exit.exit_ip is not None,
            may_have_effect=outcome.result == Result.ERROR and method not in IDEMPOTENT,
            redirects_to_refusal=is_safe and self.crawl.redirects_to_refusal(outcome),
        )

    # --- A response that is no refusal ---------------------------------------------------------

    def _succeed(self, use: Use, outcome: Outcome) -> bool:
        """Returns whether this clears an exit that was suspected of a ban."""
        site, exit, status = self.site, use.exit.name, outcome.status or 0
        if site.statuses.add(exit, status):
            log.warning(
                "%s keeps getting status %d from %s, but other exits do not. If that is a ban, add %d to %s",
                *(exit, status, self.wanted.target, status, self.crawl.banned_status_option),
            )
        self._note_success(use)
        self._refusals.succeed()
        self._unpaced.succeed()
        if is_served := outcome.is_served:
            self.detour.note_success(use)
        is_cleared = is_served and site.record.succeed(exit, self.section)
        if is_served and (left := site.left) is not None:
            site.left = None
            self._unpaced.blame(left, use)
        for failure in {failure.use.exit: failure for failure in self.failures}.values():
            if not _pauses(failure.use, failure.evidence.outcome) and (is_served or failure.streaks is None):
                self._unpaced.blame(failure, use)
        return is_cleared

    def _note_success(self, use: Use) -> None:
        self.site.worked_from, self.site.refused_since = max(self.site.worked_from, use.started), math.inf


def _pauses(use: Use, outcome: Outcome) -> bool:
    """Whether this failure may pause the exit. A proxy that wants another password needs no pause."""
    return use.keeps_pace and outcome.status != 407


def _is_refusal(failure: FailedAttempt) -> bool:
    return failure.evidence.outcome.result in REFUSALS or _pauses(failure.use, failure.evidence.outcome)


def _clears_exit(failure: FailedAttempt) -> bool:
    is_judged = failure.streaks is not None or failure.use.keeps_pace
    return failure.control == Result.OK and is_judged and failure.evidence.page_was_refused


def _update_login(use: Use, last: Outcome, sign: LoginSign) -> None:
    if last.result == Result.OK:
        use.leases.login.succeed(use.member, use.exit, sign)
    elif use.has_login:
        use.leases.login.fail(use.started, is_overload=last.is_overload)


def _update_history(use: Use, evidence: Evidence, control: Outcome | None) -> None:
    history, last = use.history, (control or evidence.outcome).result
    history.has_failed, history.was_refused = last != Result.OK, last in REFUSALS
    if last == Result.OK:
        history.has_worked, history.strikes = True, 0
    if evidence.outcome.result != Result.OK and use.exit.exit_ip is None and use.leases.wanted.session is None:
        # A rotating gateway changes the exit only with the connection.
        history.generation += 1
