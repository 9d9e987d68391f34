"""Finds a lease in this process for a site that gets none from the server, so that a program never waits for itself.

There are two ways. Adapters share a lease of the same host, and a host borrows an idle lease of another host of its
domain. The site that wants a lease is called needy, and those that have one are lenders. Both ways end when the exit
has to be offered to other crawlers, unless a site keeps it because it may have logged in there.

This runs in the background loop, except for `joins_other_login`.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from time import monotonic
from typing import NamedTuple
from weakref import WeakKeyDictionary, ref

from .._lease.holding import Holding
from .._lease.wanted import Wanted
from .login import LoginSign
from .member import Member
from .site import Site
from .ticket import Ticket, use_of

#: The number of hosts whose domain is remembered.
MAX_HOSTS = 10_000
#: The seconds that a host waits for an idle lease before it uses the busy one of a login.
BUSY_SECONDS = 0.5

#: For each lease, the site that has last sent a possible login through it, and the ID of that site's pool.
_last_logins: "WeakKeyDictionary[Holding, tuple[ref[Site], int]]" = WeakKeyDictionary()


class Held(NamedTuple):
    """A lease, and the site that has it."""

    site: Site
    member: Member

    @property
    def is_kept(self) -> bool:
        """Whether the site keeps this lease for a possible login."""
        return self.member is self.site.kept


class Domains:
    """The domains of the hosts that have had to wait for a lease.

    Only these hosts borrow, because only the server knows the public suffixes, and whether it admits a host at all.
    """

    def __init__(self) -> None:
        self._domains: OrderedDict[Wanted, str] = OrderedDict()

    def learn(self, site: Site) -> None:
        if (holding := site.supply.incoming) and holding.is_pending and holding.domain:
            self._domains[site.wanted] = holding.domain
            if len(self._domains) > MAX_HOSTS:
                self._domains.popitem(last=False)

    def of(self, site: Site) -> str | None:
        return self._domains.get(site.wanted)


class SitesByDomain:
    """The sites of a pool that have had a lease, by its domain. A broad crawl has too many sites to search them."""

    def __init__(self) -> None:
        #: The inner dictionaries are sets that keep their order.
        self._sites: dict[str, dict[Site, None]] = {}

    def add(self, site: Site, holding: Holding) -> None:
        # The server may spell the name of a host differently.
        name = holding.domain if holding.domain in site.possible_domains else site.possible_domains[0]
        self._sites.setdefault(name, {})[site] = None

    def remove(self, site: Site) -> None:
        for name in self._sites.keys() & site.possible_domains:
            self._sites[name].pop(site, None)
            if not self._sites[name]:
                del self._sites[name]

    def of(self, domain: str) -> Iterable[Site]:
        return self._sites.get(domain, ())


class Lenders:
    """The leases of some sites."""

    def __init__(self, sites_of: Callable[[str], Iterable[Site]], domains: Domains) -> None:
        """`sites_of` returns the sites that may have a lease for a domain."""
        self._sites_of = sites_of
        self._domains = domains

    def of(self, needy: Site) -> list[Held]:
        """Returns the leases that the site may get. If it has one already, it gets only those of logins."""
        own = {member.holding for member in needy.supply.ready}
        if not own:
            return list(self._candidates(needy))
        return [held for held in self._candidates(needy) if held.is_kept and held.member.holding not in own]

    def domain_of(self, site: Site) -> str | None:
        """Returns its domain if other hosts have leases for that."""
        return next((held.member.holding.domain for held in self._candidates(site)), None)

    def _candidates(self, needy: Site) -> Iterator[Held]:
        for name in needy.possible_domains:
            for site in self._sites_of(name):
                leases = (Held(site, member) for member in site.supply.members)
                yield from (held for held in leases if self.could_serve(held, needy))

    def could_serve(self, held: Held, needy: Site) -> bool:
        """Whether this lease has the settings that the needy site wants, and its proxy may be used for that host."""
        site, member = held
        if site is needy or needy.wanted.session is not None or member not in site.supply.ready:
            return False
        if site.wanted == needy.wanted:
            return True
        if member.holding.domain not in needy.possible_domains:
            return False
        if replace(site.wanted, target=needy.wanted.target) != needy.wanted:
            return False
        if confirmed_domain := self._domains.of(needy):
            may_be_same_domain = member.holding.domain == confirmed_domain
        else:
            may_be_same_domain = needy.supply.denial is None
        return may_be_same_domain and member.holding.exit.allows(needy.wanted.host)

    def must_ask_server(self, needy: Site) -> bool:
        """Whether the site could borrow a lease once a create has confirmed its domain."""
        return self._domains.of(needy) is None and bool(self.of(needy))

    def find_loan(self, needy: Site) -> Held | None:
        """Returns a lease to borrow. The lenders must be the other hosts of the same adapter."""
        if self._domains.of(needy) is None:
            return None
        candidates = self.of(needy)
        if not candidates:
            return None
        busy = {member.holding for site, member in candidates if site.queue.waiters or not member.is_idle}
        has_waited = monotonic() > needy.queue.last_progress + BUSY_SECONDS or bool(needy.retries_without_exit)

        def can_borrow(held: Held) -> bool:
            is_idle = held.member.holding not in busy
            if is_idle:
                return held.is_kept or _can_move(held.member, needy)
            # The lease of a login may never become idle, and never goes back to the server.
            return held.is_kept and has_waited

        return _best([it for it in candidates if can_borrow(it)], needy)

    def find_share(self, needy: Site) -> Held | None:
        """Returns a lease to share. The lenders must belong to other adapters with the same identity."""
        shareable = [it for it in self.of(needy) if it.is_kept or _can_share(it.member)]
        if not self._domains.of(needy):
            # Until the server has named the site's domain, only a lease of the same host will do.
            shareable = [it for it in shareable if it.site.wanted == needy.wanted]
        return _best(shareable, needy)


def joins_other_login(ticket: Ticket, pool: object) -> bool:
    """Notes a successful request. Returns whether its crawl and another one both keep this lease for a possible login.

    A crawl may log in long after it has joined a lease, so each request asks. The hosts of one pool have the same
    cookies, and count as one login. Any thread may call this.
    """
    use = use_of(ticket)
    holding = use.member.holding
    if not _has_login_on(use.site, holding):
        return False
    last = _last_logins.get(holding)
    _last_logins[holding] = ref(use.site), id(pool)
    if last is None:
        return False
    last_site_reference, last_pool_id = last
    if last_pool_id == id(pool):
        return False
    last_site = last_site_reference()
    return last_site is not None and _has_login_on(last_site, holding)


def _has_login_on(site: Site, holding: Holding) -> bool:
    """Whether the site sends a possible login through this lease. A cookie that it has only received does not count."""
    return site.spread.login.sign is LoginSign.SENT and (kept := site.kept) is not None and kept.holding is holding


def _can_move(member: Member, needy: Site) -> bool:
    """Whether the lease may pass from its present host to the needy one."""
    can_name_host = member.pacer is None or member.pacer.turns.can_name(needy.wanted.host)
    return can_name_host and member.works and _may_skip_server(member)


def _can_share(member: Member) -> bool:
    """Whether a second adapter may use the lease too."""
    return not member.holding.rotates or _may_skip_server(member)


def _may_skip_server(member: Member) -> bool:
    """Whether the lease may change hands without the server. Under a rate, the server is fairer, and no slower."""
    return member.rate == math.inf and not member.owes_offer


def _best(candidates: list[Held], needy: Site) -> Held | None:
    """Returns the lease with the fewest users that has been unused for longest. One that the site has just left comes
    last.
    """

    def order(held: Held) -> tuple[bool, int, float]:
        holding = held.member.holding
        was_just_left = holding is needy.supply.last_left
        return was_just_left, holding.users, held.member.last_used

    usable = [it for it in candidates if not (it.member.visit.is_leaving or it.member.is_on_trial)]
    return min(usable, key=order, default=None)
