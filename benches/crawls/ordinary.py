"""The benchmark `ordinary` runs everyday jobs through healthy proxies, with our client and with round robin.

A job is a program of ordinary_programs.py with its sites. ORDINARY_BENCH_CASES selects jobs with a regular expression.
Our client runs a job in several setups, because its log advises settings that the next setup then tries. A gate is a
limit whose breach fails the benchmark.
"""

import itertools
import json
import math
import os
import random
import re
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

from crawling.run import pages
from crawling.slow_api import Faults, SlowApi
from crawling.system import kubectl, pod, wait_for
from crawling.vendor_pools import created_pool, endpoints
from crawling.web import Web

from . import RESULTS
from .comparison import PEERS

FOLDER = RESULTS / "ordinary"
TIME_LIMIT = 600
#: The gate for the number of API requests that each of many domains causes.
API_REQUESTS = 3.5
#: The gate for the requests that lease-apiserver itself sends to kube-apiserver, for each of many domains.
SERVER_REQUESTS = 0.5
#: The gate for the seconds of a call that only our own leases delay.
LONGEST_CALL = 30
#: The trouble of a bad host is an HTTP status, or one of these: its name does not resolve, or it never answers.
UNKNOWN = "unknown"
HANGS = "hangs"
#: The bad hosts among a hundred domains of a list. This mix is an assumption.
BAD_HOSTS = 7 * [UNKNOWN] + 5 * [403] + [500, 503, 429, HANGS]


@dataclass
class Setup:
    """One way to run a job with our client."""

    title: str = "default"
    options: dict = field(default_factory=dict)
    #: Words that the log must contain, such as the name of the setting that would speed the job up.
    advice: str = ""
    pool_spec: dict = field(default_factory=dict)
    #: Whether the program has a pod's token, so that the quota for the leases of one pod applies.
    is_pod: bool = False
    #: The requests a second to which the lease API is slowed down.
    api_rate: float = math.inf


@dataclass
class Job:
    #: The name of a function in ordinary_programs.py.
    program: str
    #: The number of its threads, tasks or processes.
    at_once: int
    #: A function that sets up the sites, and returns the URLs and how many of them can be fetched.
    sites: Callable
    setups: list = field(default_factory=lambda: [Setup()])
    proxies: int = 10
    logs_in: bool = False
    #: The gates of this job.
    most_api_requests: float = math.inf
    most_server_requests: float = math.inf
    longest_call: float = math.inf


def _site(web, seconds, status=200):
    site = web.site()
    site.delay = seconds
    site.page = (status, {}, "A page")
    return site


def one_host(web, *, count, seconds):
    return pages(_site(web, seconds).https, count), count


def many_hosts(web, *, count, seconds, each=1, bad=(), share_domain=False):
    """Sets up `count` hosts with `each` pages, which take `seconds`. The first hosts have the troubles in `bad`.

    Their names are new each time, because the server remembers hosts.
    """
    ending = f"{'.' if share_domain else '-'}{uuid.uuid4().hex[:8]}.com"
    hosts = [f"host{number}{ending}" for number in range(count)]
    web.name(_site(web, seconds), hosts[len(bad) :])
    for host, trouble in zip(hosts, bad, strict=False):
        if trouble != UNKNOWN:
            web.name(_site(web, TIME_LIMIT) if trouble == HANGS else _site(web, seconds, trouble), [host])
    urls = [url for host in hosts for url in pages(f"https://{host}", each)]
    random.Random(1).shuffle(urls)
    return urls, each * (count - len(bad))


def logins(web):
    """Sets up a site whose cookie is valid only for the address that got it, so a login that moves loses its pages."""

    def answer(visit):
        cookie = f"visitor={visit.address}"
        if visit.headers.get("cookie") in (None, cookie):
            return 200, {"Set-Cookie": cookie}, "Hello"
        return 401, {}, ""

    site = _site(web, 1)
    site.policy = answer
    return pages(site.https, 100), 100


