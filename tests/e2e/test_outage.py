"""Tests that crawls go on while the lease API is down, and wait without losing a page while kube-apiserver is.

The tests of long outages exist only with `make test-outage`, which sets their length in TEST_OUTAGE_SECONDS.
"""

import itertools
import json
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from crawling.endless import Crawler
from crawling.run import Run, pages
from crawling.squid_crawls import CONCURRENCY, Crawl, crawls, wait_for_pages
from crawling.squid_pools import squid_pool
from crawling.system import administer, cooldowns, killed, kubectl, objects, reserve_port, wait_for
from crawling.usage import usage
from crawling.web import DIRECT, Site, Visit, Web

from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.group("crashes"), pytest.mark.alone]
OUTAGE_SECONDS = int(os.environ.get("TEST_OUTAGE_SECONDS", 0))
DEFAULT_TTL = 300
SHORT_TTL = 15
#: The seconds in which a request that has started reaches its site.
TRAVEL_SECONDS = 2
#: In a long outage, a crawl must get a page in every period of these seconds.
PERIOD_SECONDS = 30
OUTAGE_WARNING = "the lease API is not available, so requests go on"


def test_crawlers_that_start_in_an_outage_say_so_and_wait_until_ctrl_c(shop, tmp_path):
    with ThreadPoolExecutor() as threads, LeaseSession("six") as session:
        with killed("lease-apiserver"), Run(tmp_path, [shop.http], CRAWL_LEASES_STOP_WAIT=1) as run:
            waiting = threads.submit(session.get, shop.http)
            wait_for("the reason", lambda: "the lease API is not available" in run.log)
            run.process.send_signal(signal.SIGINT)
        assert waiting.result(90).status_code == 200
    assert run.results == {}
    assert len(shop.visits) == 1


@contextmanager
def unavailable_apiservice() -> Iterator[None]:
    """Lets kube-apiserver look for the running lease-apiserver at a port on which nothing listens."""

    def set_port(port: int) -> None:
        kubectl("patch", name, "--type=merge", "--patch", json.dumps({"spec": {"service": {"port": port}}}))

    name = "apiservice/v1alpha1.leases.crawl.example.com"
    real_port = int(kubectl("get", name, "-ojsonpath={.spec.service.port}"))
    set_port(reserve_port())
    try:
        yield
    finally:
        set_port(real_port)
        objects("proxyleases")  # This waits until the API answers.


def wait_until_rotating(running: list[Crawl]) -> None:
    wait_for_pages(running, 30)
    wait_for("a rotation of each crawl", lambda: all(len(it.site.addresses()) > CONCURRENCY for it in running))


def print_figures(running: list[Crawl], since: float) -> None:
    for crawl in running:
        lost = len(crawl.crawler.lost)
        pause = crawl.site.longest_pause(since)
        print(f"\n{crawl.library}: {len(crawl.site.visits)} pages, {lost} lost, longest pause {pause:.1f} s", end="")


def assert_each_page_is_counted_once(running: list[Crawl]) -> None:
    """Stops the crawls. The requests that this cuts off are not counted."""
    for crawl in running:
        crawl.crawler.stop()
        served = sum(not visit.was_refused for visit in crawl.site.visits)
        wait_for("the last counts", lambda: usage(crawl.site)["pages"] >= served - CONCURRENCY)  # noqa: B023
        assert usage(crawl.site)["pages"] <= served


def fail_now_and_then(site: Site) -> None:
    """Makes the site answer some requests with an error, and some with a rate limit."""
    numbers = itertools.count(1)

    def policy(_: Visit) -> tuple[int, dict[str, str], str] | None:
        return {5: (500, {}, "Oops"), 15: (429, {"Retry-After": "1"}, "Slow down")}.get(next(numbers) % 20)

    site.policy = policy


