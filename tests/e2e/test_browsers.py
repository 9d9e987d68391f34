"""Tests our adapter for Playwright in Python, and what the browsers of all clients do with challenges and shared files.

A wall is a challenge whose script sets a cookie and reloads the page. A control request is a GET of the front page,
which tells a refused page from a banned exit.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
from base64 import b64encode
from collections import Counter
from hashlib import sha256

import pytest
from crawling import REPOSITORY
from crawling.node import connect
from crawling.run import crawl, pages
from crawling.system import cooldowns, kubectl, objects, wait_for
from crawling.usage import usage
from crawling.web import DIRECT, EXITS, SECRETS
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from login_sites import has_cookie, require_login, require_pass
from playwright.async_api import async_playwright
from playwright.sync_api import Error, sync_playwright
from test_docs import code_blocks
from test_forwarder import installed_chromium, with_installed_chromium
from test_nodejs import CRAWLEE, launch_options, requests_for, run

from crawl_leases import ApiError, ConfigurationError, PageRefused, lease
from crawl_leases._pool import slots
from crawl_leases.playwright import alease_context, lease_context

pytestmark = pytest.mark.group("browsers")

#: The number of pages that share files.
PAGES = 8
BLOCKS = {block["name"]: block for block in json.loads((REPOSITORY / "config/known-blocks.json").read_text())["blocks"]}
#: The script that the pages share. It is not UTF-8, so a cache that decodes it would change it.
SCRIPT = b"document.title = '\xe9t\xe9'; //" + os.urandom(200_000).hex().encode()
JAVASCRIPT = {"Content-Type": "text/javascript; charset=iso-8859-1"}
FOR_A_YEAR = {"Cache-Control": "max-age=31536000"}
NODE_CONTEXT = """
    import { leaseContext } from "crawl-leases/playwright";
    import { chromium } from "playwright";
    const browser = await chromium.launch(launchOptions);
    const tabs = {};
    for (const url of urls) {
        const site = new URL(url).hostname;
        tabs[site] ??= await (await leaseContext(browser, { site })).newPage();
        await check(tabs[site], await tabs[site].goto(url));
    }
    await browser.close();"""
NODE_CRAWLER = f"""{CRAWLEE}
    import {{ PlaywrightCrawler }} from "@crawlee/playwright";
    const crawler = leaseCrawler(PlaywrightCrawler, {{}}, {{
        launchContext: {{ launchOptions, useIncognitoPages: true }},
        maxConcurrency: 2, maxRequestRetries: 0, persistCookiesPerSession: false,
        requestHandler: ({{ page, response }}) => check(page, response),
    }});
    assert.equal((await crawler.run(urls)).requestsFinished, urls.length);"""
in_node = pytest.mark.parametrize("program", [NODE_CONTEXT, NODE_CRAWLER], ids=["context", "crawler"])


def launch_arguments():
    chromium, flags = installed_chromium()
    return {"executable_path": chromium, "args": flags}


def trust_flag(web):
    """Returns the flag that makes Chromium trust the sites. It caches nothing if it only ignores certificate errors."""
    key = x509.load_pem_x509_certificate(web.certificate).public_key()
    digest = sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
    return f"--ignore-certificate-errors-spki-list={b64encode(digest).decode()}"


@pytest.fixture
def browser(web, shop):
    arguments = launch_arguments()
    arguments["args"].append(trust_flag(web))
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(**arguments)
    assert DIRECT not in shop.addresses()
    assert not any("proxy-authorization" in visit.headers for visit in shop.visits)


def run_in_node(program, urls, check):
    """Loads the URLs with NODE_CONTEXT or NODE_CRAWLER. `check` is JavaScript that checks `page` and `response`."""
    with connect("six") as forwarder:
        text = f"async function check(page, response) {{ {check} }}\n{program}"
        run(forwarder, text, urls=urls, launchOptions=launch_options())


def block_page(name):
    page = BLOCKS[name]["blockPages"][0]
    headers = {key.title(): value for key, value in page["headers"].items()}
    return page["status"], headers | FOR_A_YEAR, page["body"]


def put_up_wall(site, status=503, headers=None, markup=""):
    """The site refuses every page until its script has set a cookie, and has reloaded it."""

    def policy(visit):
        script = f"document.cookie = 'pass={visit.address}; path=/'; location.reload()"
        wall = f"{markup}<script>setTimeout(() => {{ {script} }}, 300)</script>"
        return None if has_cookie(visit) or visit.path == "/favicon.ico" else (status, headers or {}, wall)

    site.policy = policy


def share_files(site, files):
    """Each page loads these scripts. `files` has their headers by their paths."""

    def policy(visit):
        headers = files.get(visit.path)
        if headers is None:
            return None
        is_known = "ETag" in headers and visit.headers.get("if-none-match") == headers["ETag"]
        return (304, headers, "") if is_known else (200, JAVASCRIPT | headers, SCRIPT)

    site.policy = policy
    site.page = 200, {}, "".join(f'<script src="{path}"></script>' for path in files) + "Hello"


def downloads(site, path):
    """How often each exit has got this file."""
    return Counter(visit.address for visit in requests_for(site, path) if "if-none-match" not in visit.headers)


def page_visits(site):
    return [visit for visit in site.visits if visit.path != "/favicon.ico"]


@pytest.mark.needs("chromium")
def test_the_recipe_for_a_browser_works(web, shop):
    web.name(shop, ["shop.example.com"])
    ((_, _, recipe),) = code_blocks(REPOSITORY / "docs/crawlers/browsers.md")
    command = [sys.executable, "-c", with_installed_chromium(recipe).replace('"eu"', '"six"')]
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY / "clients/python/src")}
    output = subprocess.check_output(command, env=environment, text=True, timeout=300)
    exit = shop.addresses()[0]
    assert output == f"Hello, {exit}.\n"
    assert exit in EXITS


@pytest.mark.needs("chromium")
@pytest.mark.parametrize("name", ["imperva", "fastly"])
def test_a_browser_leaves_exits_that_get_a_block_page_with_status_200(browser, shop, name, caplog):
    shop.ban_first(3, block_page(name))
    page = lease_context(browser, "six").new_page()
    greetings = set()
    for url in pages(shop.https, 3):
        assert page.goto(f"{url}#top").lease_block is None
        greetings.add(page.inner_text("body"))
    # A comparison may have visited other good exits before the one to which the context has moved.
    assert greetings in [{f"Hello, {address}."} for address in shop.addresses()[3:]]
    page.context.close()
    # The control requests count too, but the files of a block page do not.
    counted = Counter(visit.was_refused for visit in shop.visits if re.fullmatch(r"/(page/\d|\w{32})?", visit.path))
    assert (usage(shop)["pages"], usage(shop)["refusals"]) == (counted[False], counted[True])
    assert name in kubectl("px", "why", "--pool", "six", "--site", shop.host)
    assert "SessionMoved" not in caplog.text


def test_an_account_that_searches_for_an_exit_causes_one_warning_that_names_the_block(browser, shop, caplog):
    shop.ban_first(3, block_page("cloudflare-block"))
    with lease_context(browser, "six", session=f"account-{shop.host}") as context:
        context.new_page().goto(shop.https)
    [warning] = [message for message in caplog.messages if "SessionMoved" in message]
    assert "cloudflare-block" in warning


@pytest.mark.needs("chromium")
@pytest.mark.parametrize("pool", ["one", "six"])
def test_a_browser_gives_up_if_every_exit_is_redirected_to_a_block_page(browser, shop, pool):
    shop.policy = lambda visit: (429, {}, "Sorry") if visit.path.startswith("/sorry/") else block_page("google")
    with lease_context(browser, pool, retries=3) as context, pytest.raises(PageRefused, match="google"):
        context.new_page().goto(shop.https)
    assert cooldowns(shop) == set()


@pytest.mark.needs("chromium")
def test_a_host_that_cannot_be_leased_raises_the_error_of_playwright(browser, shop):
    with lease_context(browser, "six") as context:
        page = context.new_page()
        with pytest.raises(Error, match=r"spec\.target") as raised:
            page.goto("https://a-.shop.test/")
        assert isinstance(raised.value, ApiError)
        assert page.goto(shop.https).ok


@pytest.mark.needs("chromium")
def test_a_browser_tells_a_forbidden_page_from_a_refused_exit(browser, shop):
    shop.page = 200, FOR_A_YEAR, "Hello"
    shop.policy = lambda visit: (403, {}, "") if visit.path == "/empty" else None
    context = lease_context(
        browser, "six", base_url=shop.http, retries=1, rule=lambda response: "captcha" in response.text and "Banned"
    )
    page = context.new_page()
    page.goto("/good")
    assert page.goto("/empty").status == 403
    assert "Hello" not in page.content()
    assert len(requests_for(shop, "/good")) == 1
    assert requests_for(shop, "/")
    with pytest.raises(PageRefused):
        page.goto("/captcha")
    assert len({visit.address for visit in shop.visits if visit.method != "OPTIONS"}) == 1
    assert cooldowns(shop) == set()


@pytest.mark.needs("chromium")
def test_a_browser_with_an_account_gets_a_challenge_that_it_does_not_pass(browser, shop, caplog):
    shop.page = block_page("fastly")
    with lease_context(browser, "six", session="account-7") as context, pytest.raises(PageRefused) as refused:
        context.new_page().goto(shop.https)
    with lease_context(browser, "six", session="account-7", raise_refused=False) as context:
        assert context.new_page().goto(shop.https).lease_block == refused.value.block == "fastly"
    stylesheet_requests = requests_for(shop, "/_fs-ch-1T1w/assets/styles.css")
    assert len(page_visits(shop)) - len(stylesheet_requests) == 2, "each of the two contexts has asked only once"
    assert len(shop.addresses()) == 1
    assert "Your browser has not passed it" in caplog.text
    assert "Only a browser" not in caplog.text


@pytest.mark.needs("chromium")
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_browser_leaves_a_broken_proxy_and_quotes_its_answer(browser, shop, scheme):
    shop.break_first(407)
    with lease_context(browser, "six") as context:
        assert context.new_page().goto(getattr(shop, scheme)).ok
    shop.proxy_error = lambda _: 407
    with lease_context(browser, "six", retries=0) as context, pytest.raises(Error, match="answered 407") as failed:
        context.new_page().goto(getattr(shop, scheme))
    assert not any(secret in str(failed.value) for secret in SECRETS)


@pytest.mark.needs("chromium")
def test_a_browser_keeps_its_exit_for_a_login_and_for_requests_outside_of_goto(web, browser, shop, monkeypatch):
    """The site ties the login to the address, and the click and the upload do not pass through `goto`.

    Idle leases are released at once here, so the lease stays the same only if the context holds on to it. The visit of
    `other` first makes the pool's only slot change its site.
    """
    monkeypatch.setattr(slots, "IDLE_SECONDS", 0)
    require_login(shop)
    other = web.site()
    with lease_context(browser, "one") as context:
        assert "Hello" in context.request.get(shop.http).text()
        page = context.new_page()
        page.goto(other.http)
        page.goto(f"{shop.http}/mail")
        (held,) = objects("proxyleases")
        page.get_by_role("button").click()
        page.get_by_text("Hello").wait_for()
        assert page.evaluate("async () => (await fetch('/up', {method: 'PUT', body: 'x'.repeat(1e5)})).status") == 200
        assert page.goto(f"{shop.http}/mail#end") is None
        assert [item["metadata"]["name"] for item in objects("proxyleases")] == [held["metadata"]["name"]]
    assert len(requests_for(shop, "/up")[0].body) == 100_000
    assert not objects("proxyleases")


@pytest.mark.needs("chromium")
def test_the_pages_of_a_browser_share_a_script_and_all_their_bytes_count(browser, shop):
    share_files(shop, {"/app.js": FOR_A_YEAR})
    with lease_context(browser, "six") as context:
        for url in pages(shop.https, PAGES):
            with context.new_page() as page:
                page.goto(url)
                assert page.title() == "été"
    assert downloads(shop, "/app.js") == {shop.addresses()[0]: 1}
    assert usage(shop)["bytes"] == pytest.approx(shop.bytes.total(), rel=0.05)
    assert usage(shop)["pages"] == PAGES


#: The arguments of `put_up_wall` for an unknown challenge, and for those known by a header or by their markup.
WALLS = {
    "unknown": {},
    "header": {"status": 202, "headers": {"x-amzn-waf-action": "challenge"}},
    "marker": {"status": 200, "markup": block_page("anubis")[2]},
}


def sites_with_walls(web):
    """Returns a new site for each of WALLS."""
    sites = []
    for arguments in WALLS.values():
        site = web.site()
        put_up_wall(site, **arguments)
        sites.append(site)
    return sites


@pytest.mark.needs("chromium")
def test_the_tabs_of_an_async_browser_pass_challenges_that_reload_themselves(web, shop):
    """Each site is asked twice, for its challenge and for the reload. That counts as one page, and as no refusal."""
    sites = sites_with_walls(web)
    require_pass(shop, 403, "cf-mitigated")

    async def load(context, site):
        page = await context.new_page()
        response = await page.goto(site.https)
        assert (response.status, await page.inner_text("body")) == (200, f"Hello, {site.addresses()[0]}.")

    async def main():
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(**launch_arguments())
            with pytest.raises(ConfigurationError, match="needs alease_context"):
                lease_context(browser)
            context = await alease_context(browser, "six")
            await asyncio.gather(*(load(context, site) for site in (shop, *sites)))

    asyncio.run(main())
    for site in (shop, *sites):
        assert len(requests_for(site, "/")) == 2
        assert usage(site)["pages"] == 1
        assert usage(site)["refusals"] == 0


@pytest.mark.needs("chromium")
def test_mistakes_with_a_browser_are_named_with_a_remedy(browser, shop):
    for name, value in {"proxy": {}, "rotate": True, "max_leases": 2}.items():
        with pytest.raises(ConfigurationError, match=f"leave out {name}"):
            lease_context(browser, **{name: value})
    with pytest.raises(TypeError, match="account"):
        lease_context(browser, account="a")
    with lease_context(browser, "six") as context:
        with pytest.raises(ConfigurationError, match="must be the Browser"):
            lease_context(context)
        with pytest.raises(ConfigurationError, match="whole URL"):
            context.new_page().goto("shop.example.com")


@pytest.mark.needs("chromium")
def test_bans_of_a_browser_that_has_one_proxy_are_all_about_its_exit(shop, caplog):
    """A browser keeps the proxy with which it was launched, although its lease moves after the first ban.

    So all three bans concern that first exit, and only it may get a cooldown.
    """
    with lease("six", target=shop.host) as proxy:
        first = proxy.playwright["server"]
        for _ in range(3):
            assert proxy.exit_ip
            proxy.banned(status=403)
        (banned,) = wait_for("the cooldown", lambda: cooldowns(shop))
        assert banned in first
        assert proxy.playwright["server"] != first
    assert "the browser still uses" in caplog.text


@pytest.mark.needs("chromium")
@pytest.mark.parametrize("include_page", [False, True])
def test_scrapy_takes_the_response_after_a_reload_in_the_browser(web, shop, tmp_path, include_page):
    sites = sites_with_walls(web)
    meta = {"playwright": True, "playwright_include_page": include_page}
    handlers = {"https": "scrapy_playwright.handler.ScrapyPlaywrightDownloadHandler"}
    urls = [(site.https, meta) for site in sites]
    done = crawl(tmp_path, urls, DOWNLOAD_HANDLERS=handlers, PLAYWRIGHT_LAUNCH_OPTIONS=launch_arguments())
    for site in sites:
        result = done.results[f"{site.https}/"]
        assert "Hello" in result["text"]
        assert len(requests_for(site, "/")) == 2
        assert ("playwright_page" in result["meta"]) == include_page


@pytest.mark.needs("chromium", "npm")
@in_node
def test_a_browser_passes_challenges_that_reload_themselves_in_node(web, shop, program):
    sites = sites_with_walls(web)
    check = 'assert.equal(response.status(), 200); assert.match(await page.innerText("body"), /^Hello/);'
    run_in_node(program, [site.https for site in sites], check)
    assert [len(requests_for(site, "/")) for site in sites] == [2] * len(sites)


@pytest.mark.needs("chromium", "npm")
@in_node
def test_a_browser_leaves_exits_that_get_a_block_page_in_node(shop, program):
    shop.ban_first(2, block_page("fastly"))
    run_in_node(program, pages(shop.https, 3), 'assert.match(await page.innerText("body"), /^Hello/);')


@pytest.mark.needs("chromium", "npm")
@in_node
def test_pages_of_a_browser_share_only_public_files_and_only_on_one_exit_in_node(shop, program):
    """Each exit may download a public file once. Files that may be personal must be fetched for every page."""
    shared = {"/app.js": FOR_A_YEAR, "/checked.js": {"Cache-Control": "no-cache", "ETag": '"1"'}}
    personal = {
        "/private.js": {"Cache-Control": "private, max-age=600"},
        "/cookie.js": FOR_A_YEAR | {"Set-Cookie": "seen=1"},
        "/vary.js": FOR_A_YEAR | {"Vary": "Cookie"},
    }
    share_files(shop, shared | personal)
    is_crawler = program is NODE_CRAWLER
    check = 'assert.equal(await page.title(), "été");'
    if is_crawler:
        # Each page appends a "1" to its local storage, so a single one shows that it has begun empty.
        check += 'assert.equal(await page.evaluate("localStorage.visits = (localStorage.visits ?? ``) + 1"), "1");'
    run_in_node(program, pages(shop.https, PAGES), check)

    # The crawler loads two pages at a time, which may both miss the file.
    most_downloads_per_exit = 2 if is_crawler else 1
    for path in shared:
        downloads_by_exit = downloads(shop, path)
        assert set(downloads_by_exit) == set(shop.addresses()), path
        assert max(downloads_by_exit.values()) <= most_downloads_per_exit, path
    # Every page asks for all other files. For /checked.js, it only asks whether that has changed.
    for path in (shared | personal).keys() - {"/app.js"}:
        assert len(requests_for(shop, path)) == PAGES, path
    if is_crawler:
        assert not any("cookie" in visit.headers for visit in shop.visits if visit.path.startswith("/page"))
