"""The judge for a crawl whose exits cannot pause, because pacing is off or the server is older than 0.3.0.

The server cannot find a ban by waiting then, so the client has to prove it with several witnesses: pages that one exit
was refused and another one got. A `Case` is one attempt at a page, and the `Ruling` says what follows from it. A
control request repeats a page that has worked, through the same exit. A blackout is a time in which the site refuses
every exit.

This judge is kept for compatibility, and gets no new features.
"""

import logging
from dataclasses import dataclass, replace
from time import monotonic

from .._lease.holding import MAX_ERRORS
from .._pool import Ticket
from .._responses.outcome import REFUSALS, Outcome, Result, Verdict
from .._rule.fallbacks import PROMISING_FALLBACK_ATTEMPTS
from .._rule.site_record import MIN_REFUSALS, Blackout, RefusalStreak
from .._rule.unpaced import Evidence, classify, needs_control
from . import news
from .case import Case, FailedAttempt, Progress, Ruling
from .crawl import Crawl
from .host_memory import HostMemory
from .judge import FallbackOffer, Judge

#: The seconds after leaving an exit in which a success shows its ban. Later, an outage may have ended.
LEFT_SECONDS = 5.0
#: The longest `Retry-After` for which a page waits.
MAX_PAGE_PAUSE = 60
#: The seconds that it waits without a usable `Retry-After`, or if it is rate limited after an earlier refusal.
_DEFAULT_PAGE_PAUSE = 1


@dataclass(frozen=True, eq=False, kw_only=True)
class _Failure(FailedAttempt):
    evidence: Evidence
    #: The exit's streaks for the whole site and for the section. Only a refusal that may be a ban has these.
    streaks: tuple[RefusalStreak, RefusalStreak] | None = None
    #: Whether the lease has got another exit because of it, so that no later page can test this one.
    was_left: bool = False


class UnpacedJudge(Judge):
    waits_for_proxies = False
    distrusted = REFUSALS
    #: What was known before the control request of the last attempt.
    _evidence: Evidence

    def needs_control_connect(self, case: Case) -> bool:
        return False

    def observe(self, case: Case) -> bool:
        record = case.memory.record
        exit = case.ticket.exit
        retries = case.progress.retries
        refusals = [failure for failure in _earlier(case) if failure.outcome.result in REFUSALS]
        # Neither a ban of the exit nor a blackout explains these refusals, so they speak against the page.
        unexplained = sum(not (it.control in REFUSALS or it.evidence.site_refuses_all) for it in refusals)
        self._evidence = Evidence(
            case.outcome,
            attempt=retries + 1,
            is_last_attempt=not case.sent.may_repeat or retries >= case.crawl.retries,
            is_robots_txt=case.address.is_robots_txt,
            page_was_refused=bool(refusals),
            is_same_exit=any(failure.ticket.exit.name == exit.name for failure in refusals),
            page_is_refused_often=unexplained + 1 >= record.refusals_needed,
            control_has_worked=any(failure.control == Result.OK for failure in refusals),
            site_refuses_all=record.blackout(monotonic()) != Blackout.NONE,
            exit_is_suspect=exit.name in record.suspects,
            exit_was_refused=case.ticket.was_refused,
            has_fixed_address=exit.exit_ip is not None,
        )
        return needs_control(self._evidence)

    def shows_state_of_page(self, case: Case) -> bool:
        return case.outcome.result != Result.ERROR

    def read_control(self, case: Case, control: Outcome) -> Outcome:
        return control

    def counts_as_page(self, outcome: Outcome) -> bool:
        return outcome.is_served

    def blame(self, crawl: Crawl, memory: HostMemory, ticket: Ticket, refusal: Outcome) -> None:
        """Does nothing, because one page proves no ban."""

    def fallback_attempts(self, case: Case, *, is_pool_silent: bool) -> int:
        if case.outcome.result == Result.BANNED and is_pool_silent:
            return PROMISING_FALLBACK_ATTEMPTS
        return super().fallback_attempts(case, is_pool_silent=is_pool_silent)

    def succeed(self, case: Case) -> Ruling:
        record = case.memory.record
        is_served = case.outcome.is_served
        self._record_success(case)
        is_cleared = False
        if is_served:
            is_cleared = record.succeed(case.ticket.exit.name, case.address.section)
            refusal_of_left_exit = record.swap_left(None)
            if isinstance(refusal_of_left_exit, _Failure):
                _witness(case, refusal_of_left_exit)
        last_by_exit = {failure.ticket.exit: failure for failure in _earlier(case)}
        for failure in last_by_exit.values():
            if is_served or failure.streaks is None:
                _witness(case, failure)
        return Ruling(case.progress, tries_again=False, proxy_result="OK", clears_suspect=is_cleared)

    def fail(self, case: Case, control: Outcome | None, fallback: FallbackOffer | None) -> Ruling:
        outcome = case.outcome
        evidence = replace(self._evidence, outcome=outcome)
        failure = _Failure(case.ticket, outcome, control.result if control else None, monotonic(), evidence=evidence)
        blackout = Blackout.NONE
        may_be_ban = outcome.result in REFUSALS and not outcome.is_rate_limit and not evidence.is_robots_txt
        if may_be_ban:
            failure, blackout = _record_refusal(case, failure)
        verdict, reason = _find_verdict(case, failure, blackout)

        is_last = verdict == Verdict.BAD_PAGE or blackout == Blackout.LASTING or evidence.is_last_attempt
        falls_back = fallback is not None and _falls_back(case, failure, fallback, is_last=is_last)
        gives_up = is_last and not falls_back
        # A fallback pool may still get the page, so the log does not call it bad yet.
        logged_verdict = Verdict.UNDECIDED if falls_back and verdict == Verdict.BAD_PAGE else verdict
        _log(case, logged_verdict, reason, gives_up=gives_up)

        progress = _carry_out(case, verdict, failure, blackout)
        progress = _count_retry(progress, outcome, blackout, is_last=is_last)
        proxy_result = _proxy_result(outcome, verdict, gives_up=gives_up)
        return Ruling(progress, tries_again=not is_last, proxy_result=proxy_result, falls_back=falls_back)


