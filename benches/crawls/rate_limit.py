"""The benchmark `rate-limit` of benches/README.md: python -m crawls.rate_limit

A case, such as `nginx/scrapy`, is one client that crawls one kind of site without end, and is measured for a fixed
time. The peers are the clients that we compare with, mostly scrapy-rotating-proxies.

This file selects the cases, and runs as many at once as fit on the machine. rate_limit_kinds.py lists the kinds of
site, rate_limit_bench.py measures one case, and rate_limit_report.py compares the results with the goals.
"""

import os
import re
import sys
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from crawling.endless import ADAPTERS
from crawling.limits import (
    Limit,
)
from crawling.system import pools

from .rate_limit_bench import CEILING, CLIENTS, PEERS, Bench, Case, Result, _idle_seconds
from .rate_limit_kinds import EXITS, KINDS, NEXT_DAY, Kind
from .rate_limit_report import Report

#: The extra share of a core that our client needs with 100 exits or more, for reports and TLS handshakes.
LARGE_LIST_LOAD = 0.35
#: The share of a core that must stay idle, or no further case starts.
SPARE_CORES = 0.7
#: The time over which the idle share is measured.
SAMPLE_SECONDS = 3
#: Without a selection, the peers crawl only some sites, and only Scrapy crawls the real limiters.
DEFAULT_CASES = (
    r"^(?!real-|tls-.*scrapy).*/(scrapy|requests|mixed)$|^(bans|nginx)/peer"
    r"|^(unlimited|list-.*)/peer$|^real-.*-(4|10)/scrapy$"
    r"|^tls-.*/(fetch.*|cheerio|crawlee-list)$|^list-.*-100/(fetch|cheerio|crawlee-list)$"
    r"|^(bans|nginx|tls-.*|list-.*)/curl_cffi$"
    r"|^(next-day-\d+|cheap-list|uneven-100)/peer-timeout$|^gateway-.*/plain$"
)


def _sample_idle_cores() -> float:
    """Waits for SAMPLE_SECONDS, and returns how many cores were idle meanwhile, on average."""
    before = _idle_seconds()
    time.sleep(SAMPLE_SECONDS)
    return (_idle_seconds() - before) * (os.cpu_count() or 1) / SAMPLE_SECONDS


def all_cases() -> Iterator[Case]:
    """Yields each kind of site with each client, and then the cases that need more than one crawl."""
    for site, kind in KINDS.items():
        for client in CLIENTS:
            # With their defaults, the peers do not slow down when they are refused.
            slows_down = client not in ("peer", "crawlee-list", "fetch-no-reports")
            full_speed = min(100, 16 / kind.page_seconds)
            rate = kind.allowed if kind.allowed and slows_down else full_speed
            processor_seconds_per_page = 0.004 if client in (*ADAPTERS, "fetch") else 0.009
            load = 0.02 + rate * processor_seconds_per_page
            if kind.exits >= 100 and not kind.gateway and client not in PEERS:
                load += LARGE_LIST_LOAD
            yield Case(site, client, kind, Bench.one_crawl, load)
    second = Kind(
        "5 a second, second crawl after a restart", KINDS["bans"].limit, rate=5, length=0.5, goals=(0.9, 0.005)
    )
    yield Case("second", "scrapy", second, Bench.second_crawl, load=0.5)
    for exits, kind in NEXT_DAY.items():
        for client in ("scrapy", "peer-timeout"):
            yield Case(f"next-day-{exits}", client, kind, Bench.next_day, load=0.3)
        restarted = replace(kind, title=f"{kind.title} and a restart")
        yield Case(f"next-day-{exits}-restart", "scrapy", restarted, Bench.next_day, load=0.3)
    ceiling = Kind(f"no limit, ceiling of {CEILING} a second", Limit, CEILING / Kind.exits, goals=(0.85, 0))
    yield Case("ceiling", "mixed", ceiling, Bench.under_ceiling, load=0.3)


def side_by_side(bench: Bench, cases: list[Case], cores: float) -> Iterator[tuple[Case, Future[Result]]]:
    """Runs as many cases at once as fit on the cores, and yields each when it has ended."""

    def fits(case: Case) -> bool:
        others = running.values()
        if not others:
            return True
        if any(case.disturbs(other) or other.disturbs(case) for other in others):
            return False
        # On a slow machine, the estimates are too low.
        room = min(cores - sum(other.load for other in others), idle_cores - SPARE_CORES)
        return case.load <= room

    # The cases that disturb others come first, and then the longest ones.
    waiting = sorted(
        cases, key=lambda case: (not case.site.endswith("unlimited"), case.site != "second", -case.kind.length)
    )
    running: dict[Future[Result], Case] = {}
    idle_cores = 0.0
    with ThreadPoolExecutor(len(cases)) as threads:
        while waiting or running:
            case = next(filter(fits, waiting), None)
            if case:
                waiting.remove(case)
                running[threads.submit(case.measure, bench, case)] = case
            # The start of Python is expensive, so cases start one after the other.
            idle_cores = _sample_idle_cores()
            for future in [future for future in running if future.done()]:
                yield running.pop(future), future


def with_pools(bench: Bench, cases: list[Case], cores: float) -> Iterator[tuple[Case, Future[Result]]]:
    """Creates the pools, and runs the cases. The largest pool comes last, because its probes would slow the others."""
    largest = [case for case in cases if case.kind.exits == len(EXITS)]
    others = [case for case in cases if case not in largest]
    for part in filter(None, (others, largest)):
        wanted = {case.kind.pool: bench.pools[case.kind.pool] for case in part}
        with pools(bench, wanted, dead=bench.dead, per_lease=False):
            yield from side_by_side(bench, part, cores)


def positive(variable: str, default: float) -> float:
    """Returns the number in this environment variable, or exits if it is not above 0."""
    with suppress(ValueError):
        number = float(os.environ.get(variable, default))
        if number > 0:
            return number
    sys.exit(f"error: {variable} must be a number above 0")


def main() -> None:
    pattern = os.environ.get("RATE_LIMIT_BENCH_CASES") or DEFAULT_CASES
    cases = [case for case in all_cases() if re.search(pattern, case.name)]
    if not cases:
        names = ", ".join(case.name for case in all_cases())
        sys.exit(f"error: RATE_LIMIT_BENCH_CASES matches none of these cases: {names}")
    seconds = positive("RATE_LIMIT_BENCH_SECONDS", 60)
    # The proxies and sites share one thread, so more cores would not help.
    cores = positive("RATE_LIMIT_BENCH_CORES", min(2, 0.7 * (os.cpu_count() or 1)))
    report = Report(cases)
    has_failed = False
    with Bench(seconds) as bench:
        print(Report.HEADER, flush=True)
        for case, future in with_pools(bench, cases, cores):
            if error := future.exception():
                print(f"error: {case.name} has failed", file=sys.stderr)
                traceback.print_exception(error)
                has_failed = True
            else:
                report.add(case, future.result())
    print(f"\n{report.markdown()}\nThe proxies and sites used {time.process_time():.0f} s of processor time.")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
