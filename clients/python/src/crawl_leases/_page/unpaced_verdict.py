"""Finds who is at fault for a failure in a crawl without pacing, and what happens to its exit.

`UnpacedJudge.fail` calls `record_refusal`, `find_verdict` and `carry_out` in this order, with the lock of the crawl.
Each reads what the one before has added to the site's record. unpaced.py explains the terms.

A suspect is an exit whose control request was refused since the site's last success. A ban is usually proven later,
by a success through another exit. This module handles the cases in which no such success can be expected.
"""

from dataclasses import replace

from .._responses.outcome import REFUSALS, Outcome, Result, Verdict
from .._rule.site_record import Blackout
from .._rule.unpaced import Evidence, classify
from .case import Case, Progress
from .unpaced_failure import Failure, replace_exit, report_ban

#: The longest `Retry-After` for which a page waits.
MAX_PAGE_PAUSE = 60
#: The seconds that it waits without a usable `Retry-After`, or if it is rate limited after an earlier refusal.
_DEFAULT_PAGE_PAUSE = 1


def record_refusal(case: Case, failure: Failure) -> tuple[Failure, Blackout]:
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
        record.swap_left(None)  # The next success may only be the end of the blackout, so it is no witness.
        if retry_after := case.outcome.retry_after:
            record.slow_down(min(retry_after, MAX_PAGE_PAUSE))
    evidence = replace(failure.evidence, site_refuses_all=blackout != Blackout.NONE)
    clears_exit = failure.control == Result.OK and evidence.page_was_refused
    return replace(failure, evidence=evidence, streaks=streaks, clears_exit=clears_exit), blackout


def find_verdict(case: Case, failure: Failure, blackout: Blackout) -> tuple[Verdict, str]:
    """Returns who is at fault, and the reason for the log."""
    verdict, reason = classify(failure.evidence, failure.control)
    if verdict == Verdict.UNDECIDED and (presumption := _presume_ban(case, failure, blackout)):
        return Verdict.BANNED_EXIT, presumption
    return verdict, reason


def _presume_ban(case: Case, failure: Failure, blackout: Blackout) -> str | None:
    """Returns the reason if the exit is reported although no other exit can confirm the ban.

    `may_report_without_proof` allows that for only one exit, and remembers the first that asks. So it is asked last.
    """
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


def _refuses_exit(case: Case, failure: Failure) -> bool:
    """Whether the exit's consecutive refusals indicate a ban, and include one of a page that worked before."""
    record = case.memory.record
    if case.ticket.exit.name not in record.suspects or failure.streaks is None:
        return False
    of_site, _ = failure.streaks
    return of_site.refusals >= record.refusals_needed


def carry_out(case: Case, verdict: Verdict, failure: Failure, blackout: Blackout) -> Progress:
    """Reports or leaves the exit if the verdict calls for that. Returns the page's progress after the failure."""
    if verdict == Verdict.UNDECIDED:
        return _keep_undecided(case, failure, blackout)
    if verdict == Verdict.BANNED_EXIT:
        report_ban(case)
        # The ban explains the page's failures through this exit, so only the others still count.
        others = [it for it in case.progress.failures if it.ticket.exit.name != case.ticket.exit.name]
        return case.progress._replace(failures=tuple(others))
    return case.progress


def _keep_undecided(case: Case, failure: Failure, blackout: Blackout) -> Progress:
    """Returns the page's progress after a failure whose cause is still open. The lease may leave its exit for it."""
    evidence = failure.evidence
    outcome = case.outcome
    not_before = case.progress.not_before
    if outcome.result == Result.RATE_LIMITED:
        not_before = max(not_before, failure.at + _pause_seconds(outcome, evidence))
    if _must_leave(case, failure, blackout):
        replace_exit(case, Outcome(Result.OK))
        failure = replace(failure, was_left=True)
        if evidence.is_last_attempt and failure.control in REFUSALS and case.wanted.session is None:
            # This page has no retry that could be its witness, so the site's next success takes that place.
            case.memory.record.swap_left(failure)
    failures = (*case.progress.failures, failure)
    return case.progress._replace(failures=failures, failed_at=failure.at, not_before=not_before)


def _pause_seconds(outcome: Outcome, evidence: Evidence) -> float:
    """Returns how long a page that was told to wait stays away from the exits that it has tried."""
    if evidence.page_was_refused and outcome.is_rate_limit:
        return _DEFAULT_PAGE_PAUSE
    retry_after = outcome.retry_after or 0
    return retry_after if 0 < retry_after <= MAX_PAGE_PAUSE else _DEFAULT_PAGE_PAUSE


def _must_leave(case: Case, failure: Failure, blackout: Blackout) -> bool:
    """Whether no second lease will test this exit, so that only its replacement can show more."""
    evidence = failure.evidence
    if case.outcome.result not in REFUSALS or evidence.is_robots_txt:
        return False
    # Otherwise the page's retry gets a second lease, and the first one keeps its exit.
    has_one_lease = case.wanted.session is not None or evidence.is_last_attempt
    if not case.crawl.good_pages.has_any(case.control_key):
        # No page has worked yet, so there is no control request. The page's first refusal is worth another exit.
        return has_one_lease and not evidence.page_was_refused
    if blackout == Blackout.NONE:
        return (has_one_lease or evidence.is_same_exit) and _refuses_exit(case, failure)
    # In a blackout, another exit helps only if the site has banned just those that this crawl has used.
    may_be_outage = blackout == Blackout.RECENT and case.ticket.standing.has_worked
    is_worth_it = has_one_lease and not may_be_outage and case.memory.record.wants_fresh_exit
    return is_worth_it and _refuses_exit(case, failure)
