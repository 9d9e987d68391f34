"""The benchmark `replicas` of benches/README.md: python -m crawls.replicas

Several crawlers with default settings share four exits for a site behind nginx. They start one after the other, their
pages are counted once all run, and then one of them is killed. The regular expression REPLICAS_BENCH_CASES selects
cases. Each figure has a goal, and a looser gate that fails the benchmark if it is missed.
"""

import asyncio
import json
import math
import os
import re
import subprocess
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from urllib.request import ProxyHandler, build_opener

from crawling.endless import Crawler
from crawling.limiters import Nginx
from crawling.limits import Hit, most_within
from crawling.proxy_sites import apply_site
from crawling.run import ADDON
from crawling.system import killed, kubectl, namespace, objects, pod, pools, reserve_port, wait_for
from crawling.web import Web, _copy

from . import RESULTS

EXITS = 4
#: The requests a second that the site allows each exit.
RATE = 1
#: The requests that the site allows each exit in a burst.
BURST = 5
PAGE_SECONDS = 0.5
#: The time between the starts of two crawlers.
SECONDS_APART = 20
#: The schedule of a case, in seconds after its start. All cases have the same, so each has as long to learn the rate.
#: The pages are counted from ALL_RUN, when all crawlers run, until CRAWLER_KILLED.
ALL_RUN = 160
LEADER_KILLED = 200
CRAWLER_KILLED = 260
END = 300
#: A ceiling is checked in all periods of these lengths.
CEILING_SECONDS = (10, 60)
#: The second namespace, whose crawlers are the guests of the pool.
GUESTS = "guests"
#: The replicas of lease-apiserver in the case `etcd`.
SERVERS = 3
FOLDER = Path(os.environ["TEST_PIDS"]).parent


@dataclass(frozen=True)
class Case:
    name: str
    title: str
    crawlers: int
    #: The number of crawlers that start last, in another namespace.
    guests: int = 0
    ceiling: int | None = None
    on_etcd: bool = False

    def is_guest(self, number: int) -> bool:
        return number >= self.crawlers - self.guests

    def equal_share(self, number: int) -> float:
        """Returns the fair share of the pages for this crawler. Namespaces share equally, and so do their crawlers."""
        sizes = Counter(map(self.is_guest, range(self.crawlers)))
        return 1 / len(sizes) / sizes[self.is_guest(number)]


CASES = [
    Case("one", "1", crawlers=1),
    Case("two", "2", crawlers=2),
    Case("eight", "8", crawlers=8),
    Case("namespaces", "6 and 2 in two namespaces", crawlers=8, guests=2),
    Case("ceiling", "8 under a ceiling of 3 a second", crawlers=8, ceiling=3),
    Case("etcd", "8, and the leader of three servers is killed", crawlers=8, on_etcd=True),
]


@dataclass
class Result:
    #: The requests that the site has seen. All times count from the start of the case.
    hits: list[Hit]
    #: When each crawler has started.
    starts: list[float]
    #: The errors of the pages that the surviving crawlers have given up.
    lost: list[str]

    def pages(self, start: float = ALL_RUN, end: float = CRAWLER_KILLED) -> list[int]:
        """Returns the number of good pages of each crawler in this period."""
        counts = Counter(_sender(hit) for hit in self.hits if start <= hit.at < end and not hit.was_refused)
        return [counts[number] for number in range(len(self.starts))]

    def rate(self, start: float = ALL_RUN, end: float = CRAWLER_KILLED) -> float:
        return sum(self.pages(start, end)) / (end - start)

    def first_pages(self) -> list[float]:
        """The seconds from the start of each process until it had a page."""
        firsts = {_sender(hit): hit.at + PAGE_SECONDS for hit in reversed(self.hits) if not hit.was_refused}
        return [firsts.get(number, math.inf) - start for number, start in enumerate(self.starts)]


def _sender(hit: Hit) -> int:
    """Returns the number with which all paths of a crawler begin, or -1 for a control request."""
    return int(hit.path.split("/")[1]) if hit.path.count("/") > 1 else -1


