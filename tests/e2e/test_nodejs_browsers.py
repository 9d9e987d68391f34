"""Tests the browsers of Crawlee with default settings, whose pages share one context."""

import pytest
from crawling.node import connect
from crawling.run import pages
from crawling.system import cooldowns, objects, wait_for
from crawling.web import DIRECT, FORBIDDEN
from login_sites import require_login
from test_browsers import block_page
from test_fallback import close, paid_paths, two_pools
from test_nodejs import BLOCKS, CRAWLEE, launch_options, requests_for, run, started, with_installed_browser
from test_webrtc import packets  # noqa: F401

pytestmark = [pytest.mark.group("browsers"), pytest.mark.needs("chromium", "npm")]

#: `crawl` runs a crawler that must get all of its pages without a retry of Crawlee.
CRAWL = (
    CRAWLEE
    + """
    import { PlaywrightCrawler } from "@crawlee/playwright";
    async function crawl(urls, requestHandler, options = {}, own = {}) {
        const launchContext = { launchOptions, ...own.launchContext };
        const all = { maxRequestRetries: 0, requestHandler, ...own, launchContext };
        const { requestsFailed } = await leaseCrawler(PlaywrightCrawler, options, all).run(urls);
        assert.equal(requestsFailed, 0);
    }
    const isGreeted = async ({ page }) => assert.match(await page.innerText("body"), /^Hello/);"""
)
#: The handler of the first page logs in with a form, and stores a token. The site ties the cookie to the address.
LOG_IN = """
    const seen = [];
    await crawl([`${site}/mail/form`], async ({ page, request, addRequests, sendRequest }) => {
        if (request.url.endsWith("form")) {
            await Promise.all([page.click("button"), page.waitForURL("**/mail")]);
            await page.evaluate("localStorage.token = 'member'");
            await sendRequest({ url: `${site}/api` });
            await addRequests(urls);
        } else seen.push([(await page.innerText("body")).split(",")[0], await page.evaluate("localStorage.token")]);
    }, options, own);
    assert.deepEqual(seen, urls.map(() => ["Hello", "member"]));"""


def crawl(forwarder, text, **constants):
    run(forwarder, CRAWL + text, launchOptions=launch_options(), **constants)


@pytest.mark.parametrize("options", [{}, {"session": "ann"}], ids=["crawl", "session"])
def test_a_login_keeps_its_cookie_its_storage_and_its_exit(shop, options):
    require_login(shop)
    with connect("six") as forwarder:
        urls = pages(shop.https, 6, "mail")
        crawl(forwarder, LOG_IN, site=shop.https, urls=urls, options=options, own={"minConcurrency": 3})
    (address,) = shop.addresses()
    assert address != DIRECT


def test_a_login_outlasts_the_end_of_its_lease(shop, tmp_path):
    """The third page waits in a hook until the forwarder has released the idle lease. The next one has a new login."""
    require_login(shop)
    text = """
        import { existsSync } from "node:fs";
        import { setTimeout as sleep } from "node:timers/promises";
        async function waitForRelease({ request }) {
            if (request.url !== urls[1]) return;
            console.log("idle");
            while (!existsSync(released)) await sleep(20);
        }
        const options = {};
        const own = { maxConcurrency: 1, preNavigationHooks: [waitForRelease] };"""
    released = tmp_path / "released"
    constants = {"site": shop.https, "urls": pages(shop.https, 3, "mail"), "released": str(released)}
    with (
        connect("six", "--release-after=1s") as forwarder,
        started(forwarder, CRAWL + text + LOG_IN, launchOptions=launch_options(), **constants) as process,
    ):
        assert b"idle\n" in process.stdout
        wait_for("the release of the lease", lambda: not objects("proxyleases"))
        released.touch()
    assert len(shop.addresses()) == 1


@pytest.mark.parametrize("refusal", [FORBIDDEN, block_page("imperva"), block_page("fastly")], ids=["403", "200", "js"])
def test_a_crawl_gets_past_banned_exits(shop, refusal):
    """The block pages may be cached, and the banned exits get robots.txt."""
    shop.ban_first(3, refusal)
    ban = shop.policy
    shop.policy = lambda visit: (200, {}, "User-agent: *") if visit.path == "/robots.txt" else ban(visit)
    text = "await crawl(urls, isGreeted, {}, { minConcurrency: 3, respectRobotsTxtFile: true });"
    with connect("six") as forwarder:
        crawl(forwarder, text, urls=pages(shop.http, 6))
    assert cooldowns(shop) <= set(shop.addresses()[:3])
    served = [visit.path for visit in shop.visits if visit.path.startswith("/page") and not visit.was_refused]
    assert len(served) == 6


def test_a_crawl_leaves_an_exit_that_is_banned_after_some_pages(shop):
    def policy(visit):
        if not requests_for(shop, "/page/2"):
            return None
        return FORBIDDEN if visit.address == shop.addresses()[0] else None

    shop.policy = policy
    with connect("six") as forwarder:
        crawl(forwarder, "await crawl(urls, isGreeted, {}, { maxConcurrency: 1 });", urls=pages(shop.https, 5))
    assert not any("cookie" in visit.headers for visit in requests_for(shop, "/"))


@pytest.mark.parametrize("pool", ["one", "rotating"])
def test_one_slot_serves_the_pages_of_several_sites(web, shop, pool):
    urls = [url for site in (shop, web.site(), web.site()) for url in pages(site.https, 2)]
    with connect(pool) as forwarder:
        crawl(forwarder, "await crawl(urls, isGreeted, {}, { minConcurrency: 3 });", urls=urls)
    assert DIRECT not in shop.addresses()


def test_pages_come_through_a_fallback_pool(web, shop):
    close(shop)
    with two_pools(web) as pool, connect(pool.cheap) as forwarder:
        text = "await crawl(urls, ({ response }) => assert(response.ok()), {}, { minConcurrency: 3 });"
        crawl(forwarder, text, urls=pages(shop.https, 6))
    assert set(paid_paths(shop)) >= set(pages("", 6))


@pytest.mark.parametrize("mode", ["shared", "incognito", "plain"])
def test_webrtc_sends_no_packets_and_the_flags_of_the_program_stay(shop, packets, mode):  # noqa: F811
    """Plain Crawlee shows that the test would notice packets."""
    text = """
        launchOptions.args.push("--js-flags=--expose-gc");
        async function requestHandler({ page }) {
            assert.match(await page.innerText("body"), /Gathered/);
            assert.equal(await page.evaluate("typeof gc"), "function");
        }
        const launchContext = { launchOptions, useIncognitoPages: mode === "incognito" };
        if (mode === "plain") await new PlaywrightCrawler({ launchContext, requestHandler }).run([site]);
        else await crawl([site], requestHandler, {}, { launchContext });"""
    with connect("six") as forwarder:
        crawl(forwarder, text, site=shop.https, mode=mode)
    assert bool(packets) == (mode == "plain")


@pytest.mark.parametrize("heading", ["Playwright", "Puppeteer"])
def test_the_examples_that_launch_a_browser_send_no_packets(shop, packets, heading):  # noqa: F811
    (text,) = [text for title, _, text in BLOCKS if title == heading]
    text = with_installed_browser(text).replace("https://shop.example.com", shop.https)
    with connect("six") as forwarder:
        run(forwarder, text.replace("shop.example.com", shop.host))
    assert requests_for(shop, "/")
    assert packets == []
