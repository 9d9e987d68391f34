"""Runs one crawl of a case of the benchmark `failures`, and keeps its logs in a folder.

Each case is crawled with our client, and for comparison with round robin, which takes the next proxy for each attempt.
"""

import json
import math
import os
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import IO, Any

from crawl_leases._kube.api import GROUP_VERSION

from .. import CLIENT_SOURCE, TESTING
from ..node import write_program
from ..system import LIST_LABEL, TIMEOUT, administer, pod, reserve_port, wait_for
from .cases import ENGINE_CLIENTS, Case
from .network import Network
from .site import Entry, text_of

HERE = Path(__file__).resolve().parent
#: With this variable, the benchmark measures the clients of another release.
SOURCE = Path(os.environ.get("BENCH_CLIENT_SOURCE") or CLIENT_SOURCE).resolve()
GATEWAY_EXITS = {
    "rotating": {"mode": "Rotating"},
    "sessions": {"mode": "Session", "session": {"usernameTemplate": "{{username}}-{{session}}"}},
}
#: The number of a gateway's sessions that round robin goes through.
SESSIONS = 20
#: The seconds between two questions to the server about a crawl.
SAMPLE_SECONDS = 1
#: The seconds that the server may need to write the status of a ProxySite.
STATUS_SECONDS = 6
#: Lets only one thread pack and install the npm package.
_packing = threading.Lock()


@dataclass
class Crawl:
    """What has happened in a crawl. Times are seconds since its start."""

    network: Network
    #: What the program got for each URL, and when.
    results: dict[str, dict[str, Any]] = field(default_factory=dict)
    seconds: float = 0
    was_stopped: bool = False
    exit_status: int = 0
    #: The log of the crawler, and that of its forwarder.
    log: str = ""
    learned_rate: float | None = None
    cooldowns: set[str] = field(default_factory=set)
    #: When an AutoScaler would have added a machine.
    demand_times: list[float] = field(default_factory=list)

    @property
    def lost_pages(self) -> set[int]:
        """The pages that the crawl could have got, but has not. They are numbered, because each crawl has new URLs.

        A page has arrived only if the site served it, and the program got exactly its text.
        """
        site = self.network.site
        texts = {url: result["text"] for url, result in self.results.items() if result.get("status") == 200}
        lost = {url for url in site.good if url not in site.served or texts.get(url) != text_of(url)}
        return {number for number, url in enumerate(site.urls) if url in lost}

    @property
    def lost(self) -> int:
        return len(self.lost_pages)

    @property
    def repeats(self) -> list[Entry]:
        """The requests that have reached the site when the program already had their page.

        A page that the site has served may have been cut on its way, so the site alone cannot tell. No program asks
        for the front page, which a client may request as often as it tests an exit.
        """
        arrivals = {url: result["at"] for url, result in self.results.items() if result.get("text") == text_of(url)}
        return [entry for entry in self.network.site.log if entry.at > arrivals.get(entry.target, math.inf)]

    @property
    def false_pages(self) -> int:
        """How often the program has got something else than its page, with a status that looks like a success."""
        successes = {
            url: result for url, result in self.results.items() if "status" in result and result["status"] < 400
        }
        return sum(result["text"] != text_of(url) for url, result in successes.items())

    @property
    def requests(self) -> int:
        """The attempts that have reached the site, or that a proxy has answered."""
        site = self.network.site
        from_proxies = [entry for entry in self.network.log if entry.target in site.hosts and entry.answer.status]
        return len(site.log) + len(from_proxies)


def with_round_robin(case: Case, folder: Path, time_limit: float, settings: dict[str, Any] | None = None) -> Crawl:
    """Crawls the case without our client. `settings` are Scrapy's, and can put another middleware in place of round
    robin.
    """
    with Network(case) as network:
        proxies = network.proxy_urls
        crawl = Crawl(network)
        if case.pool == "sessions":
            proxies = [proxies[0].replace("//me:", f"//me-{number}:") for number in range(SESSIONS)]
        with _logs(crawl, folder) as log:
            job = {"client": "round robin", "proxies": proxies, "settings": settings or {}}
            _run(crawl, job, environment={}, log=log, time_limit=time_limit, sample=lambda: None)
    return crawl


def with_our_client(case: Case, folder: Path, time_limit: float) -> Crawl:
    with Network(case) as network, _pool(case, network) as pool, pod() as kubeconfig:
        crawl = Crawl(network)
        job = {"client": case.client, "pool": pool, "options": case.adapter_options}
        environment = {"KUBECONFIG": kubeconfig}
        with _logs(crawl, folder) as log, ExitStack() as stack:
            if case.client == "fetch":
                job["forwarder"] = stack.enter_context(_forwarder(pool, environment, log))
            _run(crawl, job, environment, log, time_limit, lambda: _ask_server(case, crawl, pool))
        _ask_server(case, crawl, pool)
    return crawl