def _earlier(case: Case) -> list[_Failure]:
    return [failure for failure in case.progress.failures if isinstance(failure, _Failure)]


# --- After a success ---------------------------------------------------------------------------


def _witness(success: Case, failure: _Failure) -> None:
    """A page has come after this failure. Reports the exit of the failure if that is now proof enough."""
    failed = success._replace(ticket=failure.ticket, outcome=failure.outcome)
    reason = f"the page came through {success.ticket.exit.label}"
    is_other_exit = failure.ticket.exit.name != success.ticket.exit.name
    if failure.streaks is not None:
        # The failure was a refusal that may be a ban. The record counts the witness even if the exit is the same.
        refusals = 2 if failure.control in REFUSALS else 1  # The page, and perhaps its control request.
        is_proven = success.memory.record.witness(failure.streaks, failure.at, refusals, monotonic())
        if is_other_exit and (is_proven or _was_left_for_ban(success, failure)):
            _log(failed, Verdict.BANNED_EXIT, f"it was refused again and again, and {reason}")
            _ban(failed)
        return
    if not is_other_exit:
        return
    if failure.outcome.result == Result.ERROR:
        _log(failed, Verdict.BROKEN_PROXY, reason)
        proven_errors = success.crawl.pool.feedback.prove_error(failure.ticket)
        if proven_errors == MAX_ERRORS:
            _replace_exit(failed, failure.outcome)
    elif not failure.evidence.is_robots_txt:
        # The failure was a rate limit. The exit cannot pause, so it is reported like a banned one.
        _log(failed, Verdict.BANNED_EXIT, reason)
        _ban(failed)


def _was_left_for_ban(success: Case, failure: _Failure) -> bool:
    """Whether an exit that its lease has just left counts as banned, although no further page can test it."""
    record = success.memory.record
    if not failure.was_left or failure.streaks is None or monotonic() > failure.at + LEFT_SECONDS:
        return False
    if any(other.evidence.site_refuses_all for other in [failure, *_earlier(success)]):
        return False
    if failure.control in REFUSALS:
        of_site, _ = failure.streaks
        return of_site.refusals >= record.refusals_needed
    return record.refusals_needed == MIN_REFUSALS and record.may_report_without_proof(failure.ticket.exit.name)


