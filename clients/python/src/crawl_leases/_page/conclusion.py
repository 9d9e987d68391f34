"""The steps that end an attempt: they get the ruling on it, carry that out, and count its requests.

A `Case` is the attempt, and a `Ruling` is what a `Judge` has decided about it. `control` is the outcome of its control
request, which has tested the exit, or None if there was none.

`Page._decide` calls the public functions in the order of this file, and all but the last with the lock of the crawl.
"""

from dataclasses import replace

from .._lease.results import COUNTED_AS
from .._responses.outcome import Outcome, Result
from . import news
from .case import SAFE_METHODS, Case, Ruling
from .examination import Examined
from .fallback import Fallback
from .judge import Judge
from .steps import Final


def read_outcomes(examined: Examined) -> tuple[Case, Outcome | None]:
    """Tells of a block page. Returns the case and the control request as they count from here on."""
    case = examined.case
    if case.outcome.block:
        news.report_block(case, case.outcome.block)
    control = examined.control
    if control is None:
        return case, None
    if case.redirects_to_refusal and control.redirect == case.outcome.redirect:
        case.memory.warn(
            'the site refuses with a redirect to %s. If a rule returns "Banned" for this Location, no request '
            "follows it",
            control.redirect,
        )
        case = case._replace(outcome=control)
    if case.outcome.is_proxy_at_fault and control.result == Result.OK:
        # The proxy works, so the error that looked like its own has come from the site.
        status = case.outcome.status
        case = case._replace(outcome=Outcome(Result.ERROR, status, is_from_site=True, answer=f"status {status}"))
    return case, control


def count_refusals(case: Case, control: Outcome | None) -> None:
    """Counts the refusals among the attempt's requests. Call it before the ruling, whose reports carry the counts."""
    if refusals := _requests_counted_as("refusals", case, control):
        case.crawl.pool.reports.count(case.ticket, refusals=refusals)


def rule_in_own_pool(case: Case, judge: Judge, final: Final, control: Outcome | None, fallback: Fallback) -> Ruling:
    """Returns the judge's ruling on an attempt outside the fallback pools, and leaves the exit if it says so."""
    if case.outcome.result == Result.OK and _is_page_of_get(case):
        case.memory.note_page_of_get()
    last = control or case.outcome  # The latest response through this exit.
    if case.retries_challenge and not case.progress.failures:
        last = replace(last, is_challenge=False)  # If further pages fail here too, the crawl leaves its exit.
    case.crawl.pool.feedback.update_login(
        case.ticket, case.sent.method, last, final.sign, has_page=case.memory.host.has_served_page
    )
    news.look_for_moved_login(case)
    if case.outcome.result == Result.OK:
        news.look_for_unknown_block(case)
        ruling = judge.succeed(case)
    else:
        if last.result == Result.OK:
            news.note_working_pool(case)
        has_fallback = fallback.note_failure(case)
        ruling = judge.fail(case, control, has_fallback=has_fallback)
        if ruling.falls_back:
            ruling = fallback.start(ruling)
    _move_on(case, ruling)
    return ruling


def _is_page_of_get(case: Case) -> bool:
    return case.outcome.status == 200 and case.sent.method in SAFE_METHODS and not case.address.is_robots_txt


def _move_on(case: Case, ruling: Ruling) -> None:
    """Leaves the exit or the lease, if a comparison or the rule for failures has decided that."""
    pool = case.crawl.pool
    report = ruling.parting_report
    if case.has_better_exit:
        report = {"result": "OK"}
        if case.ticket.has_login:
            pool.feedback.give_up_login(case.ticket)
    if report is not None:
        pool.reports.replace_exit(case.ticket, report)
    if ruling.releases_lease:
        pool.release(case.ticket)


def count_for_log(case: Case, ruling: Ruling, control: Outcome | None, *, is_fallback: bool) -> None:
    """Counts the attempt and its control request for the summaries in the log."""
    if case.outcome.result != Result.OK:
        # The program may answer a challenge, so that page is not lost.
        is_last = not (ruling.tries_again or ruling.returns_challenge)
        news.count_failure(case, case.outcome, is_retry=is_fallback or bool(case.progress.failures), is_last=is_last)
    elif not case.redirects_to_refusal:  # Only the end of such a redirect shows whether the site serves this exit.
        news.count_success(case, case.outcome, is_page=True)
    if control is not None and control.result == Result.OK:
        news.count_success(case, control, is_page=False)
    elif control is not None:
        news.count_failure(case, control)


def count_other_results(case: Case, control: Outcome | None, ruling: Ruling) -> None:
    """Counts the successes and errors of the attempt's requests, except for the one that `Pool.finish` counts."""
    for result, counter in COUNTED_AS.items():
        uncounted = _requests_counted_as(counter, case, control)
        if result == ruling.proxy_result:
            uncounted -= 1
        if uncounted:
            case.crawl.pool.reports.count(case.ticket, **{counter: uncounted})


def _requests_counted_as(counter: str, case: Case, control: Outcome | None) -> int:
    """Returns how many of the attempt's one or two requests belong to this field of the counts."""
    requests = 1 if case.outcome.counted_as == counter else 0
    if control is not None and control.counted_as == counter:
        requests += 1
    return requests