@contextmanager
def _crawler(case: Case, number: int, url: str) -> Iterator[Crawler]:
    pool = f"{namespace()}/{case.name}"
    settings = {"ADDONS": ADDON, "CRAWL_LEASES_POOL": pool}
    library = "requests" if number % 2 else "scrapy"
    options = {"pool": pool} if library == "requests" else settings
    with (
        pod(GUESTS if case.is_guest(number) else None) as kubeconfig,
        Crawler(library, f"{url}/{number}", kubeconfig, **options) as crawler,
    ):
        try:
            yield crawler
        finally:
            crawler.process.kill()
            (FOLDER / f"logs/{case.name}-{number}.log").write_text(crawler.log)


def _admit_guests(pool: str) -> None:
    command = ["kubectl", "--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"], "-n", GUESTS, "create"]
    binding = f"rolebinding leases --clusterrole=crawl-leaser --serviceaccount={GUESTS}:crawler"
    for arguments in (f"namespace {GUESTS}", "serviceaccount crawler", binding):
        subprocess.check_output([*command, *arguments.split()])
    patch = {"spec": {"allowedNamespaces": {"names": [GUESTS]}}}
    kubectl("patch", "proxypool", pool, "--type=merge", "--patch", json.dumps(patch))


@contextmanager
def _running(name: str, command: list[str], folder: Path) -> Iterator[subprocess.Popen]:
    with (
        (FOLDER / f"logs/{name}.log").open("w") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def _read(port: int, path: str) -> str:
    """Returns a page from this port on loopback, or an empty string if the request fails."""
    with suppress(OSError), build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}{path}", timeout=10) as answer:
        return answer.read().decode()
    return ""


class Bench(Web):
    def exits(self, case: Case) -> list[str]:
        addresses = [f"127.1.{CASES.index(case)}.{101 + number}" for number in range(EXITS)]
        return [self._proxy(lambda user, exit=exit: exit, exit) for exit in addresses]

    def measure(self, case: Case) -> Result:
        def sleep_until(seconds: float) -> None:
            time.sleep(max(0, start + seconds - time.time()))

        site = self.site()
        nginx = Nginx(RATE, BURST)
        site.delay = PAGE_SECONDS
        with nginx.guarding(site) as url, ExitStack() as stack:
            kill_leader = stack.enter_context(self._servers_on_etcd()) if case.on_etcd else None
            if case.ceiling:
                apply_site(site, maxRequestsPerSecond=case.ceiling)
            if case.guests:
                _admit_guests(case.name)
            pods = [stack.enter_context(ExitStack()) for _ in range(case.crawlers)]
            crawlers = []
            starts = []
            start = time.time()
            for number in range(case.crawlers):
                sleep_until(number * SECONDS_APART)
                crawlers.append(pods[number].enter_context(_crawler(case, number, url)))
                starts.append(time.time() - start)
            if kill_leader:
                sleep_until(LEADER_KILLED)
                kill_leader()
            if case.crawlers > 1:
                sleep_until(CRAWLER_KILLED)
                # The sender of the last request is the most likely to hold an exit.
                victim = next(it for it in map(_sender, reversed(nginx.hits)) if it >= 0)
                killed_crawler = crawlers.pop(victim)
                killed_crawler.check()
                pods[victim].close()
            # nginx logs a request when it has answered it.
            sleep_until(END + 2 * PAGE_SECONDS)
            for crawler in crawlers:
                crawler.check()
            hits = [hit._replace(at=hit.at - start) for hit in nginx.hits]
            (FOLDER / f"logs/{case.name}-hits.json").write_text(json.dumps(hits))
            return Result(hits, starts, [error for crawler in crawlers for error in crawler.lost])

    @contextmanager
    def _servers_on_etcd(self) -> Iterator[Callable[[], None]]:
        """Replaces lease-apiserver by several replicas, and yields a function that kills their leader."""

        def leader() -> subprocess.Popen | None:
            for port, replica in replicas.items():
                if "\nlease_apiserver_leader 1" in _read(port, "/metrics"):
                    return replica
            return None

        # The replicas copy the command line of the running server.
        process = Path("/proc", (FOLDER / "pids/lease-apiserver").read_text().strip())
        program, *arguments = (process / "cmdline").read_text().split("\0")[:-1]
        flags = dict(zip(arguments[::2], arguments[1::2], strict=True))
        folder = (process / "cwd").readlink()
        url = f"http://127.0.0.1:{reserve_port()}"
        peer_url = f"http://127.0.0.1:{reserve_port()}"
        etcd = [subprocess.check_output(["devcluster", "build", "etcd"], text=True).strip()]
        etcd += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}"]
        ports = [reserve_port() for _ in range(SERVERS)]
        # The process of each replica, by its admin port.
        replicas = {}
        with killed("lease-apiserver"), self._service(int(flags["--secure-port"]), ports), ExitStack() as stack:
            stack.enter_context(_running("etcd", etcd, FOLDER))
            for number, port in enumerate(ports):
                name = f"lease-apiserver-{number}"
                admin_port = reserve_port()
                flags |= {"--store": "etcd", "--etcd-servers": url, "--identity": name}
                flags |= {"--secure-port": port, "--admin-address": f"127.0.0.1:{admin_port}"}
                command = [program, *(f"{flag}={value}" for flag, value in flags.items())]
                replicas[admin_port] = stack.enter_context(_running(name, command, folder))
                wait_for(f"the start of {name}", lambda port=admin_port: _read(port, "/readyz") and leader())
            objects("proxyleases")
            yield lambda: wait_for("a leader", leader).kill()

    @contextmanager
    def _service(self, port: int, backends: list[int]) -> Iterator[None]:
        """Stands in for a Service, and passes each connection to the first of the `backends` that accepts it.

        The first replica is also the leader, so killing the leader cuts all watches too.
        """

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._tasks.add(asyncio.current_task())
            for backend in backends:
                with suppress(OSError):
                    from_server, to_server = await asyncio.open_connection("127.0.0.1", backend)
                    await asyncio.gather(_copy(reader, to_server), _copy(from_server, writer))
                    break
            writer.close()

        server = asyncio.run_coroutine_threadsafe(asyncio.start_server(serve, "127.0.0.1", port), self._loop).result()
        try:
            yield
        finally:
            self._loop.call_soon_threadsafe(server.close)


