"""Says why the requests of a site get no proxy, and which of our own limits holds a crawl back.

A denial is the server's reason for granting no lease. A site is in line if it waits for the crawler's other sites to
release a slot, without asking the server. A broad crawl is one with many sites.

`Pool` calls the `log_` functions once a second. They pass their texts to callbacks, which decide what is logged.
"""

import re
from collections.abc import Callable
from time import monotonic

from .._kube.reasons import EndedBy
from ..errors import LeaseError, NoProxyAvailable
from .login import LoginSign
from .site import Site
from .slots import Slots
from .supply import Line

#: The seconds that requests wait before the server is asked why.
EXPLAIN_AFTER = 2.0
#: The seconds after which the log names a wait for a lease that the server has not explained.
UNEXPLAINED_SECONDS = 6.0
#: The seconds without a new request after which the log hears of a busy site, whatever it waits for.
STALLED_SECONDS = 30.0
#: Crawls that take turns give a waiting one its first lease within this number of seconds.
TURN_SECONDS = 15.0
#: The API is what limits a crawl if this share of its slots waits for the answer to a create or a release.
MANY_IN_TRANSIT = 0.25
SLOW_API = "the lease API, which needs long to grant leases. Check the load of kube-apiserver and lease-apiserver"
#: The server does not know why a crawl keeps its exit, so this is added to its explanation.
KEPT_EXITS = (
    "Crawls take turns, but a session keeps its exit, and so does a crawl that may have logged in because it sends a "
    "cookie or an Authorization header. If those have not logged in, give them rotate=True (in Scrapy, "
    "CRAWL_LEASES_ROTATE). A crawler that was killed keeps its leases too, so see kubectl get proxyleases"
)
ONE_EXIT = (
    "the rate of one exit, because it sends a cookie or an Authorization header. If it has not logged in, pass "
    "rotate=True (in Scrapy, CRAWL_LEASES_ROTATE)"
)
MORE_SLOTS = "Add proxies, or raise their maxLeases"
MORE_FOR_DOMAIN = "Add proxies, or raise the pool's maxLeasesPerTarget"
OWN_EXIT = "A named session needs a lease of its own, so close those that you no longer use"
REQUESTS_PER_PROXY = (
    "requests_per_proxy (in Scrapy, CRAWL_LEASES_REQUESTS_PER_PROXY), but more requests through a proxy can get its "
    "exit banned"
)

#: A callback for a wait. It gets the host and the reason.
OnWait = Callable[[str, str | None], None]
#: A callback for a limit, once a second. It gets the host, or None for the whole crawl, and the limit with its remedy.
OnLimit = Callable[[str | None, str], None]
#: A function that returns the setting of the HTTP library that holds a host's requests back, or an empty string.
LimitingSetting = Callable[[str], str]


def denial_of(site: Site, slots: Slots) -> LeaseError | None:
    """Returns why the site gets no further lease, with advice if other leases have the proxies."""
    denial = site.supply.denial
    if site.supply.waits_for_others and isinstance(denial, NoProxyAvailable) and (advice := _advice(site, slots)):
        return NoProxyAvailable(f"{str(denial).rstrip('.')}. {advice}", denial.causes, denial.retry_after)
    return denial or slots.denial_of_line(site)


def _advice(site: Site, slots: Slots) -> str | None:
    if site.wanted.session is not None:
        return f"{OWN_EXIT}. {MORE_SLOTS if site.supply.lacks_first_slot else MORE_FOR_DOMAIN}"
    if slots.has_rival(site):
        return MORE_SLOTS
    return KEPT_EXITS if monotonic() > site.queue.last_progress + TURN_SECONDS else None


def log_wait(site: Site, slots: Slots, outage: LeaseError | None, now: float, on_wait: OnWait) -> None:
    """Tells the log why the site's requests wait, or that none of them has started for a long time."""
    queue = site.queue
    if queue.waiters:
        host = queue.waiters[0].host
        since = queue.last_progress
    else:
        host, since = queue.last_start
    reason = _explain(site, slots, outage, now - queue.last_progress)
    is_busy = queue.waiters or any(member.requests for member in site.supply.members)
    if reason or (is_busy and now > since + STALLED_SECONDS):
        on_wait(host or site.wanted.host, reason)


