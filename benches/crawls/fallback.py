"""The benchmark `fallback` of benches/README.md: python -m crawls.fallback

A crawler uses a cheap pool whose fallback is an expensive gateway, and each site refuses the cheap exits in a different
way. The crawl's speed and cost are compared with a reference: the same client in only one of the pools, whose case ends
in `-alone`. `Kind`, `Case` and `Bench` come from the benchmark `rate-limit`. A hit is a request as the site has
recorded it.
"""

import json
import math
import os
import re
import signal
import sys
import time
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto
from functools import partial
from typing import NamedTuple

from crawling.limits import Blocklist, Bucket, Limit, Outage
from crawling.system import pools
from crawling.usage import usage
from crawling.web import FORBIDDEN

from . import RESULTS
from .rate_limit import positive, side_by_side
from .rate_limit_bench import Bench, Case
from .rate_limit_kinds import EXITS, Kind

CHEAP_EXITS = frozenset(EXITS)
#: The prices are in dollars for a gigabyte.
CHEAP_PRICE = 0.15
EXPENSIVE_PRICE = 4.0
GIGABYTE = 1e9
#: The unit of a site's `length`, and of the time until a crawler returns to the cheap pool.
MINUTE = 60
PAGE = (200, {}, b"x" * 100_000)
PAGE_SECONDS = 4
REFUSAL_SECONDS = 0.2
#: The site `reopens` is closed between these seconds of its crawl.
CLOSES_AT = 20
OPENS_AT = 240
#: The numbers of cheap exits with which each site is crawled.
FEW_EXITS = 10
MANY_EXITS = 100
OUR_CLIENTS = ("scrapy", "requests", "fetch")


class Closed(Limit):
    """A site that refuses every `every`-th page to the cheap exits, from second `start` to `end` of the crawl."""

    def __init__(self, every: int = 1, start: float = 0, end: float = math.inf) -> None:
        super().__init__()
        self._every = every
        self._start = start
        self._end = end

    def refusal_of(self, visit, now):
        elapsed = now - self._hits[0].at if self._hits else 0
        is_closed = self._start <= elapsed < self._end
        # A control request has no number, and is refused only if all pages are.
        name = visit.path.removeprefix("/")
        number = int(name) if name.isdecimal() else 1
        is_in_section = number % self._every == 0
        return FORBIDDEN if is_closed and is_in_section and visit.address in CHEAP_EXITS else None


class CheapBlocklist(Blocklist):
    """A blocklist that bans only cheap exits."""

    def refusal(self, address, now):
        return super().refusal(address, now) if address in CHEAP_EXITS else None


class Pool(StrEnum):
    """The pool that a crawler names."""

    CHEAP = "cheap"
    EXPENSIVE = "expensive"
    #: The cheap pool, with the expensive one as its fallback.
    BOTH = "both"


class Yardstick(Enum):
    """What a crawl with a fallback is judged by."""

    #: The speed and the cost of the same client in only that pool.
    CHEAP_POOL = auto()
    EXPENSIVE_POOL = auto()
    #: How soon the crawler returns to the cheap pool after the site has reopened.
    TIME_OF_RETURN = auto()


@dataclass(frozen=True)
class Setup(Kind):
    """A site, and the pool that crawls it.

    Its `goals` are the least share of the pages and the greatest share of the cost, compared with the reference.
    """

    yardstick: Yardstick = Yardstick.CHEAP_POOL
    uses: Pool = Pool.BOTH

    @property
    def pool(self) -> str:
        return self.uses.value if self.uses is Pool.EXPENSIVE else f"{self.uses}-{self.exits}"


# The `length` of a crawl is in minutes.
_site = partial(Setup, rate=None, length=3, goals=(0.95, 1.1), page_seconds=PAGE_SECONDS, has_tls=True)
SITES = {
    "open": _site("open", Limit, length=1),
    "limited": _site("one request in 5 s", partial(Bucket, rate=0.2, burst=1, retry_after=5)),
    "partly": _site("closed to 60 % of the cheap exits", partial(CheapBlocklist, fifths=3)),
    "down": _site("down for 150 s", partial(Outage, 150), length=5),
    "closed": _site("closed", Closed, goals=(0.9, 1.1), yardstick=Yardstick.EXPENSIVE_POOL),
    "section": _site(
        "a fifth of the pages closed", partial(Closed, every=5), goals=(0, 0.3), yardstick=Yardstick.EXPENSIVE_POOL
    ),
    "reopens": _site(
        "closed for 220 s",
        partial(Closed, start=CLOSES_AT, end=OPENS_AT),
        length=15,
        yardstick=Yardstick.TIME_OF_RETURN,
    ),
}


