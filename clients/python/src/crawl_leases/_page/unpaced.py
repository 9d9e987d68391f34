"""The verdicts for a crawl whose exits cannot pause, because pacing is off or the server is older than 0.3.0.

The server cannot find a ban by waiting then, so the client has to prove it with several pages. The caller holds the
lock of the crawl. This is the released behaviour of `pace=False`, and it gets no further work.
"""

from dataclasses import replace
from time import monotonic
from typing import Generic

from .._lease.holding import MAX_ERRORS
from .._pool.site import Use
from .._responses.outcome import REFUSALS, Evidence, Outcome, Result, Verdict
from .._rule.site_record import MIN_REFUSALS, Blackout
from .crawl import FailedAttempt, R
from .page_state import PageState

#: A success shows a ban of an exit that was left at most so many seconds ago. Later, an outage may have ended.
LEFT_SECONDS = 5.0
#: A page waits for a `Retry-After` of up to so many seconds.
MAX_PAGE_PAUSE = 60


def needs_control(evidence: Evidence) -> bool:
    """A single 403 needs none: the retry usually decides."""
    if evidence.outcome.result not in REFUSALS or evidence.is_robots_txt:
        return False
    if evidence.outcome.is_rate_limit:
        return not evidence.page_was_refused or evidence.exit_was_refused or evidence.is_last_attempt
    if evidence.site_refuses_all:
        return not evidence.exit_is_suspect
    is_repeated = evidence.exit_was_refused or evidence.page_was_refused
    return (is_repeated or evidence.is_last_attempt) and not evidence.control_has_worked


def classify(evidence: Evidence, control: Result | None) -> tuple[Verdict, str]:
    """Returns the verdict that one page allows, and its reason. `control` is None if no control request was sent."""
    result = evidence.outcome.result
    if result == Result.OK:
        return Verdict.OK, ""
    if result in REFUSALS and evidence.is_robots_txt:
        verdict = Verdict.BAD_PAGE if evidence.page_was_refused else Verdict.UNDECIDED
        return verdict, "robots.txt is never reported"
    if evidence.outcome.is_rate_limit and control in REFUSALS:
        return Verdict.BANNED_EXIT, "a page that worked before is refused, too"
    if result in REFUSALS and evidence.site_refuses_all:
        return Verdict.UNDECIDED, "the site refuses every exit"
    if control in REFUSALS:
        return Verdict.UNDECIDED, "a page that worked before is refused, too"
    is_forbidden = _is_forbidden_again(evidence) and evidence.page_is_refused_often
    if is_forbidden and (control == Result.OK or evidence.control_has_worked):
        return Verdict.BAD_PAGE, "it was refused again and again, and another page works"
    has_tried_all = is_forbidden and evidence.is_same_exit and control is None
    if has_tried_all or (evidence.is_last_attempt and evidence.attempt > 1):
        return Verdict.BAD_PAGE, "it failed through every exit that was tried"
    return Verdict.UNDECIDED, "the cause may be the page or the exit"


def _is_forbidden_again(evidence: Evidence) -> bool:
    """Rate limits, captchas and the exits of a gateway come and go, so a few of their refusals prove nothing."""
    is_forbidden = evidence.outcome.result == Result.BANNED and not evidence.outcome.looks_like_success
    return is_forbidden and evidence.page_was_refused and evidence.has_fixed_address


