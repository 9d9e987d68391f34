"""Decides whether a lease leaves an exit that keeps failing, where neither a cooldown nor a retry would get rid of it.

A crawl keeps its exit if it has a session or may have logged in, because a move could cost the login. Such a crawl
moves only on evidence: after a streak of failures, the same anonymous request fails through its exit and works through
another one. We call that test a comparison.

In each function, `attempt` is the request that has just failed, and `host` is the record of all attempts at its host.
The attempt's `tie` says what the crawl would lose with its exit. An error page has an unusual 4xx status, such as 451.
"""

from .._lease.pace import MAX_PAUSE
from .attempt import PATIENCE, SUSPECT_STREAK, Attempt, Kind, OtherLeases, Tie
from .backoff import LeaseBackoff
from .host import Host
from .table import Owner

#: A crawl with many leases may have got only banned exits. So while the consecutive failures of a new host are in this
#: range, a lease leaves an exit at its first refusals.
SEARCH_FAILURES = range(17, 257)
#: The error pages in a row that cause a comparison. The warning about an unknown block, whose rule would save such
#: pages, needs the same number.
ERROR_PAGE_STREAK = 5


def needs_comparison(host: Host, attempt: Attempt) -> bool:
    """Whether a comparison should run now."""
    return _is_stuck(host, attempt) and not _may_skip_comparison(host, attempt)


def does_better(other: Attempt, own: Attempt) -> bool:
    """Whether the same request has got further through another exit."""
    if other.kind is Kind.FORBIDDEN:
        return not own.has_response  # Without its login, the request may well be forbidden.
    if other.kind is not Kind.OK:
        return False
    return own.kind is not Kind.OK or (own.is_error_page and not other.is_error_page)


def leaves_without_comparison(host: Host, attempt: Attempt) -> bool:
    """Whether the lease moves untested, because it has little to lose or cannot run a comparison."""
    leaves_at_once = _is_visitor_refused(attempt) and attempt.needs_same_exit and not attempt.has_control_page
    return (_is_stuck(host, attempt) or leaves_at_once) and _may_skip_comparison(host, attempt)


def leaves_broken_proxy(attempt: Attempt, lease: LeaseBackoff) -> bool:
    """Whether the lease leaves a proxy that fails by itself. The backoff `lease` includes this failure."""
    return lease.failures >= SUSPECT_STREAK and not attempt.keeps_exit


def spare_lease_leaves(host: Host, attempt: Attempt) -> bool:
    """Whether a lease moves in a crawl that keeps no exit, and retries its pages through other leases anyway."""
    if attempt.is_bad_certificate:
        return host.worked_from > host.exit(attempt.exit).worked_from  # This proxy may replace certificates.
    if host.exit(attempt.exit).failures >= SUSPECT_STREAK:
        # A gateway cannot pause, so the server would never replace its address.
        return attempt.is_gateway and attempt.kind in (Kind.FORBIDDEN, Kind.RATE_LIMITED)
    is_searching = not host.has_served and host.streak.failures in SEARCH_FAILURES
    return is_searching and attempt.kind is Kind.FORBIDDEN


def retry_lacks_exit(host: Host, attempt: Attempt, owner: Owner, delay: float | None) -> bool:
    """Whether the retry can reach another exit only if this lease moves."""
    if delay is None or attempt.kind is not Kind.FORBIDDEN:
        return False
    match attempt.other_leases:
        case OtherLeases.AVAILABLE:
            return False
        case OtherLeases.ALL_TRIED:
            return owner is Owner.HOST and delay == 0
        case OtherLeases.NONE:
            return not host.has_served_page


def _is_stuck(host: Host, attempt: Attempt) -> bool:
    """Whether the exit has failed for long enough, and nothing else will take the crawl away from it."""
    if attempt.is_error_page and attempt.streak.failures < ERROR_PAGE_STREAK:
        return False
    must_stay = attempt.tie is Tie.REQUIRED or attempt.returns_challenge
    is_due = attempt.streak.is_due(attempt.ended, _patience(host, attempt)) or _is_first_lost_form(attempt)
    return not must_stay and attempt.needs_same_exit and is_due


def _is_first_lost_form(attempt: Attempt) -> bool:
    """Whether the first failure on this exit is a block page, for a request that cannot be retried."""
    is_lost = attempt.is_block and not attempt.may_repeat
    return is_lost and _is_visitor_refused(attempt) and attempt.streak.failures == 1


def _patience(host: Host, attempt: Attempt) -> float:
    """The seconds for which failures may pass by themselves. That is worth a wait only if a move would cost a login."""
    if attempt.asks_to_wait:
        return MAX_PAUSE
    if _is_visitor_refused(attempt) or not attempt.keeps_exit:
        return 0
    if not attempt.has_control_page:
        # No exit can be blamed then, so a page gets only the retries of a host that is starting.
        can_wait = attempt.may_repeat and not attempt.is_error_page
        return PATIENCE if can_wait and attempt.tie is Tie.MAY_HAVE_LOGGED_IN else 0
    # Any response may be a rate limit, and the pauses of a fixed exit need MAX_PAUSE to tell that from a ban.
    may_be_paused = attempt.has_response and not attempt.is_gateway
    seconds = MAX_PAUSE if may_be_paused and attempt.tie is Tie.MAY_HAVE_LOGGED_IN else PATIENCE
    return min(seconds, host.breaker.patience)


def _is_visitor_refused(attempt: Attempt) -> bool:
    """Whether the site has forbidden a request of a crawl that has no login to lose."""
    return attempt.kind is Kind.FORBIDDEN and attempt.tie is Tie.LOOSE


def _may_skip_comparison(host: Host, attempt: Attempt) -> bool:
    """Whether a move needs no evidence."""
    if not attempt.keeps_exit:
        # It has nothing to lose, but would go from exit to exit if its requests are wrong or the host is down.
        return not (attempt.is_error_page or host.has_tripped_breaker)
    has_no_test = attempt.is_refusal and not attempt.can_send_control
    return has_no_test and (attempt.tie is Tie.LOOSE or attempt.is_gateway)
