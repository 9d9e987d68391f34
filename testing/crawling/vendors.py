"""Makes a fake site treat the exits of a vendor differently: some are banned, slow or unreliable.

Each class is a `Limit` of limits.py, which a benchmark applies to a site with `guarding`.
"""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

from .limits import BanningWindow, Limit, Response
from .web import FORBIDDEN, Site

#: The number of proxies of each kind in a cheap list. The dead ones have no listener, and all others pass their probes.
CHEAP_LIST = {"good": 35, "slow": 20, "hangs": 5, "fails": 5, "comes and goes": 5, "dead": 30}
#: The delay of a request that hangs. It outlasts every crawl.
HANG_SECONDS = 3600


class BannedExits(Limit):
    """Bans `count` of the `exits`, which are chosen at random."""

    def __init__(self, count: int, exits: list[str]) -> None:
        super().__init__()
        self.banned = set(Random(1).sample(exits, count))

    def refusal(self, address: str, now: float) -> Response | None:
        return FORBIDDEN if address in self.banned else None


class BannedShare(Limit):
    """Bans a share of all addresses, as a site does with those of a residential gateway."""

    def __init__(self, share: float) -> None:
        super().__init__()
        self._share = share

    def refusal(self, address: str, now: float) -> Response | None:
        return FORBIDDEN if Random(address).random() < self._share else None


class CheapList(Limit):
    """Refuses nothing, but treats the exits as `CHEAP_LIST` says, in that order."""

    def __init__(self, exits: list[str]) -> None:
        super().__init__()
        kinds = (kind for kind, count in CHEAP_LIST.items() for _ in range(count))
        self._kinds = dict(zip(exits, kinds, strict=False))
        self._random = Random(1)

    @contextmanager
    def guarding(self, site: Site) -> Iterator[str]:
        site.latency = self._latency
        site.proxy_error = lambda exit: 502 if self._fails(exit) else None
        with super().guarding(site) as url:
            yield url

    def _fails(self, exit: str) -> bool:
        if self._kinds[exit] == "comes and goes":
            # Each such exit fails for half of every minute, and has its own offset.
            offset = Random(exit).uniform(0, 60)
            return (time.time() + offset) % 60 < 30
        return self._kinds[exit] == "fails" and self._random.random() < 0.3

    def _latency(self, exit: str) -> float:
        if self._fails(exit):
            raise ConnectionResetError
        if self._kinds[exit] == "slow":
            return Random(exit).uniform(4, 19)
        return HANG_SECONDS if self._kinds[exit] == "hangs" and self._random.random() < 0.3 else 0


class UnevenExits(BanningWindow):
    """Bans an address above 30 requests a minute. Its slowest exit needs twice as long for a page as its fastest."""

    def __init__(self, exits: list[str]) -> None:
        super().__init__(count=30, seconds=60)
        self._exits = exits

    @contextmanager
    def guarding(self, site: Site) -> Iterator[str]:
        self._site = site
        site.latency = lambda exit: site.delay * self._exits.index(exit) / (len(self._exits) - 1)
        with super().guarding(site) as url:
            yield url

    def figures(self) -> list[tuple[str, float, float | None]]:
        pages = Counter(visit.address for visit in self._site.visits)
        fewest_pages = min(pages[exit] for exit in self._exits)
        part_of_equal_share = fewest_pages * len(self._exits) / pages.total()
        shortfall = 1 - part_of_equal_share
        upper_limit = 0.5
        return [*super().figures(), ("part of an equal share that the least used exit lacks", shortfall, upper_limit)]