def with_each_client(case: Case, folder: Path, time_limit: float) -> dict[str, Crawl]:
    """Crawls the case with its own client and with one client of each engine. Each has a folder of its name."""
    clients = dict.fromkeys([*ENGINE_CLIENTS, case.client])
    return {client: with_our_client(replace(case, client=client), folder / client, time_limit) for client in clients}


def read_last_status(case: Case, crawl: Crawl) -> None:
    """Reads the learned rate once more, if the site refuses nothing and so no rate should have been learned.

    A rate from the last seconds of a crawl appears in the ProxySite only later.
    """
    if not case.site_traits:
        time.sleep(STATUS_SECONDS)
        _read_rate(crawl)


def _read_rate(crawl: Crawl) -> None:
    status = administer("GET", f"proxysites/{crawl.network.site.hosts[0]}").get("status", {})
    crawl.learned_rate = status.get("learnedRequestsPerSecond", crawl.learned_rate)


@cache
def _address(proxy: str) -> str:
    return administer("GET", f"proxyendpoints/{proxy}")["status"]["endpoint"]["host"]


def _ask_server(case: Case, crawl: Crawl, pool: str) -> None:
    """Adds the present learned rate, cooldowns and demand to `crawl`. They come and go, so this is called repeatedly.

    gates.py looks at them only if the site refuses nothing or everything, so other cases are skipped.
    """
    site = crawl.network.site
    refuses_only_some_requests = case.site_traits and not case.closed
    if refuses_only_some_requests:
        return
    _read_rate(crawl)
    # A review also shows the short cooldowns after a replacement, which have no ProxyCooldown.
    spec = {"poolRef": {"name": pool}, "target": site.hosts[0]}
    review = administer("POST", "leasereviews", {"apiVersion": GROUP_VERSION, "kind": "LeaseReview", "spec": spec})
    verdicts = review["status"].get("proxies", [])
    in_cooldown = [verdict["proxy"]["name"] for verdict in verdicts if verdict.get("reason") == "InCooldown"]
    crawl.cooldowns |= {_address(proxy) for proxy in in_cooldown}
    demand = administer("GET", f"leasedemands/{pool}")["status"]["forScaling"]
    if demand["waiting"] or demand["denied"]:
        crawl.demand_times.append(site.now)


@contextmanager
def _pool(case: Case, network: Network) -> Iterator[str]:
    """Creates the case's pool and yields its name. The name is unique, so that cases can run at the same time."""
    name = f"seed-{case.seed}-{uuid.uuid4().hex[:6]}"
    gateway = {"maxLeases": 100, "exit": GATEWAY_EXITS[case.pool]} if case.is_gateway else {}
    source = {"listFrom": {"secretRef": {"name": name, "key": "proxies"}}}
    spec = {"external": source, "template": {"spec": {"mode": "External", **gateway}}}
    metadata = {"name": name, "labels": LIST_LABEL}
    secret = {"kind": "Secret", "metadata": metadata, "stringData": {"proxies": "\n".join(network.proxy_urls)}}

    def create_until_end(resource: str, version: str, fields: dict[str, Any]) -> None:
        administer("POST", resource, {"apiVersion": version, "metadata": {"name": name}, **fields}, version)
        stack.callback(administer, "DELETE", f"{resource}/{name}", version=version)

    def is_ready() -> bool:
        return administer("GET", f"leasedemands/{name}").get("status", {}).get("leasable") == case.exits

    with ExitStack() as stack:
        create_until_end("secrets", "v1", secret)
        create_until_end("proxypools", "crawl.example.com/v1alpha1", {"kind": "ProxyPool", "spec": spec})
        wait_for(f"the proxies of the pool {name}", is_ready, 2 * TIMEOUT + case.exits)
        yield name


@contextmanager
def _logs(crawl: Crawl, folder: Path) -> Iterator[IO[str]]:
    """Yields the crawler's log file. Afterwards, writes the logs of the site and the proxies, and the results."""
    folder.mkdir(parents=True)
    file = folder / "crawler.log"
    network = crawl.network
    try:
        with file.open("a") as log:
            yield log
    finally:
        crawl.log = file.read_text(errors="replace")
        _write_entries(folder / "site.log", network.site.log, network.site.now, crawl.repeats)
        _write_entries(folder / "proxies.log", network.log, network.site.now)
        (folder / "pages.jsonl").write_text("".join(f"{json.dumps(page)}\n" for page in crawl.results.values()))


