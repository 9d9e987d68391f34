"""The client's part of the rule for refusals: it only judges whether the page or the exit is at fault.

The exit is at fault if a control request is refused too, or if the page then comes through another exit. It pauses, and
the server finds out whether that is a rate limit, a ban or an outage. The caller holds the lock of the crawl.
"""

import math
from functools import partial
from time import monotonic
from typing import Generic

from .._leases.lease_set import Use
from .._leases.pace import Refusal
from .attempts import MAX_PAGE_PAUSE, Attempts
from .crawl import WARN_AFTER, FailedAttempt, R
from .outcome import Evidence, Outcome, Result, Verdict

#: While the exits are at fault, a page keeps its retries for so many seconds.
PATIENCE = 300.0
#: After a pause, a refused page counts against the exit. After every so many pauses, a control request checks that.
PAUSES_FOR_CONTROL = 5
#: A page is forbidden after so many refusals, unless the site has refused a good page within so many seconds.
FORBIDDEN_AFTER, FICKLE_SECONDS = 3, 60.0
#: A page that answers 429 is tried so often. Its waits double up to so many seconds, so that they outlast a minute.
RATE_LIMITED_TRIES, MAX_DELAY = 12, 10
#: All requests to a site wait for its robots.txt, so that gets fewer tries: after a 429, and otherwise.
ROBOTS_TXT_TRIES = {True: 4, False: 2}


