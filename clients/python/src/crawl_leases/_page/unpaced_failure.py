"""A failed attempt in a crawl without pacing, and what its judge can do to the exit: log, report or replace it.

A `Case` is one attempt at a page. unpaced.py has the judge, and explains the other terms.
"""

import logging
from dataclasses import dataclass

from .._responses.outcome import Outcome, Verdict
from .._rule.site_record import RefusalStreak
from .._rule.unpaced import Evidence
from . import news
from .case import Case, FailedAttempt


@dataclass(frozen=True, eq=False, kw_only=True)
class Failure(FailedAttempt):
    """A failed attempt, with what a later success needs to know to judge its exit."""

    evidence: Evidence
    #: The exit's streaks for the whole site and for the section. Only a refusal that may be a ban has these.
    streaks: tuple[RefusalStreak, RefusalStreak] | None = None
    #: Whether the lease has got another exit because of it, so that no later page can test this one.
    was_left: bool = False


def earlier_failures(case: Case) -> list[Failure]:
    """Returns the page's failures that are still unexplained, without those that the paced judge has recorded."""
    return [failure for failure in case.progress.failures if isinstance(failure, Failure)]


def log_verdict(case: Case, verdict: Verdict, reason: str, *, gives_up: bool = False) -> None:
    usual = logging.DEBUG if verdict is Verdict.UNDECIDED else logging.INFO
    news.log_verdict(case, verdict, reason, news.level_of_loss(case) if gives_up else usual, gives_up=gives_up)


def report_ban(case: Case) -> None:
    """Reports the outcome of this case, which starts a cooldown of its exit, and gets another exit."""
    case.memory.record.close_case(case.ticket.exit.name)
    replace_exit(case, case.outcome)


def replace_exit(case: Case, outcome: Outcome) -> None:
    """Gets another exit, and reports `outcome` on the present one. The result OK starts no cooldown."""
    report = {"result": outcome.result, "httpStatus": outcome.status, "retryAfterSeconds": outcome.retry_after}
    case.crawl.pool.reports.replace_exit(case.ticket, {key: it for key, it in report.items() if it is not None})
