"""Shows the response of one attempt to the pool and to the judge, and says whether it needs a control request.

`Page` yields the steps that send tests, and calls these functions between them, without the lock of the crawl.
"""

from dataclasses import replace
from typing import NamedTuple

from .._responses.outcome import Outcome, Result
from .._rule.attempt import DEFAULT_RETRIES
from . import challenges
from .case import IDEMPOTENT, Case
from .judge import Judge


class Examined(NamedTuple):
    """An attempt after the tests that look for the cause of a failure."""

    case: Case
    control: Outcome | None = None


def note_response(case: Case) -> Case:
    """Tells the pool of the response. In the returned case, a challenge that the program ignores is a block."""
    crawl = case.crawl
    sent = case.sent
    can_retry = crawl.retries >= DEFAULT_RETRIES and sent.may_repeat and sent.method in IDEMPOTENT
    is_retry = bool(case.progress.failures)
    crawl.pool.feedback.note_response(case.ticket, case.outcome, sent.method, can_retry=can_retry, is_retry=is_retry)
    if case.outcome.is_challenge and challenges.is_ignored_by_program(case):
        return case._replace(outcome=replace(case.outcome, is_challenge=False))
    return case


def needs_control(case: Case, judge: Judge, *, is_in_fallback: bool) -> bool:
    """Records whether the page is refused, and returns whether to test its exit. Call it before the judge decides.

    A failure in a fallback pool proves nothing, so it gets no control request.
    """
    crawl = case.crawl
    with crawl.lock:
        if _shows_state_of_page(case):
            crawl.refused_paths.note(case.address.host_and_path, case.outcome.result)
        if is_in_fallback:
            return False
        return judge.needs_control(case) or (case.redirects_to_refusal and case.has_control_page)


def _shows_state_of_page(case: Case) -> bool:
    """Whether the outcome says what a request that is redirected to this page will get.

    A rate limit or an error says nothing about a page, unless requests are redirected there.
    """
    if case.outcome.is_challenge:
        return False  # The answer to a challenge is redirected back to its page.
    if case.is_hop:
        return case.outcome.has_passed_proxy
    return case.outcome.result in (Result.OK, Result.BANNED)


def examine_changed(case: Case, judge: Judge, earlier: Examined | None, *, is_in_fallback: bool) -> Examined:
    """Examines a response that has changed after `Send`. It is too late for tests, but `earlier` ones count."""
    if earlier is not None:
        case = case._replace(
            retries_challenge=earlier.case.retries_challenge, has_better_exit=earlier.case.has_better_exit
        )
    case = note_response(case)
    if not needs_control(case, judge, is_in_fallback=is_in_fallback) or case.outcome.status is None:
        return Examined(case)
    if case.wanted.session is not None:
        # An account has no second exit that could show a ban either, so its refusal stands in for the control.
        return Examined(case, control=case.outcome)
    return Examined(case._replace(lacks_control=True))
