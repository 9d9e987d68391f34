"""Tests that the server's usage counts each page and byte once, even if the API is slow, loses answers or restarts.

In each test, Scrapy, `lease` and the forwarder crawl side by side. Each has its own site, and changes its exits.
"""

import http.client
import socket
import threading
import uuid
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from crawling.node import connect
from crawling.run import Run, pages
from crawling.slow_api import Faults, SlowApi
from crawling.system import administer, killed, pools, wait_for
from crawling.usage import usage
from crawling.web import WORKER, Site, Web

from crawl_leases import Client, lease

pytestmark = pytest.mark.group("crashes")

EXITS = [f"127.0.{1 + WORKER}.{100 + number}" for number in range(20)]
#: The number of leases of Scrapy and of the forwarder. Each further address at their sites shows a change of the exit.
LEASES = 2
PAGE = (200, {}, "x" * 100_000)
PAGE_SECONDS = 0.5
SCRAPY_PAGES = 600
#: The relative error allowed for Scrapy's bytes, because it estimates what TLS adds. The other two count every byte.
SCRAPY_BYTES_ERROR = 0.005
SHORT_TTL = 45

#: The type of the fixture `crawl`. It gets the faults of the API, and the steps to take during the crawl.
Crawl = Callable[[Faults, list[Callable[[], None]]], SlowApi]


def fetch(proxy_url: str, site: Site) -> int:
    """Fetches a page through a tunnel of its own, and returns the bytes in the tunnel."""
    proxy = urlsplit(proxy_url)
    host = urlsplit(site.http).netloc
    login = b64encode(f"{proxy.username or '-'}:{proxy.password or 'x'}".encode()).decode()
    request = f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode()
    with socket.create_connection((proxy.hostname, proxy.port), timeout=90) as tunnel, tunnel.makefile("rb") as answers:
        tunnel.sendall(
            f"CONNECT {host} HTTP/1.1\r\nHost: {host}\r\nProxy-Authorization: Basic {login}\r\n\r\n".encode()
        )
        status = answers.readline()
        headers = http.client.parse_headers(answers)
        assert status.split()[1] == b"200", (status, headers.items())
        tunnel.sendall(request)
        return len(request) + len(answers.read())


def exits_used(site: Site) -> int:
    """Counts the exits that the site has seen. One counts again if it comes back after at least 20 visits of others."""
    addresses = [visit.address for visit in site.visits]
    count = 0
    for number, address in enumerate(addresses):
        recent = addresses[max(0, number - 20) : number]
        if address not in recent:
            count += 1
    return count


def crawl_with_lease(pool: str, site: Site, kubeconfig: Path, stop: threading.Event) -> None:
    with lease(pool, target=site.host, ttl=SHORT_TTL, client=Client(kubeconfig)) as proxy:
        while not stop.is_set():
            for _ in range(4):
                proxy.ok(bytes=fetch(proxy.url, site))
            # `rotate` counts a page but takes no bytes, so they go with the next one.
            size = fetch(proxy.url, site)
            proxy.rotate()
            proxy.ok(bytes=size + fetch(proxy.url, site))


def crawl_with_forwarder(pool: str, site: Site, kubeconfig: Path, stop: threading.Event) -> None:
    def work() -> None:
        while not stop.is_set():
            fetch(url, site)

    flags = "--rotate", f"--leases-per-site={LEASES}", f"--ttl={SHORT_TTL}s", "--wait=1m"
    with connect(pool, *flags, kubeconfig=str(kubeconfig)) as url, ThreadPoolExecutor() as threads:
        for worker in [threads.submit(work) for _ in range(LEASES)]:
            worker.result()


def start_spider(pool: str, site: Site, kubeconfig: Path, folder: Path) -> Run:
    settings = {
        "CRAWL_LEASES_POOL": pool,
        "CRAWL_LEASES_MAX": LEASES,
        "CRAWL_LEASES_ROTATE": True,
        "CRAWL_LEASES_TTL": SHORT_TTL,
        "CONCURRENT_REQUESTS": LEASES,
        "LOG_LEVEL": "INFO",
    }
    # Only the spider's process gets this kubeconfig. The test's own requests do not pass the slow API.
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KUBECONFIG", str(kubeconfig))
        return Run(folder, pages(site.https, SCRAPY_PAGES), **settings)


