"""Tests that crawlers wait, say why, and lose no page while lease-apiserver or kube-apiserver is down.

The tests of long outages exist only with `make test-outage`, which sets their length in TEST_OUTAGE_SECONDS.
"""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from crawling.run import Run, pages
from crawling.squid_crawls import compared_crawls
from crawling.system import cooldowns, killed, wait_for
from crawling.web import DIRECT, Web

from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.group("crashes"), pytest.mark.alone]
OUTAGE_SECONDS = int(os.environ.get("TEST_OUTAGE_SECONDS", 0))


def test_crawlers_that_start_in_an_outage_say_so_and_wait_until_ctrl_c(shop, tmp_path):
    with ThreadPoolExecutor() as threads, LeaseSession("six") as session:
        with killed("lease-apiserver"), Run(tmp_path, [shop.http], CRAWL_LEASES_STOP_WAIT=1) as run:
            waiting = threads.submit(session.get, shop.http)
            wait_for("the reason", lambda: "the lease API is not available" in run.log)
            run.process.send_signal(signal.SIGINT)
        assert waiting.result(90).status_code == 200
    assert run.results == {}
    assert len(shop.visits) == 1


if OUTAGE_SECONDS:

    @pytest.mark.parametrize("server", ["lease-apiserver", "kube-apiserver"])
    def test_a_long_outage_loses_no_page(server, web, shop, tmp_path):
        """The leases have their default TTL, so they expire meanwhile. Only the server starts cooldowns."""
        shop.delay = 1
        # These pages belong to another site, so they need new leases, which nobody can get during the outage.
        later = pages(web.site().https, 20)
        urls = pages(shop.http, 100)
        queue = "scrapy.pqueues.ScrapyPriorityQueue"
        with Run(tmp_path, urls + later, JOBDIR="job", SCHEDULER_PRIORITY_QUEUE=queue) as run:
            wait_for("all exits", lambda: len(shop.addresses()) == 6)
            with killed(server):
                shop.ban_first(2)
                time.sleep(OUTAGE_SECONDS)
                assert "the lease API is not available" in run.log
                assert run.parsed.isdisjoint(later)
        assert run.parsed == set(urls + later)
        assert cooldowns(shop) == set()
        assert DIRECT not in shop.addresses()

    @pytest.mark.needs("squid", "npm")
    @pytest.mark.usefixtures("shop")
    @pytest.mark.parametrize("server", ["lease-apiserver", "kube-apiserver"])
    def test_a_long_outage_costs_no_more_pages_with_logins_than_with_one_password(server: str, web: Web) -> None:
        """The crawls rotate through real squids. Their leases expire meanwhile, and their logins with them."""
        with compared_crawls(web) as comparison:
            with killed(server):
                time.sleep(OUTAGE_SECONDS)
            comparison.wait_for_pages(150)
            comparison.check_losses()
