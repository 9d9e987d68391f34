"""Says why the requests of a site get no proxy."""

from collections.abc import Callable

from ..errors import LeaseError, NoProxyAvailable
from .site import Site

#: The seconds that requests wait before the server is asked why.
EXPLAIN_AFTER = 2.0
#: The seconds after which the log names a wait for a lease that the server has not explained.
UNEXPLAINED_SECONDS = 6.0
#: The seconds without a new request after which the log hears of a busy site, whatever it waits for.
STALLED_SECONDS = 30.0
#: The server does not know why a crawl keeps its exit, so this is added to its explanation.
KEPT_EXITS = (
    "Crawls take turns, but a session keeps its exit, and so does a crawl that may have logged in because it sends a "
    "cookie or an Authorization header. If those have not logged in, give them rotate=True (in Scrapy, "
    "CRAWL_LEASES_ROTATE)"
)

#: It gets the host and the reason.
OnWait = Callable[[str, str | None], None]


def denial_of(site: Site) -> LeaseError | None:
    denial = site.supply.denial
    if site.supply.waits_for_others and isinstance(denial, NoProxyAvailable):
        return NoProxyAvailable(f"{str(denial).rstrip('.')}. {KEPT_EXITS}", denial.causes, denial.retry_after)
    return denial


def log_wait(site: Site, outage: LeaseError | None, now: float, on_wait: OnWait) -> None:
    queue = site.queue
    host, since = (queue.waiters[0].host, queue.last_progress) if queue.waiters else queue.last_start
    reason = _explain(site, outage, now - queue.last_progress)
    is_busy = queue.waiters or any(member.requests for member in site.supply.members)
    if reason or (is_busy and now > since + STALLED_SECONDS):
        on_wait(host or str(site.wanted.target).strip("[]"), reason)


def _explain(site: Site, outage: LeaseError | None, seconds: float) -> str | None:
    """A wait for the pace needs no explanation."""
    if seconds <= EXPLAIN_AFTER or site.is_held_back or not site.is_stuck:
        return None
    if site.has_given_way and seconds < STALLED_SECONDS:
        return None
    if outage is not None:
        return f"the lease API is not available: {outage}"
    if (denial := denial_of(site)) is not None:
        return str(denial)
    return "no lease was granted yet" if seconds >= UNEXPLAINED_SECONDS else None