@dataclass(frozen=True)
class FallbackCase(Case):
    """One client that crawls one of the SITES. Its `site` is the key there."""

    kind: Setup

    @property
    def name(self) -> str:
        suffix = "" if self.kind.uses is Pool.BOTH else "-alone"
        return f"{self.site}-{self.kind.exits}/{self.client}{suffix}"

    @property
    def reference(self) -> "FallbackCase | None":
        """The crawl in only one pool that this one is compared with, if there is one."""
        if self.client not in OUR_CLIENTS or self.kind.uses is not Pool.BOTH:
            return None
        if self.kind.yardstick is Yardstick.CHEAP_POOL:
            return replace(self, kind=replace(self.kind, uses=Pool.CHEAP))
        if self.kind.yardstick is Yardstick.EXPENSIVE_POOL:
            # These sites refuse only cheap exits, so one crawl through the expensive pool serves for all of them.
            return replace(self, site="closed", kind=replace(SITES["closed"], exits=FEW_EXITS, uses=Pool.EXPENSIVE))
        return None

    @property
    def runs_by_default(self) -> bool:
        if self.kind.exits == FEW_EXITS or self.site == "closed":
            return True
        is_long = self.site in ("down", "reopens")
        return self.client == "scrapy" and not is_long


@dataclass
class Result:
    #: The good pages a second.
    rate: float
    #: The dollars for 1,000 good pages, by the bytes that have passed the proxies.
    cost: float
    lost: int
    #: The bytes that the server has counted, as a share of those that have passed the proxies.
    counted: float
    #: The second of the crawl in which the last request came through the expensive pool, or None if none did.
    last_paid: float | None


class FallbackBench(Bench):
    def measure(self, case: Case) -> Result:
        with self._site(case.kind) as (site, limit, url):
            site.page = PAGE
            site.refusal_delay = REFUSAL_SECONDS
            with self._crawler(case.client, case.kind, url) as crawler:
                watched = self._watch(case.kind, limit, [crawler])
                # The pages that are on their way arrive, and no new ones begin.
                crawler.process.send_signal(signal.SIGSTOP)
                time.sleep(PAGE_SECONDS + 1)
                sent = site.bytes.copy()
                served = limit.hits
                crawler.process.send_signal(signal.SIGCONT)
        hits = limit.hits
        dollars = sum(size / GIGABYTE * _price(exit) for exit, size in sent.items())
        dollars_per_page = dollars / max(1, _good_pages(served))
        paid = [hit.at for hit, visit in zip(hits, site.visits, strict=True) if visit.address not in CHEAP_EXITS]
        return Result(
            rate=_good_pages(watched.hits) / watched.seconds,
            cost=1000 * dollars_per_page,
            lost=watched.lost,
            counted=usage(site)["bytes"] / site.bytes.total(),
            last_paid=max(paid) - hits[0].at if paid else None,
        )

    def _options(self, client: str, kind: Kind) -> dict[str, object]:
        if client == "crawlee-tiers":
            return {"tiered_proxy_urls": [self.proxies[: kind.exits], [self.rotating]]}
        return super()._options(client, kind)


def _price(exit: str) -> float:
    return CHEAP_PRICE if exit in CHEAP_EXITS else EXPENSIVE_PRICE


def _good_pages(hits) -> int:
    """Counts each page that was served once, although the client may repeat it to test an exit."""
    return len({hit.path for hit in hits if not hit.was_refused})


def all_cases() -> list[FallbackCase]:
    """Returns each crawl with a fallback, followed by its reference unless an earlier crawl has the same one."""
    cases = []
    for site, setup in SITES.items():
        for exits in (FEW_EXITS, MANY_EXITS):
            for client in (*OUR_CLIENTS, "crawlee-tiers"):
                case = FallbackCase(site, client, replace(setup, exits=exits), FallbackBench.measure, load=0.07)
                cases.append(case)
                if case.reference and case.reference not in cases:
                    cases.append(case.reference)
    return cases


def selected_cases(pattern: str | None) -> list[FallbackCase]:
    """Returns the cases whose names match a regular expression, or the default ones if there is none."""
    if pattern:
        return [case for case in all_cases() if re.search(pattern, case.name)]
    return [case for case in all_cases() if case.runs_by_default]


