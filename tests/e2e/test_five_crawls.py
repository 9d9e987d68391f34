"""Runs five crawls at once with default settings: one is healthy, and each of the others has a different problem.

The dashboard, `kubectl px top`, `kubectl px why` and the crawler's log must agree on each crawl's state and remedy.

If TEST_SCENE_DIR names a folder, the test leaves a screenshot of the overview and the end of each crawler's log there.
"""

import asyncio
import json
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest
from crawling.endless import Crawler
from crawling.limits import Bucket
from crawling.node import connect
from crawling.system import kubectl, namespace, pools, wait_for
from crawling.web import PASSWORD, Web, _copy
from playwright.sync_api import Page, expect
from test_blocked_crawls import block_page
from test_dashboard import ADMIN, browser, cleanup, dashboard, no_leftovers, page, problem, site_row  # noqa: F401

pytestmark = [pytest.mark.group("browsers"), pytest.mark.needs("chromium", "npm")]


class Crawl(NamedTuple):
    site: str
    library: str
    pool: str
    state: str
    #: A part of the advice that each tool must give for this crawl.
    remedy: str


#: The names of the sites do not give their states away, so that a reader of the screenshot can be tested.
HEALTHY = Crawl("books.example", "fetch", "datacenter", "Healthy", "nothing to do")
LIMITED = Crawl("flights.example", "scrapy", "datacenter", "AtSiteLimit", "only more proxies make the crawl faster")
BLOCKED = Crawl("homes.example", "requests", "datacenter", "BlockPages", "only a browser can help")
USED_UP = Crawl("jobs.example", "fetch", "residential", "ProxiesFail", "check your balance")
DEAD = Crawl("recipes.example", "scrapy", "datacenter", "HostDown", "whether it is up")
CRAWLS = [HEALTHY, LIMITED, BLOCKED, USED_UP, DEAD]
#: The crawlers never pause, so slow answers keep them from using much processor time.
ANSWER_SECONDS = 1
PAGE = (200, {}, "<p>This is a page.</p>" * 4000)
PRICES = {"datacenter": {"pricePerGB": "0.60"}, "residential": {"pricePerGB": "4.00"}}
NO_TRAFFIC = b"HTTP/1.1 407 TRAFFIC_EXHAUSTED\r\nContent-Length: 0\r\n\r\n"
NO_HOST = b"HTTP/1.1 503 Service Unavailable\r\nX-Squid-Error: ERR_DNS_FAIL 0\r\nContent-Length: 0\r\n\r\n"


class Vendor:
    """Stands in front of proxies. It cannot find the dead host, and refuses everything once its traffic is used up."""

    def __init__(self, web: Web, proxies: list[str]) -> None:
        self.is_used_up = False
        self.urls = [self._relay_to(web, url) for url in proxies]

    def _relay_to(self, web: Web, url: str) -> str:
        """Starts a proxy in front of the one at `url`, and returns its URL."""
        proxy = urlsplit(url)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            head = await reader.readuntil(b"\r\n\r\n")
            if self.is_used_up or DEAD.site.encode() in head:
                await asyncio.sleep(ANSWER_SECONDS)
                writer.write(NO_TRAFFIC if self.is_used_up else NO_HOST)
                return
            from_proxy, to_proxy = await asyncio.open_connection(proxy.hostname, proxy.port)
            to_proxy.write(head)
            await asyncio.gather(_copy(reader, to_proxy), _copy(from_proxy, writer))

        return f"http://me:{PASSWORD}@{proxy.hostname}:{web._listen(serve, proxy.hostname)}"