class Figure(NamedTuple):
    name: str
    value: float
    sign: str
    gate: float
    goal: float

    def meets(self, limit: float) -> bool:
        return self.value <= limit if self.sign == "<=" else self.value >= limit


def _smallest_share(case: Case, result: Result) -> float:
    """Returns the pages of the crawler that does worst, compared with its fair share."""
    pages = result.pages()
    total = max(1, sum(pages))
    return min(count / total / case.equal_share(number) for number, count in enumerate(pages))


def _reference_rate(case: Case, results: dict[Case, Result]) -> float | None:
    """Returns the pages a second that all crawlers together should reach: the ceiling, or those of a single crawler."""
    if case.ceiling:
        return case.ceiling
    alone = results.get(CASES[0])
    return alone.rate() if alone else None


def _peaks(case: Case, result: Result) -> dict[int, int]:
    """Returns the most requests in any period, by the period's length. A case without a ceiling has none."""
    if not case.ceiling:
        return {}
    return {seconds: most_within(seconds, result.hits) for seconds in CEILING_SECONDS}


def _table_row(case: Case, result: Result, reference_rate: float | None) -> str:
    of_reference = ""
    if reference_rate:
        of_reference = f"{100 * result.rate() / reference_rate:.0f} %"
        if case.ceiling:
            of_reference += " of the ceiling"
    refused = sum(hit.was_refused for hit in result.hits)
    cells = [
        case.title,
        f"{max(result.first_pages()):.1f} s",
        f"{100 * _smallest_share(case, result):.0f} %",
        f"{result.rate():.2f}",
        of_reference,
        f"{result.rate(CRAWLER_KILLED, END):.2f}" if case.crawlers > 1 else "",
        f"{100 * refused / max(1, len(result.hits)):.1f} %",
        str(len(result.lost)),
    ]
    return f"| {' | '.join(cells)} |"


