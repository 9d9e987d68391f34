"""Tests what the npm package does and logs when proxies, hosts, exits or single pages fail.

Each test runs a small JavaScript program through a forwarder. `shop` is a fake site. A hop is the request for the
target of a redirect, and a fallback pool gets the pages that the first pool is refused.
"""

from collections import Counter

import pytest
from crawling.node import connect
from crawling.proxy_sites import site_status
from crawling.run import pages
from crawling.system import cooldowns, wait_for
from test_fallback import PAGE, paid_paths, set_budget, two_pools
from test_nodejs import FETCH, requests_for, run, started

from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

LOAD_WITH_FETCH = """
    import { leaseFetch } from "crawl-leases/fetch";
    const fetch = leaseFetch({ tls, concurrency: 2 });

    function load(urls, onDone = () => {}) {
        const get = (url) => fetch(url).then((response) => response.status, (error) => error.message);
        return Promise.all(urls.map((url) => get(url).finally(() => onDone(url))));
    }"""
LOAD_WITH_CRAWLEE = """
    import { leaseCrawler } from "crawl-leases/crawlee";
    import { CheerioCrawler } from "@crawlee/cheerio";

    async function load(urls, onDone = () => {}) {
        const results = {};
        let runningHandlers = 0;
        const crawler = leaseCrawler(CheerioCrawler, {}, {
            minConcurrency: 2,
            maxConcurrency: 2,
            async requestHandler({ request, response }) {
                runningHandlers++;
                assert(runningHandlers <= 2);
                results[request.url] = response.statusCode;
                try {
                    // Other handlers may start meanwhile, so that the assertion above would notice too many.
                    await new Promise(setImmediate);
                    onDone(request.url);
                } finally {
                    runningHandlers--;
                }
            },
            failedRequestHandler({ request, response }, error) {
                results[request.url] = response?.statusCode ?? error.message;
            },
            maxRequestRetries: 0,
        });
        await crawler.run(urls);
        return urls.map((url) => results[url]);
    }"""
#: Each of these defines `load(urls, onDone)`, which fetches two pages at a time. It returns the status of each page,
#: or the message of its error. It calls `onDone` with the URL of each page that has arrived.
LOADERS = {"fetch": LOAD_WITH_FETCH, "crawlee": LOAD_WITH_CRAWLEE}
ALL_PAGES_COME = "assert.deepEqual(await load(urls), urls.map(() => 200));"
PRINT_WARNINGS = 'process.on("warning", ({ message }) => console.log(message));'
each_library = pytest.mark.parametrize("loader", LOADERS.values(), ids=LOADERS)


def test_a_page_counts_as_failed_although_the_forwarder_has_gone(capfd):
    """A POST gets 500, and then its report cannot be delivered. The log must still count the page as failed.

    The program replaces the call to the forwarder: the request for a turn has no ID yet and succeeds, and the report
    has the turn's ID and fails.
    """
    text = """
        const { LeaseError } = await import("crawl-leases");
        const { Turns } = await import("../node_modules/crawl-leases/dist/turns.js");
        const turns = new Turns({ forwarder: "http://127.0.0.1:1" });
        turns.forwarder.turn = async ({ id }) => {
            if (id === "1") throw new LeaseError("NoForwarder", "the forwarder has gone");
            return { action: "Fetch", id: "1", exit: "a", proxy: "a" };
        };
        const send = async ({ url }) => ({ url, status: 500, headers: {} });
        await turns.load({ url: "https://shop.example/", method: "POST" }, { send });"""
    run("", text)
    assert "1 page failed, 100% refused (500)" in capfd.readouterr().err


def test_the_summary_counts_banned_proxies_without_pacing(shop, capfd):
    """With --no-pace, the first exit's 403 must still show as a ban in the summary at the end of the log."""
    shop.ban_first()
    with connect("six", "--no-pace") as forwarder:
        run(forwarder, LOAD_WITH_FETCH + ALL_PAGES_COME, urls=pages(shop.https, 10))
    assert " banned (403)" in capfd.readouterr().err


