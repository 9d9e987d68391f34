"""The benchmark `control-plane` of benches/README.md: python -m crawls.control_plane

It measures the load that crawls put on the Kubernetes API: first with one real crawler, and then with many simulated
ones. Meanwhile two bystanders, which are other users of the cluster, measure how long their own requests take.

A case has a name such as `paced/scrapy` (a site and a client) or `simulated/200` (a number of crawlers). With the
suffix `/release`, it runs with the last release. A figure is one measured number of a case. Gates and goals are limits
for figures: a missed gate fails the benchmark, whereas a missed goal is only reported.
"""

import json
import math
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from crawling.endless import Crawler, processor_seconds_of
from crawling.limits import Bucket, Hit, Limit, most_within
from crawling.node import connect
from crawling.proxy_sites import apply_site, site_status
from crawling.system import _administrator, _request, administer, namespace, objects, own_kubeconfig, pools, wait_for
from crawling.web import Site

from crawl_leases import Client
from crawl_leases._kube.api import GROUP_VERSION

from . import RESULTS
from .failures import RELEASE, _release_variables
from .rate_limit import positive
from .rate_limit_bench import Bench, _idle_seconds
from .rate_limit_kinds import Kind

EXITS = 100
SHARED_POOL = "shared"
#: The sites of the real crawls. One allows each exit a request in four seconds, and the other has no limit.
SITES = {
    "paced": Kind(
        "", partial(Bucket, rate=0.25, burst=1, retry_after=4), rate=0.25, exits=EXITS, page_seconds=0.5, has_tls=True
    ),
    "unlimited": Kind("", Limit, rate=None, exits=EXITS, page_seconds=0.05),
}
#: The program that runs the simulated crawlers. It is an example of the crate lease-client.
SIMULATOR = "simulated_crawlers"
#: The number of simulated crawlers that share a site, each from another namespace.
CRAWLERS_PER_SITE = 4
#: The requests a second that a site allows, which is one page a second for each lease.
CEILING = 64
#: The simulated crawlers in one namespace. More would exceed the leases that it may have.
CRAWLERS_PER_NAMESPACE = 50
#: The seconds between two requests of a bystander.
BYSTANDER_INTERVAL = 0.1
#: The length in seconds of the window in which a ceiling is checked.
CEILING_WINDOW = 10

# The names of the figures.
REQUESTS = "requests a second"
REVIEWS = "reviews a second"
CORES = "cores of both API servers"
PAGES = "pages a second"
LEASES = "leases"
BUSY = "share of the machine in use"
GET = "p99 of a get, ms"
CREATE = "p99 of a create, ms"
FAILED = "failed gets and creates"
LOST = "leases lost"
PEAK = "highest share of a ceiling"
MISCOUNTED = "pages miscounted"
OTHERS = "other requests a second"
REJECTED = "429s a second"
WAIT = "mean wait for a seat, ms"

#: Matches the chart's flow schemas. They cover all requests for the lease API, and all that lease-apiserver sends.
OURS = 'flow_schema="(?:crawl-leases|lease-apiserver|proxy-operator)"'
#: The series of kube-apiserver that are added up for each counter.
SERIES = {
    REQUESTS: f"flowcontrol_dispatched_requests_total{{.*{OURS}",
    REVIEWS: 'request_total{.*resource="subjectaccessreviews"',
    # The operator writes the results of its probes, which vary with the load of the machine.
    OTHERS: 'flowcontrol_dispatched_requests_total{.*flow_schema="service-accounts"',
    REJECTED: f"flowcontrol_rejected_requests_total{{.*{OURS}",
    "waited": 'flowcontrol_request_wait_duration_seconds_sum{.*priority_level="crawl-leases"',
    "waits": 'flowcontrol_request_wait_duration_seconds_count{.*priority_level="crawl-leases"',
}

Figures = dict[str, float]


def create(path: str, name: str, **fields: object) -> dict[str, Any]:
    """Creates an object as the administrator, and returns the response. The object may exist already."""
    response = _request(_administrator(), "POST", path, json.dumps({"metadata": {"name": name}, **fields}).encode())
    assert response.status in (201, 409), f"POST {path}: {response.body!r}"
    return json.loads(response.body)