def _details(case: Case, result: Result) -> Iterator[str]:
    """Yields the notes on a case that do not fit into the table."""
    waits = [round(wait, 1) for wait in result.first_pages()]
    yield f"- {case.name}: first pages after {waits} s, and {result.pages()} pages"
    if result.lost:
        yield f"- {case.name}: a page was lost with {result.lost[0]}"
    for seconds, most in _peaks(case, result).items():
        yield f"- {case.name}: at most {most} requests in any {seconds} s"


def _figures(case: Case, result: Result, reference_rate: float | None) -> Iterator[Figure]:
    """Yields the figures of a case that have a gate and a goal."""
    yield Figure("seconds to a first page", max(result.first_pages()), "<=", gate=90, goal=10)
    yield Figure("smallest share", _smallest_share(case, result), ">=", gate=0.25, goal=0.8)
    yield Figure("pages lost", len(result.lost), "<=", gate=0, goal=0)
    if reference_rate:
        yield Figure("all together", result.rate() / reference_rate, ">=", gate=0, goal=0.95)
    for seconds, most in _peaks(case, result).items():
        # Each lease may send a request at the very start of a period.
        limit = case.ceiling * seconds + EXITS
        yield Figure(f"most requests in {seconds} s", most, "<=", gate=limit, goal=limit)


def report(results: dict[Case, Result]) -> bool:
    """Prints and saves the figures. Returns whether all gates hold."""
    table = [
        "| crawlers | longest time to a first page | smallest share, of an equal one | pages a second "
        "| of one crawler's | pages a second after the kill | refused | pages lost by survivors |",
        "|---" * 8 + "|",
    ]
    notes = []
    rows = []
    has_passed = True
    for case, result in results.items():
        reference_rate = _reference_rate(case, results)
        table.append(_table_row(case, result, reference_rate))
        notes += _details(case, result)
        for figure in _figures(case, result, reference_rate):
            name = f"{case.name}: {figure.name}"
            goal = f"{figure.sign} {figure.goal}"
            ours = figure.value if math.isfinite(figure.value) else None
            meets_goal = figure.meets(figure.goal)
            rows.append({"name": name, "unit": figure.name, "ours": ours, "goal": goal, "met": meets_goal})
            if not figure.meets(figure.gate):
                notes.append(f"- {name}: the gate ({figure.sign} {figure.gate}) has FAILED")
                has_passed = False
            elif not meets_goal:
                notes.append(f"- {name}: the goal ({goal}) is not met")
    markdown = "\n".join([*table, "", *notes, ""])
    print(markdown, flush=True)
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / "replicas.md").write_text(markdown)
    (RESULTS / "replicas.json").write_text(json.dumps(rows, indent=2))
    return has_passed


def main() -> None:
    cases = [case for case in CASES if re.search(os.environ.get("REPLICAS_BENCH_CASES", ""), case.name)]
    if not cases:
        sys.exit(f"error: REPLICAS_BENCH_CASES matches none of these cases: {', '.join(case.name for case in CASES)}")
    results = {}
    with Bench() as bench, pools(bench, {case.name: (bench.exits(case), {}) for case in cases}, per_lease=False):
        # Each case has its own site and pool, so those with the same server run side by side.
        for on_etcd in (False, True):
            with ThreadPoolExecutor(len(cases)) as threads:
                futures = {}
                for case in (case for case in cases if case.on_etcd == on_etcd):
                    print(f"The case {case.name} begins, and takes {END} s.", flush=True)
                    futures[case] = threads.submit(bench.measure, case)
                    # The start of Python is expensive, so no two crawlers start at once.
                    time.sleep(SECONDS_APART / len(cases))
            for case, future in futures.items():
                if error := future.exception():
                    print(f"error: {case.name} has failed", file=sys.stderr)
                    traceback.print_exception(error)
                else:
                    results[case] = future.result()
    sys.exit(not report(results) or len(results) < len(cases))


if __name__ == "__main__":
    main()
