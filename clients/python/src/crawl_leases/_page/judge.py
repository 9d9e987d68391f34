"""A judge hands the attempts of one page to the rule for failures, and carries out its decisions with the pool.

A `Case` is one attempt, and the `Ruling` says what follows from it. A refused exit pauses for some seconds, and the
server finds a ban if it is still refused after its pauses. The caller holds the lock of the crawl.
"""

import logging
from dataclasses import replace
from functools import partial
from time import monotonic

from .._lease.pace import Refusal
from .._pool import FEW_SITES, Ticket
from .._responses.outcome import Outcome, Result, Verdict
from .._rule.attempt import SUSPECT_STREAK, Attempt, Kind
from .._rule.backoff import NO_BACKOFF
from .._rule.retry import Retries
from .._rule.table import Decision, Owner
from . import news
from .case import Case, FailedAttempt, Progress, Ruling, attempt_of, kind_of
from .crawl import Crawl
from .host_memory import HostMemory

#: The consecutive failures after which the server hears of a failing host.
REPORTED_FAILURES = 16
#: The seconds between two such reports.
REPORT_SECONDS = 10.0
#: The longest delay with which a retry still comes before new pages.
URGENT_SECONDS = 3.0

_VERDICTS = {
    Owner.PROXY: (Verdict.BROKEN_PROXY, "the proxy has failed"),
    Owner.HOST: (Verdict.FAILING_HOST, "no exit gets a page from this host"),
    Owner.EXIT: (Verdict.PAUSED_EXIT, "the site refuses this exit"),
    Owner.PAGE: (Verdict.BAD_PAGE, "it has failed again and again, while other pages work"),
    Owner.UNKNOWN: (Verdict.UNDECIDED, "the cause may be the page or the exit"),
}


class Judge:
    def __init__(self, retries: Retries) -> None:
        self._retries = retries
        #: The record behind each attempt that the rule has seen, because a later success may blame that attempt.
        self._failures: dict[Attempt, FailedAttempt] = {}

    def needs_control_connect(self, case: Case) -> bool:
        return self._retries.needs_control_connect(case.memory.host, attempt_of(case, case.outcome))

    def needs_control(self, case: Case) -> bool:
        if case.outcome.result == Result.OK:
            return False
        return self._retries.needs_control(case.memory.host, attempt_of(case, case.outcome))

    def needs_second_opinion(self, case: Case, control: Attempt) -> bool:
        if case.outcome.result == Result.OK:
            return False
        return self._retries.needs_second_opinion(case.memory.host, attempt_of(case, case.outcome), control)

    def needs_section_test(self, case: Case) -> bool:
        return self._retries.needs_section_test(case.memory.host, attempt_of(case, case.outcome))

    def succeed(self, case: Case) -> Ruling:
        """Records a success, which may show that the exits of earlier attempts were at fault."""
        if case.redirects_to_refusal:
            return Ruling(case.progress, tries_again=False)  # Only its end shows whether the site serves this exit.
        ticket = case.ticket
        if case.outcome.is_served:
            news.note_working_pool(case)
        case.crawl.pool.feedback.set_backoff(ticket, NO_BACKOFF)
        attempt = Attempt(ticket.exit.name, Kind.OK, ticket.started, monotonic())
        for strike in self._retries.succeed(case.memory.host, attempt):
            _pause(case.crawl, case.memory, self._failures[strike])
        return Ruling(case.progress, tries_again=False, proxy_result="OK")

    def blame(self, crawl: Crawl, memory: HostMemory, ticket: Ticket, refusal: Outcome) -> None:
        """This exit was redirected to a page with this refusal, and the page has come through another one."""
        now = monotonic()
        memory.host.blame(Attempt(ticket.exit.name, kind_of(ticket, refusal), ticket.started, now), now)
        crawl.pool.feedback.suspect(ticket)
        if ticket.can_pause:
            _pause(crawl, memory, FailedAttempt(ticket, refusal, None, now))

    def end_fallback(self, case: Case, *, has_come: bool) -> None:
        self._retries.end_fallback(case.memory.host, monotonic(), has_come=has_come)

    def fail(self, case: Case, control: Outcome | None, *, has_fallback: bool) -> Ruling:
        """Records a failure, and decides whether and when the page is retried."""
        ticket = case.ticket
        host = case.memory.host
        pool = case.crawl.pool
        failure = case.failure(control, monotonic())
        attempt = attempt_of(case, case.outcome, has_fallback=has_fallback)
        self._failures[attempt] = failure
        control_attempt = _control_attempt_of(case, control) if control else None
        decision = self._retries.fail(host, attempt, control_attempt)
        pool.feedback.set_backoff(ticket, decision.backoff)
        if decision.awaits_answer:
            pool.feedback.await_answer(ticket)
        if decision.pauses_exit:
            _pause(case.crawl, case.memory, failure)
        if decision.owner is Owner.HOST and decision.delay is None and not host.has_worked:
            case.crawl.count_dead_host(case.memory)
        # If the proxy is at fault, the log and the server hear what the control request has got.
        cause = case._replace(outcome=control) if control and decision.owner is Owner.PROXY else case
        _log(cause, decision, returns_challenge=attempt.returns_challenge)
        report: dict[str, object] = {"result": "OK"}
        lasting_failure = _claim_failure_report(cause, decision, returns_challenge=attempt.returns_challenge)
        if lasting_failure is not None:
            report["failure"] = lasting_failure
        # A move that the rule has decided carries the report. A move after a comparison has a report of its own.
        is_parting_report = decision.leaves_exit and not case.has_better_exit
        if lasting_failure is not None and not is_parting_report:
            pool.reports.send(ticket, report)
        progress = self._advance(case, failure, decision)
        return Ruling(
            progress,
            tries_again=decision.delay is not None,
            proxy_result=_proxy_result(failure, decision, is_cleared=host.controls.clears_exit(attempt)),
            falls_back=decision.falls_back,
            returns_challenge=attempt.returns_challenge,
            parting_report=report if is_parting_report else None,
            releases_lease=progress.takes_any_exit and case.wanted.session is None,
        )

    def _advance(self, case: Case, failure: FailedAttempt, decision: Decision) -> Progress:
        """Returns the page's progress after this failure."""
        progress = case.progress
        host = case.memory.host
        failures = (*progress.failures, failure)
        delay = decision.delay or 0
        # In a full pool, dead hosts would keep their leases while they wait for each other's exits.
        may_be_dead = decision.owner is Owner.HOST and not (host.streak.has_responded or host.has_tripped_breaker)
        has_tried_enough = len({it.ticket.exit.name for it in failures}) >= SUSPECT_STREAK
        # While all pages fail, new ones must get through, in case those that wait are bad ones.
        precedes_new_pages = decision.owner is Owner.UNKNOWN or len(failures) == 1 or not host.has_worked
        return progress._replace(
            retries=self._retries.used_retries(host),
            failures=failures,
            failed_at=failure.at,
            waits_until=failure.at + delay,
            is_urgent=precedes_new_pages and delay <= URGENT_SECONDS,
            takes_any_exit=may_be_dead and has_tried_enough and case.crawl.hosts > FEW_SITES,
            repeats_hop=decision.repeats_hop,
        )