def timed(client: Client, method: str, path: str, body: object = None) -> float:
    """Returns the milliseconds of a request, or infinity if it has failed."""
    began = time.monotonic()
    try:
        status = _request(client, method, path, json.dumps(body).encode() if body else b"").status
    except (OSError, EOFError):
        return math.inf
    return 1000 * (time.monotonic() - began) if status < 300 else math.inf


@dataclass
class ControlPlane:
    """Runs the cases, and measures each for `seconds`. It writes kubeconfigs into `folder`."""

    bench: Bench
    folder: Path
    seconds: float
    kubeconfig: dict[str, Any] = field(default_factory=own_kubeconfig)

    def counters(self) -> Figures:
        """Returns the present values of the counters from which the load is computed."""
        text = _request(_administrator(), "GET", "/metrics").body.decode()
        values = {name: re.findall(rf"\napiserver_{series}.* (\S+)", text) for name, series in SERIES.items()}
        counts = {name: sum(map(float, found)) for name, found in values.items()}
        assert counts[REQUESTS] and counts["waits"], "kube-apiserver's metrics lack the chart's priority levels"
        pids = (Path(os.environ["TEST_PIDS"], name).read_text() for name in ("kube-apiserver", "lease-apiserver"))
        return counts | {CORES: sum(map(processor_seconds_of, map(int, pids))), BUSY: time.time() - _idle_seconds()}

    def watch(self, meanwhile: Callable[[], Figures] | None = None) -> tuple[Figures, Callable[[float], bool]]:
        """Measures the load for `self.seconds`. `meanwhile` runs during that time, and returns further figures.

        Returns the figures, and a function that says whether a Unix time falls into the measurement.
        """
        before = self.counters()
        start = time.time()
        more = meanwhile() if meanwhile else {}
        time.sleep(max(0, start + self.seconds - time.time()))
        after = self.counters()
        end = time.time()
        rates = {name: (after[name] - before[name]) / (end - start) for name in before}
        rates[WAIT] = 1000 * rates.pop("waited") / (rates.pop("waits") or 1)
        return rates | more, lambda at: start <= at < start + self.seconds

    def real_crawl(self, kind: Kind, client: str) -> Figures:
        """Measures one real crawler. It has the token of a ServiceAccount, because a pod may have only 64 leases."""
        with self.bench._site(kind) as (site, limit, url), ExitStack() as stack:
            if client == "fetch":
                crawler = Crawler(client, url, forwarder=stack.enter_context(connect(kind.pool)))
            else:
                crawler = Crawler("scrapy", url, **self.bench._options(client, kind))
            stack.enter_context(crawler)
            wait_for("the first page", lambda: crawler.check() or limit.hits)
            if kind.rate:
                wait_for("a learned rate", lambda: site_status(site).get("learnedRequestsPerSecond"), timeout=300)
            time.sleep(self.seconds if kind.rate else self.seconds / 3)
            figures, is_measured = self.watch()
            crawler.check()
            pages = sum(is_measured(hit.at) and not hit.was_refused for hit in limit.hits)
            return figures | {PAGES: pages / self.seconds, LEASES: len(objects("proxyleases"))}

    def account(self, in_namespace: str, name: str, role: str = "crawl-leaser") -> Path:
        """Creates a ServiceAccount with this ClusterRole, and returns the path of its kubeconfig."""
        create("/api/v1/namespaces", in_namespace)
        accounts = f"/api/v1/namespaces/{in_namespace}/serviceaccounts"
        create(accounts, name)
        create(
            f"/apis/rbac.authorization.k8s.io/v1/namespaces/{in_namespace}/rolebindings",
            name,
            roleRef={"kind": "ClusterRole", "name": role},
            subjects=[{"kind": "ServiceAccount", "name": name}],
        )
        token = create(f"{accounts}/{name}/token", name, spec={"expirationSeconds": 86_400})["status"]["token"]
        self.kubeconfig["users"][0]["user"] = {"token": token}
        self.kubeconfig["contexts"][0]["context"]["namespace"] = in_namespace
        file = self.folder / f"{in_namespace}-{name}"
        file.write_text(json.dumps(self.kubeconfig))
        return file

    def bystanders(self) -> Callable[[], Figures]:
        """Sets up the bystanders, and returns a function that runs them and returns their figures.

        One is another team that lists its pods. The other is another tenant that creates and deletes leases.
        """
        team = Client(self.account("other-team", "viewer", "system:aggregate-to-view"))
        tenant = Client(self.account("other-tenant", "crawler"))
        leases = f"/apis/{GROUP_VERSION}/namespaces/other-tenant/proxyleases"

        def get() -> float:
            return timed(team, "GET", "/api/v1/namespaces/other-team/pods?limit=500")

        def lease() -> float:
            name = uuid.uuid4().hex
            spec = {"poolRef": {"name": SHARED_POOL, "namespace": namespace()}}
            body = {"apiVersion": GROUP_VERSION, "kind": "ProxyLease", "metadata": {"name": name}, "spec": spec}
            milliseconds = timed(tenant, "POST", leases, body)
            return milliseconds if timed(tenant, "DELETE", f"{leases}/{name}") < math.inf else math.inf

        def measure() -> Figures:
            # A slow answer does not hold up the next request, or a stall would count only once.
            start = time.monotonic()
            sent = []
            with ThreadPoolExecutor(256) as threads:
                for number in range(1, 1 + math.ceil(self.seconds / BYSTANDER_INTERVAL)):
                    sent.append((threads.submit(get), threads.submit(lease)))
                    time.sleep(max(0, start + number * BYSTANDER_INTERVAL - time.monotonic()))
            gets, creates = (sorted(it.result() for it in futures) for futures in zip(*sent, strict=True))
            p99_index = math.ceil(0.99 * len(sent)) - 1
            return {GET: gets[p99_index], CREATE: creates[p99_index], FAILED: (gets + creates).count(math.inf)}

        wait_for("the roles of the bystanders", lambda: max(get(), lease()) < math.inf)
        return measure

    def simulation(self, count: int) -> Figures:
        """Measures `count` simulated crawlers, which are spread over several namespaces and sites."""
        run = uuid.uuid4().hex[:8]
        namespaces = max(CRAWLERS_PER_SITE, math.ceil(count / CRAWLERS_PER_NAMESPACE))
        hosts = [f"site-{number // CRAWLERS_PER_SITE}-{run}.example" for number in range(count)]
        for host in set(hosts):
            apply_site(Site(host), maxRequestsPerSecond=CEILING)
        crawlers = [f"{self.account(f'team-{n % namespaces}', f'crawler-{n}')}={host}" for n, host in enumerate(hosts)]
        bystanders = self.bystanders()
        command = [SIMULATOR, namespace(), SHARED_POOL, *crawlers]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout and process.stdout.readline(), "the simulated crawlers have not started"
            time.sleep(min(self.seconds, 20))
            figures, is_measured = self.watch(bystanders)
            result = json.loads(process.communicate()[0])
        for number in range(namespaces):
            _request(_administrator(), "DELETE", f"/apis/{GROUP_VERSION}/namespaces/team-{number}/proxyleases")
        for error in result["lost"][:3]:
            print(f"a lease was lost: {error}", file=sys.stderr)
        # For each site, the simulator has printed when each request started, in milliseconds.
        sites = [[Hit(at / 1000, path="", was_refused=False) for at in starts] for starts in result["starts"].values()]
        # The pages that the server has counted must equal those requests.
        rows = (row for day in administer("GET", "poolusages")["items"] for row in day["status"]["rows"])
        counted = sum(row["total"]["pages"] for row in rows if row.get("site") in hosts)
        return figures | {
            PAGES: sum(is_measured(hit.at) for hits in sites for hit in hits) / self.seconds,
            LOST: len(result["lost"]),
            PEAK: max(most_within(CEILING_WINDOW, hits) if hits else 0 for hits in sites) / (CEILING * CEILING_WINDOW),
            MISCOUNTED: abs(counted - sum(map(len, sites))),
        }