@pytest.mark.parametrize(("is_dead", "verdict"), [(True, "No proxy gets a page"), (False, "refuses every request")])
def test_the_log_names_a_site_that_fails_for_the_last_page(shop, capfd, is_dead, verdict):
    """The site serves 20 pages, and fails for the 21st until the log has said what is wrong.

    A dead site fails with the proxy's 503, so its 403 is never reached. Each response closes its connection, so that
    the last page needs a new tunnel.
    """
    log = ""

    def read_log_and_find_verdict():
        nonlocal log
        log += capfd.readouterr().err
        return verdict in log

    def is_failing():
        """The site fails after 20 visits, until the log has the verdict."""
        return len(shop.visits) >= 20 and verdict not in log

    shop.page = (200, {"Connection": "close"}, "Hello")
    shop.policy = lambda _: (403, {}, "Forbidden") if is_failing() else None
    if is_dead:
        shop.proxy_error = lambda _: 503 if is_failing() else None
    text = LOAD_WITH_FETCH + "for (const url of urls) assert.deepEqual(await load([url]), [200]);"
    with connect("six") as forwarder, started(forwarder, text, urls=pages(shop.https, 21)):
        wait_for("the verdict", read_log_and_find_verdict)


def test_a_redirect_is_no_page_in_the_summary_which_can_be_turned_off(shop, capfd):
    """Ten pages redirect, which makes 20 requests, but the summary must count ten."""
    shop.policy = lambda visit: (302, {"Location": "/new"}, "") if "page" in visit.path else None

    def logs_summary(*wrapper):
        run(forwarder, LOAD_WITH_FETCH + ALL_PAGES_COME, wrapper=wrapper, urls=pages(shop.https, 10))
        return f"Summary of {shop.host}: 10 pages" in capfd.readouterr().err

    with connect("six") as forwarder:
        assert logs_summary()
        assert not logs_summary("env", "NODE_NO_WARNINGS=1")
        assert not logs_summary("env", "NODE_OPTIONS=--no-warnings")


@pytest.mark.parametrize(
    ("pool", "scheme", "status"), [("six", "https", 502), ("six", "http", 402), ("rotating", "https", 429)]
)
def test_pages_wait_for_a_vendor_and_the_warning_quotes_it(shop, pool, scheme, status):
    """After the first page, every proxy answers with an error, until the test has seen the warning about it.

    All pages must then arrive. The site has refused nothing, so no exit may get a cooldown.
    """
    shop.proxy_error = lambda _: status if shop.visits else None
    text = LOAD_WITH_FETCH + PRINT_WARNINGS + "await load([urls[0]]);" + ALL_PAGES_COME
    # Without keep-alive, each page needs a tunnel of its own.
    shop.page = (200, {"Connection": "close"}, "Hello")
    with connect(pool) as forwarder, started(forwarder, text, urls=pages(getattr(shop, scheme), 8)) as process:
        assert f"the proxy answers {status} Status" in process.stdout.readline().decode()
        if pool != "rotating":
            wait_for("more failures than a page has attempts", lambda: shop.proxy_errors > 16)
        shop.proxy_error = lambda _: None
    # The first page is loaded twice.
    loaded_pages = 1 + 8
    # A 402 may be the site's own, so each of the eight pages may get one control request through to it.
    most_control_requests = 8 if status == 402 else 0
    assert loaded_pages <= len(shop.visits) <= loaded_pages + most_control_requests
    assert cooldowns(shop) == set()
    assert site_status(shop).get("refusals") is None


@each_library
def test_the_pages_of_a_dead_host_fail_with_the_answer_of_the_proxy(shop, loader):
    shop.proxy_error = lambda _: 503
    text = "for (const result of await load(urls)) assert.match(result, /the proxy answers 503 Status/);"
    with connect("six") as forwarder:
        run(forwarder, loader + text, urls=pages(shop.https, 40))
    assert shop.proxy_errors <= 2 * 40, "at most two attempts a page"
    assert cooldowns(shop) == set()


