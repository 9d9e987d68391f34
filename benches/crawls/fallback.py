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
from collections.abc import Iterator
from dataclasses import dataclass, replace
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
PAGE = (200, {}, b"x" * 100_000)
PAGE_SECONDS = 4
REFUSAL_SECONDS = 0.2
#: The site `reopens` is closed between these seconds of its crawl.
CLOSES_AT = 20
OPENS_AT = 240
#: All cases with 10 exits. With 100, all clients crawl `closed`, and Scrapy also the other short cases.
DEFAULT_CASES = r"-10/|^closed-100/|^(?!down|reopens).*-100/scrapy"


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
        is_in_section = int(visit.path.rpartition("/")[2]) % self._every == 0
        return FORBIDDEN if is_closed and is_in_section and visit.address in CHEAP_EXITS else None


class CheapBlocklist(Blocklist):
    """A blocklist that bans only cheap exits."""

    def refusal(self, address, now):
        return super().refusal(address, now) if address in CHEAP_EXITS else None


@dataclass(frozen=True)
class Setup(Kind):
    """A site, and the pool that crawls it.

    Its `goals` are the least share of the pages and the greatest share of the cost, compared with `reference`.
    """

    #: The pool whose crawl without a fallback is the yardstick. It is empty if there is none.
    reference: str = "cheap"
    #: The pool that the crawler names: `both` is the cheap one with a fallback.
    uses: str = "both"

    @property
    def pool(self) -> str:
        return self.uses if self.uses == "expensive" else f"{self.uses}-{self.exits}"


# The `length` of a crawl is in minutes.
_site = partial(Setup, rate=None, length=3, goals=(0.95, 1.1), page_seconds=PAGE_SECONDS, has_tls=True)
SITES = {
    "open": _site("open", Limit, length=1),
    "limited": _site("one request in 5 s", partial(Bucket, rate=0.2, burst=1, retry_after=5)),
    "partly": _site("closed to 60 % of the cheap exits", partial(CheapBlocklist, fifths=3)),
    "down": _site("down for 150 s", partial(Outage, 150), length=5),
    "closed": _site("closed", Closed, goals=(0.9, 1.1), reference="expensive"),
    "section": _site("a fifth of the pages closed", partial(Closed, every=5), goals=(0, 0.3), reference="expensive"),
    "reopens": _site("closed for 220 s", partial(Closed, start=CLOSES_AT, end=OPENS_AT), length=15, reference=""),
}


@dataclass
class Result:
    #: The good pages a second.
    rate: float
    #: The cost of 1,000 good pages, by the bytes that have passed the proxies.
    cost: float
    lost: int
    #: The bytes that the server has counted, as a share of those that have passed the proxies.
    counted: float
    #: The second of the crawl in which the last request came through the expensive pool.
    last_paid: float


class FallbackBench(Bench):
    def measure(self, case: Case) -> Result:
        with self._site(case.kind) as (site, limit, url):
            site.page = PAGE
            site.refusal_delay = REFUSAL_SECONDS
            with self._crawler(case.client.partition("-alone")[0], case.kind, url) as crawler:
                watched = self._watch(case.kind, limit, [crawler])
                # The pages that are on their way arrive, and no new ones begin.
                crawler.process.send_signal(signal.SIGSTOP)
                time.sleep(PAGE_SECONDS + 1)
                sent = site.bytes.copy()
                served = limit.hits
                crawler.process.send_signal(signal.SIGCONT)
        hits = limit.hits
        # The bytes are multiplied with prices for a gigabyte, so this is in billionths of a dollar.
        cost = sum(size * (CHEAP_PRICE if exit in CHEAP_EXITS else EXPENSIVE_PRICE) for exit, size in sent.items())
        paid = [hit.at for hit, visit in zip(hits, site.visits, strict=True) if visit.address not in CHEAP_EXITS]
        return Result(
            rate=_good_pages(watched.hits) / watched.seconds,
            cost=cost / 1e6 / max(1, _good_pages(served)),
            lost=watched.lost,
            counted=usage(site)["bytes"] / site.bytes.total(),
            last_paid=max(paid, default=hits[0].at) - hits[0].at,
        )

    def _options(self, client: str, kind: Kind) -> dict[str, object]:
        if client == "crawlee-tiers":
            return {"tiered_proxy_urls": [self.proxies[: kind.exits], [self.rotating]]}
        return super()._options(client, kind)


