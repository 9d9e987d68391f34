"""Tests what the npm package sends when it repeats a request, and what it does with a bad URL.

The tests have two setups. Those with the fixture `forwarder` crawl the fake site `shop` through a real forwarder.
Those with STAND_IN dictate the forwarder's answers, and pass "" to `run`, because they need no real one. The last
tests are about bad input: URLs for which there can be no lease, and huge time limits.
"""

import itertools

import pytest
from crawling.run import pages
from crawling.system import cooldowns
from crawling.web import FORBIDDEN
from test_nodejs import CHEERIO, FETCH, forwarder, launch_options, run  # noqa: F401

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

#: The helpers for programs that crawl the fake site `shop` through a real forwarder.
FETCH_HELPERS = """
    import { CookieJar } from "tough-cookie";
    const leased = leaseFetch({ tls, deadline: 20 });

    // Keeps cookies above a fetch, as the package fetch-cookie does.
    function withJar(fetch) {
        const jar = new CookieJar();
        return async (url) => {
            const cookie = await jar.getCookieString(url);
            const response = await fetch(url, { headers: cookie ? { cookie } : {} });
            for (const line of response.headers.getSetCookie()) await jar.setCookie(line, url);
            return response;
        };
    }

    // Fetches a page until it gets 200, at most `tries` times, and returns the status of each try.
    async function load(fetch, url, tries) {
        const statuses = [];
        while (statuses.length < tries && !statuses.includes(200)) {
            const response = await fetch(url);
            statuses.push(response.status);
        }
        return statuses;
    }"""
#: A server within the program, which stands in for both the forwarder and the site.
#:
#: As the forwarder, it answers the n-th report with the n-th entry of `script`, so a test fills that before it sends a
#: request. Without an entry, it answers "Fetch" if the package names a target, and otherwise "Stop".
STAND_IN = """
    import { createServer } from "node:http";
    import { text } from "node:stream/consumers";
    import { LeaseError } from "crawl-leases";

    // What the package has told the forwarder about its responses, and the requests that the site has got.
    const reports = [];
    const visits = [];
    // A test pushes the forwarder's answers to the next reports here.
    const script = [];
    const stop = { action: "Stop" };
    const control = { action: "Control" };
    // A test replaces this function. It gets a visit, and returns the site's status and headers, or HANG_UP.
    let answer = () => [200, {}];
    const HANG_UP = [];

    function serveAsForwarder(fields, response) {
        // Of the BAD_URLS, this is the one that only the forwarder refuses.
        if (fields.target === "https://refused.test") {
            response.writeHead(400, { "proxy-status": 'kubectl-px; details="InvalidRequest: no"' }).end();
            return;
        }
        let next = { action: fields.target ? "Fetch" : "Stop" };
        const isReport = fields.httpStatus || fields.result;
        if (isReport) {
            reports.push(fields);
            if (script.length > 0) next = script.shift();
        }
        // The answer to the end of a download has no ID.
        const id = fields.stream === false ? undefined : "1";
        response.end(JSON.stringify({ ...next, id, user: "exit=a", proxy: "a", protocol: 5 }));
    }

    function serveAsSite(visit, response) {
        visits.push(visit);
        const given = answer(visit);
        if (given === HANG_UP) {
            response.destroy();
            return;
        }
        const [status, headers] = given;
        response.writeHead(status, { "content-type": "text/html", ...headers }).end();
    }

    const server = createServer(async (request, response) => {
        const body = await text(request);
        if (request.url.endsWith("/turn")) serveAsForwarder(JSON.parse(body), response);
        else serveAsSite({ method: request.method, url: request.url, headers: request.headers, body }, response);
    });
    await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve).unref());
    const forwarder = `http://127.0.0.1:${server.address().port}`;
    const site = "http://shop.test";"""


def require_cookie(shop, status, pages_per_cookie=1000):
    """Makes the site refuse a request that lacks its present cookie, and set the cookie in the refusal.

    The cookie changes whenever the site has served `pages_per_cookie` pages.
    """

    def policy(visit):
        served_pages = sum(not earlier.was_refused for earlier in shop.visits[:-1])
        cookie = f"key={served_pages // pages_per_cookie}"
        if cookie in visit.headers.get("cookie", ""):
            return None
        return status, {"Set-Cookie": f"{cookie}; Path=/", "Retry-After": "0"}, "Again"

    shop.policy = policy