def _write_entries(file: Path, entries: list[Entry], seconds_since_start: float, repeats: Sequence[Entry] = ()) -> None:
    start = time.strftime("%X", time.localtime(time.time() - max(0, seconds_since_start)))
    lines = [f"Seconds since {start}, exit, target and answer:"]
    for entry in sorted(entries, key=lambda entry: entry.at):
        lines.append(f"{entry} (sent again after it had worked)" if entry in repeats else str(entry))
    file.write_text("".join(f"{line}\n" for line in lines))


@contextmanager
def _process(command: list[Any], environment: dict[str, str], **streams: Any) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, env=os.environ | environment, text=True, **streams) as process:
        try:
            yield process
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(10)
            process.kill()


@contextmanager
def _forwarder(pool: str, environment: dict[str, str], log: IO[str]) -> Iterator[str]:
    """Runs a forwarder and yields its URL. Unlike `node.connect`, this keeps its log."""
    port = reserve_port()
    command = ["kubectl-px", "connect", f"--pool={pool}", f"--listen=127.0.0.1:{port}", "--listen-without-auth=none"]

    def listens() -> bool:
        assert process.poll() is None, f"the forwarder has ended; see {log.name}"
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    with _process(command, environment, stdout=subprocess.DEVNULL, stderr=log) as process:
        wait_for("the forwarder", listens)
        yield f"http://127.0.0.1:{port}"


@cache
def _node_program() -> Path:
    """Installs the crawler for Node.js. If the Python client is from another checkout, it gets that checkout's npm
    package.
    """
    program = write_program((HERE / "crawlers.mjs").read_text())
    if SOURCE != CLIENT_SOURCE:
        package = program.parent / "node_modules/crawl-leases"
        package.mkdir(parents=True)
        npm = SOURCE.parents[2] / "hack/lib/npm-in-package.sh"
        subprocess.run([npm, "pack", "--silent", "--pack-destination", package], check=True, stdout=subprocess.DEVNULL)
        subprocess.run(["tar", "-xf", *package.glob("*.tgz"), "--strip-components=1"], cwd=package, check=True)
    return program


def _crawler_command(client: str, job_file: Path) -> list[Any]:
    if client == "fetch":
        with _packing:
            return ["node", _node_program(), job_file]
    return [sys.executable, "-m", f"{__package__}.crawlers", job_file]


def _run(
    crawl: Crawl,
    job: dict[str, Any],
    environment: dict[str, str],
    log: IO[str],
    time_limit: float,
    sample: Callable[[], None],
) -> None:
    """Runs the job's crawler until it ends or reaches the time limit, and fills `crawl`.

    It calls `sample` about once a second.
    """
    site = crawl.network.site
    job_file = Path(log.name).with_name("job.json")
    job_file.write_text(json.dumps(job | {"urls": site.urls}))
    command = _crawler_command(job["client"], job_file)
    # Parsing the system's CA certificates takes long, and no crawl uses them.
    environment = environment | {"PYTHONPATH": f"{SOURCE}:{TESTING}", "SSL_CERT_FILE": os.devnull}

    def read_results() -> None:
        for result in map(json.loads, process.stdout):
            if site.now <= time_limit:
                crawl.results[result["url"]] = result | {"at": round(site.now, 2)}

    with _process(command, environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log) as process:
        # The crawler prints a line when it is ready, and begins when it reads one.
        ready_line = process.stdout.readline()
        assert ready_line, f"the crawler has not started; see {log.name}"
        crawl.network.start()
        print(file=process.stdin, flush=True)
        reader = threading.Thread(target=read_results, daemon=True)
        reader.start()
        while reader.is_alive() and site.now < time_limit:
            reader.join(SAMPLE_SECONDS)
            sample()
        _record_end(crawl, process, reader, time_limit)
        # The reader ends when the crawler's output does.
        process.terminate()
        reader.join(10)
        process.kill()
        reader.join()


def _record_end(crawl: Crawl, process: subprocess.Popen[str], reader: threading.Thread, time_limit: float) -> None:
    """Notes how and when the crawl has ended. `reader` is still alive if the crawler has reached the time limit."""
    site = crawl.network.site
    has_all_results = len(crawl.results) == len(site.urls)
    crawl.was_stopped = reader.is_alive() and not has_all_results
    crawl.exit_status = 0 if reader.is_alive() else process.wait()
    if has_all_results:
        # This is a copy, because the reader may still be running.
        results = list(crawl.results.values())
        crawl.seconds = max((result["at"] for result in results), default=math.inf)
    else:
        crawl.seconds = min(site.now, time_limit)