def _proxy_result(failure: FailedAttempt, decision: Decision, *, is_cleared: bool) -> str | None:
    """Returns "OK" or "Error" if the attempt shows whether its exit works.

    A front page that banned exits get too must not count, or the server would take their ban for a rate limit.
    """
    if failure.control == Result.OK and is_cleared:
        return "OK"
    return "Error" if decision.owner is Owner.PROXY else None


def _control_attempt_of(case: Case, control: Outcome) -> Attempt:
    """Describes the control request for the rule. It counts as having begun just after the attempt had ended."""
    attempt = attempt_of(case, control)
    is_redirected_too = control.redirect is not None and control.result != Result.OK
    return replace(attempt, started=case.ended + 1e-6, ended=monotonic(), is_redirected_too=is_redirected_too)


def _pause(crawl: Crawl, memory: HostMemory, failure: FailedAttempt) -> None:
    """Pauses the exit of this failure, and reports the refusal to the server.

    A crawl that keeps its exit moves only after a comparison.
    """
    outcome = failure.outcome
    ticket = failure.ticket
    refusal = Refusal(
        ticket.started,
        failure.at,
        outcome.status,
        outcome.retry_after,
        is_unexplained=not outcome.is_rate_limit,
        worked_from=memory.host.worked_from,
        on_cooldown=partial(crawl.on_verdict, Verdict.BANNED_EXIT),
        may_move=not ticket.has_login and ticket.wanted.session is None,
        block=outcome.block,
    )
    crawl.pool.reports.pause(ticket, refusal)


def _log(case: Case, decision: Decision, *, returns_challenge: bool) -> None:
    verdict, reason = _VERDICTS[decision.owner]
    if case.has_better_exit:
        verdict = Verdict.BROKEN_PROXY
        reason = "another exit works, so the crawl moves"
    elif returns_challenge:
        reason = "the crawl keeps this exit"
    elif case.outcome.is_bad_certificate:
        reason = "waiting cannot mend that"
    elif not case.sent.may_repeat:
        reason = "this request may not be repeated"
    elif decision.owner is Owner.HOST and news.is_only_exit(case):
        reason = "this exit gets no page from the host, and no other one was tried"
    if decision.delay is None and not decision.falls_back:
        level = news.level_of_loss(case, is_common=decision.owner is Owner.HOST or returns_challenge)
        news.log_verdict(case, verdict, reason, level, gives_up=True)
    else:
        news.log_verdict(case, Verdict.UNDECIDED if verdict is Verdict.BAD_PAGE else verdict, reason, logging.DEBUG)


def _claim_failure_report(case: Case, decision: Decision, *, returns_challenge: bool) -> dict[str, object] | None:
    """Returns the field `failure` of a report, if the failure lasts and the server should hear of it now.

    A host is reported only once in REPORT_SECONDS, and this call uses that up. It also warns the user of a block.
    """
    outcome = case.outcome
    memory = case.memory
    failure: dict[str, object] = {"owner": decision.owner, "host": case.address.hostname, "answer": outcome.answer}
    if decision.owner is Owner.PROXY:
        # In a crawl with one thread, the page fails long before any lease does.
        is_due = decision.backoff.is_failing or len(case.progress.failures) + 1 >= SUSPECT_STREAK
    elif outcome.block:
        failure |= {"owner": Owner.HOST, "block": outcome.block}
        blocks_every_exit = news.warn_of_block(case, outcome.block, decision, returns_challenge=returns_challenge)
        is_due = blocks_every_exit and memory.may_tell("failing host", REPORT_SECONDS)
    else:
        keeps_failing = memory.host.has_tripped_breaker and memory.host.streak.failures >= REPORTED_FAILURES
        is_due = keeps_failing and memory.may_tell("failing host", REPORT_SECONDS)
    return failure if is_due else None
