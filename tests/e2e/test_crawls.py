"""Runs whole crawls with Scrapy against `shop`, a fake site that refuses /forbidden, /captcha, /limited and /crash.

A control request is a GET of the front page, which tells a refused page from a banned exit.
"""

import gzip
import random
import shutil
import signal

import pytest
from crawling.run import MIDDLEWARE, Run, crawl, pages
from crawling.system import cooldowns, killed, objects, wait_for
from crawling.web import DIRECT, EXITS, FORBIDDEN

from crawl_leases import lease


@pytest.mark.group("crashes")
@pytest.mark.alone
def test_a_hostile_site_and_a_restart_cost_no_page(shop, tmp_path):
    """The site bans three exits after 25 requests each, and the proxy of EXITS[0] is broken.

    The crawl is slowed down, so that a ban falls into the time in which lease-apiserver is dead. Every good page must
    still come, and only those may be cached.
    """
    bans = shop.make_hostile(allowance=25)
    shop.delay = 0.02
    good = pages(shop.http, 100) + pages(shop.https, 100)
    bad = pages(shop.http, 10, "forbidden") + pages(shop.https, 2, "captcha")
    urls = random.Random(1).sample(good + bad, len(good + bad))
    settings = {"HTTPCACHE_ENABLED": True, "JOBDIR": "job", "ROBOTSTXT_OBEY": True}
    with Run(tmp_path, urls, **settings) as run:
        # Of the six exits, the broken one never reaches the site.
        wait_for("a crawl at full speed", lambda: len(shop.addresses()) == 5)
        shop.delay = 0.3
        with killed("lease-apiserver"):
            wait_for("a ban", lambda: "paused exit: " in run.log)
        shop.delay = 0.02
    assert run.parsed == set(good)
    assert all("Hello" in run.results[url]["text"] for url in good)
    assert all("error" in run.results[url] for url in bad)
    assert "bad page: 403" in run.log
    assert len(bans) == 3
    assert cooldowns(shop) <= {*bans, EXITS[0]}
    assert DIRECT not in shop.addresses()
    assert run.files_with_password() == []
    cached = [file.read_text() for file in tmp_path.rglob("response_body")]
    assert len(cached) == len(good)
    assert all("Hello" in text for text in cached)


@pytest.mark.group("slow")
def test_pages_that_fail_everywhere_cost_no_exit(shop, tmp_path):
    good = pages(shop.http, 10)
    forbidden = pages(shop.http, 100, "forbidden")
    urls = forbidden[:20] + good + forbidden[20:] + pages(shop.http, 3, "crash")
    run = crawl(tmp_path, urls)
    assert run.parsed == set(good)
    assert set(run.results) == set(urls)
    assert cooldowns(shop) == set()
    assert sum(visit.path == "/crash/0" for visit in shop.visits) <= 6
    assert "retry/count" not in run.log, "Scrapy adds no retries"


@pytest.mark.group("slow")
def test_a_ban_page_in_the_cache_is_fetched_again_and_not_reported(shop, tmp_path):
    """The first crawl runs without our middleware, and caches a 403. That says nothing about an exit of the second."""
    shop.policy = lambda visit: FORBIDDEN if len(shop.visits) == 1 else None
    urls = pages(shop.http, 1)
    crawl(tmp_path, urls, HTTPCACHE_ENABLED=True, ADDONS={})
    assert crawl(tmp_path, urls, HTTPCACHE_ENABLED=True).parsed == set(urls)
    assert cooldowns(shop) == set()
    assert ["Hello" in file.read_text() for file in tmp_path.rglob("response_body")] == [True]


@pytest.mark.group("slow")
def test_gateways_change_the_exit_after_a_ban(web, shop, tmp_path):
    sites = {"rotating": shop, "sessions": web.site()}
    urls = [(url, {"lease_pool": pool}) for pool, site in sites.items() for url in pages(site.https, 10)]
    bad = [(f"{site.https}/forbidden", {"lease_pool": pool}) for pool, site in sites.items()]
    for site in sites.values():
        site.ban_first(3)
        site.delay = 0.1
    run = crawl(tmp_path, urls + bad, DOWNLOADER_MIDDLEWARES={**MIDDLEWARE, "crawling.spider.ReadsSlot": 800})
    assert run.parsed == {url for url, _ in urls}
    # Each exit has a download slot of its own. A page's text names its exit.
    results = [run.results[url] for url in pages(sites["sessions"].https, 10)]
    assert len({result["meta"]["slot_name"] for result in results}) == len({result["text"] for result in results})