@pytest.mark.needs("squid", "npm")
@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("outage", ["killed", "unavailable"])
def test_crawls_keep_their_leases_beyond_the_ttl(outage: str, web: Web) -> None:
    """Their sites fail now and then, although no other exit can be had. So does that of a crawl with one thread."""
    slow_site = web.site()
    slow_site.delay = 0.1
    with (
        squid_pool("logins") as machines,
        crawls(web, "logins", ttl=SHORT_TTL) as started,
        Crawler("requests", slow_site.https, pool="logins", threads=1, ttl=SHORT_TTL) as single,
    ):
        wait_until_rotating(started)
        running = [*started, Crawl("requests with one thread", single, slow_site)]
        wait_for_pages(running, 1)
        # Nobody renews this lease.
        spec = {"poolRef": {"name": "logins"}, "ttlSeconds": SHORT_TTL}
        administer("POST", "proxyleases", {"kind": "ProxyLease", "metadata": {"name": "idle"}, "spec": spec})
        with killed("lease-apiserver") if outage == "killed" else unavailable_apiservice():
            began = time.monotonic()
            wait_for("the warnings", lambda: all(OUTAGE_WARNING in it.log for it in (single, started[0].crawler)))
            for crawl in running:
                fail_now_and_then(crawl.site)
            wait_for("two ttls", lambda: time.monotonic() > began + 2 * SHORT_TTL)
            wait_for_pages(running, 25)
        assert administer("GET", "proxyleases/idle")["status"]["phase"] == "Bound"
        administer("DELETE", "proxyleases/idle")
        wait_for_pages(running, 25)
        print_figures(running, began)
        assert [it.crawler.lost for it in running] == [[]] * len(running)
        assert single.log.count(OUTAGE_WARNING) == 1
        assert not any(each.refusals_for(it.site.host) for each in machines for it in running)
        assert_each_page_is_counted_once(running)


if OUTAGE_SECONDS:

    @pytest.mark.needs("squid", "npm")
    @pytest.mark.parametrize("server", ["lease-apiserver", "kube-apiserver"])
    def test_a_long_outage_loses_no_page(server: str, web: Web, shop: Site, tmp_path: Path) -> None:
        """The leases have their default ttl. Only those without a budget outlast it, and only without lease-apiserver.

        A further spider meets bans, for which only the server starts cooldowns.
        """
        shop.delay = 1
        # These pages belong to another site, so they need new leases, which nobody can get during the outage.
        later = pages(web.site().https, 20)
        urls = pages(shop.http, 100)
        queue = "scrapy.pqueues.ScrapyPriorityQueue"
        budget = json.dumps({"spec": {"pricePerGB": "1", "budgetPerDay": "5"}})
        with squid_pool("logins"), squid_pool("paid", per_lease=False):
            kubectl("patch", "proxypool", "paid", "--type=merge", "--patch", budget)
            with crawls(web, "logins") as free, crawls(web, "paid") as paid:
                wait_until_rotating(free + paid)
                with Run(tmp_path, urls + later, JOBDIR="job", SCHEDULER_PRIORITY_QUEUE=queue) as run:
                    wait_for("all exits", lambda: len(shop.addresses()) == 6)
                    with killed(server):
                        began = time.monotonic()
                        shop.ban_first(2)
                        time.sleep(OUTAGE_SECONDS)
                        ended = time.monotonic()
                        assert "the lease API is not available" in run.log
                        assert run.parsed.isdisjoint(later)
                    wait_for_pages(free + paid, 100)
                print(f"\n\n{OUTAGE_SECONDS} s without {server}, with a login for each lease:", end="")
                print_figures(free, began)
                print("\nWith a budget:", end="")
                print_figures(paid, began)

                assert [it.crawler.lost for it in free + paid] == [[]] * len(free + paid)
                for crawl in paid if server == "lease-apiserver" else free + paid:
                    too_late = began + DEFAULT_TTL + TRAVEL_SECONDS
                    assert not any(too_late < visit.at < ended for visit in crawl.site.visits), crawl.library
                if server == "lease-apiserver":
                    assert all(it.site.longest_pause(began) < PERIOD_SECONDS for it in free)
                    assert_each_page_is_counted_once(free)
        assert run.parsed == set(urls + later)
        assert cooldowns(shop) == set()
        assert DIRECT not in shop.addresses()