# --- After a failure ---------------------------------------------------------------------------


def _record_refusal(case: Case, failure: _Failure) -> tuple[_Failure, Blackout]:
    """Adds a refusal to the site's record. Returns the failure with what that shows, and the site's blackout."""
    record = case.memory.record
    exit = case.ticket.exit.name
    section = case.address.section
    streaks = record.refuse(exit, section, failure.at, with_control=failure.control in REFUSALS)
    if failure.control == Result.OK:
        record.succeed(exit, section)
    elif failure.control in REFUSALS:
        record.suspect(exit, failure.at, has_worked=case.ticket.standing.has_worked)
    blackout = record.blackout(failure.at)
    if blackout != Blackout.NONE:
        record.swap_left(None)
        if retry_after := case.outcome.retry_after:
            record.slow_down(min(retry_after, MAX_PAGE_PAUSE))
    evidence = replace(failure.evidence, site_refuses_all=blackout != Blackout.NONE)
    clears_exit = failure.control == Result.OK and evidence.page_was_refused
    return replace(failure, evidence=evidence, streaks=streaks, clears_exit=clears_exit), blackout


def _find_verdict(case: Case, failure: _Failure, blackout: Blackout) -> tuple[Verdict, str]:
    """Returns who is at fault, and the reason for the log."""
    verdict, reason = classify(failure.evidence, failure.control)
    if verdict == Verdict.UNDECIDED and (presumption := _presume_ban(case, failure, blackout)):
        return Verdict.BANNED_EXIT, presumption
    return verdict, reason


def _carry_out(case: Case, verdict: Verdict, failure: _Failure, blackout: Blackout) -> Progress:
    """Reports or leaves the exit if the verdict calls for that. Returns the page's progress after the failure."""
    if verdict == Verdict.UNDECIDED:
        return _keep_undecided(case, failure, blackout)
    if verdict == Verdict.BANNED_EXIT:
        _ban(case)
        # The ban explains the page's failures through this exit, so only the others still count.
        others = [it for it in case.progress.failures if it.ticket.exit.name != case.ticket.exit.name]
        return case.progress._replace(failures=tuple(others))
    return case.progress


def _count_retry(progress: Progress, outcome: Outcome, blackout: Blackout, *, is_last: bool) -> Progress:
    """Returns the progress with the retry that follows, and with that retry's priority."""
    uses_no_retry = is_last or blackout in (Blackout.RECENT, Blackout.OF_BANS)
    retries = progress.retries if uses_no_retry else progress.retries + 1
    # After an error, only the first retry comes before new pages, because a site that is down needs time.
    is_urgent = bool(progress.failures) and (outcome.result != Result.ERROR or retries == 1)
    return progress._replace(retries=retries, is_urgent=is_urgent)


def _proxy_result(outcome: Outcome, verdict: Verdict, *, gives_up: bool) -> str | None:
    """Returns "Error" if the failure counts against the proxy."""
    if outcome.is_proxy_failure:
        return "Error"
    # Without a retry, nothing will show whose error page it was.
    is_unexplained = outcome.result == Result.ERROR and verdict == Verdict.UNDECIDED and gives_up
    return "Error" if is_unexplained and not outcome.is_from_site else None


def _presume_ban(case: Case, failure: _Failure, blackout: Blackout) -> str | None:
    """Returns the reason if the exit is reported although no other exit can confirm the ban."""
    evidence = failure.evidence
    exit = case.ticket.exit.name
    record = case.memory.record
    if case.outcome.is_rate_limit and not evidence.is_robots_txt:
        is_first = failure.control is None and evidence.attempt == 1
        return "the site asks for fewer requests" if is_first and record.may_report_without_proof(exit) else None
    if blackout == Blackout.OF_BANS and exit in record.suspects:
        return "the site has banned one exit after the other"
    is_only_exit = evidence.is_same_exit and case.wanted.session is None and blackout == Blackout.NONE
    if is_only_exit and _refuses_exit(case, failure) and record.may_report_without_proof(exit):
        return "a page that worked before is refused, too, and no other exit is free"
    return None


