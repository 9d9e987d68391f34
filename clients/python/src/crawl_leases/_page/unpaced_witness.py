"""What a success shows about an earlier failure, in a crawl without pacing.

A witness is a page that has failed through one exit, and has then come. It speaks against that exit if it has come
through another one. unpaced.py has the judge that calls this, with the lock of the crawl.
"""

from .._lease.states import MAX_ERRORS
from .._responses.outcome import REFUSALS, Result, Verdict
from .._rule.site_record import MIN_REFUSALS
from .case import Case
from .unpaced_failure import Failure, earlier_failures, log_verdict, replace_exit, report_ban

#: The seconds after leaving an exit in which a success shows its ban. Later, an outage may have ended.
LEFT_SECONDS = 5.0


def count_witness(success: Case, failure: Failure, now: float) -> None:
    """A page has come after this failure. Reports the exit of the failure if that is now proof enough."""
    failed = success._replace(ticket=failure.ticket, outcome=failure.outcome)
    reason = f"the page came through {success.ticket.exit.label}"
    is_other_exit = failure.ticket.exit.name != success.ticket.exit.name
    if failure.streaks is not None:
        # The failure was a refusal that may be a ban. The record counts the witness even if the exit is the same.
        refusals = 2 if failure.control in REFUSALS else 1  # The page, and perhaps its control request.
        is_proven = success.memory.record.witness(failure.streaks, failure.at, refusals, now)
        if is_other_exit and (is_proven or _was_left_for_ban(success, failure, now)):
            log_verdict(failed, Verdict.BANNED_EXIT, f"it was refused again and again, and {reason}")
            report_ban(failed)
        return
    if not is_other_exit:
        return
    if failure.outcome.result == Result.ERROR:
        log_verdict(failed, Verdict.BROKEN_PROXY, reason)
        proven_errors = success.crawl.pool.feedback.prove_error(failure.ticket)
        if proven_errors == MAX_ERRORS:
            replace_exit(failed, failure.outcome)
    elif not failure.evidence.is_robots_txt:
        # The failure was a rate limit. The exit cannot pause, so it is reported like a banned one.
        log_verdict(failed, Verdict.BANNED_EXIT, reason)
        report_ban(failed)


def _was_left_for_ban(success: Case, failure: Failure, now: float) -> bool:
    """Whether an exit that its lease has just left counts as banned, although no further page can test it."""
    record = success.memory.record
    if not failure.was_left or failure.streaks is None or now > failure.at + LEFT_SECONDS:
        return False
    if any(other.evidence.site_refuses_all for other in [failure, *earlier_failures(success)]):
        return False  # The success may only show that a blackout has ended.
    if failure.control in REFUSALS:
        of_site, _ = failure.streaks
        return of_site.refusals >= record.refusals_needed
    # One refused page is all there is. That is enough for one exit, if the site is not known to refuse at random.
    # `may_report_without_proof` uses up that one exit, so it is asked last.
    return record.refusals_needed == MIN_REFUSALS and record.may_report_without_proof(failure.ticket.exit.name)