def require_nonce(shop):
    """Makes the site refuse a nonce that it has seen before.

    The first request for each page whose number ends with 4 or 9 also gets 500, so that something must be retried.
    The front page needs no nonce.
    """

    def policy(visit):
        if visit.path == "/":
            return None
        earlier = shop.visits[:-1]
        if any(other.headers.get("x-nonce") == visit.headers["x-nonce"] for other in earlier):
            return FORBIDDEN
        is_first = not any(other.path == visit.path for other in earlier)
        fails_at_first = visit.path.startswith("/page") and visit.path.endswith(("4", "9"))
        return (500, {}, "Oops") if is_first and fails_at_first else None

    shop.policy = policy


@pytest.mark.parametrize(("status", "pages_per_cookie", "refused"), [(429, 1000, 1), (403, 1000, 1), (403, 4, 3)])
def test_a_jar_above_fetch_gets_the_cookie_of_a_refusal(forwarder, shop, status, pages_per_cookie, refused):  # noqa: F811
    """The package cannot reach the program's jar, so it returns a refusal that sets a new cookie.

    The program's second try then works. So each value of the cookie costs one refusal, and ten pages need three values
    if it changes every four pages.
    """
    require_cookie(shop, status, pages_per_cookie)
    text = """
        const fetch = withJar(leased);
        for (const url of urls) assert.equal((await load(fetch, url, 2)).at(-1), 200);"""
    run(forwarder, FETCH + FETCH_HELPERS + text, urls=pages(shop.https, 10))
    assert len(shop.visits) == 10 + refused
    assert cooldowns(shop) == set()


def test_pages_that_began_without_the_cookie_get_their_refusals_too(forwarder, shop):  # noqa: F811
    """All 40 pages begin at once, while the jar is still empty.

    No retry by the package could have the cookie, so the program must get each page's 429, and not only the first.
    """
    require_cookie(shop, 429)
    text = """
        const fetch = withJar(leased);
        const statuses = await Promise.all(urls.map((url) => load(fetch, url, 2)));
        assert.deepEqual(statuses, urls.map(() => [429, 200]));"""
    run(forwarder, FETCH + FETCH_HELPERS + text, urls=pages(shop.https, 40))
    # Each page needs two requests, which makes 80. The rest is a margin.
    assert len(shop.visits) < 100
    assert cooldowns(shop) == set()


@pytest.mark.parametrize("way", ["in-turn", "at-once", "in-turn-with-jar"])
def test_a_ban_with_a_cookie_that_always_changes_costs_one_page_at_most(forwarder, shop, way):  # noqa: F811
    """The first exit is banned, and each of its refusals sets a new cookie.

    The package may return one of them in the hope that the cookie helps. The program tries each page only once, so that
    page is lost. All other refusals must be retried through another exit.
    """
    numbers = itertools.count()

    def policy(visit):
        number = next(numbers)
        is_banned = visit.address == shop.addresses()[0]
        return (403, {"Set-Cookie": f"bot{number % 3}={number}; Path=/"}, "Forbidden") if is_banned else None

    shop.policy = policy
    text = """
        const fetch = way.endsWith("jar") ? withJar(leased) : leased;
        const loads = [];
        for (const url of urls) {
            const loading = load(fetch, url, 1);
            loads.push(loading);
            if (way !== "at-once") await loading;
        }
        const lost = (await Promise.all(loads)).filter(([status]) => status !== 200);
        assert(lost.length <= 1, `${lost.length} pages are lost`);"""
    run(forwarder, FETCH + FETCH_HELPERS + text, urls=pages(shop.https, 30), way=way)


@pytest.mark.parametrize("status", [429, 403])
def test_the_session_of_crawlee_gets_the_cookie_of_a_refusal(forwarder, shop, status):  # noqa: F811
    """The package can reach Crawlee's jar, so it repeats a refused request with the new cookie by itself.

    No page needs a retry of Crawlee, or more than two requests.
    """
    require_cookie(shop, status)
    text = """
        const requestHandler = ({ session, request }) => assert.equal(session.getCookieString(request.url), "key=0");
        const crawler = leaseCrawler(CheerioCrawler, { deadline: 20 }, { maxRequestRetries: 0, requestHandler });
        assert.equal((await crawler.run(urls)).requestsFinished, urls.length);"""
    run(forwarder, CHEERIO + text, urls=pages(shop.https, 10))
    assert len(shop.visits) <= 20
    assert cooldowns(shop) == set()


