"""Tests what our Crawlee adapters, for Node.js and for Python, do if robots.txt cannot be fetched.

As RFC 9309 says in section 2.3.1, a missing file allows all pages, and an unreachable one allows none. Each test
crawls /private, which the file disallows, and /public.
"""

import asyncio
import json
import logging
import re

import pytest
from crawlee.crawlers import HttpCrawler
from crawlee.storage_clients import MemoryStorageClient
from crawlee.storages import RequestQueue
from crawling.node import connect
from crawling.system import cooldowns
from crawling.web import CAPTCHA, DIRECT, FORBIDDEN
from test_nodejs import CHEERIO, started

from crawl_leases.crawlee import LeaseHttpClient, lease_crawler

pytestmark = pytest.mark.group("more-crawls")

#: The site's robots.txt. The crawlers' rules call it a ban on purpose, as a user's rule for HTML pages might.
ROBOTS_TXT = (200, {}, "User-agent: *\nDisallow: /private")
OUTAGE = (503, {}, "Later")


def in_node(urls, on_warning):
    """Crawls with Crawlee for Node.js. Returns "handled", "skipped" or the error for each URL."""
    text = """
        const print = (...fields) => console.log(JSON.stringify(fields));
        process.on("warning", ({ message }) => print("warning", message));
        const rule = ({ text }) => /captcha|Disallow: .private/.test(text) && "Banned";
        await leaseCrawler(CheerioCrawler, { rule }, {
            respectRobotsTxtFile: true,
            maxRequestRetries: 0,
            minConcurrency: urls.length,
            requestHandler: ({ request }) => print(request.url, "handled"),
            onSkippedRequest: ({ url }) => print(url, "skipped"),
            failedRequestHandler: ({ request }, error) => print(request.url, error.message),
        }).run(urls);"""
    results = {}
    with connect("six") as forwarder, started(forwarder, CHEERIO + text, urls=urls) as process:
        for key, value in (json.loads(line) for line in process.stdout if line.startswith(b'["')):
            if key == "warning":
                on_warning(value)
            else:
                results[key] = value
    return results


def in_python(urls, on_warning):
    """Crawls with Crawlee for Python. Returns "handled", "skipped" or the error for each URL."""
    results = {}

    async def captcha(response):
        return "Banned" if re.search(b"captcha|Disallow: /private", await response.read()) else None

    async def main():
        storage = MemoryStorageClient()
        queue = await RequestQueue.open(alias="robots", storage_client=storage)
        options = {"storage_client": storage, "configure_logging": False, "request_manager": queue}
        leases = LeaseHttpClient("six", rule=captcha)
        crawler = lease_crawler(HttpCrawler, leases, respect_robots_txt_file=True, max_request_retries=0, **options)

        @crawler.router.default_handler
        async def handle(context):
            results[context.request.url] = "handled"

        @crawler.on_skipped_request
        async def skip(url, reason):
            results[url] = "skipped"

        @crawler.failed_request_handler
        async def fail(context, error):
            results[context.request.url] = str(error)

        await crawler.run(urls)
        await queue.drop()

    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: on_warning(record.getMessage())
    logging.getLogger("crawl_leases").addHandler(handler)
    try:
        asyncio.run(main())
    finally:
        logging.getLogger("crawl_leases").removeHandler(handler)
    return results


@pytest.fixture(params=[pytest.param(in_node, marks=[pytest.mark.group("node"), pytest.mark.needs("npm")]), in_python])
def crawl(request, shop):
    """A function that crawls, and returns what became of /private and of /public, in this order.

    It calls `on_warning` when the client warns that robots.txt has not come.
    """

    def crawl(on_warning=lambda: None):
        def pass_on_warning(text):
            if text.startswith(f"{shop.http}/robots.txt "):
                on_warning()

        urls = [f"{shop.http}/private", f"{shop.http}/public"]
        results = request.param(urls, pass_on_warning)
        assert DIRECT not in shop.addresses()
        return [results.get(url) for url in urls]

    return crawl


@pytest.fixture
def short_patience(monkeypatch):
    """Makes the client for Python give up a read after seconds. Like a start URL, the file would get five minutes."""
    for module in ("retry", "breaker"):
        monkeypatch.setattr(f"crawl_leases._rule.{module}.RETRY_DEADLINE", 5)


def serve_robots_txt(visit):
    return ROBOTS_TXT if visit.path == "/robots.txt" else None


def paths(shop):
    return {visit.path for visit in shop.visits}


@pytest.mark.usefixtures("short_patience")
@pytest.mark.parametrize("trouble", ["outage", "rate-limit", "ban", "captcha", "no-response"])
def test_pages_wait_until_the_file_can_be_read(crawl, shop, trouble):
    refusal = {"outage": OUTAGE, "rate-limit": (429, {}, ""), "ban": FORBIDDEN, "captcha": CAPTCHA}.get(trouble)
    shop.policy = lambda visit: refusal
    shop.proxy_error = lambda exit: None if refusal else 502

    def recover():
        shop.policy = serve_robots_txt
        shop.proxy_error = lambda exit: None

    assert crawl(recover) == ["skipped", "handled"]
    assert "/private" not in paths(shop)


def test_the_file_is_read_through_the_only_exit_that_is_not_banned(crawl, shop):
    shop.policy = lambda visit: FORBIDDEN if visit.address in shop.addresses()[:5] else serve_robots_txt(visit)
    assert crawl() == ["skipped", "handled"]
    assert "/private" not in paths(shop)


@pytest.mark.usefixtures("short_patience")
def test_pages_fail_with_the_reason_if_the_file_stays_unreachable(crawl, shop):
    shop.policy = lambda visit: OUTAGE if visit.path == "/robots.txt" else None
    assert all("robots.txt cannot be read" in result and "503" in result for result in crawl())
    assert paths(shop) == {"/robots.txt"}


@pytest.mark.parametrize(
    "answers",
    [
        pytest.param({"/robots.txt": (404, {}, "Disallow: /")}, id="missing"),
        pytest.param({"/robots.txt": (302, {"Location": "/robots.txt"}, "")}, id="loop"),
        pytest.param({"/robots.txt": FORBIDDEN}, id="forbidden"),
        pytest.param({"/robots.txt": FORBIDDEN, "/": FORBIDDEN}, id="bucket"),
    ],
)
def test_a_site_that_works_and_shows_no_file_is_crawled(crawl, shop, answers):
    shop.policy = lambda visit: answers.get(visit.path)
    assert crawl() == ["handled", "handled"]
    assert cooldowns(shop) == set()


def test_the_handler_gets_no_disallowed_page_that_has_shown_the_end_of_a_ban(crawl, shop):
    shop.policy = lambda visit: serve_robots_txt(visit) if paths(shop) & {"/private", "/public"} else FORBIDDEN
    assert crawl() == ["skipped", "handled"]