@pytest.mark.group("slow")
def test_more_sites_than_slots_lose_no_page_to_broken_exits(web, shop, tmp_path):
    shop.proxy_error = {EXITS[0]: 402, EXITS[1]: 502}.get
    shop.delay = 0.05
    # If each site waited until a lease has been idle for 30 seconds, the crawl would not end in time.
    urls = web.aliases(shop, 72)
    assert crawl(tmp_path, urls).parsed == set(urls)


@pytest.mark.group("slow")
def test_ctrl_c_ends_a_waiting_spider_and_the_job_continues_later(shop, tmp_path):
    """The test holds the only proxy, so the spider waits. The last crawl has no URLs but those in the job's folder."""
    urls = pages(shop.http, 5)
    settings = {"CRAWL_LEASES_POOL": "one", "JOBDIR": "job", "ROBOTSTXT_OBEY": True, "CRAWL_LEASES_STOP_WAIT": 2}
    with lease("one"):
        with Run(tmp_path, urls, **settings) as run:
            wait_for("the reason", lambda: "AtCapacity" in run.log)
            run.process.send_signal(signal.SIGINT)
        assert len(objects("proxyleases")) == 1
    assert run.results == {}
    assert "Traceback" not in run.log
    assert crawl(tmp_path, [], **settings).parsed == set(urls)


def test_a_wrong_pool_closes_the_spider_with_one_message(shop, tmp_path, exit_status=1):
    run = crawl(tmp_path, pages(shop.http, 40), exit_status=exit_status, CRAWL_LEASES_POOL="sixx", ROBOTSTXT_OBEY=True)
    (error,) = [line for line in run.log.splitlines() if "ERROR:" in line]
    assert "sixx" in error
    assert "Traceback" not in run.log
    assert "Spider closed (crawl_leases_error)" in run.log
    assert shop.visits == []


def test_unusual_requests(web, shop, tmp_path):
    """Sends these in one crawl, and checks them in this order:

    A data: URL needs no lease, and FTP is refused. An unknown pool fails only its own request. RETRY_ENABLED=False also
    turns our retries off. Only `proxy: None` leaves directly. The account 0 keeps one exit, although a middleware
    replaces its requests.
    """
    broken = web.site()
    broken.proxy_error = lambda exit: 502
    accounts = pages(shop.http, 3, "inbox")
    urls = [
        "data:,text",
        f"ftp://{shop.host}/",
        broken.https,
        (f"{shop.http}/direct", {"proxy": None}),
        (f"{shop.http}/other-pool", {"lease_pool": "sixx"}),
        *((url, {"lease_account": 0, "replace": True}) for url in accounts),
    ]
    middlewares = {**MIDDLEWARE, "crawling.spider.ReplacesOnce": 800}
    run = crawl(tmp_path, urls, HTTPPROXY_ENABLED=False, RETRY_ENABLED=False, DOWNLOADER_MIDDLEWARES=middlewares)
    assert "lease_exit_ip" not in run.results["data:,text"]["meta"]
    assert "CRAWL_LEASES_ALLOWED_HANDLERS" in run.results[urls[1]]["error"]
    assert "sixx" in run.results[f"{shop.http}/other-pool"]["error"]
    assert broken.proxy_errors == 1
    assert [visit.path for visit in shop.visits if visit.address == DIRECT] == ["/direct"]
    assert len({run.results[url]["text"] for url in accounts}) == 1


def test_other_middlewares_can_change_the_proxy_and_read_what_the_rule_has_read(web, shop, tmp_path):
    """`ChoosesProxy` sends one request to another proxy, which must not get our proxy's login.

    Our middleware decompresses the other response for its rule, so `ReadsBodies` sees plain text, and Scrapy counts
    only one decompression.
    """
    shop.policy = lambda visit: (200, {"Content-Encoding": "gzip"}, gzip.compress(b"Hello"))
    other_proxy = web.site()
    packed = f"{shop.http}/packed"
    changed = f"{shop.http}/changed"
    middlewares = {**MIDDLEWARE, "crawling.spider.ReadsBodies": 700, "crawling.spider.ChoosesProxy": 800}
    run = crawl(tmp_path, [packed, (changed, {"later_proxy": other_proxy.http})], DOWNLOADER_MIDDLEWARES=middlewares)
    assert [visit.path for visit in other_proxy.visits] == [changed]
    assert "proxy-authorization" not in other_proxy.visits[0].headers
    assert run.results[packed]["meta"]["body_at_700"] == run.results[packed]["text"] == "Hello"
    assert "'httpcompression/response_count': 1," in run.log