def tokens(web):
    """Sets up a site whose tokens are valid for ten pages each."""
    site = _site(web, 0.1)
    uses = Counter()
    numbers = itertools.count()

    def answer(visit):
        if visit.path == "/token":
            return 200, {}, str(next(numbers))
        token = visit.headers.get("authorization")
        uses[token] += 1
        return (403, {"X-Renew-At": f"{site.https}/token"}, "Expired") if uses[token] > 10 else None

    site.policy = answer
    return pages(site.https, 20), 20


JOBS = {
    "1000-domains": Job(
        "spider",
        at_once=128,
        sites=partial(many_hosts, count=1000, seconds=3),
        setups=[
            Setup("a pod with the default quota", advice="--max-leases-per-pod", is_pod=True),
            Setup("50 slots", advice="maxLeases", pool_spec={"template": {"spec": {"maxLeases": 5}}}),
            Setup("20 API requests a second", advice="the lease API", api_rate=20),
            Setup("without a pod's quota"),
        ],
        most_api_requests=API_REQUESTS * 1000,
        most_server_requests=SERVER_REQUESTS * 1000,
    ),
    "400-mixed-domains": Job(
        "one_session",
        at_once=8,
        sites=partial(many_hosts, count=400, seconds=0.3, bad=4 * BAD_HOSTS),
        setups=[Setup("deadline=30", {"deadline": 30})],
    ),
    "40-subdomains": Job(
        "one_session",
        at_once=16,
        sites=partial(many_hosts, count=40, each=10, seconds=0.5, share_domain=True),
        setups=[
            Setup(advice="maxLeasesPerTarget"),
            Setup("maxLeasesPerTarget: 2", pool_spec={"maxLeasesPerTarget": 2}),
        ],
    ),
    "session-per-thread": Job(
        "session_per_thread", at_once=10, sites=logins, proxies=5, logs_in=True, longest_call=LONGEST_CALL
    ),
    "processes": Job(
        "processes", at_once=5, sites=partial(one_host, count=100, seconds=0.5), proxies=5, longest_call=LONGEST_CALL
    ),
    "200-tasks": Job(
        "tasks",
        at_once=200,
        sites=partial(one_host, count=1000, seconds=2),
        setups=[Setup(advice="requests_per_proxy"), Setup("requests_per_proxy=20", {"requests_per_proxy": 20})],
    ),
    "call-503": Job("one_session", at_once=1, sites=partial(many_hosts, count=1, seconds=0.3, bad=[503])),
    "expired-token": Job(
        "one_session",
        at_once=1,
        sites=tokens,
        setups=[
            Setup("deadline=15", {"deadline": 15}, advice="banned_status=[]"),
            Setup("banned_status=[]", {"banned_status": []}),
        ],
    ),
}


def _api_requests() -> Counter[str]:
    """Counts the requests to lease-apiserver (`api`), and those from it to kube-apiserver (`server`)."""
    metrics = kubectl("get", "--raw", "/metrics")
    counts: Counter[str] = Counter()
    for name, schema in {"api": "crawl-leases", "server": "lease-apiserver"}.items():
        values = re.findall(rf'dispatched_requests_total{{flow_schema="{schema}".* (\S+)', metrics)
        counts[name] = int(sum(map(float, values)))
    return counts


def _run(web, job, log, client, environment=None):
    """Runs the job's program, and returns its figures. `client` has its `options`, and a `pool` or `proxies`."""
    urls, good = job.sites(web)
    order = {"program": job.program, "at_once": job.at_once, "logs_in": job.logs_in, "urls": urls} | client
    # No program checks certificates, and requests would parse those of the system for each connection.
    environment = os.environ | {"SSL_CERT_FILE": os.devnull} | (environment or {})
    command = [sys.executable, "-m", "crawls.ordinary_programs"]
    before = _api_requests()
    with log.open("w") as errors:
        output = subprocess.check_output(
            command, input=json.dumps(order), text=True, stderr=errors, env=environment, timeout=TIME_LIMIT
        )
    result = json.loads(output)
    statuses, times = zip(*result.pop("calls"), strict=True)
    sent = _api_requests() - before
    lost = good - statuses.count(200)
    return result | {"lost": lost, "longest": max(times), "api": sent["api"], "server": sent["server"]}