@contextmanager
def running_crawls() -> Iterator[list[Crawler]]:
    with Web() as web, ExitStack() as stack:
        sites = {crawl: web.site() for crawl in CRAWLS}
        for crawl, site in sites.items():
            site.page = PAGE
            site.delay = ANSWER_SECONDS
            web.name(site, [crawl.site])
        sites[BLOCKED].page = block_page("aws-waf")
        sites[LIMITED].delay = 0.1
        stack.enter_context(Bucket(rate=1, burst=2).guarding(sites[LIMITED]))
        vendors = {name: Vendor(web, web.static) for name in PRICES}
        members = {name: (vendor.urls, {"maxLeases": 10}) for name, vendor in vendors.items()}
        stack.enter_context(pools(web, members, PRICES))
        crawlers = []
        for crawl in CRAWLS:
            options: dict[str, object] = {"pool": crawl.pool}
            if crawl.library == "scrapy":
                middleware = {"crawl_leases.scrapy.LeaseMiddleware": 740}
                options = {"DOWNLOADER_MIDDLEWARES": middleware, "CRAWL_LEASES_POOL": crawl.pool}
                options |= {"LOG_LEVEL": "DEBUG"}
            elif crawl.library == "fetch":
                options["forwarder"] = stack.enter_context(connect(crawl.pool))
            vendors[crawl.pool].is_used_up = crawl is USED_UP
            # Python would warn about the certificate of the site in each log.
            scheme = "http" if crawl in (LIMITED, BLOCKED) else "https"
            crawler = Crawler(crawl.library, f"{scheme}://{crawl.site}", **options)
            crawlers.append(stack.enter_context(crawler))
        yield crawlers


def summaries_of_top() -> dict[str, dict[str, str]]:
    return {row["site"]: row for row in json.loads(kubectl("px", "top", "--by=crawl", "-o", "json"))}


def has_summary(crawler: Crawler, crawl: Crawl) -> bool:
    crawler.check()
    return bool(re.search(rf"{crawl.site}: [\d.]+ pages/s", crawler.log))


def last_lines(crawler: Crawler) -> str:
    """Ends the crawl, and returns the last ten lines of its log."""
    crawler.stop()
    return "".join(crawler.log.splitlines(keepends=True)[-10:])


@pytest.mark.alone
def test_all_tools_name_the_state_of_each_crawl(page: Page, cleanup: None, tmp_path: Path) -> None:  # noqa: F811
    folder = Path(os.environ.get("TEST_SCENE_DIR", tmp_path))
    with dashboard("--kubeconfig", ADMIN, "-n", namespace()) as served, running_crawls() as crawlers:
        page.set_viewport_size({"width": 1280, "height": 900})
        page.goto(served.url)
        wait_for("a summary in each log", lambda: all(map(has_summary, crawlers, CRAWLS)), timeout=180)
        for crawl in CRAWLS:
            # The sites of earlier tests could fill the first page of the table.
            page.get_by_label("Filter", exact=True).fill(f"{namespace()}/{crawl.site}")
            row = site_row(page, crawl.site)
            expect(row).to_contain_text(crawl.remedy)
            wait_for(
                f"{crawl.state} in top", lambda crawl=crawl: summaries_of_top()[crawl.site]["state"] == crawl.state
            )
            expect(row.locator(".state")).to_have_text(summaries_of_top()[crawl.site]["title"])
            why = ["px", "why", "--pool", crawl.pool, "--site", crawl.site]
            assert crawl.remedy in kubectl(*why).splitlines()[0]
            shows_no_pages = row.locator(".speed strong").inner_text() == "0"
            assert shows_no_pages == (crawl in (BLOCKED, USED_UP, DEAD))
        page.goto(served.url)
        expect(page.locator(".speed .spark").first).to_be_attached()
        expect(problem(page, re.compile(f"{HEALTHY.site}|{LIMITED.site}"))).to_have_count(0)
        page.screenshot(path=folder / "overview.png")
        with ThreadPoolExecutor(len(crawlers)) as executor:
            logs = list(executor.map(last_lines, crawlers))
    for number, log in enumerate(logs, 1):
        (folder / f"log-{number}.txt").write_text(log)
    assert [log for crawl, log in zip(CRAWLS, logs, strict=True) if crawl.remedy not in log] == []
