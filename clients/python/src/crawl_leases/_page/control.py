"""Tests the exit of a failed attempt with a control request. `_rule/controls.py` says what its answer proves."""

from dataclasses import replace
from time import monotonic

from .._responses.outcome import Outcome, Result
from .._rule.attempt import Attempt
from .._rule.controls import ControlPage, Opinion
from . import comparison
from .case import Case, attempt_of
from .comparison import ExitAnswer
from .judge import Judge
from .steps import Steps


def test_exit(case: Case, judge: Judge, host: str | None) -> Steps[Outcome | None]:
    """Returns what the exit has got, or None if that shows nothing. `host` is the page's, if leases serve several."""
    controls = case.memory.host.controls
    answer = yield from _ask(case, controls.page)
    if answer is None:
        return None
    with case.crawl.lock:
        failure = attempt_of(case, case.outcome)
        controls.note(answer.attempt)
        needs_second_opinion = judge.needs_second_opinion(case, answer.attempt)
    if needs_second_opinion:
        answer = yield from _second_opinion(case, failure, answer, host)
    if case.outcome.result != Result.OK and controls.proves_nothing(failure, answer.attempt):
        _count_unused(case, answer)
        return None
    return answer.outcome


def is_banned_from_section(case: Case, judge: Judge, host: str | None) -> Steps[bool]:
    """Whether only this exit is refused in the part of the site that has the page. Call it after a good control."""
    with case.crawl.lock:
        is_due = judge.needs_section_test(case)
    own = (yield from _ask(case, ControlPage.SECTION)) if is_due else None
    if own is None:
        return False
    _count_unused(case, own)
    if own.outcome.result != Result.BANNED:
        return False
    with case.crawl.lock:
        case.memory.host.controls.section_pause.begin(monotonic())
    others = yield from comparison.ask_other_exits(case, ControlPage.SECTION, host, comparison.is_served)
    return any(map(comparison.is_served, others))


def _second_opinion(case: Case, failure: Attempt, front: ExitAnswer, host: str | None) -> Steps[ExitAnswer]:
    """Asks for a missing page, and returns the answer that counts."""
    controls = case.memory.host.controls
    missing = yield from _ask(case, ControlPage.MISSING)
    if missing is None:
        return front
    with case.crawl.lock:
        opinion = controls.weigh(failure, front.attempt, missing.attempt)
    was_served = missing.outcome.result == Result.OK
    if opinion is Opinion.NEEDS_OTHER_EXIT:
        others = yield from comparison.ask_other_exits(case, ControlPage.MISSING, host, comparison.is_served)
        was_served = any(map(comparison.is_served, others))
        opinion = Opinion.OVERRULES if was_served else Opinion.AGREES
    if opinion is Opinion.AGREES:
        _count_unused(case, missing)
        return front
    with case.crawl.lock:
        controls.use_missing_page(was_served=was_served)
    _count_unused(case, front)
    return missing


def _ask(case: Case, page: ControlPage) -> Steps[ExitAnswer | None]:
    outcome: Outcome | None = yield comparison.control_for(case, page, case.ticket, waits_for_turn=True)
    if outcome is None:
        return None
    if case.redirects_to_refusal and outcome.redirect == case.outcome.redirect:
        outcome = replace(case.outcome, result=Result.BANNED)  # This redirect is how the site bans.
    elif case.redirected and outcome.redirect == case.address.host_and_path:
        outcome = replace(case.outcome, redirect=outcome.redirect)  # It would fail in the same way as the page.
    return ExitAnswer(outcome, replace(attempt_of(case, outcome), ended=monotonic()))


def _count_unused(case: Case, answer: ExitAnswer) -> None:
    """Counts a request whose answer the judge does not get."""
    case.crawl.pool.reports.count(case.ticket, **{answer.outcome.counted_as: 1})