def _run_ours(web, job, log, proxies, setup):
    """Runs the job with our client, in a new pool of these proxies."""
    pool = f"ordinary-{uuid.uuid4().hex[:8]}"
    environment = {}
    with created_pool(pool, "\n".join(proxies)), ExitStack() as stack:
        patch = json.dumps({"spec": setup.pool_spec})
        slots = int(kubectl("patch", "proxypool", pool, "--type=merge", "-p", patch, "-ojsonpath={..spec.maxLeases}"))
        wait_for("the pool", lambda: [it["max"] for it in endpoints(pool) if it["accepting"]] == job.proxies * [slots])
        if setup.is_pod:
            environment["KUBECONFIG"] = stack.enter_context(pod())
        if setup.api_rate < math.inf:
            kubeconfig = FOLDER / "kubeconfig"
            SlowApi(web, kubeconfig, Faults(requests_per_second=setup.api_rate))
            stack.callback(kubeconfig.unlink)
            environment["KUBECONFIG"] = str(kubeconfig)
        return _run(web, job, log, {"pool": pool, "options": setup.options}, environment)


def _failed_gates(job, setup, result, log):
    gates = {
        "has lost good pages": result["lost"] > 0,
        "has no count of its API requests, or too many": not 0 < result["api"] <= job.most_api_requests,
        "has made lease-apiserver send too many requests": result["server"] > job.most_server_requests,
        "has waited for itself": result["longest"] > job.longest_call,
        f"has a log that does not name {setup.advice}": setup.advice not in log.read_text(),
    }
    return [gate for gate, has_failed in gates.items() if has_failed]


def main():
    names = [name for name in JOBS if re.search(os.environ.get("ORDINARY_BENCH_CASES", ""), name)]
    if not names:
        sys.exit(f"error: ORDINARY_BENCH_CASES matches none of these jobs: {', '.join(JOBS)}")
    FOLDER.mkdir(parents=True, exist_ok=True)
    rows = []
    failures = []

    def show(name, client, result):
        rows.append({"job": name, "client": client} | result)
        figures = "{lost} | {seconds:.1f} | {processor:.1f} | {api} | {server} | {longest:.1f}".format(**result)
        print(f"| {name} | {client} | {figures} |", flush=True)

    print("| job | client | pages lost | seconds | processor seconds | API requests | by the server | longest call |")
    with Web() as web:
        exits = [f"127.0.200.{number}" for number in range(1, 11)]
        all_proxies = [web._proxy(lambda _, exit=exit: exit, exit) for exit in exits]
        for name in names:
            job = JOBS[name]
            peers = {"round robin": {}}
            proxies = all_proxies[: job.proxies]
            if job.program == "spider":
                # It applies Scrapy's limit for a domain to each proxy.
                limit = {"CONCURRENT_REQUESTS_PER_DOMAIN": job.at_once}
                peers["scrapy-rotating-proxies"] = PEERS["scrapy-rotating-proxies"] | limit
            for peer, options in peers.items():
                result = _run(web, job, FOLDER / f"{name} {peer}.log", {"proxies": proxies, "options": options})
                show(name, peer, result)
            for setup in job.setups:
                log = FOLDER / f"{name} {setup.title}.log"
                result = _run_ours(web, job, log, proxies, setup)
                show(name, f"ours, {setup.title}", result)
                failures += [f"{name} ({setup.title}) {gate}" for gate in _failed_gates(job, setup, result, log)]
    (RESULTS / "ordinary.json").write_text(json.dumps(rows, indent=2))
    if failures:
        sys.exit(f"error: {'; '.join(failures)}. The logs are in {FOLDER}")


if __name__ == "__main__":
    main()
