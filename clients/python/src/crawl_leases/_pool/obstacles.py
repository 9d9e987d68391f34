"""Says why the requests of a site get no proxy, and which of our own limits holds a crawl back."""

from collections.abc import Callable
from time import monotonic

from ..errors import LeaseError, NoProxyAvailable
from .login import LoginSign
from .sharing import Held
from .site import Site
from .slots import Slots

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
ONE_EXIT = (
    "the rate of one exit, because it sends a cookie or an Authorization header. If it has not logged in, pass "
    "rotate=True (in Scrapy, CRAWL_LEASES_ROTATE)"
)
MORE_SLOTS = "Add proxies, or raise their maxLeases"
MORE_FOR_DOMAIN = "Add proxies, or raise the pool's maxLeasesPerTarget"
OWN_EXIT = "A named session needs a lease of its own, so close those that you no longer use, or add proxies"
REQUESTS_PER_PROXY = "requests_per_proxy (in Scrapy, CRAWL_LEASES_REQUESTS_PER_PROXY)"

#: It gets the host and the reason.
OnWait = Callable[[str, str | None], None]
#: It gets the host, or None for the whole crawl, and the limit with its remedy. It is called once a second.
OnLimit = Callable[[str | None, str], None]


def denial_of(site: Site) -> LeaseError | None:
    denial = site.supply.denial
    if site.supply.waits_for_others and isinstance(denial, NoProxyAvailable):
        advice = OWN_EXIT if site.wanted.session else KEPT_EXITS
        return NoProxyAvailable(f"{str(denial).rstrip('.')}. {advice}", denial.causes, denial.retry_after)
    return denial


def log_wait(site: Site, outage: LeaseError | None, of_line: LeaseError | None, now: float, on_wait: OnWait) -> None:
    queue = site.queue
    host, since = (queue.waiters[0].host, queue.last_progress) if queue.waiters else queue.last_start
    reason = _explain(site, outage, of_line, now - queue.last_progress)
    is_busy = queue.waiters or any(member.requests for member in site.supply.members)
    if reason or (is_busy and now > since + STALLED_SECONDS):
        on_wait(host or site.wanted.host, reason)


def log_limit(site: Site, on_limit: OnLimit) -> None:
    if site.queue.waiters and (limit := _own_limit(site)):
        on_limit(site.queue.waiters[0].host or site.wanted.host, limit)


def _own_limit(site: Site) -> str | None:
    capacity, ready = site.capacity, site.supply.ready
    if kept := site.kept:
        is_slowed = kept.has_own_rate and site.spread.login.sign is LoginSign.SENT and capacity.max_leases > 1
        return ONE_EXIT if is_slowed else None
    if not ready or site.is_held_back or not all(member.requests for member in ready):
        return None
    running = sum(member.requests for member in ready)
    if site.wanted.session is not None:
        return f"its session, which has {running} running at a time. Raise {REQUESTS_PER_PROXY}"
    if len(ready) >= capacity.max_leases:
        return f"max_leases = {capacity.max_leases} (in Scrapy, CRAWL_LEASES_MAX). Raise that or {REQUESTS_PER_PROXY}"
    if site.supply.is_at_quota:
        return f"a quota: {site.supply.denial}"
    if site.supply.is_pending:
        proxies = "one proxy" if len(ready) == 1 else f"{len(ready)} proxies"
        return f"the requests at a time, which are {running} through {proxies}. Raise {REQUESTS_PER_PROXY}"
    return None


def log_line(line: list[Site], slots: Slots, on_limit: OnLimit) -> None:
    """These sites of a broad crawl wait for each other's slots, so none of them has a problem of its own."""
    if (first := next((site for site in line if site.supply.is_in_line), None)) is None:
        return
    if quota := next((site.supply.denial for site in line if site.supply.is_at_quota), None):
        on_limit(None, f"a quota: {quota}")
    elif count := slots.slots_if_full(first.wanted.source):
        on_limit(None, f"the {count} slots that it gets in the pool. {MORE_SLOTS}")
    elif monotonic() > first.queue.last_progress + EXPLAIN_AFTER:
        on_limit(None, "the lease API, which needs long to grant leases")


def log_borrowers(borrowers: dict[Site, list[Held]], on_limit: OnLimit) -> None:
    """These hosts wait for the leases that other hosts of their domain are using."""
    limit = None
    for site, held in borrowers.items():
        if site.needs_slot:
            shared = f"the leases that the hosts of {held[0].member.holding.domain} share. {MORE_FOR_DOMAIN}"
            limit = f"a quota: {site.supply.denial}" if site.supply.is_at_quota else shared
            on_limit(site.wanted.host, limit)
    if limit:
        on_limit(None, limit)


def _explain(site: Site, outage: LeaseError | None, of_line: LeaseError | None, seconds: float) -> str | None:
    """A wait for the pace needs no explanation."""
    if seconds <= EXPLAIN_AFTER or site.is_held_back or not site.is_stuck:
        return None
    if site.has_given_way and seconds < STALLED_SECONDS:
        return None
    if outage is not None:
        return f"the lease API is not available: {outage}"
    if (denial := denial_of(site) or of_line) is not None:
        return str(denial)
    return "no lease was granted yet" if seconds >= UNEXPLAINED_SECONDS else None
