"""The judge for a crawl whose exits cannot pause, because pacing is off.

The server cannot find a ban by waiting then, so the client has to prove it with several witnesses: pages that one exit
was refused and another one got. A `Case` is one attempt at a page, and the `Ruling` says what follows from it. A
control request repeats a page that has worked, through the same exit. A blackout is a time in which the site refuses
every exit.

`UnpacedJudge` gathers the evidence, and decides on retries and fallbacks. What happens to the exit is decided in
unpaced_verdict.py after a failure, and in unpaced_witness.py after a success.

This judge is kept for compatibility, and gets no new features.
"""

from dataclasses import replace
from time import monotonic

from .._pool import Ticket
from .._responses.outcome import REFUSALS, Outcome, Result, Verdict
from .._rule.fallbacks import PROMISING_FALLBACK_ATTEMPTS
from .._rule.site_record import Blackout
from .._rule.unpaced import Evidence, needs_control
from .case import Case, Progress, Ruling
from .crawl import Crawl
from .host_memory import HostMemory
from .judge import FallbackOffer, Judge
from .unpaced_failure import Failure, earlier_failures, log_verdict
from .unpaced_verdict import carry_out, find_verdict, record_refusal
from .unpaced_witness import count_witness


class UnpacedJudge(Judge):
    waits_for_proxies = False
    distrusted = REFUSALS
    #: What was known before the control request of the last attempt. `observe` sets it, and `fail` reads it.
    #: Each page has its own judge, and calls `observe` before every `fail`.
    _evidence: Evidence

    def needs_control_connect(self, case: Case) -> bool:
        return False

    def observe(self, case: Case) -> bool:
        record = case.memory.record
        exit = case.ticket.exit
        retries = case.progress.retries
        refusals = [failure for failure in earlier_failures(case) if failure.outcome.result in REFUSALS]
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
            # A page without retries may have left its refusal in the record, so that this one is its witness.
            refusal_of_left_exit = record.swap_left(None)
            if isinstance(refusal_of_left_exit, Failure):
                count_witness(case, refusal_of_left_exit, monotonic())
        last_by_exit = {failure.ticket.exit: failure for failure in earlier_failures(case)}
        for failure in last_by_exit.values():
            # Only a page that was really served speaks for a ban. For other failures, any good response will do.
            may_be_ban = failure.streaks is not None
            if is_served or not may_be_ban:
                count_witness(case, failure, monotonic())
        return Ruling(case.progress, tries_again=False, proxy_result="OK", clears_suspect=is_cleared)

    def fail(self, case: Case, control: Outcome | None, fallback: FallbackOffer | None) -> Ruling:
        outcome = case.outcome
        evidence = replace(self._evidence, outcome=outcome)
        failure = Failure(case.ticket, outcome, control.result if control else None, monotonic(), evidence=evidence)
        blackout = Blackout.NONE
        may_be_ban = outcome.result in REFUSALS and not outcome.is_rate_limit and not evidence.is_robots_txt
        if may_be_ban:
            failure, blackout = record_refusal(case, failure)
        verdict, reason = find_verdict(case, failure, blackout)

        is_last = verdict == Verdict.BAD_PAGE or blackout == Blackout.LASTING or evidence.is_last_attempt
        falls_back = fallback is not None and _falls_back(case, failure, fallback, is_last=is_last)
        gives_up = is_last and not falls_back
        # A fallback pool may still get the page, so the log does not call it bad yet.
        logged_verdict = Verdict.UNDECIDED if falls_back and verdict == Verdict.BAD_PAGE else verdict
        log_verdict(case, logged_verdict, reason, gives_up=gives_up)

        progress = carry_out(case, verdict, failure, blackout)
        progress = _count_retry(progress, outcome, blackout, is_last=is_last)
        proxy_result = _proxy_result(outcome, verdict, gives_up=gives_up)
        return Ruling(progress, tries_again=not is_last, proxy_result=proxy_result, falls_back=falls_back)


def _falls_back(case: Case, failure: Failure, fallback: FallbackOffer, *, is_last: bool) -> bool:
    """Whether the page tries the fallback pools next. `is_last` says that its own pool gets no further attempt."""
    if is_last:
        return case.wanted.session is None or fallback.is_pool_silent
    # An early attempt tells a site that is closed from one that is down.
    may_be_closed = failure.control not in (None, Result.OK) and fallback.is_pool_silent
    return may_be_closed and not (case.outcome.is_rate_limit or fallback.was_tried)


def _count_retry(progress: Progress, outcome: Outcome, blackout: Blackout, *, is_last: bool) -> Progress:
    """Returns the progress with the retry that follows, and with that retry's priority."""
    # A blackout is not the page's fault. Once it is LASTING, `is_last` ends the page.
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
