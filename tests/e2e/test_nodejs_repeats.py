"""Tests what the npm package sends when it repeats a request or tests an exit, and what it does with a bad URL.

To test an exit, the forwarder asks for a control request, which repeats a GET that has worked. An anonymous one has no
cookies or login, and may ask for the site's front page.
"""

import itertools

import pytest
from crawling.run import pages
from crawling.system import cooldowns
from crawling.web import FORBIDDEN
from test_nodejs import CHEERIO, FETCH, forwarder, launch_options, run  # noqa: F401

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

#: `withJar` keeps cookies above a fetch, as fetch-cookie does. `load` returns the statuses of a page's tries.
PROGRAM = """
    import { CookieJar } from "tough-cookie";
    const withJar = (fetch, jar = new CookieJar()) => async (url) => {
        const cookie = await jar.getCookieString(url);
        const response = await fetch(url, { headers: cookie ? { cookie } : {} });
        for (const line of response.headers.getSetCookie()) await jar.setCookie(line, url);
        return response;
    };
    async function load(fetch, url, tries) {
        const { status } = await fetch(url);
        return status === 200 || tries === 1 ? [status] : [status, ...await load(fetch, url, tries - 1)];
    }
    const leased = leaseFetch({ tls, deadline: 20 });"""
#: One server stands in for the forwarder and the site. It answers each report with the next of `script`.
STAND_IN = """
    import { createServer } from "node:http";
    import { text } from "node:stream/consumers";
    import { LeaseError } from "crawl-leases";
    const reports = [];
    const visits = [];
    const script = [];
    let protocol = 3;
    let answer = () => [200, {}];
    const server = createServer(async (request, response) => {
        const body = await text(request);
        if (request.url.endsWith("/turn")) {
            const fields = JSON.parse(body);
            if (fields.target === "refused.test") {
                return response.writeHead(400, { "proxy-status": 'kubectl-px; details="InvalidRequest: no"' }).end();
            }
            const isReport = fields.httpStatus || fields.result;
            if (isReport) reports.push(fields);
            const next = (isReport && script.shift()) || { action: fields.target ? "Fetch" : "Stop" };
            return response.end(JSON.stringify({ ...next, id: "1", user: "exit=a", protocol }));
        }
        const visit = { method: request.method, url: request.url, headers: request.headers, body };
        visits.push(visit);
        const [status, headers] = answer(visit);
        if (status) response.writeHead(status, { "content-type": "text/html", ...headers }).end();
        else response.destroy();
    });
    await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve).unref());
    const forwarder = `http://127.0.0.1:${server.address().port}`;
    const site = "http://shop.test";
    const stop = { action: "Stop" };
    const anonymous = { action: "Control", anonymous: true };
    const frontPage = { ...anonymous, frontPage: true };"""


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
    """The site accepts each nonce once. Every fifth page has a server error at first."""

    def policy(visit):
        earlier = shop.visits[:-1]
        if any(other.headers["x-nonce"] == visit.headers["x-nonce"] for other in earlier):
            return FORBIDDEN
        is_first = not any(other.path == visit.path for other in earlier)
        return (500, {}, "Oops") if is_first and visit.path.endswith(("4", "9")) else None

    shop.policy = policy


@pytest.mark.parametrize(("status", "pages_per_cookie", "refused"), [(429, 1000, 1), (403, 1000, 1), (403, 4, 3)])
def test_a_jar_above_fetch_gets_the_cookie_of_a_refusal(forwarder, shop, status, pages_per_cookie, refused):  # noqa: F811
    require_cookie(shop, status, pages_per_cookie)
    text = """
        const fetch = withJar(leased);
        for (const url of urls) assert.equal((await load(fetch, url, 2)).at(-1), 200);"""
    run(forwarder, FETCH + PROGRAM + text, urls=pages(shop.https, 10))
    assert len(shop.visits) == 10 + refused
    assert cooldowns(shop) == set()


def test_pages_that_began_without_the_cookie_get_their_refusals_too(forwarder, shop):  # noqa: F811
    require_cookie(shop, 429)
    text = """
        const fetch = withJar(leased);
        const statuses = await Promise.all(urls.map((url) => load(fetch, url, 2)));
        assert.deepEqual(statuses, urls.map(() => [429, 200]));"""
    run(forwarder, FETCH + PROGRAM + text, urls=pages(shop.https, 40))
    assert len(shop.visits) < 100
    assert cooldowns(shop) == set()