@pytest.mark.group("slow")
def test_scrapy_without_a_reactor_changes_exits_and_shows_no_password(web, shop, tmp_path):
    broken = web.site()
    broken.proxy_error = lambda exit: 503
    shop.ban_first(2)
    urls = [(shop.https, {"lease_pool": "rotating"}), broken.https]
    run = crawl(tmp_path, urls, TWISTED_REACTOR_ENABLED=False)
    assert run.parsed == {f"{shop.https}/"}
    assert "503" in run.results[f"{broken.https}/"]["error"]
    assert broken.proxy_errors == 6, "the first attempt and five retries"


IN_BROWSER = {
    "playwright": True,
    "playwright_context_kwargs": {"ignore_https_errors": True},
    "playwright_include_page": True,
}


@pytest.fixture
def browser():
    """The settings of a crawl with scrapy-playwright."""
    chromium = shutil.which("chromium")
    if not chromium:
        pytest.skip("chromium is not installed")
    flags = "--disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update"
    resolver = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*"
    options = {"executable_path": chromium, "args": [*flags.split(), "--disable-sync", resolver]}
    return {
        "CONCURRENT_REQUESTS": 1,
        "DOWNLOAD_HANDLERS": {"https": "scrapy_playwright.handler.ScrapyPlaywrightDownloadHandler"},
        "PLAYWRIGHT_LAUNCH_OPTIONS": options,
    }


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_a_browser_uses_the_leased_exits(shop, browser, tmp_path):
    """Two pages get past a banned exit and a broken proxy. The one with a proxy of its own must not be parsed."""
    shop.ban_first()
    shop.break_first(502)
    urls = [(url, IN_BROWSER) for url in pages(shop.https, 2)]
    with_own_proxy = (f"{shop.https}/own", {**IN_BROWSER, "proxy": shop.http})
    run = crawl(tmp_path, [*urls, with_own_proxy], **browser, PLAYWRIGHT_MAX_CONTEXTS=2, HTTPCACHE_ENABLED=True)
    assert DIRECT not in shop.addresses()
    assert run.parsed == {url for url, _ in urls}
    assert all(run.results[url]["meta"]["lease_exit_ip"] in run.results[url]["text"] for url in run.parsed)
    assert not any("proxy-authorization" in visit.headers for visit in shop.visits)
    assert shop.visits[0].was_refused
    assert cooldowns(shop) <= {shop.addresses()[0], *shop.broken}


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.parametrize("context", ["default", "other"])
def test_a_control_request_gets_past_a_refused_page_that_fills_the_browser(shop, browser, tmp_path, context):
    """The browser may have one context, and the refused page stays open in it for the spider.

    The control request, which is the visit of /, must not wait for that page to close.
    """
    good = f"{shop.https}/page/0"
    refused = f"{shop.https}/forbidden"
    urls = [(good, IN_BROWSER), (refused, {**IN_BROWSER, "playwright_context": context})]
    run = crawl(tmp_path, urls, **browser, PLAYWRIGHT_MAX_CONTEXTS=1, CRAWL_LEASES_RETRY_TIMES=0)
    assert [visit.path for visit in shop.visits if visit.path != "/favicon.ico"][:3] == ["/page/0", "/forbidden", "/"]
    assert run.parsed == {good}
    assert run.results[refused]["url_in_browser"] == refused
    assert "Task was destroyed" not in run.log


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_requests_for_an_open_browser_context_get_past_one_that_waits_for_a_new_context(shop, browser, tmp_path):
    """The requests alternate between two contexts, but only one can be open. That must not end in a deadlock."""
    metas = [{**IN_BROWSER, "playwright_context": context} for context in "abab"]
    urls = list(zip(pages(shop.https, 4), metas, strict=True))
    one_exit = {"CONCURRENT_REQUESTS": 4, "CRAWL_LEASES_MAX": 1, "CRAWL_LEASES_REQUESTS_PER_PROXY": 4}
    run = crawl(tmp_path, urls, **browser | one_exit, PLAYWRIGHT_MAX_CONTEXTS=1)
    assert run.parsed == {url for url, _ in urls}
