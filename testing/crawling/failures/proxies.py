"""Decides how the proxies of a case of the benchmark `failures` treat each connection.

network.py serves the real connections. This module has no I/O, so that a simulated crawl can use it too. The failures
begin with the crawl: until then, `site.now` is negative and all proxies work.
"""

import itertools
from collections import defaultdict
from ipaddress import ip_address
from random import Random

from . import answers
from .answers import Answer
from .cases import Case
from .site import Entry, Site

#: The time in which a proxy reaches a site.
CONNECT_SECONDS = 0.05


class Proxies:
    """The proxies of a case. It draws which of them are banned, dead or flaky, and owns the site behind them."""

    def __init__(self, case: Case, addresses: list[str], first_gateway_exit: str, site_name: str) -> None:
        self.case = case
        self._chance = Random(f"proxies {case.seed}")
        self.addresses = addresses
        self._gateway_exits = (str(ip_address(first_gateway_exit) + number) for number in itertools.count())
        self._sessions: dict[str, str] = defaultdict(lambda: next(self._gateway_exits))
        # One exit is neither banned nor dead, so that each good page can be had.
        self._spared = self._chance.choice(self.addresses)
        self._banned = self._some(case.banned.share if case.banned else 0)
        self.dead = self._some(case.dead_proxies.share if case.dead_proxies else 0)
        self._flaky = self._some(case.flakiness.share_of_proxies if case.flakiness else 0)
        self.site = Site(case, self._is_banned, site_name)
        #: What the proxies have refused or cut. The target is a host of the site, or else that of a probe.
        self.log: list[Entry] = []

    def _some(self, share: float) -> set[str]:
        """Draws this share of the proxies. The spared one is among them only if all are."""
        if share == 1:
            return set(self.addresses)
        others = [address for address in self.addresses if address != self._spared]
        return set(self._chance.sample(others, min(len(others), round(share * len(self.addresses)))))

    def _is_banned(self, exit: str) -> bool:
        if self.case.is_gateway:
            # Only the end of the address counts, because its beginning differs between workers.
            chance = Random(f"{self.case.seed} {exit.split('.')[2:]}")
            return chance.random() < self.case.banned.share
        return exit in self._banned

    def vendor_failure(self) -> Answer | None:
        """The answer of all proxies while the vendor is down, or else None."""
        outage = self.case.vendor_outage
        return outage.answer if not self.case.max_connections and self.site.is_in(outage) else None

    def _own_failure(self, proxy: str) -> Answer | None:
        return self.case.dead_proxies.answer if proxy in self.dead and self.site.now >= 0 else None

    def listens(self, proxy: str) -> bool:
        return answers.NO_LISTENER not in (self.vendor_failure(), self._own_failure(proxy))

    def _is_flaky(self, proxy: str) -> bool:
        return proxy in self._flaky and self.site.now >= 0

    def refusal(self, proxy: str, other_connections: int) -> Answer | None:
        """Returns the proxy's answer if it refuses a request or a probe.

        `other_connections` counts towards the vendor's limit. It is 0 if this connection has been accepted before.
        """
        case = self.case
        failure = self.vendor_failure() or self._own_failure(proxy)
        if failure:
            return failure
        is_limited = case.max_connections and self.site.is_in(case.vendor_outage)
        if is_limited and other_connections >= case.max_connections:
            return case.vendor_outage.answer
        if self._is_flaky(proxy) and self._chance.random() < case.flakiness.failed_connects:
            return case.software.no_connection
        return None

    def exit(self, proxy: str, user: str) -> str:
        """Returns the address from which a new connection of this user leaves the proxy."""
        if self.case.pool == "rotating":
            return next(self._gateway_exits)
        return self._sessions[user] if self.case.pool == "sessions" else proxy

    def cuts(self, proxy: str, host: str) -> bool:
        """Draws whether the proxy cuts the response that it is passing on, and logs it if so."""
        if not self._is_flaky(proxy) or self._chance.random() >= self.case.flakiness.cuts:
            return False
        self.log.append(Entry(self.site.now, proxy, host, answers.CUT))
        return True