@pytest.mark.parametrize("way", ["in-turn", "at-once", "in-turn-with-jar"])
def test_a_ban_with_a_cookie_that_always_changes_costs_one_page_at_most(forwarder, shop, way):  # noqa: F811
    numbers = itertools.count()

    def policy(visit):
        number = next(numbers)
        is_banned = visit.address == shop.addresses()[0]
        return (403, {"Set-Cookie": f"bot{number % 3}={number}; Path=/"}, "Forbidden") if is_banned else None

    shop.policy = policy
    text = """
        const fetch = way.endsWith("jar") ? withJar(leased) : leased;
        const loads = [];
        for (const url of urls) loads.push(way === "at-once" ? load(fetch, url, 1) : await load(fetch, url, 1));
        const lost = (await Promise.all(loads)).filter(([status]) => status !== 200);
        assert(lost.length <= 1, `${lost.length} pages are lost`);"""
    run(forwarder, FETCH + PROGRAM + text, urls=pages(shop.https, 30), way=way)


@pytest.mark.parametrize("status", [429, 403])
def test_the_session_of_crawlee_gets_the_cookie_of_a_refusal(forwarder, shop, status):  # noqa: F811
    require_cookie(shop, status)
    text = """
        const requestHandler = ({ session, request }) => assert.equal(session.getCookieString(request.url), "key=0");
        const crawler = leaseCrawler(CheerioCrawler, { deadline: 20 }, { maxRequestRetries: 0, requestHandler });
        assert.equal((await crawler.run(urls)).requestsFinished, urls.length);"""
    run(forwarder, CHEERIO + text, urls=pages(shop.https, 10))
    assert len(shop.visits) <= 20
    assert cooldowns(shop) == set()


@pytest.mark.parametrize("hook", ["navigation", "got"])
def test_crawlee_signs_retries_and_control_requests_anew(forwarder, shop, hook):  # noqa: F811
    require_nonce(shop)
    text = """
        const sign = (target) => void (target.headers = { ...target.headers, "x-nonce": `${Math.random()}` });
        const prepare = ({ request }, options) =>
            hook === "got" ? void (options.hooks = { beforeRequest: [sign] }) : sign(request);
        const crawler = leaseCrawler(CheerioCrawler, { deadline: 30 }, {
            maxConcurrency: 1, maxRequestRetries: 0, preNavigationHooks: [prepare], requestHandler() {},
        });
        assert.equal((await crawler.run(urls)).requestsFinished, 20);"""
    run(forwarder, CHEERIO + text, urls=[*pages(shop.https, 20), f"{shop.https}/forbidden"], hook=hook)
    assert len({visit.headers["x-nonce"] for visit in shop.visits}) == len(shop.visits)
    assert cooldowns(shop) == set()


def test_a_program_that_signs_above_fetch_gets_the_failure_that_it_can_retry(forwarder, shop):  # noqa: F811
    require_nonce(shop)
    text = """
        const fetch = (url) => leased(url, { headers: { "x-nonce": `${Math.random()}` } });
        for (const url of urls) assert.deepEqual(await load(fetch, url, 2), /[49]$/.test(url) ? [500, 200] : [200]);
        assert.deepEqual(await load(fetch, forbidden, 1), [403]);"""
    run(forwarder, FETCH + PROGRAM + text, urls=pages(shop.https, 40), forbidden=f"{shop.https}/forbidden")
    assert cooldowns(shop) == set()


def test_a_control_request_has_the_present_value_of_a_cookie():
    text = """
        const fetch = leaseFetch({ forwarder });
        answer = ({ url }) => (url.endsWith("/good") ? [200, { "set-cookie": "user=new" }] : [403]);
        await fetch(`${site}/good`, { headers: { cookie: "a=1; user=old" } });
        script.push({ action: "Control" }, stop);
        await fetch(`${site}/bad`, { headers: { cookie: "a=1; user=new" } });
        assert.deepEqual([visits[2].url, visits[2].headers.cookie], [`${site}/good`, "a=1; user=new"]);"""
    run("", FETCH + STAND_IN + text)


def test_a_cookie_that_only_a_refusal_has_set_gives_a_page_no_retries_of_crawlee():
    text = """
        answer = () => [403, { "set-cookie": "bot=1" }];
        script.push(stop);
        await leaseCrawler(CheerioCrawler, { forwarder }, { requestHandler() {} }).run([site]);
        assert.deepEqual(visits.map(({ headers }) => headers.cookie), [undefined, "bot=1"]);"""
    run("", CHEERIO + STAND_IN + text)


