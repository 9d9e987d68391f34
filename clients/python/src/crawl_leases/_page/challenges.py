"""Decides whether a crawl that keeps its exit gets a challenge with a status such as 403, or whether that is retried.

If only the kept exit is challenged, the challenge is a refusal like any other. If other exits get it too, the program
gets it, and can answer it through its own exit. The forwarder does the same in fleet/turns/challenge.rs.

The session stays where it is during that test, because moving it would cost its login. The test leaves out cookies and
`Authorization`, but not a login in another header, in the URL or in Crawlee's `impit` arguments. It asks for a page
that has worked, so a challenge on a single path counts as a forbidden page.
"""

import math
from dataclasses import replace
from time import monotonic
from typing import Any

from .._lease.wanted import Wanted
from .._pool import HANDOVER_SECONDS, Pool, Ticket, Tried
from .._responses.outcome import Outcome, Result
from .._rule.attempt import IN_A_ROW
from ..errors import LeaseError
from .case import SAFE_METHODS, Case
from .steps import AnonymousControl, Steps, Wait

#: The number of other exits that are tested, and the longest wait for each of them in seconds.
TESTED_EXITS, WAIT_FOR_EXIT = 5, 5.0


def is_retried(case: Case, host: str | None) -> Steps[bool]:
    """`host` is that of the page, if the leases serve several."""
    ticket = case.ticket
    if not case.sent.may_repeat or case.sent.in_browser or case.progress.is_back_for_challenge:
        return False
    if case.wanted.session is None and not ticket.has_login:
        return False  # The rule retries it anyway.
    if ticket.has_login and case.crawl.raise_option is None and not ticket.has_posted:
        return True  # The program would get an exception, and has no login to lose.
    if (request := _test_request(case)) is None:
        return True
    answers = yield from _test_other_exits(case, request, host)
    if not answers:
        return len(case.progress.failures) + 1 < IN_A_ROW
    return answers[-1].result == Result.OK or not any(answer.is_challenge for answer in answers)


def is_ignored_by_program(case: Case) -> bool:
    """Counts a challenge that a crawl with a login would get at once. One that nobody answers is an ordinary block."""
    is_for_program = case.sent.in_browser or not case.outcome.is_refusing_challenge
    if not (is_for_program and case.ticket.has_login):
        return False
    return not case.crawl.pool.feedback.count_challenge(case.ticket, is_raised=case.crawl.raise_option is None)


def _test_request(case: Case) -> Any:
    """A page that has worked comes first, because this one may be a link that works only once."""
    with case.crawl.lock:
        control = case.crawl.good_pages.most_similar(case.control_key, case.address.url)
    if control is not None:
        return control.request()
    # Before its first success, a crawl has no login to lose, and searches for an exit as it does after a 403.
    return case.sent.request if case.ticket.standing.has_worked and case.sent.method in SAFE_METHODS else None


def _test_other_exits(case: Case, request: Any, host: str | None) -> Steps[list[Outcome]]:
    """Returns the responses up to the first good one."""
    pool, own = case.crawl.pool, replace(case.wanted, session=None, is_for_test=True)
    exits_by_pool = {own: TESTED_EXITS} | {own.in_pool(name): 1 for name in case.ticket.exit.next_pools}
    answers: list[Outcome] = []
    # They are held to the end, so that the server grants another exit each time.
    tickets: list[Ticket] = []
    try:
        for wanted, exits in exits_by_pool.items():
            for _ in range(exits):
                if (ticket := (yield from _acquire_other(pool, wanted, [case.ticket, *tickets], host))) is None:
                    break
                tickets.append(ticket)
                answer: Outcome = yield AnonymousControl(ticket, request)
                pool.reports.count(ticket, **{answer.counted_as: 1})
                if answer.has_passed_proxy:
                    answers.append(answer)
                if answer.result == Result.OK:
                    return answers
        return answers
    finally:
        for ticket in tickets:
            pool.release(ticket)
            pool.finish(ticket)


def _acquire_other(pool: Pool, wanted: Wanted, held: list[Ticket], host: str | None) -> Steps[Ticket | None]:
    """Returns None if the pool has no further exit to spare."""
    now = monotonic()

    def gives_up() -> bool:
        # Even a full pool may have an exit in a moment, because the last test is still releasing its own.
        return monotonic() > now + (HANDOVER_SECONDS if pool.obstacle(wanted) else WAIT_FOR_EXIT)

    acquiring = pool.acquire(wanted, Tried({it.exit.name for it in held}, (), now, not_before=math.inf), gives_up, host)
    try:
        ticket: Ticket | None = yield Wait(acquiring)
    except LeaseError:
        return None
    except BaseException:
        pool.cancel(acquiring)
        raise
    return ticket