class UnpacedRule(Generic[R]):
    """Judges the failed attempts of one page."""

    def __init__(self, page: PageState[R]) -> None:
        self._page = page

    def add_evidence(self, use: Use, evidence: Evidence) -> Evidence:
        page, record, exit = self._page, self._page.site.record, use.exit.name
        refusals = [failure for failure in page.failures if failure.evidence.outcome.result in REFUSALS]
        unexplained = sum(not (it.control in REFUSALS or it.evidence.site_refuses_all) for it in refusals)
        return replace(
            evidence,
            attempt=page.retries + 1,
            is_robots_txt=page.is_robots_txt,
            page_was_refused=bool(refusals),
            is_same_exit=any(failure.use.exit.name == exit for failure in refusals),
            page_is_refused_often=unexplained + 1 >= record.refusals_needed,
            control_has_worked=any(failure.control == Result.OK for failure in refusals),
            site_refuses_all=record.blackout(monotonic()) != Blackout.NONE,
            exit_is_suspect=exit in record.suspects,
            exit_was_refused=use.history.was_refused,
            has_fixed_address=use.exit.exit_ip is not None,
        )

    def succeed(self, use: Use, outcome: Outcome) -> bool:
        """Returns whether this clears an exit that was suspected of a ban."""
        page, site = self._page, self._page.site
        is_cleared = outcome.is_served and site.record.succeed(use.exit.name, page.section)
        if outcome.is_served and (left := site.left) is not None:
            site.left = None
            self._blame(left, use)
        for failure in {failure.use.exit: failure for failure in page.failures}.values():
            if outcome.is_served or failure.streaks is None:
                self._blame(failure, use)
        return is_cleared

    def _blame(self, failure: FailedAttempt, working: Use) -> None:
        """The page has come after this failure."""
        use, outcome, record = failure.use, failure.evidence.outcome, self._page.site.record
        reason = f"the page came through {working.exit.label}"
        if failure.streaks is not None:
            refusals = 2 if failure.control in REFUSALS else 1
            is_proven = record.witness(failure.streaks, failure.at, refusals, monotonic())
            if use.exit.name != working.exit.name and (is_proven or self._was_left_for_ban(failure)):
                self._ban(use, outcome, f"it was refused again and again, and {reason}")
        elif use.exit.name == working.exit.name:
            return
        elif outcome.result == Result.ERROR:
            self._page.log(Verdict.BROKEN_PROXY, use, outcome, reason)
            use.history.strikes += 1
            if use.history.strikes == MAX_ERRORS:
                self._replace_exit(use, outcome)
        elif not failure.evidence.is_robots_txt:
            # The exit of this rate limit cannot pause.
            self._ban(use, outcome, reason)

    def _was_left_for_ban(self, failure: FailedAttempt) -> bool:
        record = self._page.site.record
        if not failure.was_left or failure.streaks is None or monotonic() > failure.at + LEFT_SECONDS:
            return False
        if any(other.evidence.site_refuses_all for other in [failure, *self._page.failures]):
            return False
        if failure.control in REFUSALS:
            return failure.streaks[0].refusals >= record.refusals_needed
        return record.refusals_needed == MIN_REFUSALS and record.may_report_without_proof(failure.use.exit.name)

    def fail(self, failure: FailedAttempt) -> tuple[Verdict, bool]:
        """Returns the verdict, and whether to try again."""
        use, outcome = failure.use, failure.evidence.outcome
        blackout = Blackout.NONE
        if outcome.result in REFUSALS and not outcome.is_rate_limit and not self._page.is_robots_txt:
            blackout = self._record_refusal(failure)
        if failure.control in REFUSALS and self._page.control is not None:
            self._page.crawl.distrust(self._page.key, self._page.control)
        verdict, reason = classify(failure.evidence, failure.control)
        if verdict == Verdict.UNDECIDED and (presumption := self._presume_ban(failure, blackout)):
            verdict, reason = Verdict.BANNED_EXIT, presumption
        is_hopeless = verdict == Verdict.BAD_PAGE or blackout == Blackout.LASTING
        tries_again = not is_hopeless and not failure.evidence.is_last_attempt
        if verdict == Verdict.BANNED_EXIT:
            self._ban(use, outcome, reason, gives_up=not tries_again)
            self._page.failures = [other for other in self._page.failures if other.use.exit.name != use.exit.name]
        else:
            self._page.log(verdict, use, outcome, reason, gives_up=not tries_again)
        if verdict == Verdict.UNDECIDED:
            self._keep_undecided(failure, blackout)
        is_free = blackout in (Blackout.RECENT, Blackout.OF_BANS)
        self._page.retries += tries_again and not is_free
        # A site that is down needs time.
        self._page.is_urgent = bool(self._page.failures) and (outcome.result != Result.ERROR or self._page.retries == 1)
        return verdict, tries_again

    def _record_refusal(self, failure: FailedAttempt) -> Blackout:
        site, exit, now = self._page.site, failure.use.exit.name, failure.at
        record, with_control = site.record, failure.control in REFUSALS
        failure.streaks = record.refuse(exit, self._page.section, now, with_control=with_control)
        if failure.control == Result.OK:
            record.succeed(exit, self._page.section)
        if with_control:
            record.suspect(exit, now, has_worked=failure.use.history.has_worked)
        blackout = record.blackout(now)
        failure.evidence = replace(failure.evidence, site_refuses_all=blackout != Blackout.NONE)
        if blackout != Blackout.NONE:
            site.left = None
            if retry_after := failure.evidence.outcome.retry_after:
                record.slow_down(min(retry_after, MAX_PAGE_PAUSE))
        return blackout

    def _presume_ban(self, failure: FailedAttempt, blackout: Blackout) -> str | None:
        """Returns the reason if the exit is reported although no other exit can confirm the ban."""
        evidence, exit, record = failure.evidence, failure.use.exit.name, self._page.site.record
        if evidence.outcome.is_rate_limit and not self._page.is_robots_txt:
            is_first = failure.control is None and evidence.attempt == 1
            return "the site asks for fewer requests" if is_first and record.may_report_without_proof(exit) else None
        if blackout == Blackout.OF_BANS and exit in record.suspects:
            return "the site has banned one exit after the other"
        is_only_exit = evidence.is_same_exit and self._page.wanted.session is None and blackout == Blackout.NONE
        if is_only_exit and self._refuses_exit(failure):
            reason = "a page that worked before is refused, too, and no other exit is free"
            return reason if record.may_report_without_proof(exit) else None
        return None

    def _refuses_exit(self, failure: FailedAttempt) -> bool:
        """Whether the exit was refused so often in a row that it is no accident, also for a page that worked before."""
        record = self._page.site.record
        is_suspect = failure.use.exit.name in record.suspects
        return is_suspect and failure.streaks is not None and failure.streaks[0].refusals >= record.refusals_needed

    def _keep_undecided(self, failure: FailedAttempt, blackout: Blackout) -> None:
        evidence, outcome = failure.evidence, failure.evidence.outcome
        self._page.failures.append(failure)
        self._page.failed_at = failure.at
        if outcome.result == Result.RATE_LIMITED:
            asked = 0 if evidence.page_was_refused and outcome.is_rate_limit else outcome.retry_after or 0
            self._page.not_before = max(
                self._page.not_before, failure.at + (asked if 0 < asked <= MAX_PAGE_PAUSE else 1)
            )
        if self._must_leave(failure, blackout):
            # This starts no cooldown.
            self._replace_exit(failure.use, Outcome(Result.OK))
            failure.was_left = True
            if evidence.is_last_attempt and failure.control in REFUSALS and self._page.wanted.session is None:
                self._page.site.left = failure

    def _must_leave(self, failure: FailedAttempt, blackout: Blackout) -> bool:
        """Whether no second lease will test this exit, so that only its replacement can show more."""
        evidence = failure.evidence
        if evidence.outcome.result not in REFUSALS or self._page.is_robots_txt:
            return False
        has_one_lease = self._page.wanted.session is not None or evidence.is_last_attempt
        if not self._page.has_good_page:
            return has_one_lease and not evidence.page_was_refused
        if blackout == Blackout.NONE:
            return (has_one_lease or evidence.is_same_exit) and self._refuses_exit(failure)
        may_be_outage = blackout == Blackout.RECENT and failure.use.history.has_worked
        is_worth_it = has_one_lease and not may_be_outage and self._page.site.record.wants_fresh_exit
        return is_worth_it and self._refuses_exit(failure)

    def _ban(self, use: Use, outcome: Outcome, reason: str, *, gives_up: bool = False) -> None:
        self._page.log(Verdict.BANNED_EXIT, use, outcome, reason, gives_up=gives_up)
        self._page.site.record.close_case(use.exit.name)
        self._replace_exit(use, outcome)

    def _replace_exit(self, use: Use, outcome: Outcome) -> None:
        report = {"result": outcome.result, "httpStatus": outcome.status, "retryAfterSeconds": outcome.retry_after}
        self._page.crawl.leases.replace_soon(use, {key: value for key, value in report.items() if value is not None})
