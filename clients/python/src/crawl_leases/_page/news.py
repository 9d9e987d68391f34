"""Tells the log and the server what an attempt has got. The caller holds the lock of the crawl.

A `Case` is one attempt at a page, and its `Ticket` has the lease and the exit that it has used.
"""

import logging
import math

from .._blocks.known import BLOCKS
from .._log.block_news import EVERY_EXIT, EVERY_EXIT_AFTER_PAGES, KEPT_EXIT, SOME_PAGES, advice_for
from .._log.counts import Failure
from .._pool import Ticket, joins_other_login
from .._responses.outcome import BANNED_STATUS, Outcome, Result, Verdict
from .._rule.attempt import Kind
from .._rule.table import Decision, Owner
from .case import Address, Case, kind_of
from .crawl import Crawl

log = logging.getLogger("crawl_leases")

CUT_OFF = "no response within the deadline"


def log_verdict(case: Case, verdict: Verdict, reason: str, level: int, *, gives_up: bool = False) -> None:
    outcome = case.outcome
    case.crawl.on_verdict(verdict)
    if outcome.status is None or outcome.no_tunnel or outcome.block:
        reason = f"{outcome.answer}; {reason}"
    if gives_up:
        reason += "; giving up"
    response = outcome.status or "no response"
    log.log(level, "%s: %s from %s through %s: %s", verdict, response, case.address.url, case.ticket.exit.label, reason)


def level_of_loss(case: Case, *, is_common: bool = False) -> int:
    """Returns the log level for a lost page. If all pages fail for one reason, the site's line is warning enough."""
    return logging.DEBUG if is_common or case.crawl.log.is_failing(case.address.hostname) else logging.WARNING


def count_success(case: Case, outcome: Outcome, *, is_page: bool) -> None:
    """Counts a good response, and warns if two logins share its exit. `is_page` is False for a control request."""
    ticket = case.ticket
    address = case.address
    is_wanted_page = is_page and not address.is_robots_txt and not outcome.redirect
    status = outcome.status or 0
    case.crawl.log.succeed(
        address.hostname,
        ticket.started,
        _exit_of(ticket),
        ticket.limit,
        is_page=is_wanted_page,
        status=status,
        proxy=ticket.exit.label,
        origin=address.origin,
    )
    if joins_other_login(ticket, case.crawl.pool):
        option = 'meta["lease_account"]' if case.crawl.dialect == "scrapy" else 'session="NAME"'
        remedy = f"give each account its own {option}"
        case.crawl.log.warn_of_shared_logins(address.hostname, ticket.exit.label, remedy)
    if is_wanted_page and 400 <= status < 500:
        case.crawl.pool.reports.count(ticket, errorPages=1, errorStatus=status)


def count_failure(case: Case, outcome: Outcome, *, is_retry: bool = False, is_last: bool = False) -> None:
    """Counts a failed request for the log. `is_last` says that its page gets no further attempt."""
    ticket = case.ticket
    address = case.address
    name = outcome.block or str(outcome.status)
    block = ""
    if outcome.block:
        advice = advice_for(name, in_browser=case.sent.in_browser)
        block = f"{BLOCKS[name].title} ({name}): {advice[0].lower()}{advice[1:]}"
    # The redirect to a block page has already counted as the failure of its page.
    is_never_lost = outcome.is_block_url or address.is_robots_txt
    is_lost = is_last and not is_never_lost
    failure = Failure(
        kind_of(ticket, outcome),
        ticket.exit.label,
        outcome.answer,
        name,
        block,
        is_lost,
        is_retry or address.is_robots_txt,
        lacks_control=not case.has_control_page,
        is_bad_certificate=outcome.is_bad_certificate,
        origin=address.origin,
    )
    case.crawl.log.fail(address.hostname, ticket.started, _exit_of(ticket), failure)


def count_cut_off(crawl: Crawl, address: Address, ticket: Ticket) -> None:
    """Counts an attempt that the deadline has ended. This function needs no lock."""
    failure = Failure(Kind.NO_RESPONSE, ticket.exit.label, CUT_OFF, origin=address.origin)
    crawl.log.fail(address.hostname, ticket.started, _exit_of(ticket), failure)


def note_test(case: Case, ticket: Ticket, outcome: Outcome) -> None:
    """The exit of this ticket was tested, to compare it with that of the case. This function needs no lock."""
    if outcome.result != Result.OK:
        case.crawl.log.note_failed_test(case.address.hostname, _exit_of(ticket))


def _exit_of(ticket: Ticket) -> str | None:
    """Returns the name of the exit, or None if each request may have another address. A session has only one."""
    return ticket.exit.name if ticket.exit.is_fixed or ticket.wanted.session is not None else None


