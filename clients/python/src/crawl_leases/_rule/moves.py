"""Decides whether a lease leaves an exit for which neither a pause nor another lease would find a better one."""

from .._lease.pace import MAX_PAUSE
from .attempt import DEFAULT_RETRIES, IN_A_ROW, Attempt, Kind, OtherLeases, Tie
from .backoff import LeaseBackoff
from .host import Host
from .table import Owner

#: A crawl with many leases may have got only banned exits. So while the consecutive failures of a new host are in this
#: range, a lease leaves an exit at its first refusals.
SEARCH_FAILURES = range(17, 257)


def leaves_broken_proxy(host: Host, attempt: Attempt, lease: LeaseBackoff) -> bool:
    """`lease` includes this failure."""
    if attempt.has_login or attempt.tie is Tie.REQUIRED:
        return False
    if not attempt.has_session:
        return lease.failures >= IN_A_ROW
    others_work = host.worked_from > attempt.remaining_backoff.failed_at
    return others_work and attempt.ended >= lease.failing_since + MAX_PAUSE


def session_leaves(host: Host, attempt: Attempt, owner: Owner, *, is_first_try: bool) -> bool:
    is_refused = owner is Owner.EXIT and _is_bad_address(host, attempt)
    match attempt.tie:
        case Tie.REQUIRED:
            return False
        case Tie.UNTIL_BANNED:
            return is_refused and attempt.kind is Kind.FORBIDDEN
        case Tie.LOOSE:
            may_search = is_first_try or host.streak.failures <= DEFAULT_RETRIES
            return is_refused or (may_search and _is_forbidden_from_start(attempt))


def crawl_leaves(host: Host, attempt: Attempt, *, is_only_try: bool) -> bool:
    """This is for a lease without a session."""
    if is_only_try and _is_forbidden_from_start(attempt) and not host.is_open:
        return True  # No retry will bring the crawl another exit.
    if attempt.has_login:
        return False
    if attempt.is_bad_certificate:
        return host.worked_from > host.exit(attempt.exit).worked_from  # This proxy may replace certificates.
    is_searching = not host.has_served and host.streak.failures in SEARCH_FAILURES
    is_new_refusal = attempt.kind is Kind.FORBIDDEN and host.exit(attempt.exit).failures < IN_A_ROW
    return (is_searching and is_new_refusal) or _is_bad_address(host, attempt)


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


def _is_forbidden_from_start(attempt: Attempt) -> bool:
    return attempt.kind is Kind.FORBIDDEN and not attempt.has_control_page


def _is_bad_address(host: Host, attempt: Attempt) -> bool:
    """A gateway cannot pause, so the server would never replace its address."""
    is_refusal = attempt.kind in (Kind.FORBIDDEN, Kind.RATE_LIMITED)
    return attempt.is_gateway and is_refusal and host.exit(attempt.exit).failures >= IN_A_ROW
