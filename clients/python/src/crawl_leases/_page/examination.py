"""Shows the response of one attempt to the pool and to the judge, and chooses the page for a control request.

A `Case` is the attempt, and a `Judge` will later decide what follows from it. A control request tests an exit with a
page that has worked. `Page` yields the steps that send such tests, and calls these functions between them, without
the lock of the crawl.
"""

from dataclasses import replace
from typing import NamedTuple

from .._responses.outcome import Outcome, Result
from .._rule.attempt import DEFAULT_RETRIES
from . import challenges
from .case import IDEMPOTENT, Case
from .judge import Judge
from .known_pages import GoodPage


class Examined(NamedTuple):
    """An attempt after the tests that look for the cause of a failure."""

    case: Case
    #: The good page that was chosen for a control request, and the outcome of that request.
    control_page: GoodPage | None = None
    control: Outcome | None = None


def note_response(case: Case, judge: Judge) -> Case:
    """Tells the pool of the response. In the returned case, a challenge that the program ignores is a block."""
    crawl = case.crawl
    sent = case.sent
    has_all_retries = judge.waits_for_proxies and crawl.retries >= DEFAULT_RETRIES
    can_retry = has_all_retries and sent.may_repeat and sent.method in IDEMPOTENT
    is_retry = bool(case.progress.failures)
    crawl.pool.feedback.note_response(case.ticket, case.outcome, sent.method, can_retry=can_retry, is_retry=is_retry)
    if case.outcome.is_challenge and challenges.is_ignored_by_program(case):
        return case._replace(outcome=replace(case.outcome, is_challenge=False))
    return case


def show_to_judge(case: Case, judge: Judge, *, is_in_fallback: bool) -> GoodPage | None:
    """Lets the judge observe the response. Returns the page for a control request if one is needed.

    Call it before the judge decides. A failure in a fallback pool proves nothing, so it gets no control request.
    """
    crawl = case.crawl
    with crawl.lock:
        if judge.shows_state_of_page(case):
            crawl.refused_paths.note(case.address.host_and_path, case.outcome.result)
        may_be_failure = case.outcome.result != Result.OK or case.redirects_to_refusal
        if not may_be_failure or is_in_fallback:
            return None
        needs_control = judge.observe(case)
        if needs_control or (case.redirects_to_refusal and not case.address.is_robots_txt):
            return crawl.good_pages.most_similar(case.control_key, case.address.url)
    return None


def examine_changed(case: Case, judge: Judge, earlier: Examined | None, *, is_in_fallback: bool) -> Examined:
    """Examines a response that has changed after `Send`. It is too late for tests, but `earlier` ones count."""
    if earlier is not None:
        case = case._replace(
            retries_challenge=earlier.case.retries_challenge, has_better_exit=earlier.case.has_better_exit
        )
    case = note_response(case, judge)
    control_page = show_to_judge(case, judge, is_in_fallback=is_in_fallback)
    if control_page is None or case.outcome.status is None:
        return Examined(case, control_page)
    if case.wanted.session is not None:
        # An account has no second exit that could show a ban either, so its refusal stands in for the control.
        return Examined(case, control_page, control=case.outcome)
    return Examined(case._replace(lacks_control=True), control_page)