@each_library
def test_a_redirect_to_a_refusal_counts_against_the_exit_that_was_redirected(shop, loader):
    """Only the first exit is redirected to /sorry, which refuses every exit.

    All pages must arrive through the other exits, and none of those may be blamed for the 429.
    """

    def policy(visit):
        if visit.path.startswith("/sorry"):
            return 429, {}, "Unusual traffic"
        if visit.address == shop.addresses()[0]:
            return 302, {"Location": f"/sorry?continue={visit.path}"}, ""
        return None

    shop.policy = policy
    with connect("six") as forwarder:
        run(forwarder, loader + ALL_PAGES_COME, urls=pages(shop.https, 30))
    # `was_refused` is true for every response that the policy has given, so for its redirects too.
    redirects = [visit for visit in shop.visits if visit.was_refused and not visit.path.startswith("/sorry")]
    # Each redirect leads to at most four requests for /sorry: the hop and its three retries.
    hops = sum(visit.path.startswith("/sorry") for visit in shop.visits)
    # Fewer than half of the 30 pages may be redirected, because the crawl must leave that exit.
    assert hops / 4 <= len(redirects) < 15
    assert cooldowns(shop) <= {shop.addresses()[0]}


def test_a_page_outlasts_an_outage_that_redirects_every_page(shop):
    """After one good page, the site redirects to /maintenance until that has been requested five times.

    That is more than a hop and its three retries, so the page must start again at its own URL.
    """

    def policy(visit):
        if visit.path == "/maintenance":
            return 503, {}, "Back soon"
        is_down = visit is not shop.visits[0] and len(requests_for(shop, "/maintenance")) < 5
        return (302, {"Location": "/maintenance"}, "") if is_down else None

    shop.policy = policy
    with connect("six") as forwarder:
        text = LOAD_WITH_FETCH + "await load([site]);" + ALL_PAGES_COME
        run(forwarder, text, site=shop.https, urls=pages(shop.https, 1))


def read_until_printed(process, *texts):
    """Reads the program's output until it has had all of these texts, in any order."""
    output = ""
    while not all(text in output for text in texts):
        output += next(process.stdout).decode()


@each_library
def test_pages_that_wait_for_a_budget_hold_up_no_others(web, shop, loader):
    """Four forbidden pages go to the fallback pool, whose budget is used up, and wait there.

    The program loads only two pages at a time. So the good pages arrive only if the waiting ones do not count.
    """
    text = """
        let good = 0;
        const results = await load(urls, (url) => {
            if (!url.includes("good")) return;
            good++;
            if (good === 10) console.log("good");
        });
        assert.deepEqual(results, [200, ...Array(4).fill(403), ...Array(10).fill(200)]);"""
    urls = [shop.https, *pages(shop.https, 4, "forbidden"), *pages(shop.https, 10, "good")]
    shop.page = PAGE
    with two_pools(web, budgetPerDay="0.01") as pool, connect(pool.cheap, "--wait=1s") as forwarder:
        # This one page uses up the fallback pool's budget.
        with LeaseSession(pool.dear) as session:
            session.get(shop.http)
        shop.visits.clear()
        with started(forwarder, loader + PRINT_WARNINGS + text, urls=urls) as process:
            # The good pages all arrive while the forbidden ones still wait for the budget.
            read_until_printed(process, "good\n", "budgetPerDay")
            set_budget(pool, "100")
    # A forbidden page gets two attempts through the fallback pool, after at most six through the cheap one.
    assert set(Counter(paid_paths(shop)).values()) == {2}
    assert len(requests_for(shop, "/forbidden/0")) <= 6 + 2


def test_a_post_gets_another_exit_although_idle_leases_for_other_sites_fill_the_pool(web, shop):
    """Idle leases for five other sites hold five of the six slots, and the site bans the sixth exit.

    The retry of the POST needs one of those leases to give way. It is safe, because a 403 shows that nothing was done.
    """
    shop.ban_first()
    text = """
        const fetch = leaseFetch({ tls });
        for (const other of others) await fetch(other);
        assert.equal((await fetch(site, { method: "POST", body: "a=1" })).status, 200);"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + text, site=shop.https, others=[web.site().https for _ in range(5)])