def _good_pages(hits) -> int:
    """Counts each page that was served once, although the client may repeat it to test an exit."""
    return len({hit.path for hit in hits if not hit.was_refused})


def all_cases() -> Iterator[Case]:
    for name, site in SITES.items():
        for exits in (10, 100):
            case = partial(Case, f"{name}-{exits}", measure=FallbackBench.measure, load=0.07)
            kind = replace(site, exits=exits)
            for client in ("scrapy", "requests", "fetch"):
                yield case(client, kind)
                if kind.reference == "cheap" or (name, exits) == ("closed", 10):
                    yield case(f"{client}-alone", replace(kind, uses=kind.reference))
            yield case("crawlee-tiers", kind)


class Goal(NamedTuple):
    """A limit for the ratio of our figure to another one, which is called the peer."""

    unit: str
    ours: float
    peer: float
    peer_name: str
    #: ">=" if the ratio should be at least `limit`, and "<=" if it should be at most that.
    sign: str
    limit: float

    @property
    def ratio(self) -> float:
        return self.ours / self.peer

    @property
    def is_met(self) -> bool:
        return self.ratio >= self.limit if self.sign == ">=" else self.ratio <= self.limit

    def note(self) -> str:
        """Returns the text for the table."""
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


def _goals_of(case: Case, results: dict[str, Result]) -> list[Goal]:
    """Returns the goals of a case. It has none if its reference has not run."""
    ours = results[case.name]
    reference_site = "closed-10" if case.kind.reference == "expensive" else case.site
    alone = results.get(f"{reference_site}/{case.client}-alone")
    if alone:
        least_pages, most_cost = case.kind.goals
        peer_name = f"the {case.kind.reference} pool"
        return [
            Goal("pages", ours.rate, alone.rate, peer_name, ">=", least_pages),
            Goal("cost", ours.cost, alone.cost, peer_name, "<=", most_cost),
        ]
    if not case.kind.reference:
        # Crawlers test the cheap pool every ten minutes, so they should be back that long after the site has reopened.
        return [Goal("return", ours.last_paid - OPENS_AT, peer=60, peer_name="a minute", sign="<=", limit=10)]
    return []


def report(cases: list[Case], results: dict[str, Result]) -> str:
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
    pattern = os.environ.get("FALLBACK_BENCH_CASES") or DEFAULT_CASES
    cases = [case for case in all_cases() if re.search(pattern, case.name)]
    if not cases:
        names = ", ".join(case.name for case in all_cases())
        sys.exit(f"error: FALLBACK_BENCH_CASES matches none of these cases: {names}")
    cores = positive("FALLBACK_BENCH_CORES", 1)
    results = {}
    with FallbackBench(60) as bench:
        members = {case.kind.pool: (bench.proxies[: case.kind.exits], {"maxLeases": 100}) for case in cases}
        members["expensive"] = [bench.rotating], {"maxLeases": 1000, "exit": {"mode": "Rotating"}}
        specs = {name: {"fallbackPools": ["expensive"]} for name in members if name.startswith("both")}
        with pools(bench, members, specs):
            for case, future in side_by_side(bench, cases, cores):
                print(f"{case.name}: {future.exception() or future.result()!r}", flush=True)
                if not future.exception():
                    results[case.name] = future.result()
    print(report(cases, results))
    sys.exit(len(results) < len(cases))


if __name__ == "__main__":
    main()
