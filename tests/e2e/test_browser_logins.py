"""Tests that a browser of Python keeps its login without a named session, and that its control requests show none.

The site ties its login to the address, and its pages also show what the login has put into `localStorage`.
"""

import json
import os
import re
import subprocess
import sys

import pytest
from crawling import REPOSITORY
from crawling.run import ADDON, crawl, pages
from crawling.system import cooldowns
from crawling.web import FORBIDDEN
from login_sites import has_cookie, set_cookie
from test_browsers import browser, launch_arguments, page_visits  # noqa: F401

from crawl_leases.playwright import lease_context

pytestmark = [pytest.mark.group("browsers"), pytest.mark.needs("chromium")]

ORDERS = 8
HANDLERS = dict.fromkeys(["http", "https"], "scrapy_playwright.handler.ScrapyPlaywrightDownloadHandler")
FORM = """<form method="post" action="/login" onsubmit="localStorage.user = 'jane'"><button>Log in</button></form>"""
ORDER = "<body><script>document.write(`Order of ${localStorage.user}`)</script>"
#: This login sets no cookie. The pages send its token when they load their content.
TOKEN_FORM = """<button onclick="fetch('/token', {method: 'POST'}).then(it => it.text()).then(token => {
    localStorage.token = token; document.body.innerHTML = '<main>Welcome' })">Log in</button>"""
TOKEN_ORDER = """<body><script>fetch('/api', {headers: {Authorization: localStorage.token}}).then(it => it.text())
    .then(text => { document.body.innerHTML = `<main>${text}` })</script>"""
SPIDER = """
import json, sys
import scrapy
from scrapy.crawler import CrawlerProcess
from scrapy_playwright.page import PageMethod

site, way, orders, settings = json.loads(sys.argv[1])
WAIT = PageMethod("wait_for_selector", "main")


class Orders(scrapy.Spider):
    name = "orders"

    async def start(self):
        if way == "form-request":
            yield scrapy.Request(f"{site}/login", method="POST", meta={"playwright": True})
        elif way == "callback":
            yield scrapy.Request(f"{site}/form", meta={"playwright": True, "playwright_include_page": True})
        else:
            methods = [PageMethod("click", "button"), WAIT]
            yield scrapy.Request(f"{site}/form", meta={"playwright": True, "playwright_page_methods": methods})

    async def parse(self, response):
        if page := response.meta.get("playwright_page"):
            await page.click("button")
            await page.wait_for_selector("main")
            await page.close()
        for number in range(orders):
            meta = {"playwright": True, "playwright_page_methods": [WAIT] if way == "token" else []}
            yield scrapy.Request(f"{site}/order/{number}", self.order, meta=meta)

    def order(self, response):
        print("".join(response.xpath("//body//text()[not(parent::script)]").getall()).strip())


process = CrawlerProcess(settings)
process.crawl(Orders)
process.start()
"""
PRIVATE_HEADERS = {"cookie", "authorization", "x-api-key", "referer"}


def require_cookie(site):
    def policy(visit):
        if (visit.method, visit.path) == ("POST", "/login"):
            return 303, {"Location": "/home", **set_cookie(visit)}, ""
        if visit.path == "/":
            return 302, {"Location": "/landing", "Set-Cookie": "pass=of-front-page"}, '<img src="/logo">'
        if visit.path == "/forbidden":
            return FORBIDDEN
        if not has_cookie(visit):
            return 200, {}, FORM
        return 200, {}, "<main>Welcome" if visit.path == "/home" else ORDER

    site.policy = policy


def require_token(site):
    def policy(visit):
        is_known = visit.headers.get("authorization") == visit.address
        bodies = {"/form": TOKEN_FORM, "/token": visit.address, "/api": "Order of jane" if is_known else "Log in"}
        return 200, {}, bodies.get(visit.path, TOKEN_ORDER)

    site.policy = policy


def run_spider(site, way, pool):
    """Returns the text of each order."""
    settings = {
        "ADDONS": ADDON,
        "CRAWL_LEASES_POOL": pool,
        "DOWNLOAD_HANDLERS": HANDLERS,
        "PLAYWRIGHT_LAUNCH_OPTIONS": launch_arguments(),
        "LOG_LEVEL": "INFO",
        "TELNETCONSOLE_ENABLED": False,
        "REMOTE_CONTROL_ENABLED": False,
    }
    command = [sys.executable, "-c", SPIDER, json.dumps([site.https, way, ORDERS, settings])]
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY / "clients/python/src")}
    return subprocess.check_output(command, env=environment, text=True, timeout=300).splitlines()