class RefusalRule(Generic[R]):
    """Judges the failed attempts of one page through exits that can pause."""

    def __init__(self, page: Attempts[R]) -> None:
        self._page = page
        #: The refusals that may be the fault of the page, and those of them that the server does not know.
        self._strikes = 0
        self._unreported: list[FailedAttempt] = []
        self._first_failure: float | None = None

    def needs_control(self, use: Use, evidence: Evidence) -> bool:
        """A first refusal needs none, because the retry usually decides."""
        if self._page.is_robots_txt or use.is_pausing:
            return False
        if not self._page.failures:
            is_in_a_row = use.history.has_failed or evidence.is_last_attempt
            return is_in_a_row and not self._blames_exit_at_once(use, evidence.outcome)
        # An only exit may have used up its rate with the control request that it has just passed.
        is_only_exit = all(failure.use.exit == use.exit for failure in self._page.failures)
        is_decisive = self._is_last_strike(evidence) or (is_only_exit and self._seems_forbidden(evidence.outcome))
        return is_decisive or not evidence.control_has_worked

    def fail(self, failure: FailedAttempt, control: Outcome | None) -> tuple[Verdict, bool]:
        """Returns the verdict, and whether to try again."""
        page, use, outcome = self._page, failure.use, failure.evidence.outcome
        self._first_failure = self._first_failure or failure.at
        is_exit_refused = use.is_pausing if control is None else control.result != Result.OK
        if is_exit_refused:
            verdict, reason = Verdict.PAUSED_EXIT, "another page is refused, too"
            self._pause_exit(failure, control)
            # Its own patience may have passed in a queue, so the page then only uses up its retries.
            uses_retry = failure.evidence.may_have_effect or failure.at > self._first_failure + PATIENCE
            page.retries += uses_retry
            # An attempt that uses up no retry cannot be the last one.
            has_attempt = not failure.evidence.is_last_attempt or (page.may_repeat and not uses_retry)
            patience = PATIENCE if outcome.result == Result.RATE_LIMITED else min(PATIENCE, page.patience)
            is_patient = failure.at < page.site.refused_since + patience
            # A page that has stayed with a login is not given up before it has tried another exit.
            tries_again = (is_patient or use.has_login or page.may_stay) and has_attempt
            if use.has_login and not is_patient:
                use.leases.login.give_up()
        else:
            verdict, reason, tries_again = self._strike(failure)
        page.failures.append(failure)
        page.failed_at = failure.at
        # While all pages are refused, new ones must get through, in case those that wait are bad ones.
        page.is_urgent = page.waits_until <= failure.at and (len(page.failures) == 1 or not is_exit_refused)
        page.log(verdict, use, outcome, reason, gives_up=not tries_again)
        return verdict, tries_again

    def succeed(self) -> None:
        """The page has come, so it was not the cause of its refusals."""
        if self._first_failure is not None:
            self._page.site.refused_good_page_at = monotonic()
        while self._unreported:
            self._report(self._unreported.pop())

    def _strike(self, failure: FailedAttempt) -> tuple[Verdict, str, bool]:
        page, use, outcome = self._page, failure.use, failure.evidence.outcome
        evidence = failure.evidence
        has_tried_all = evidence.is_same_exit and not page.has_good_page
        is_cleared = failure.control == Result.OK or evidence.control_has_worked or has_tried_all
        is_bad = self._is_last_strike(evidence) or (is_cleared and self._seems_forbidden(outcome))
        self._strikes += 1
        page.retries += not (is_bad or outcome.result == Result.RATE_LIMITED or self._is_excused(failure))
        page.waits_until = failure.at + self._delay(outcome)
        if failure.control is None and self._blames_exit_at_once(use, outcome):
            self._report(failure)
            return Verdict.PAUSED_EXIT, "the site refuses this exit", not is_bad
        # Otherwise a broken proxy would create a ProxySite for each site of a broad crawl.
        may_be_broken = outcome.result == Result.ERROR and not (outcome.is_from_site or use.history.has_worked)
        if not (page.is_robots_txt or may_be_broken):
            self._unreported.append(failure)
        has_one_lease = page.wanted.session is not None or is_bad
        if outcome.result == Result.BANNED and has_one_lease and self._is_without_comparison():
            # This starts no cooldown.
            page.replace_exit(use, Outcome(Result.OK))
        if is_bad and self._strikes > 1:
            return Verdict.BAD_PAGE, "it was refused again and again", False
        return Verdict.UNDECIDED, "the cause may be the page or the exit", not is_bad

    def _is_excused(self, failure: FailedAttempt) -> bool:
        """Whether the rate seems too high, because the site has also refused a good page since the last attempt."""
        has_company = 0 < self._page.failed_at < self._page.site.refused_good_page_at
        may_be_limit = failure.use.member.rate < math.inf and failure.evidence.outcome.status is not None
        may_try_more = self._strikes < RATE_LIMITED_TRIES and not failure.evidence.may_have_effect
        return has_company and may_be_limit and may_try_more

    def _blames_exit_at_once(self, use: Use, outcome: Outcome) -> bool:
        """Whether the site names the rate as its reason, or has refused the exit before its last pause."""
        names_rate = outcome.is_rate_limit and (outcome.retry_after or 0) <= MAX_PAGE_PAUSE
        pauses = use.pauses_in_a_row
        # A few forbidden pages in a row must not cost a crawl its login.
        was_refused = pauses % PAUSES_FOR_CONTROL > 0 and not use.has_login
        return (was_refused if pauses else names_rate) and not self._page.failures

    def _is_without_comparison(self) -> bool:
        """Whether only another exit could show who is at fault."""
        return not (self._page.failures or self._page.has_good_page or self._page.is_robots_txt)

    def _is_last_strike(self, evidence: Evidence) -> bool:
        is_rate_limited = evidence.outcome.result == Result.RATE_LIMITED
        if self._page.is_robots_txt and evidence.outcome.result != Result.ERROR:
            return evidence.is_last_attempt or self._strikes + 1 >= ROBOTS_TXT_TRIES[is_rate_limited]
        return evidence.is_last_attempt or (is_rate_limited and self._strikes + 1 >= RATE_LIMITED_TRIES)

    def _seems_forbidden(self, outcome: Outcome) -> bool:
        """Rate limits, captchas and the errors of proxies come and go, so a few of them prove nothing."""
        is_lasting = outcome.is_from_site or (outcome.result == Result.BANNED and not outcome.looks_like_success)
        return is_lasting and self._strikes + 1 >= FORBIDDEN_AFTER and not self._site_is_fickle()

    def _site_is_fickle(self) -> bool:
        return monotonic() < self._page.site.refused_good_page_at + FICKLE_SECONDS

    def _delay(self, outcome: Outcome) -> float:
        if outcome.result == Result.RATE_LIMITED and self._strikes > 1:
            asked = min(outcome.retry_after or 0, MAX_PAGE_PAUSE)
            return max(min(2.0 ** (self._strikes - 2), MAX_DELAY), asked)
        # This leaves the server time to learn the rate before the retries run out.
        return float(self._strikes >= FORBIDDEN_AFTER and self._site_is_fickle())

    def _pause_exit(self, failure: FailedAttempt, control: Outcome | None) -> None:
        page, site = self._page, self._page.site
        self._report(failure)
        if control is not None and page.control is not None:
            page.crawl.distrust(page.key, page.control)
        is_in_a_row = failure.at < site.refused_good_page_at + PATIENCE
        site.refused_since = min(site.refused_since, failure.at) if is_in_a_row else failure.at
        site.refused_good_page_at = failure.at
        if failure.at > site.refused_since + WARN_AFTER and not failure.evidence.outcome.is_rate_limit:
            site.warn(
                "%s refuses every exit in use (%s), also for pages that worked before. Unless a learned rate or "
                "cooldowns follow, the cause is probably not the address, but an outage, a cookie or a login. The "
                "exits pause until a page works",
                *(page.hostname, failure.evidence.outcome.status or "no response"),
            )

    def _report(self, failure: FailedAttempt) -> None:
        page, outcome = self._page, failure.evidence.outcome
        refusal = Refusal(
            failure.use.started,
            failure.at,
            outcome.status,
            outcome.retry_after,
            is_unexplained=not outcome.is_rate_limit,
            worked_from=page.site.worked_from,
            on_cooldown=partial(page.crawl.on_verdict, Verdict.BANNED_EXIT),
            may_move=not failure.use.has_login,
        )
        page.crawl.leases.pause_soon(failure.use, refusal)