def wait_for_more_exits(sites: dict[str, Site], earlier: dict[str, int], crawlers: list[Future[None]]) -> None:
    """Waits until each site has seen more exits than in `earlier`. Raises the error of a crawler that fails."""

    def has_more_exits(client: str) -> bool:
        for crawler in crawlers:
            if crawler.done():
                crawler.result()
        return exits_used(sites[client]) > earlier[client]

    for client in sites:
        wait_for(f"a new exit of {client}", partial(has_more_exits, client))


def assert_usage_is_exact(sites: dict[str, Site]) -> None:
    seen = {client: {"pages": len(site.visits), "bytes": site.bytes.total()} for client, site in sites.items()}
    seen["scrapy"]["bytes"] = pytest.approx(seen["scrapy"]["bytes"], rel=SCRAPY_BYTES_ERROR)
    # The plus sign drops the counts that are zero.
    counted = {client: dict(+usage(site)) for client, site in sites.items()}
    assert counted == seen


@pytest.fixture
def crawl(web: Web, tmp_path: Path) -> Iterator[Crawl]:
    """Yields a function that runs the three crawlers, and checks that the usage equals what their sites have seen.

    Before and after each of its `steps`, it waits until the crawlers have changed an exit.
    """
    sites = {client: web.site() for client in ("scrapy", "lease", "forwarder")}
    for site in sites.values():
        site.page = PAGE
        site.delay = PAGE_SECONDS

    def run(faults: Faults, steps: list[Callable[[], None]]) -> SlowApi:
        # While every answer is late, only a program that asks for another exit is sure to get one.
        is_always_late = faults.answer_delay or faults.report_delay
        sure_to_move = {"lease": sites["lease"]} if is_always_late else sites

        kubeconfig = tmp_path / "kubeconfig"
        stop = threading.Event()
        api = SlowApi(web, kubeconfig, faults)
        spider = start_spider(pool, sites["scrapy"], kubeconfig, tmp_path)
        # The end of the block first stops the two threads, and then waits until the spider has all its pages.
        with spider, ThreadPoolExecutor() as threads, ExitStack() as stack:
            stack.callback(stop.set)
            crawlers = [
                threads.submit(crawl_with_lease, pool, sites["lease"], kubeconfig, stop),
                threads.submit(crawl_with_forwarder, pool, sites["forwarder"], kubeconfig, stop),
            ]
            wait_for_more_exits(sure_to_move, dict.fromkeys(sites, LEASES), crawlers)
            for step in steps:
                step()
                exits_so_far = {client: exits_used(site) for client, site in sites.items()}
                wait_for_more_exits(sure_to_move, exits_so_far, crawlers)
            sites["scrapy"].delay = 0
        for crawler in crawlers:
            crawler.result()
        wait_for("the late requests", lambda: not api.pending)
        assert_usage_is_exact(sites)
        return api

    pool = f"exact-{uuid.uuid4().hex[:8]}"
    proxies = [web._proxy(lambda user, exit=exit: exit, exit) for exit in EXITS]
    with pools(web, {pool: (proxies, {"maxLeases": len(sites)})}):
        yield run
        # A crawler may end before a slow API has deleted its leases.
        administer("DELETE", "proxyleases")


def test_counts_are_exact_if_answers_take_six_seconds(crawl: Crawl) -> None:
    crawl(Faults(answer_delay=6), steps=[])


def test_counts_are_exact_if_exchanges_take_six_seconds(crawl: Crawl) -> None:
    crawl(Faults(exchange_delay=6), steps=[])


def test_counts_are_exact_if_reports_arrive_late(crawl: Crawl) -> None:
    crawl(Faults(report_delay=6), steps=[])


def test_counts_are_exact_if_answers_are_dropped(crawl: Crawl) -> None:
    # The empty steps make the crawl last for two more changes of exits.
    api = crawl(Faults(dropped_share=0.3), steps=[lambda: None] * 2)
    assert api.dropped > 0


@pytest.mark.alone
@pytest.mark.parametrize("gently", [True, False], ids=["restart", "kill"])
def test_counts_are_exact_over_a_new_start_of_the_server(crawl: Crawl, gently: bool) -> None:
    def start_again() -> None:
        with killed("lease-apiserver", gently=gently):
            pass

    crawl(Faults(), steps=[start_again] * 2)