def is_only_exit(case: Case) -> bool:
    """Whether no other exit has been tried, either for this page or since the host has last worked."""
    exit = _exit_of(case.ticket)
    if exit is None or any(_exit_of(failure.ticket) != exit for failure in case.progress.failures):
        return False
    return not case.crawl.log.has_failed_elsewhere(case.address.hostname, exit)


def describe_outage(crawl: Crawl, address: Address) -> str:
    """Says why the pages of a failing origin wait. This function needs no lock."""
    if proxy := crawl.log.only_failing_proxy(address.hostname):
        return f"{proxy}, the only proxy that was tried, gets no page from {address.origin}"
    return f"no proxy gets a page from {address.origin}"


def tell_of_long_wait(crawl: Crawl, host: str, reason: str, last: Outcome | None) -> None:
    """Logs why a page waits, and which setting would end that. This function needs no lock."""
    option = "CRAWL_LEASES_DEADLINE" if crawl.dialect == "scrapy" else "deadline"
    advice = f"To bound such waits, set {option}." if crawl.deadline == math.inf else f"Its {option} bounds the wait."
    if last is not None and _is_403_without_known_block(last):
        advice += (
            f" If your program handles a 403 itself, as for an expired token, set {crawl.banned_status_option}=[]."
        )
    crawl.log.tell_of_long_wait(host, reason, advice, has_failed=last is not None)


def _is_403_without_known_block(outcome: Outcome) -> bool:
    return outcome.result == Result.BANNED and outcome.status == BANNED_STATUS and not outcome.block


def look_for_moved_login(case: Case) -> None:
    """Warns if this attempt has taken a login to another address, whatever the reason for the move was."""
    crawl = case.crawl
    if crawl.pool.feedback.has_login_moved(case.ticket, case.outcome, has_unseen_login=crawl.has_browser_login):
        crawl.log.tell_of_moved_login(case.address.hostname)


def note_working_pool(case: Case) -> None:
    """A page has come through an ordinary lease. Warns once if the server has moved those to a fallback pool."""
    pools = case.memory.pools
    exit = case.ticket.exit
    if exit.pool in exit.fallback_pools and pools.came_at(exit.pool) == -math.inf:
        log.warning("%s refuses pool %s, so it gets pool %s", case.address.hostname, case.wanted.pool, exit.pool)
    pools.note_page(exit.pool)


# --- Blocks ------------------------------------------------------------------------------------


def report_block(case: Case, name: str) -> None:
    """Tells the server the name of a block page, for `kubectl px why`. That starts neither a pause nor a cooldown."""
    exit = case.ticket.exit
    if case.memory.blocks.claim_report(exit.name, name):
        case.crawl.pool.reports.send(case.ticket, {"result": "OK", "block": name})


def look_for_unknown_block(case: Case) -> None:
    """Compares a good response with those of other exits, and warns if it seems to be a block."""
    crawl = case.crawl
    exit = case.ticket.exit
    unknown = case.memory.unknown_blocks
    look = case.outcome.look
    suspicion = unknown.add(exit.name, case.address.url, look)
    if suspicion:
        target = case.wanted.target or ""
        log.warning("%s", suspicion.warning(exit.label, target, crawl.banned_status_option, crawl.dialect))
    if unknown.is_suspect(look) and not crawl.pool.is_closed:
        crawl.log.suspect(case.address.hostname, case.ticket.started)


def warn_of_block(case: Case, name: str, decision: Decision, *, returns_challenge: bool) -> bool:
    """Warns of a known block once it is clear how far that reaches. Returns whether every exit is blocked."""
    blocks = case.memory.blocks
    host = case.memory.host
    hostname = case.address.hostname
    in_browser = case.sent.in_browser
    is_lost = decision.owner is Owner.HOST and decision.delay is None
    has_lasted = False
    if decision.owner in (Owner.HOST, Owner.EXIT):
        has_lasted = blocks.extend_streak(host.worked_from)
    has_tested_others = returns_challenge and case.outcome.is_refusing_challenge and not in_browser
    if case.retries_challenge or has_tested_others:
        blocks.warn_of_retries(hostname, name, case.outcome.status, case.crawl.banned_status_option)
    if returns_challenge:
        blocks.warn(hostname, name, KEPT_EXIT, in_browser=in_browser, only_proxy=None)
        return False
    if case.retries_challenge and decision.owner is Owner.EXIT:
        return False  # Only this exit is known to be challenged.
    if decision.owner is Owner.PAGE and not case.address.is_robots_txt:
        situation = SOME_PAGES
    elif is_lost or has_lasted:
        situation = EVERY_EXIT_AFTER_PAGES if host.has_served_page else EVERY_EXIT
    else:
        return False
    only_proxy = case.ticket.exit.label if is_only_exit(case) else None
    blocks.warn(hostname, name, situation, in_browser=in_browser, only_proxy=only_proxy)
    return situation != SOME_PAGES
