"""Shares the slots of the proxies among a crawler's sites: which one may create a lease, and which gives one back.

While the proxy pool is full, a site waits in line here instead of asking the server. A site is stuck if its requests
cannot go on with the leases that it has. Its rivals are the sites that could use one of its slots. A kept lease is one
through which the crawl may have logged in.

`Slots` answers three questions for the pool, each in its own section: who may create a lease (`admit`), which idle
leases go back (`find_idle`), and whether a retry can expect a new exit (`forecast`). Three waits differ: `site.queue`
has a site's requests, `_wanting` orders the sites that want a lease, and the server's queue has pending leases.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from time import monotonic
from typing import NamedTuple

from .._kube.reasons import EndedBy
from .._lease.exit import Exit
from .._lease.wanted import Source
from .._rule.attempt import SUSPECT_STREAK
from ..errors import LeaseError
from .login import LoginSign
from .member import Member
from .retry_exits import HANDOVER_SECONDS, Outlook, Tried
from .sharing import Held, Lenders
from .site import Site
from .supply import Line, Supply

#: The seconds after which a lease without requests is released.
IDLE_SECONDS = 30.0
#: The idle seconds before a release if another site would be faster with the slot. A stuck one gets it at once.
WANTED_IDLE_SECONDS = 1.0
#: The idle seconds before a release if another site is stuck, but retries may still come back to this exit.
RETRY_IDLE_SECONDS = 4.0
#: The idle seconds before the release of a lease that sends a cookie, or has a login among very many sites.
LOGIN_IDLE_SECONDS = 300.0
#: The seconds that a site without an exit waits for another slot before it gets that of a download.
DOWNLOAD_SLOT_SECONDS = 2.0
#: With more sites than this, a crawl counts as a broad one.
FEW_SITES = 8
#: The seconds for which a pool that had no free slot is assumed to have none but those of this crawler.
FULL_SECONDS = 15.0
#: The seconds that a site waits for one of these slots before it joins the server's queue.
QUEUE_AFTER = 5.0
#: In a crawl of many sites, these are the seconds between two sites that do so.
TEST_SECONDS = 1.0
#: The creates for one pool that are under way at a time. With more, a slow API would answer none of them in time.
MAX_CREATES = 16
#: The seconds that a retry waits for another site's exit that is known to work, if its own exits may be broken.
SLOW_HANDOVER_SECONDS = 15.0
#: The seconds that a retry waits for the end of an outage of the API, if all its exits keep failing.
OUTAGE_RETRY_SECONDS = 60.0


class Scope(NamedTuple):
    """A whole pool, or the leases that it has for a domain of which the crawler visits several hosts."""

    pool: Source
    domain: str | None = None

    def includes(self, site: Site) -> bool:
        return site.wanted.source == self.pool and (self.domain is None or self.domain in site.possible_domains)


class Full(NamedTuple):
    """What a crawler knows about a scope that has had no lease for one of its sites."""

    #: Until this time, the scope is assumed to be full.
    until: float = 0.0
    #: How many leases this crawler has had at a time, and the denial if a quota has stopped it there.
    slots: int = 1
    quota: LeaseError | None = None


class Slots:
    def __init__(self, sites: Collection[Site]) -> None:
        """`sites` is a view of the pool's sites."""
        self._sites = sites
        self._full: dict[Scope, Full] = {}
        #: The sites that want another lease, in the order in which they have asked.
        self._wanting: list[Site] = []
        #: When the next site of a crawl with many sites may leave the line and ask the server.
        self._next_test = -math.inf
        #: By pool: when it last granted a lease.
        self._granted_at: dict[Source, float] = {}
        #: By pool and exit: when a response last came, if that is less than IDLE_SECONDS ago.
        self._worked_at: dict[tuple[Source, str], float] = {}
        #: By proxy: when its latest successful request began.
        self._worked_from: dict[str, float] = {}

    # --- Who gets a slot -----------------------------------------------------------------------

    def admit(self, wanting: list[Site], unconfirmed: int, lenders: Lenders) -> Iterator[Site]:
        """Yields the sites that may create a lease now. The `unconfirmed` releases still take their slots.

        In a full pool, sites wait here for a release, because the server's queue costs twice the requests.
        """
        now = monotonic()
        self._update_wanting(wanting)
        candidates = [site for site in self._wanting if not site.supply.is_asking]
        if not candidates:
            return
        creates = Counter(site.wanted.source for site in self._sites if site.supply.loads_api)
        found_full: set[Scope] = set()

        def is_full(scope: Scope) -> bool:
            # The caller creates a lease after each yield, so a scope that had room has to be counted again.
            if scope not in found_full and self._count_free(scope, lenders, now) <= unconfirmed:
                found_full.add(scope)
            return scope in found_full

        for site in candidates:
            pool = site.wanted.source
            if creates[pool] >= MAX_CREATES:
                site.supply.join_line(Line.FOR_API)
                continue
            line = self._line_for(site, lenders, is_full)
            if line is not None:
                if not self._may_test_server(site, now):
                    site.supply.join_line(line)
                    continue
                self._next_test = now + TEST_SECONDS
            creates[pool] += 1
            yield site

    def _update_wanting(self, wanting: list[Site]) -> None:
        """Makes `_wanting` hold just these sites. Those that were in it keep their order, and new ones come last."""
        still_wanting = set(wanting)
        self._wanting = [site for site in dict.fromkeys(self._wanting + wanting) if site in still_wanting]

    def _line_for(self, site: Site, lenders: Lenders, is_full: Callable[[Scope], bool]) -> Line | None:
        """Returns what the site has to wait for, or None if it may ask the server."""
        if site.supply.members and (site.is_stuck or not self.has_many_sites):
            return None
        if domain := lenders.domain_of(site):
            if lenders.must_ask_server(site):
                return None
            if is_full(Scope(site.wanted.source, domain)):
                return Line.FOR_DOMAIN
        return Line.FOR_SLOT if is_full(Scope(site.wanted.source)) else None

    def _may_test_server(self, site: Site, now: float) -> bool:
        """Whether the site has waited long enough to ask the server, which alone knows of other crawlers' releases."""
        if now <= site.queue.last_progress + QUEUE_AFTER:
            return False
        return not self.has_many_sites or now >= self._next_test

    @property
    def has_many_sites(self) -> bool:
        return len(self._sites) > FEW_SITES

    def is_in_moving_line(self, site: Site) -> bool:
        """Whether the site of a broad crawl only waits until others have had their slots."""
        if not self.has_many_sites:
            return False
        if not (site.supply.is_in_line or site.supply.loads_api or site.supply.is_at_quota):
            return False
        return monotonic() < self._granted_at.get(site.wanted.source, -math.inf) + FULL_SECONDS

    def denial_of_line(self, site: Site) -> LeaseError | None:
        """Returns the reason that the server gave another site, because a site in line has not asked itself."""
        if not site.supply.is_in_line:
            return None
        others = (it.supply for it in list(self._sites) if it.wanted.source == site.wanted.source)
        return next((it.denial for it in others if it.lacks_first_slot and it.awaits_release), None)

    def full(self, pool: Source) -> Full | None:
        full = self._full.get(Scope(pool), Full())
        return full if monotonic() <= full.until else None

    def has_rival(self, site: Site) -> bool:
        """Whether the pool has no slot for this site, and another site of this crawler has one."""
        others = (it for it in list(self._sites) if it is not site and _compete(site, it))
        return site.supply.lacks_first_slot and any(it.supply.members for it in others)

    def note_grant(self, site: Site) -> None:
        """The site has got a lease. If it wants yet another one, it goes to the end of `_wanting`."""
        self._wanting = [other for other in self._wanting if other is not site]
        self._granted_at[site.wanted.source] = monotonic()

    def note_release(self) -> None:
        """One slot is free, so one of the sites that the server has denied may ask again before its time."""
        for site in self._wanting:
            if site.supply.is_paused and site.supply.awaits_release:
                site.supply.resume()
                return

    def _count_free(self, scope: Scope, lenders: Lenders, now: float) -> float:
        """Updates the record of a scope, and returns its free slots. They are infinite unless it counts as full."""
        record = self._full.get(scope, Full())
        if now > record.until and not _denied_by(scope, self._sites, lenders):
            return math.inf  # A broad crawl saves the time to count its leases.
        sites = list(filter(scope.includes, self._sites))
        held = sum(len(site.supply.ready) for site in sites)
        until = record.until
        quota = record.quota
        # A further grant casts doubt on the pool being full, because a site may have waited for another reason.
        needs_new_proof = now > record.until or held > record.slots
        if needs_new_proof:
            denied = _denied_by(scope, sites, lenders)
            if not denied:
                self._full[scope] = Full(slots=record.slots)
                return math.inf
            until = now + FULL_SECONDS
            # Leases that wait in the server's queue count for the quota too.
            quota = denied[0].denial if all(it.is_at_quota for it in denied) else None
        slots = max(record.slots, held)
        self._full[scope] = Full(until, slots, quota)
        return slots - sum(site.supply.taken_slots for site in sites)

    # --- Who gives one back --------------------------------------------------------------------

    @property
    def has_kept_lease(self) -> bool:
        """Whether a site has a lease that it releases only for a site that certainly needs the slot."""
        return not self.has_many_sites and any(site.kept for site in self._sites)

    def find_idle(
        self, needy: list[Site], lenders: Lenders, of_other_adapters: Iterable[Site]
    ) -> Iterator[tuple[Site, Member]]:
        """Yields the leases to release. `needy` has the sites that need a slot.

        A download gives its slot up only to a site of this process that has none, because the program may be waiting
        for that site's request before it reads on.
        """
        now = monotonic()
        # This is found out once, before the caller releases any lease.
        stuck = {site for site in needy if site.is_stuck}
        # Only a download needs this, and a process may have thousands of adapters.
        without_exit = cache(lambda: [it for it in (*needy, *of_other_adapters) if _waits_for_release(it, now)])
        for site in self._sites:
            for member in site.supply.members:
                if not member.is_idle:
                    continue
                needing_slot = needy
                if member is site.kept:
                    # The other hosts of its domain can share this lease, so they do not need its slot.
                    held = Held(site, member)
                    needing_slot = [other for other in needy if not lenders.could_serve(held, other)]
                idle_seconds = self._idle_seconds(site, member, needing_slot, stuck, now)
                if not member.is_downloading:
                    if now >= member.idle_since + idle_seconds:
                        yield site, member
                elif now >= member.last_used + idle_seconds and _claim_slot(without_exit(), site, member, now):
                    yield site, member

    def _idle_seconds(self, site: Site, member: Member, needy: list[Site], stuck: set[Site], now: float) -> float:
        """Returns how long this lease of `site` may stay idle, while the `needy` sites need a slot."""
        login = site.spread.login
        has_login = member is site.kept and (login.has_logged_in or not self.has_many_sites)
        has_waiters = bool(site.queue.waiters)
        if now < member.visit.keep_until:
            return math.inf
        if has_waiters and _makes_requests_wait(member, now):
            return math.inf
        rivals = [other for other in needy if other is not site and _may_use_slot(other, site, member)]
        if has_login:
            rivals = [other for other in rivals if other.supply.lacks_first_slot]
        if any(other in stuck for other in rivals):
            return RETRY_IDLE_SECONDS if has_waiters else 0
        if has_waiters:
            return math.inf
        if rivals:
            return WANTED_IDLE_SECONDS
        if has_login and login.has_logged_in and not self.has_many_sites:
            return math.inf
        if has_login and login.sign is LoginSign.SENT:
            return LOGIN_IDLE_SECONDS
        return IDLE_SECONDS

    # --- Whether a retry gets the exit of another site -----------------------------------------

    def note_success(self, pool: Source, exit: Exit, started: float, ended: float) -> None:
        self._worked_at[pool, exit.name] = ended
        self._worked_from[exit.proxy_uid] = max(started, self.proxy_worked_from(exit.proxy_uid))

    def proxy_worked_from(self, uid: str) -> float:
        return self._worked_from.get(uid, -math.inf)

    def forget_old_records(self) -> None:
        now = monotonic()
        self._full = {scope: full for scope, full in self._full.items() if not scope.domain or now < full.until}
        self._worked_at = {key: at for key, at in self._worked_at.items() if now < at + IDLE_SECONDS}
        self._worked_from = {uid: at for uid, at in self._worked_from.items() if now < at + IDLE_SECONDS}

    def forecast(self, site: Site, tried: Tried, *, is_api_down: bool) -> Outlook:
        """Says whether a retry that has tried all exits of its site can expect a new one."""
        now = monotonic()
        if site.may_grow_for(tried):
            if is_api_down:
                all_keep_failing = all(it.visit.streak.failures >= SUSPECT_STREAK for it in site.supply.ready)
                is_worth_waiting = all_keep_failing and now < tried.at + OUTAGE_RETRY_SECONDS
                return Outlook.NEW_EXIT_SOON if is_worth_waiting else Outlook.NEW_EXIT_LATER
            if site.supply.denial is None:
                return Outlook.NEW_EXIT_SOON
            if now < tried.at + HANDOVER_SECONDS and self._has_other_proxy(site):
                return Outlook.NEW_EXIT_SOON
            if now < tried.at + SLOW_HANDOVER_SECONDS and self._knows_working_exit(site, tried):
                return Outlook.NEW_EXIT_LATER
        return Outlook.NEW_EXIT_LATER if EndedBy.TIME in site.supply.denial_ends else Outlook.NO_NEW_EXIT

    def _has_other_proxy(self, site: Site) -> bool:
        """Whether another site has a proxy that this one has not, or is about to get or to release one."""
        own_proxies = {member.exit.proxy_uid for member in site.supply.members}
        for other in self._sites:
            if other is site or not _compete(site, other):
                continue
            if other.queue.waiters:
                return True
            if any(member.exit.proxy_uid not in own_proxies for member in other.supply.ready):
                return True
        return False

    def _knows_working_exit(self, site: Site, tried: Tried) -> bool:
        return any(pool == site.wanted.source and exit not in tried.exits for pool, exit in self._worked_at)