def test_crawlee_retries_a_page_whose_hook_fails_when_it_runs_again():
    text = """
        let runs = 0;
        answer = () => [visits.length === 1 ? 500 : 200];
        script.push({ action: "Retry" });
        const preNavigationHooks = [() => assert.notEqual(++runs, 2)];
        const crawler = leaseCrawler(CheerioCrawler, { forwarder }, { preNavigationHooks, requestHandler() {} });
        assert.deepEqual([(await crawler.run([site])).requestsFinished, runs, visits.length], [1, 3, 2]);"""
    run("", CHEERIO + STAND_IN + text)


SENDERS = {
    "fetch": FETCH + "const newSender = () => leaseFetch({ forwarder });",
    "crawlee": CHEERIO
    + """
        const newSender = () => {
            const beforeRequest = [(options) => void (options.headers["x-hook"] = "signed")];
            const crawler = leaseCrawler(CheerioCrawler, { forwarder }, {
                maxRequestRetries: 0,
                preNavigationHooks: [(_, options) => void (options.hooks = { beforeRequest })],
                requestHandler() {},
            });
            return (url, { body, ...init } = {}) =>
                crawler.run([{ url, ...init, payload: body, uniqueKey: `${Math.random()}` }]);
        };""",
}


@pytest.mark.parametrize("library", SENDERS)
def test_anonymous_requests_show_no_login_and_repeat_no_post(library):
    text = """
        const headers = {
            "x-language": "de", Cookie: "user=1", Authorization: "secret", "Content-Type": "text/plain",
            "If-Match": "1", Range: "bytes=0-9", "X-Nonce": "1",
        };
        const post = { method: "POST", headers, body: "order" };
        const send = newSender();
        const lines = () => visits.splice(0).map(({ method, url }) => `${method} ${url.replace(site, "")}`);

        const redirect = [302, { location: "/elsewhere", "set-cookie": "front=1" }];
        answer = ({ method }) => (method === "POST" ? [] : redirect);
        script.push(frontPage, frontPage, stop);
        await send(`${site}/buy?item=1`, post).catch(() => {});
        assert.deepEqual([reports[0].frontPage, reports[0].result, reports[0].retry], [true, "Error", false]);
        assert.equal(reports[1].httpStatus, 302);
        assert.deepEqual(visits[1], visits[2]);
        // Crawlee's client gives every GET the length 0.
        const names = Object.keys(visits[1].headers).filter((name) => visits[1].headers[name] !== "0");
        assert.deepEqual(names.filter((name) => /^(x-|cookie|auth|content|if-|range)/.test(name)), ["x-language"]);
        assert.deepEqual(lines(), ["POST /buy?item=1", "GET /", "GET /"]);

        answer = ({ url }) => [url.includes("good") ? 200 : 500];
        script.push(anonymous, anonymous, stop);
        await send(`${site}/buy`, post);
        assert.deepEqual(lines(), ["POST /buy", "GET /", "GET /"]);

        for (const page of [1, 2, 3]) await send(`${site}/good/${page}`, { headers: { cookie: "user=1" } });
        lines();
        script.push(anonymous, anonymous, stop);
        await send(`${site}/buy`, post);
        assert.deepEqual(visits[1], visits[2]);
        assert(visits[1].url.includes("good") && !visits[1].headers.cookie && !visits[1].headers["x-hook"]);

        // A forwarder of an earlier release refuses a field that it does not know.
        protocol = 2;
        script.push(stop);
        await send(`${site}/bad`);
        assert.deepEqual([reports.at(-1).httpStatus, reports.at(-1).frontPage], [500, undefined]);"""
    run("", STAND_IN + SENDERS[library] + text)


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
        assert.deepEqual([visits.length, reports], [urls.length, []]);
        assert(!(new TypeError() instanceof LeaseError));
        answer = () => [200];
        for (const host of ["_a.shop.test.", "bücher.test", "[::1]"]) assert((await fetch(`http://${host}/`)).ok);"""
    run("", FETCH + STAND_IN + text, urls=BAD_URLS)


def test_crawlee_fails_only_the_request_whose_url_cannot_be_leased():
    text = """
        answer = ({ url }) => (url.includes("?") ? [302, { location: urls[url.split("?")[1]] }] : [200]);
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