def _refuses_exit(case: Case, failure: _Failure) -> bool:
    """Whether the exit's consecutive refusals indicate a ban, and include one of a page that worked before."""
    record = case.memory.record
    if case.ticket.exit.name not in record.suspects or failure.streaks is None:
        return False
    of_site, _ = failure.streaks
    return of_site.refusals >= record.refusals_needed


def _falls_back(case: Case, failure: _Failure, fallback: FallbackOffer, *, is_last: bool) -> bool:
    """Whether the page tries the fallback pools next. `is_last` says that its own pool gets no further attempt."""
    if is_last:
        return case.wanted.session is None or fallback.is_pool_silent
    # An early attempt tells a site that is closed from one that is down.
    may_be_closed = failure.control not in (None, Result.OK) and fallback.is_pool_silent
    return may_be_closed and not (case.outcome.is_rate_limit or fallback.was_tried)


def _keep_undecided(case: Case, failure: _Failure, blackout: Blackout) -> Progress:
    """Returns the page's progress after a failure whose cause is still open. The lease may leave its exit for it."""
    evidence = failure.evidence
    outcome = case.outcome
    not_before = case.progress.not_before
    if outcome.result == Result.RATE_LIMITED:
        not_before = max(not_before, failure.at + _pause_seconds(outcome, evidence))
    if _must_leave(case, failure, blackout):
        _replace_exit(case, Outcome(Result.OK))
        failure = replace(failure, was_left=True)
        if evidence.is_last_attempt and failure.control in REFUSALS and case.wanted.session is None:
            case.memory.record.swap_left(failure)
    failures = (*case.progress.failures, failure)
    return case.progress._replace(failures=failures, failed_at=failure.at, not_before=not_before)


def _pause_seconds(outcome: Outcome, evidence: Evidence) -> float:
    """Returns how long a page that was told to wait stays away from the exits that it has tried."""
    if evidence.page_was_refused and outcome.is_rate_limit:
        return _DEFAULT_PAGE_PAUSE
    retry_after = outcome.retry_after or 0
    return retry_after if 0 < retry_after <= MAX_PAGE_PAUSE else _DEFAULT_PAGE_PAUSE


def _must_leave(case: Case, failure: _Failure, blackout: Blackout) -> bool:
    """Whether no second lease will test this exit, so that only its replacement can show more."""
    evidence = failure.evidence
    if case.outcome.result not in REFUSALS or evidence.is_robots_txt:
        return False
    has_one_lease = case.wanted.session is not None or evidence.is_last_attempt
    if not case.crawl.good_pages.has_any(case.control_key):
        return has_one_lease and not evidence.page_was_refused
    if blackout == Blackout.NONE:
        return (has_one_lease or evidence.is_same_exit) and _refuses_exit(case, failure)
    may_be_outage = blackout == Blackout.RECENT and case.ticket.standing.has_worked
    is_worth_it = has_one_lease and not may_be_outage and case.memory.record.wants_fresh_exit
    return is_worth_it and _refuses_exit(case, failure)


def _log(case: Case, verdict: Verdict, reason: str, *, gives_up: bool = False) -> None:
    usual = logging.DEBUG if verdict is Verdict.UNDECIDED else logging.INFO
    news.log_verdict(case, verdict, reason, news.level_of_loss(case) if gives_up else usual, gives_up=gives_up)


def _ban(case: Case) -> None:
    case.memory.record.close_case(case.ticket.exit.name)
    _replace_exit(case, case.outcome)


def _replace_exit(case: Case, outcome: Outcome) -> None:
    report = {"result": outcome.result, "httpStatus": outcome.status, "retryAfterSeconds": outcome.retry_after}
    case.crawl.pool.reports.replace_exit(case.ticket, {key: it for key, it in report.items() if it is not None})