def log_limit(site: Site, on_limit: OnLimit, limiting_setting: LimitingSetting) -> None:
    if site.queue.waiters:
        host = site.queue.waiters[0].host or site.wanted.host
        if limit := _own_limit(site, limiting_setting(host)):
            on_limit(host, limit)


def _own_limit(site: Site, setting: str) -> str | None:
    """Returns the limit that holds the site back, with its remedy. The library's `setting` is named first."""
    capacity = site.capacity
    ready = site.supply.ready
    if kept := site.kept:
        is_slowed = kept.has_own_rate and site.spread.login.sign is LoginSign.SENT and capacity.max_leases > 1
        return ONE_EXIT if is_slowed else None
    if not ready or site.is_held_back or not all(member.requests for member in ready):
        return None
    running = sum(member.requests for member in ready)
    if site.wanted.session is not None:
        return setting or f"its session, which has {running} running at a time. Raise {REQUESTS_PER_PROXY}"
    if len(ready) >= capacity.max_leases:
        limit = f"max_leases = {capacity.max_leases} (in Scrapy, CRAWL_LEASES_MAX)"
        return setting or f"{limit}. Raise that or {REQUESTS_PER_PROXY}"
    if site.supply.is_at_quota:
        return _quota(site.supply.denial)
    if site.supply.is_pending:
        proxies = "one proxy" if len(ready) == 1 else f"{len(ready)} proxies"
        limit = f"the requests at a time, which are {running} through {proxies}"
        return setting or f"{limit}. Raise {REQUESTS_PER_PROXY}"
    return None


def log_line(line: list[Site], slots: Slots, releases: int, on_limit: OnLimit) -> None:
    """Tells the log what limits the sites in `line`. They wait for each other, so none has a problem of its own."""
    if (first := next((site for site in line if site.supply.is_in_line), None)) is None:
        return
    full = slots.full(first.wanted.source)
    in_transit = releases + sum(site.supply.loads_api and not site.supply.is_pending for site in line)
    if full is None or in_transit > MANY_IN_TRANSIT * full.slots:
        if monotonic() > first.queue.last_progress + EXPLAIN_AFTER:
            on_limit(None, SLOW_API)
    elif full.quota:
        on_limit(None, _quota(full.quota))
    else:
        on_limit(None, f"the {full.slots} slots that it gets in the pool. {MORE_SLOTS}")


def may_wait_for_domain(site: Site, now: float) -> bool:
    """Whether the site may be waiting only because other hosts of its domain have all leases for that."""
    if not site.needs_slot or now > site.queue.last_progress + STALLED_SECONDS:
        return False
    supply = site.supply
    if supply.denial is not None and EndedBy.RELEASE_FOR_TARGET not in supply.denial_ends:
        return False
    return supply.line is Line.FOR_DOMAIN or (supply.is_pending and not supply.ready)


def log_borrowers(domains: dict[Site, str], on_limit: OnLimit) -> None:
    """Tells the log that these hosts wait for the leases that other hosts of their domains are using."""
    for position, (site, domain) in enumerate(domains.items()):
        limit = f"the leases that the hosts of {domain} share. {MORE_FOR_DOMAIN}"
        on_limit(site.wanted.host, limit)
        if position == 0:
            on_limit(None, limit)


def _quota(denial: LeaseError | None) -> str:
    """Describes the quota that the server's denial names."""
    if found := re.search(r"exceeded quota: (.+?), requested: .*=(\d+)", str(denial)):
        name, leases = found.groups()
        return f"a quota of {leases} leases. Ask the owner of the fleet to raise it ({name})"
    return f"a quota: {denial}"


def _explain(site: Site, slots: Slots, outage: LeaseError | None, seconds: float) -> str | None:
    """Returns the reason for a wait of `seconds`. A short wait, or one for the pace, needs none."""
    if seconds <= EXPLAIN_AFTER or site.is_held_back or not site.is_stuck:
        return None
    if site.has_given_way and seconds < STALLED_SECONDS:
        return None
    if outage is not None:
        return f"the lease API is not available: {outage}"
    if (denial := denial_of(site, slots)) is not None:
        return str(denial)
    return "no lease was granted yet" if seconds >= UNEXPLAINED_SECONDS else None
