"""Compares the exit of a crawl with others, to find out whether a move would help.

The crawl stays where it is meanwhile, because moving it would cost its login. The tests are control requests, for each
`ControlPage` in turn. The other exits come first, so that the end of an outage cannot make them look better.

These functions are generators that yield the steps of steps.py. A `Case` is the attempt that has failed, and a `Ticket`
is the right to send one request through a lease. `Page` calls `finds_better_exit` after a streak of failures.
"""

import logging
import re
import uuid
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import takewhile
from time import monotonic
from typing import NamedTuple
from urllib.parse import urlsplit

from .._kube.api import REQUEST_TIMEOUT, exceeds_quota
from .._lease.wanted import Wanted
from .._pool import HANDOVER_SECONDS, Ticket, Tried
from .._responses.outcome import Outcome, Result
from .._rule.attempt import Attempt, Kind
from .._rule.controls import ControlPage
from .._rule.moves import does_better
from ..errors import LeaseError
from . import news
from .case import Case, attempt_of, kind_of
from .steps import Control, Steps, Wait

log = logging.getLogger("crawl_leases")

#: The number of other exits that are tested.
TESTED_EXITS = 5
#: The longest wait for each of them in seconds, unless the server has not answered by then.
WAIT_FOR_EXIT = 5.0
#: A part of a path that cannot be a key or a token: a short word, or a number.
_PLAIN_SEGMENT = re.compile(r"[a-z._-]{0,10}|v?[0-9]{1,6}")


class ExitAnswer(NamedTuple):
    """What a test has got through one exit."""

    outcome: Outcome
    attempt: Attempt


def finds_better_exit(case: Case, host: str | None) -> Steps[bool]:
    """Returns whether the crawl should move. `host` is that of the page, if the leases serve several."""
    pool = case.crawl.pool
    with case.crawl.lock:
        failure = attempt_of(case, case.outcome)
    pool.feedback.note_comparison(case.ticket, case.ended)
    answers: list[ExitAnswer] = []
    pages = [ControlPage.FRONT, ControlPage.MISSING]
    if failure.kind is Kind.FORBIDDEN:
        pages.append(ControlPage.SECTION)
    for page in pages:
        answers = yield from ask_other_exits(case, page, host, partial(_ends_search, failure))
        if answers and does_better(answers[-1].attempt, failure):
            has_turn = yield Wait(pool.wait_turn(case.ticket, lambda: case.deadline.has_passed or pool.is_closed))
            if not has_turn:
                return False
            own = yield from _ask(case, page, case.ticket)
            if own is not None and does_better(answers[-1].attempt, own.attempt):
                return True
        elif not any(answer.attempt.kind in (Kind.OK, Kind.FORBIDDEN) for answer in answers):
            break  # The site is down, so another request would show no more.
    return (yield from _is_given_up_by_server(case, answers))


def _ends_search(failure: Attempt, answer: ExitAnswer) -> bool:
    """Whether no further exit needs a test. If this one gets an error page too, the others would get the same."""
    return answer.attempt.kind is Kind.OK or does_better(answer.attempt, failure)


def _is_given_up_by_server(case: Case, answers: list[ExitAnswer]) -> Steps[bool]:
    """Whether the server calls the proxy unhealthy. That does not count while the whole vendor may be down."""
    if case.outcome.result != Result.ERROR:
        return False
    lacks_test_lease = exceeds_quota(case.crawl.pool.obstacle(_wanted_for_tests(case)))
    if not (lacks_test_lease or any(answer.outcome.has_passed_proxy for answer in answers)):
        return False
    is_draining: bool = yield Wait(case.crawl.pool.is_draining(case.ticket))
    return is_draining


# --- The requests ------------------------------------------------------------------------------


def control_for(case: Case, page: ControlPage, ticket: Ticket, *, waits_for_turn: bool = False) -> Control:
    match page:
        case ControlPage.FRONT:
            return Control(ticket, "GET", "/", waits_for_turn)
        case ControlPage.MISSING:
            # The path is new each time, so that no cache answers for the site.
            return Control(ticket, "GET", f"/{uuid.uuid4().hex}", waits_for_turn)
        case ControlPage.SECTION:
            return Control(ticket, "OPTIONS", section_of(case.address.url), waits_for_turn)