class Bound(NamedTuple):
    """A gate or a goal for one figure of one case."""

    case: str
    figure: str
    value: float
    #: What the value is, in words.
    meaning: str
    is_gate: bool


def _bounds(results: dict[str, Figures], counts: list[int]) -> list[Bound]:
    """Returns all gates and goals. One that depends on a case that has not run has the value NaN."""

    def figure(case: str, name: str) -> float:
        return results.get(case, {}).get(name, math.nan)

    few = f"simulated/{min(counts)}"
    many = f"simulated/{max(counts)}"
    gate = partial(Bound, is_gate=True)
    goal = partial(Bound, is_gate=False)
    bounds = [goal("unlimited/scrapy", PAGES, 0.97 * figure("unlimited/peer", PAGES), "97 % of the peer")]
    for paced, unlimited in ("paced/scrapy", "unlimited/scrapy"), ("paced/fetch", "unlimited/fetch"):
        bounds += [
            gate(paced, REQUESTS, 5, "limit"),
            goal(paced, REQUESTS, 1.5, "limit"),
            gate(unlimited, REQUESTS, figure(f"{unlimited}/release", REQUESTS), "the last release"),
            goal(unlimited, REQUESTS, 0.5, "limit"),
        ]
    # As in the benchmark `rate-limit`, a window may have 5 % more, and one request of each process.
    peak = 1.05 + CRAWLERS_PER_SITE / (CEILING * CEILING_WINDOW)
    for case in (f"simulated/{count}" for count in counts):
        limits = {LOST: 0, PEAK: peak, FAILED: 0, MISCOUNTED: 0}
        bounds += [gate(case, name, limit, "limit") for name, limit in limits.items()]
    growth = max(counts) / min(counts)
    idle = partial(figure, "simulated/idle")
    bounds += [
        goal(many, REQUESTS, growth * figure(few, REQUESTS), f"{growth:g} times {few}"),
        goal(many, CORES, growth * figure(few, CORES), f"{growth:g} times {few}"),
        goal(many, CORES, 1 - idle(CORES), "one core, with the idle load"),
        *(goal(many, name, 2 * idle(name), "twice that of an idle cluster") for name in (GET, CREATE)),
    ]
    return bounds