def _makes_requests_wait(member: Member, now: float) -> bool:
    """Whether the lease is idle only because it cannot take a request yet."""
    return member.holding.is_changing or member.visit.is_leaving or member.turn > now


def _waits_for_release(site: Site, now: float) -> bool:
    """Whether the site has had no exit for DOWNLOAD_SLOT_SECONDS, and only the release of a lease can give it one."""
    if not site.needs_slot or now < site.queue.last_progress + DOWNLOAD_SLOT_SECONDS:
        return False
    return site.supply.lacks_first_slot or site.supply.waits_for_others


def _claim_slot(without_exit: list[Site], holder: Site, download: Member, now: float) -> bool:
    """Returns whether one of the sites takes the slot of a download. It then waits again before it takes another."""
    for site in without_exit:
        if now >= site.got_download_slot_at + DOWNLOAD_SLOT_SECONDS and _may_use_slot(site, holder, download):
            site.note_download_slot(now)
            return True
    return False


def _denied_by(scope: Scope, sites: Iterable[Site], lenders: Lenders) -> list[Supply]:
    """Returns the supplies of the sites that ask in vain for their first lease, perhaps because this scope is full."""
    asking = (it for it in sites if not it.supply.members and it.supply.is_asking and it.needs_slot)
    return [it.supply for it in asking if scope.includes(it) and _crowded_domain(it, lenders) == scope.domain]


def _crowded_domain(denied: Site, lenders: Lenders) -> str | None:
    """Returns the domain whose other hosts may have caused the site's denial."""
    return None if denied.supply.is_at_quota else lenders.domain_of(denied)


def _compete(needy: Site, other: Site) -> bool:
    """Whether a release by `other` may give `needy` a lease."""
    return needy.wanted.may_share_proxies(other.wanted) or needy.supply.is_at_quota


def _may_use_slot(needy: Site, holder: Site, member: Member) -> bool:
    """Whether `needy` could use the slot of this lease. The server may have moved either site to a fallback pool."""
    if needy.supply.line is Line.FOR_DOMAIN and member.holding.domain not in needy.possible_domains:
        return False
    if _compete(needy, holder):
        return True
    has_only_selector = needy.wanted.selector and not needy.wanted.pool
    if has_only_selector or not needy.wanted.may_share_labels(holder.wanted):
        return False
    wanted_pool = needy.wanted.pool_name
    pool_of_slot = member.exit.pool
    if pool_of_slot == wanted_pool:
        return True
    may_have_moved = all(it.exit.pool != wanted_pool for it in needy.supply.ready)
    return may_have_moved and pool_of_slot in needy.supply.fallback_pools