@pytest.mark.parametrize(
    ("way", "pool"), [("page-methods", "six"), ("callback", "listed"), ("form-request", "six"), ("token", "six")]
)
def test_a_spider_that_logs_in_through_its_browser_gets_all_orders(shop, way, pool):
    (require_token if way == "token" else require_cookie)(shop)
    # Without the form, nothing has written the storage.
    user = "undefined" if way == "form-request" else "jane"
    assert run_spider(shop, way, pool) == [f"Order of {user}"] * ORDERS
    assert len(shop.addresses()) == 1


def test_a_spider_whose_browser_has_only_the_cookie_of_a_visitor_uses_several_exits(shop, tmp_path):
    shop.page = 200, {"Set-Cookie": "visitor=1; Path=/"}, "Hello"
    links = [(url, {"playwright": True}) for url in pages(shop.https, ORDERS)]
    run = crawl(tmp_path, links, DOWNLOAD_HANDLERS=HANDLERS, PLAYWRIGHT_LAUNCH_OPTIONS=launch_arguments())
    assert len(run.parsed) == ORDERS
    assert len(shop.addresses()) > 1


def assert_controls_are_anonymous(site, paths_of_program, user_agent):
    controls = [it for it in page_visits(site) if it.path not in paths_of_program or it.method == "OPTIONS"]
    assert [visit.path for visit in page_visits(site) if visit not in controls] == paths_of_program
    assert controls[0].path == "/"
    for control in controls:
        assert re.fullmatch("GET /([0-9a-f]{32})?|OPTIONS /forbidden", f"{control.method} {control.path}")
        assert not PRIVATE_HEADERS & control.headers.keys()
        assert user_agent in control.headers["user-agent"]


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_the_control_request_of_a_context_shows_no_login_and_leaves_the_tab_alone(browser, shop, scheme):  # noqa: F811
    require_cookie(shop)
    options = {"base_url": getattr(shop, scheme), "user_agent": "own-agent", "extra_http_headers": {"X-Api-Key": "1"}}
    with lease_context(browser, "six", retries=0, **options) as context:
        page = context.new_page()
        page.goto("/form")
        page.click("button")
        page.wait_for_selector("main")
        shown = []
        page.on("framenavigated", lambda frame: shown.append(frame.url))
        assert page.goto("/forbidden").status == 403
        assert shown == [f"{options['base_url']}/forbidden"]
        assert browser.contexts == [context]
        page.goto("/order")
        assert page.inner_text("body") == "Order of jane"
    assert_controls_are_anonymous(shop, ["/form", "/login", "/home", "/forbidden", "/order"], "own-agent")
    assert len(shop.addresses()) == 1
    assert cooldowns(shop) == set()


def test_the_control_request_of_a_spider_shows_no_login_but_names_its_browser(shop, tmp_path):
    """A middleware gives every request to the browser, which sends its own headers and those of its context."""
    require_cookie(shop)
    later = [(f"{shop.https}/forbidden", {}), (f"{shop.https}/order", {})]
    run = crawl(
        tmp_path,
        [(f"{shop.https}/form", {"script": "fetch('/login', {method: 'POST'}).then(it => it.ok)", "then": later})],
        DOWNLOAD_HANDLERS=HANDLERS,
        DOWNLOADER_MIDDLEWARES={"crawling.spider.UsesBrowser": 900},
        PLAYWRIGHT_LAUNCH_OPTIONS=launch_arguments(),
        PLAYWRIGHT_PROCESS_REQUEST_HEADERS=None,
        PLAYWRIGHT_CONTEXTS={"default": {"extra_http_headers": {"X-Api-Key": "1"}}},
        CRAWL_LEASES_RETRY_TIMES=0,
        HTTPERROR_ALLOW_ALL=True,
    )
    assert "Order of" in run.results[f"{shop.https}/order"]["text"]
    assert_controls_are_anonymous(shop, ["/form", "/login", "/home", "/forbidden", "/order"], "Chrome/")
    assert cooldowns(shop) == set()