def comparisons(results: dict[str, Figures], counts: list[int]) -> Iterator[dict[str, Any]]:
    """Yields a row for each gate and goal of the cases that have run. `counts` has the sizes of the simulations."""
    for bound in _bounds(results, counts):
        ours = results.get(bound.case, {}).get(bound.figure, math.nan)
        if math.isnan(ours) or math.isnan(bound.value):
            continue
        more_is_better = bound.figure == PAGES
        yield {
            "name": f"{bound.case}: {bound.figure}",
            "unit": bound.figure,
            "ours": ours,
            "peer": bound.value,
            "peerName": bound.meaning,
            "ratio": ours / bound.value if bound.value else None,
            "goal": ">= 1" if more_is_better else "<= 1",
            "met": ours >= bound.value if more_is_better else ours <= bound.value,
            "isGate": bound.is_gate,
        }


def table(results: dict[str, Figures]) -> str:
    """Returns a Markdown table with a row for each case, and a column for each figure that any of them has."""
    names = list(dict.fromkeys(name for figures in results.values() for name in figures))
    rows = [["case", *names], ["---"] * (1 + len(names))]
    for case, figures in results.items():
        cells = [f"{figures[name]:.4g}" if name in figures else "" for name in names]
        rows.append([case, *cells])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _release_cases(cases: list[str], release: dict[str, str]) -> list[str]:
    """Returns the cases that repeat `cases` with the last release. If it cannot run some of them, this prints why."""
    if not release:
        print(f"To compare with the last release, set {' and '.join(RELEASE.values())}.")
        return []
    if Path(release["BENCH_PROGRAMS"], SIMULATOR).exists():
        return [f"{case}/release" for case in cases]
    print(f"The last release has no simulated crawlers, because {release['BENCH_PROGRAMS']} has no {SIMULATOR}.")
    return [f"{case}/release" for case in cases if "simulated" not in case]