@pytest.mark.parametrize("hook", ["navigation", "got"])
def test_crawlee_signs_retries_anew(forwarder, shop, hook):  # noqa: F811
    """The program adds a nonce in a hook, which the package must run again for each repeated request.

    The 500s and /forbidden cause retries. That is the only one of the 21 pages that fails.
    """
    require_nonce(shop)
    text = """
        function sign(target) {
            target.headers = { ...target.headers, "x-nonce": `${Math.random()}` };
        }
        function prepare({ request }, gotOptions) {
            if (hook === "got") gotOptions.hooks = { beforeRequest: [sign] };
            else sign(request);
        }
        const crawler = leaseCrawler(CheerioCrawler, { deadline: 30 }, {
            maxConcurrency: 1, maxRequestRetries: 0, preNavigationHooks: [prepare], requestHandler() {},
        });
        assert.equal((await crawler.run(urls)).requestsFinished, 20);"""
    run(forwarder, CHEERIO + text, urls=[*pages(shop.https, 20), f"{shop.https}/forbidden"], hook=hook)
    own = [it for it in shop.visits if it.method == "GET" and it.path.startswith(("/page", "/forbidden"))]
    nonces = [visit.headers["x-nonce"] for visit in own]
    assert len(set(nonces)) == len(nonces)
    assert cooldowns(shop) == set()


def test_a_program_that_signs_above_fetch_gets_the_failure_that_it_can_retry(forwarder, shop):  # noqa: F811
    """The package cannot renew this nonce, so the site refuses its retry of a 500 with 403.

    The program must get the 500 and not that 403, and no exit is to blame.
    """
    require_nonce(shop)
    text = """
        const fetch = (url) => leased(url, { headers: { "x-nonce": `${Math.random()}` } });
        for (const url of urls) {
            const failsAtFirst = url.endsWith("4") || url.endsWith("9");
            assert.deepEqual(await load(fetch, url, 2), failsAtFirst ? [500, 200] : [200]);
        }
        assert.deepEqual(await load(fetch, forbidden, 1), [403]);"""
    run(forwarder, FETCH + FETCH_HELPERS + text, urls=pages(shop.https, 40), forbidden=f"{shop.https}/forbidden")
    assert cooldowns(shop) == set()


def test_a_cookie_that_only_a_refusal_has_set_gives_a_page_no_retries_of_crawlee():
    """The package repeats the refused request once with the new cookie, and then the forwarder stops the page.

    There is no third visit, although Crawlee has its default number of retries left.
    """
    text = """
        answer = () => [403, { "set-cookie": "bot=1" }];
        script.push(stop);
        await leaseCrawler(CheerioCrawler, { forwarder }, { requestHandler() {} }).run([site]);
        assert.deepEqual(visits.map(({ headers }) => headers.cookie), [undefined, "bot=1"]);"""
    run("", CHEERIO + STAND_IN + text)


def test_crawlee_retries_a_page_whose_hook_fails_when_it_runs_again():
    """The hook runs three times, but only two runs lead to a request.

    The first request gets 500. The second run is for the package's retry, and throws. The third is for Crawlee's own
    retry, which succeeds.
    """
    text = """
        let runs = 0;
        answer = () => [visits.length === 1 ? 500 : 200];
        script.push({ action: "Retry" });
        function failInSecondRun() {
            runs++;
            assert.notEqual(runs, 2);
        }
        const preNavigationHooks = [failInSecondRun];
        const crawler = leaseCrawler(CheerioCrawler, { forwarder }, { preNavigationHooks, requestHandler() {} });
        assert.equal((await crawler.run([site])).requestsFinished, 1);
        assert.equal(runs, 3);
        assert.equal(visits.length, 2);"""
    run("", CHEERIO + STAND_IN + text)


#: URLs whose host or port cannot be the target of a lease.
BAD_URLS = [
    "https://www.shop.test,/",
    "https://a-.shop.test/",
    "http://a..shop.test/",
    "https://.shop.test/",
    "https://*.shop.test/",
    f"https://{'a' * 64}.test/",
    "https://shop.test:0/",
    "http://px.invalid/",
    "https://refused.test/",
]