def section_of(url: str) -> str:
    """Returns the URL's path up to its first part that might be a secret."""
    segments = urlsplit(url).path.split("/")[1:]
    plain = list(takewhile(_PLAIN_SEGMENT.fullmatch, segments))
    return "/" + "/".join(plain if plain == segments else [*plain, ""])


def is_served(answer: ExitAnswer) -> bool:
    return answer.outcome.result == Result.OK


def _ask(case: Case, page: ControlPage, ticket: Ticket) -> Steps[ExitAnswer | None]:
    """Sends a control request through one exit, and counts it. Returns None if the library cannot send it."""
    outcome: Outcome | None = yield control_for(case, page, ticket)
    if outcome is None:
        return None
    case.crawl.pool.reports.count(ticket, **{outcome.counted_as: 1})
    news.note_test(case, ticket, outcome)
    log.debug("a test for %s through %s got: %s", case.address.url, ticket.exit.label, outcome.answer or outcome.result)
    attempt = Attempt(ticket.exit.name, kind_of(ticket, outcome), ticket.started, monotonic(), outcome.status)
    return ExitAnswer(outcome, attempt)


# --- The other exits ---------------------------------------------------------------------------


def ask_other_exits(
    case: Case,
    page: ControlPage,
    host: str | None,
    is_enough: Callable[[ExitAnswer], bool],
    pools: tuple[str, ...] = (),
) -> Steps[list[ExitAnswer]]:
    """Returns the answers up to the first one that is enough. One exit of each of the further `pools` is asked too."""
    pool = case.crawl.pool
    own = _wanted_for_tests(case)
    exits_by_pool = {own: TESTED_EXITS} | {own.in_pool(name): 1 for name in pools}
    answers: list[ExitAnswer] = []
    # The tickets are held to the end, so that the server grants another exit each time.
    tickets: list[Ticket] = []
    try:
        for wanted, exits in exits_by_pool.items():
            for _ in range(exits):
                ticket = yield from _acquire_other(case, wanted, [case.ticket, *tickets], host)
                if ticket is None:
                    break
                tickets.append(ticket)
                answer = yield from _ask(case, page, ticket)
                if answer is None:
                    return answers
                answers.append(answer)
                if is_enough(answer):
                    return answers
        return answers
    finally:
        for ticket in tickets:
            if ticket.wanted.is_for_test:
                pool.release(ticket)
            pool.finish(ticket)


def _wanted_for_tests(case: Case) -> Wanted:
    """Returns the kind of lease for the tests. A crawl with several leases uses those, as it may hold all exits."""
    if case.ticket.leases_of_site > 1 and not case.ticket.has_login:
        return case.wanted
    return replace(case.wanted, session=None, is_for_test=True)


def _acquire_other(case: Case, wanted: Wanted, held: list[Ticket], host: str | None) -> Steps[Ticket | None]:
    """Returns None if the pool has no further exit to spare."""
    pool = case.crawl.pool
    now = monotonic()

    def gives_up() -> bool:
        if case.deadline.has_passed:
            return True
        if pool.obstacle(wanted):
            # Even a full pool may have an exit in a moment, because the last test is still releasing its own.
            return monotonic() > now + HANDOVER_SECONDS
        # A slow server does not show that there is no other exit.
        return monotonic() > now + (REQUEST_TIMEOUT if pool.awaits_server(wanted) else WAIT_FOR_EXIT)

    avoided = Tried({it.exit.name for it in held}, with_error=(), at=now, needs_new_exit=True)
    acquiring = pool.acquire(wanted, avoided, gives_up, host)
    try:
        ticket: Ticket | None = yield Wait(acquiring)
    except LeaseError:
        return None
    except BaseException:
        pool.cancel(acquiring)
        raise
    return ticket