def select_cases(counts: list[int], release: dict[str, str]) -> list[str]:
    """Returns the names of the cases to run. `release` has the variables for the last release, or is empty."""
    cases = [f"{site}/{client}" for site in SITES for client in ("scrapy", "fetch")]
    cases += [f"simulated/{count}" for count in counts]
    cases = [*cases, "unlimited/peer", *_release_cases(cases, release)]
    pattern = os.environ.get("CONTROL_PLANE_BENCH_CASES", "")
    selected = [case for case in cases if re.search(pattern, case)]
    if not selected:
        sys.exit(f"error: CONTROL_PLANE_BENCH_CASES matches none of these cases: {', '.join(cases)}")
    if any("simulated" in case for case in selected) and not shutil.which(SIMULATOR):
        sys.exit(f"error: BENCH_PROGRAMS has no {SIMULATOR}; build that example of lease-client, and copy it there")
    return selected


def _measure_case(plane: ControlPlane, case: str) -> Figures:
    """Measures the case with this name, such as `paced/scrapy` or `simulated/200/release`."""
    name = case.removesuffix("/release")
    if name.startswith("simulated/"):
        return plane.simulation(count=int(name.removeprefix("simulated/")))
    site, client = name.split("/")
    return plane.real_crawl(SITES[site], client)


def run_part(plane: ControlPlane, part: str, cases: list[str], release: dict[str, str]) -> dict[str, Figures]:
    """Runs the cases of the part "real" or "simulated", and returns the figures of each.

    It first measures the idle cluster with the same pool, and subtracts that load from the load of each case.
    """
    is_real = part == "real"
    pool = SITES["paced"].pool if is_real else SHARED_POOL
    proxies = plane.bench.proxies if is_real else plane.bench.proxies[EXITS:]
    specs = {SHARED_POOL: {"allowedNamespaces": {"names": ["*"]}}}
    with pools(plane.bench, {pool: (proxies[:EXITS], {"maxLeases": 100})}, specs, per_lease=False):
        # The operator is still writing the status of the new proxies.
        time.sleep(min(plane.seconds, 10))
        idle, _ = plane.watch(None if is_real else plane.bystanders())
        results = {f"{part}/idle": idle}
        for case in cases:
            variables = {}
            if case.endswith("/release"):
                variables = release | {"PATH": f"{release['BENCH_PROGRAMS']}:{os.environ['PATH']}"}
            with patch.dict(os.environ, variables):
                figures = _measure_case(plane, case)
            administer("DELETE", "proxyleases")
            results[case] = figures | {name: figures[name] - idle[name] for name in (REQUESTS, REVIEWS, OTHERS, CORES)}
            print(f"{case}:", ", ".join(f"{name} {value:.4g}" for name, value in results[case].items()), flush=True)
    return results


def main() -> None:
    text = os.environ.get("CONTROL_PLANE_BENCH_CRAWLERS") or "20,200"
    if not re.fullmatch(r"[1-9]\d*(,[1-9]\d*)*", text):
        sys.exit("error: CONTROL_PLANE_BENCH_CRAWLERS must have numbers above 0 with commas, such as 20,200")
    counts = sorted({int(it) for it in text.split(",")})
    release = _release_variables()
    cases = select_cases(counts, release)
    seconds = positive("CONTROL_PLANE_BENCH_SECONDS", 30)
    simulated = [case for case in cases if case.startswith("simulated/")]
    parts = {"real": [case for case in cases if case not in simulated], "simulated": simulated}
    with Bench(seconds) as bench, tempfile.TemporaryDirectory() as folder:
        plane = ControlPlane(bench, Path(folder), seconds)
        tables = [run_part(plane, part, cases, release) for part, cases in parts.items() if cases]
    rows = list(comparisons({case: figures for it in tables for case, figures in it.items()}, counts))
    missed = [row for row in rows if not row["met"]]
    notes = ""
    for row in missed:
        kind = "GATE" if row["isGate"] else "goal"
        notes += f"- {row['name']}: {row['ours']:.4g} misses the {kind} of {row['peer']:.4g} ({row['peerName']})\n"
    text = "\n".join([*map(table, tables), notes])
    print("", text, sep="\n")
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / "control-plane.md").write_text(text)
    (RESULTS / "control-plane.json").write_text(json.dumps(rows, indent=2))
    sys.exit(any(row["isGate"] for row in missed))


if __name__ == "__main__":
    main()