def test_fetch_throws_a_type_error_for_a_url_that_cannot_be_leased():
    """Each bad URL is fetched directly, and as the target of a redirect. Unusual but valid hosts still work."""
    text = """
        const fetch = leaseFetch({ forwarder, deadline: 10 });
        const isBadUrl = (error) => error instanceof TypeError && error.cause.code === "ERR_INVALID_URL" &&
            error instanceof LeaseError && error.reason === "InvalidRequest";
        for (const url of urls) {
            answer = () => [302, { location: url }];
            await assert.rejects(fetch(url), isBadUrl, url);
            await assert.rejects(fetch(site), isBadUrl, url);
        }
        await assert.rejects(fetch(`${site}:25/`), (error) => error.cause.message === "bad port");
        // The site has seen only the requests that it redirected, and no exit was blamed.
        assert.deepEqual([visits.length, reports], [urls.length, []]);
        // Although our errors are both, an ordinary TypeError must not count as a LeaseError.
        assert(!(new TypeError() instanceof LeaseError));
        answer = () => [200];
        for (const host of ["_a.shop.test.", "bücher.test", "[::1]"]) assert((await fetch(`http://${host}/`)).ok);"""
    run("", FETCH + STAND_IN + text, urls=BAD_URLS)


def test_crawlee_fails_only_the_request_whose_url_cannot_be_leased():
    text = """
        // The page /?N redirects to the bad URL with the index N.
        answer = ({ url }) => {
            const [, index] = url.split("?");
            return index === undefined ? [200] : [302, { location: urls[index] }];
        };
        const failures = [];
        const crawler = leaseCrawler(CheerioCrawler, { forwarder, deadline: 10 }, {
            respectRobotsTxtFile: true,
            requestHandler() {},
            failedRequestHandler: ({ request }, { code, reason }) => failures.push([code, reason, request.retryCount]),
        });
        const bad = [...urls, ...urls.map((_, index) => `${site}/?${index}`)];
        assert.equal((await crawler.run([...bad, site])).requestsFinished, 1);
        assert.deepEqual(failures, bad.map(() => ["ERR_INVALID_URL", "InvalidRequest", 0]));"""
    run("", CHEERIO + STAND_IN + text, urls=BAD_URLS)


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium", "npm")
def test_a_browser_does_not_retry_a_url_that_cannot_be_leased(forwarder, shop):  # noqa: F811
    """/https and /http redirect to a bad host with that scheme. Each must be requested only once."""
    shop.policy = lambda visit: (302, {"Location": f"{visit.path[1:]}://a-.shop.test/"}, "")
    text = """
        import { leaseContext } from "crawl-leases/playwright";
        import { chromium } from "playwright";
        const browser = await chromium.launch(launch);
        const page = await (await leaseContext(browser, { site: host, deadline: 20 })).newPage();
        for (const url of ["https://a-.shop.test/", `${site}/https`, `${site}/http`]) {
            await assert.rejects(page.goto(url), { code: "ERR_INVALID_URL", reason: "InvalidRequest" });
        }
        await browser.close();"""
    run(forwarder, text, launch=launch_options(), site=shop.http, host=shop.host)
    assert [visit.path for visit in shop.visits] == ["/https", "/http"]


def test_huge_times_mean_no_limit(forwarder, shop):  # noqa: F811
    """A timer of Node.js fires at once, with a warning, if its delay has 2 ** 31 milliseconds or more.

    The tunnel is slow, so such a timer would end the request.
    """
    shop.tunnel_delay = 0.05
    text = """
        process.on("warning", ({ name }) => assert.notEqual(name, "TimeoutOverflowWarning"));
        for (const huge of [2 ** 31, Number.MAX_SAFE_INTEGER, Number.MAX_VALUE]) {
            const options = { deadline: huge, wait: huge };
            assert((await leaseFetch({ ...options, tls, timeout: huge, concurrency: huge })(url)).ok);
            const own = { navigationTimeoutSecs: 2 ** 22, requestHandler() {} };
            const crawler = leaseCrawler(CheerioCrawler, options, own);
            assert.equal((await crawler.run([`${url}/${huge}`])).requestsFinished, 1);
        }"""
    run(forwarder, FETCH + CHEERIO + text, url=shop.https)