class Goal(NamedTuple):
    """A limit for the ratio of our figure to another one, which is called the peer."""

    unit: str
    #: It is None if the crawl has not produced this figure, which misses the goal.
    ours: float | None
    peer: float
    peer_name: str
    #: ">=" if the ratio should be at least `limit`, and "<=" if it should be at most that.
    sign: str
    limit: float

    @property
    def ratio(self) -> float | None:
        return None if self.ours is None else self.ours / self.peer

    @property
    def is_met(self) -> bool:
        if self.ratio is None:
            return False
        return self.ratio >= self.limit if self.sign == ">=" else self.ratio <= self.limit

    def note(self) -> str:
        """Returns the text for the table."""
        if self.ratio is None:
            return f"{self.unit}: none (not met)"
        verdict = "" if self.is_met else " (not met)"
        return f"{self.unit}: {self.ratio:.2f} times {self.peer_name}{verdict}"

    def json_row(self, case: Case) -> dict[str, object]:
        """Returns the comparison in the form that every benchmark saves."""
        return {
            "name": f"{case.name}: {self.unit}",
            "unit": self.unit,
            "peerName": self.peer_name,
            "goal": f"{self.sign} {self.limit}",
            "ours": self.ours,
            "peer": self.peer,
            "ratio": self.ratio,
            "met": self.is_met,
        }


def _goals_of(case: FallbackCase, results: dict[str, Result]) -> list[Goal]:
    """Returns the goals of a case. It has none if it needs a reference that has not run."""
    ours = results[case.name]
    if case.kind.yardstick is Yardstick.TIME_OF_RETURN:
        # A crawler that has never used the expensive pool has not returned from it.
        delay = None if ours.last_paid is None else ours.last_paid - OPENS_AT
        # Crawlers test the cheap pool every ten minutes, so they should be back that long after the site has reopened.
        return [Goal("return", delay, peer=MINUTE, peer_name="a minute", sign="<=", limit=10)]
    reference = case.reference
    if reference is None or reference.name not in results:
        return []
    alone = results[reference.name]
    least_pages, most_cost = case.kind.goals
    peer_name = f"the {reference.kind.uses} pool"
    return [
        Goal("pages", ours.rate, alone.rate, peer_name, ">=", least_pages),
        Goal("cost", ours.cost, alone.cost, peer_name, "<=", most_cost),
    ]


def report(cases: list[FallbackCase], results: dict[str, Result]) -> str:
    """Returns the table of the results. It also saves that, and the comparisons with the goals."""
    lines = ["| case | pages a second | cost of 1,000 | pages lost | bytes counted | goals |", "|---" * 6 + "|"]
    comparisons = []
    for case in cases:
        if case.name not in results:
            continue
        ours = results[case.name]
        goals = _goals_of(case, results)
        comparisons += [goal.json_row(case) for goal in goals]
        notes = "; ".join(goal.note() for goal in goals)
        counted = f"{100 * ours.counted:.0f} %" if ours.counted else ""
        lines.append(f"| {case.name} | {ours.rate:.2f} | {ours.cost:.4f} | {ours.lost} | {counted} | {notes} |")
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / "fallback.json").write_text(json.dumps(comparisons, indent=2))
    table = "\n".join([*lines, ""])
    (RESULTS / "fallback.md").write_text(table)
    return table


def main() -> None:
    cases = selected_cases(os.environ.get("FALLBACK_BENCH_CASES"))
    if not cases:
        names = ", ".join(case.name for case in all_cases())
        sys.exit(f"error: FALLBACK_BENCH_CASES matches none of these cases: {names}")
    cores = positive("FALLBACK_BENCH_CORES", 1)
    results = {}
    with FallbackBench(seconds=MINUTE) as bench:
        members = {case.kind.pool: (bench.proxies[: case.kind.exits], {"maxLeases": 100}) for case in cases}
        members[Pool.EXPENSIVE.value] = [bench.rotating], {"maxLeases": 1000, "exit": {"mode": "Rotating"}}
        with_fallback = [case.kind.pool for case in cases if case.kind.uses is Pool.BOTH]
        specs = {name: {"fallbackPools": [Pool.EXPENSIVE.value]} for name in with_fallback}
        with pools(bench, members, specs, per_lease=False):
            for case, future in side_by_side(bench, cases, cores):
                print(f"{case.name}: {future.exception() or future.result()!r}", flush=True)
                if not future.exception():
                    results[case.name] = future.result()
    print(report(cases, results))
    sys.exit(len(results) < len(cases))


if __name__ == "__main__":
    main()
