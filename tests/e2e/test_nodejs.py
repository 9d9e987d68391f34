"""Tests the npm package of clients/js, installed from its packed file, and the code blocks of docs/crawlers/nodejs.md.

Most tests run a small JavaScript program with assertions. Before each request, the package asks the forwarder for a
turn, which names the exit to use. A control request asks for the front page, to tell a refused page from a ban.
"""

import gzip
import json
import os
import re
import subprocess
import tomllib
from contextlib import ExitStack, contextmanager

import pytest
from crawling import REPOSITORY
from crawling.limits import Bucket
from crawling.node import connect, write_program
from crawling.proxy_sites import apply_site, site_status
from crawling.run import Run, pages
from crawling.system import cooldowns, kubectl, pools, reserve_port, wait_for
from crawling.web import CAPTCHA, DIRECT, EXITS, FORBIDDEN, Site, self_signed
from test_docs import code_blocks
from test_forwarder import installed_chromium, run_forwarder

from crawl_leases import lease

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

#: The guide's first block starts the forwarder, and the others are programs.
(_, _, START), *BLOCKS = code_blocks(REPOSITORY / "docs/crawlers/nodejs.md")
FETCH = 'import { leaseFetch } from "crawl-leases/fetch";'
CRAWLEE = 'import { leaseCrawler } from "crawl-leases/crawlee";'
CHEERIO = CRAWLEE + 'import { CheerioCrawler } from "@crawlee/cheerio";'
QUIET = {"CRAWLEE_LOG_LEVEL": "ERROR", "CRAWLEE_PERSIST_STORAGE": "false"}


def launch_options():
    chromium, flags = installed_chromium()
    return {"executablePath": chromium, "args": [*flags, "--no-sandbox"]}


@contextmanager
def started(forwarder, text, wrapper=(), **constants):
    """Starts a program that sees the `constants` and `tls` as variables. After the block, it must end with success.

    `forwarder` becomes its HTTPS_PROXY, and is empty if the program finds a forwarder in another way. `wrapper` is a
    command that starts node.
    """
    constants["tls"] = {"rejectUnauthorized": False}
    head = f'import assert from "node:assert/strict"; const {{ {", ".join(constants)} }} = {json.dumps(constants)};\n'
    file = write_program(head + text)
    environment = {**os.environ, **QUIET, "HTTPS_PROXY": forwarder}
    with subprocess.Popen(
        [*wrapper, "node", file], cwd=file.parent, env=environment, stdout=subprocess.PIPE
    ) as process:
        try:
            yield process
            assert process.wait(300) == 0
        finally:
            process.kill()


def run(forwarder, text, **constants):
    """Runs a program to its end, with the arguments of `started`."""
    with started(forwarder, text, **constants):
        pass


def requests_for(shop, path):
    return [visit for visit in shop.visits if visit.path == path]


@pytest.fixture
def forwarder(shop):
    with connect("six") as url:
        yield url
    assert DIRECT not in shop.addresses()
    assert not any("proxy-authorization" in visit.headers for visit in shop.visits)


@pytest.fixture
def documented(web, shop, tmp_path):
    """A forwarder that was started with the command in the manual."""
    yield from run_forwarder(START, web, shop, tmp_path)


def with_installed_browser(text):
    """Makes a code block of the manual launch this machine's Chromium, with the block's own flags."""
    options = json.dumps(launch_options())
    with_own_flags = f"launch({{ ...{options}, args: [...{options}.args, ...args] }})"
    text = re.sub(r"launch\(\{.*args \}\)", with_own_flags, text)
    return text.replace("requestHandler:", f"launchContext: {{ launchOptions: {options} }}, requestHandler:")


def block_case(heading, text):
    """Returns the test case for a code block of the manual. A block that uses `page` needs a browser."""
    name = heading.replace(" ", "-")
    if "page." not in text:
        return pytest.param(text, id=name)
    return pytest.param(
        text, id=f"{name}-chromium", marks=[pytest.mark.group("browsers"), pytest.mark.needs("chromium")]
    )


@pytest.mark.parametrize("text", [block_case(heading, text) for heading, _, text in BLOCKS])
def test_a_code_block_works(documented, shop, text):
    if "page." in text:
        text = with_installed_browser(text)
    file = write_program(text.replace('"eu"', '"six"'))
    output = documented.run("node", file, HTTPS_PROXY=f"http://{documented.address}", **QUIET)
    (exit,) = shop.addresses()
    assert exit in EXITS
    assert f"Hello, {exit}." in output.splitlines()


def test_the_package_has_types_and_the_version_of_the_workspace_and_can_be_required():
    text = """
        import { LeaseError } from "crawl-leases";
        import { leaseContext } from "crawl-leases/playwright";
        export const fetch: typeof globalThis.fetch = leaseFetch({ rule: ({ status }) => status === 451 && "Banned" });
        export const others = [LeaseError, leaseContext];
        // @ts-expect-error
        export const wrong = () => leaseFetch({ pool: 7 });
        export const crawler = (): CheerioCrawler => leaseCrawler(CheerioCrawler, {}, {
            requestHandler: ({ $ }) => console.log($("title").text()),
        });"""
    folder = write_program(FETCH + CHEERIO + text, "required.cts").parent
    (folder / "imported.mts").write_text(FETCH + CHEERIO + text)
    tsc = [
        folder / "../../node_modules/.bin/tsc",
        "--strict",
        "--skipLibCheck",
        "--module",
        "node16",
        "--types",
        "node",
    ]
    subprocess.run([*tsc, "required.cts", "imported.mts"], cwd=folder, check=True)
    subprocess.run(["node", "required.cjs"], cwd=folder, check=True)
    (installed,) = folder.parent.glob("node_modules/*/package.json")
    workspace = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]
    assert json.loads(installed.read_text())["version"] == workspace["version"]


def test_mistakes_are_named_with_a_remedy(shop):
    # The site stands in for a forwarder whose version of the protocol is too low.
    shop.policy = lambda _: (200, {}, json.dumps({"action": "Fetch", "id": "1", "user": "exit=a", "protocol": 4}))
    text = """
        assert.throws(() => leaseFetch("eu"), /must be an object/);
        assert.throws(() => leaseFetch({ pools: "eu" }), /no option pools/);
        for (const [name, value] of Object.entries({ session: "a,pool=b", wait: -1, concurrency: 0, forwarder: "x:1" }))
            assert.throws(() => leaseFetch({ [name]: value }), new RegExp(`${name} must`));
        assert.throws(() => leaseFetch({ requestsPerProxy: 1.5 }), /requestsPerProxy must/);
        assert.throws(() => leaseFetch({ session: "a", rotate: true }), /leave out either session or rotate/);
        assert.throws(() => leaseCrawler(CheerioCrawler, {}, { proxyConfiguration: {} }), /leave out/);
        for (const name of ["JSDOMCrawler", "StagehandCrawler", "AdaptivePlaywrightCrawler"]) {
            const Parent = Object.defineProperty(class extends CheerioCrawler {}, "name", { value: name });
            assert.throws(() => leaseCrawler(class Mine extends Parent {}, {}), new RegExp(`${name} is not supported`));
        }
        assert.throws(() => leaseCrawler(class Old {}, {}), /Old has no httpClient.*Crawlee 3.18/);
        await assert.rejects(leaseFetch()(site), { reason: "NoForwarder", message: /kubectl px connect/ });
        await assert.rejects(leaseFetch({ forwarder: site })(site), { reason: "ForwarderTooOld", message: /update/ });
        const crawler = leaseCrawler(CheerioCrawler, { wait: 0 }, { requestHandler() {} });
        await assert.rejects(crawler.run([site]), { reason: "NoForwarder" });"""
    run(f"http://127.0.0.1:{reserve_port()}", FETCH + CHEERIO + text, site=shop.http)
    assert [visit.path for visit in shop.visits] == ["http://px.invalid/turn"]


def test_no_page_is_lost_to_a_broken_proxy_or_a_restart_of_the_forwarder(shop):
    shop.break_first(502)
    shop.delay = 0.5
    port = reserve_port()
    text = """
        const fetch = leaseFetch({ tls, concurrency: 2 });
        await Promise.all(urls.map(async (url) => assert((await fetch(url)).ok)));"""
    with ExitStack() as forwarders:
        forwarder = forwarders.enter_context(connect("six", port=port))
        with started(forwarder, FETCH + text, urls=pages(shop.https, 16)):
            wait_for("the first pages", lambda: len(shop.visits) > 2)
            forwarders.close()
            forwarders.enter_context(connect("six", port=port))


def test_fetch_finds_the_forwarder_of_hold_with_its_password(shop):
    hold = ["kubectl-px", "lease", "hold", "--pool", "six", "--forward", "--"]
    run("", FETCH + "assert((await leaseFetch({ tls })(site)).ok);", wrapper=hold, site=shop.https)
    assert shop.addresses()[0] in EXITS


def test_fetch_tells_a_refused_exit_from_a_forbidden_page(forwarder, shop):
    shop.ban_first(response=CAPTCHA)
    text = """
        const fetch = leaseFetch({ tls, concurrency: 4, rule: ({ text }) => text.includes("captcha") && "Banned" });
        await Promise.all(urls.map(async (url) => assert.match(await (await fetch(url)).text(), /Hello/)));
        const [forbidden] = await Promise.all([
            fetch(`${site}/forbidden`),
            assert.rejects(fetch(`${site}/captcha`), { reason: "PageRefused" }),
        ]);
        assert.deepEqual([forbidden.status, await forbidden.text()], [403, "Forbidden"]);"""
    run(forwarder, FETCH + text, site=shop.https, urls=pages(shop.https, 20))
    assert cooldowns(shop) <= {shop.addresses()[0]}
    served = [visit.path for visit in shop.visits if not visit.was_refused]
    assert "/" in served, "it makes control requests"
    assert len(served) - served.count("/") == 20, "no page that has worked is requested again"


def test_fetch_rotates_through_the_pool_while_an_account_keeps_its_exit(unused_pool, shop):
    """A page's text names its exit, so the program ends only when the crawl has rotated through several."""
    shop.delay = 0.2
    text = """
        const crawl = leaseFetch({ tls });
        const account = leaseFetch({ tls, session: "account-7" });
        const exits = new Set();
        while (exits.size < 5) {
            await Promise.all([account(`${site}/account`), crawl(site), crawl(site)].map(async (page) => {
                exits.add(await (await page).text());
            }));
        }"""
    with connect(unused_pool) as forwarder:
        run(forwarder, FETCH + text, site=shop.https)
    assert len({visit.address for visit in requests_for(shop, "/account")}) == 1
    assert DIRECT not in shop.addresses()
    assert not any("proxy-authorization" in visit.headers for visit in shop.visits)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_fetch_behaves_like_the_standard_and_repeats_a_post_only_if_that_is_safe(web, forwarder, shop, scheme):
    """A 303 to another host drops the POST's body and login, and a 307 keeps both.

    The POST is repeated after the 429 of /order, but not after the 500 of /crash, which the site may have carried out.
    """
    other = web.site()
    blocked = web.site()
    apply_site(blocked, blocked=True)
    answers = {
        "/form": (303, {"Location": other.https}, ""),
        "/moved": (307, {"Location": "/new"}, ""),
        "/to-blocked": (302, {"Location": blocked.https}, ""),
        "/loop": (302, {"Location": "/loop"}, ""),
        "/empty": (204, {}, ""),
        "/odd": (998, {}, "Odd"),
    }
    once = {"/order": (429, {"Retry-After": "soon"}, "")}
    shop.policy = lambda visit: answers.get(visit.path) or once.pop(visit.path, None)
    text = """
        const fetch = leaseFetch({ tls });
        const post = { method: "POST", body: "a=1", headers: { Authorization: "secret" } };
        const response = await fetch(new Request(`${site}/form`, post));
        assert.deepEqual([response.url, response.redirected], [`${other}/`, true]);
        await fetch(`${site}/moved`, post);
        assert.equal((await fetch(`${site}/loop`, { redirect: "manual" })).status, 302);
        await assert.rejects(fetch(`${site}/loop`), { cause: new Error("redirect count exceeded") });
        await assert.rejects(fetch(`${site}/to-blocked`), { reason: "NoProxyAvailable", causes: ["SiteBlocked"] });
        await assert.rejects(leaseFetch({ tls, rule: () => true })(site), /rule must return/);
        assert.equal((await fetch(`${site}/empty`)).body, null);
        assert.equal((await fetch(`${site}/odd`)).status, 998);
        assert.match(await (await fetch(site, { stream: true })).text(), /Hello/);
        assert.equal((await fetch(`${site}/crash`, post)).status, 500);
        assert.equal((await fetch(`${site}/order`, post)).status, 200);"""
    run(forwarder, FETCH + text, site=getattr(shop, scheme), other=other.https)
    (elsewhere,) = other.visits
    (new,) = requests_for(shop, "/new")
    assert (elsewhere.method, elsewhere.headers.get("authorization"), elsewhere.body) == ("GET", None, b"")
    assert (new.method, new.headers["authorization"], new.body) == ("POST", "secret", b"a=1")
    assert [visit.body for visit in requests_for(shop, "/order")] == [b"a=1"] * 2
    assert len(requests_for(shop, "/crash")) == 1
    assert blocked.visits == []


def test_fetch_limits_its_requests_and_gives_back_the_turns_of_aborted_ones(shop):
    """The program has its own stand-in for the forwarder, which answers no page.

    Of 40 pages, only 16 may run at once, so there are 16 posts that ask for a turn with `target`. After the abort, 16
    further posts give these turns back by their `id`.
    """
    text = """
        import { createServer } from "node:http";
        import { json } from "node:stream/consumers";
        const abort = new AbortController();
        const posts = [];
        let running = 0;
        const server = createServer(async (request, response) => {
            if (request.method === "GET") {
                running++;
                if (running === 16) abort.abort(new Error("enough"));
                return;
            }
            posts.push(await json(request));
            response.end(JSON.stringify({ action: "Fetch", id: `${posts.length}`, user: "exit=a", protocol: 5 }));
        });
        await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve).unref());
        const fetch = leaseFetch({ forwarder: `http://127.0.0.1:${server.address().port}` });
        await Promise.all(urls.map((url) => assert.rejects(fetch(url, { signal: abort.signal }), /enough/)));
        // 16 pages have asked for a turn, and have given it back without a report.
        assert.equal(posts.slice(0, 16).filter(({ id, target }) => target && !id).length, 16);
        assert.deepEqual(posts.slice(16).flatMap(Object.keys), Array(16).fill("id"));
        server.closeAllConnections();"""
    run("", FETCH + text, urls=pages(shop.http, 40))


def test_a_page_starts_anew_when_its_turn_is_forgotten_but_not_for_ever(shop):
    """The site also stands in for the forwarder. It grants each turn, but forgets it before the report."""
    turn = (200, {}, json.dumps({"action": "Fetch", "id": "1", "user": "exit=a", "proxy": "a", "protocol": 5}))
    unknown = (404, {"Proxy-Status": 'kubectl-px; error=http_request_error; details="UnknownTurn: ask again"'}, "")

    def policy(visit):
        if visit.method == "GET":
            return FORBIDDEN
        return turn if b"target" in visit.body else unknown

    shop.policy = policy
    run(shop.http, FETCH + "assert.equal((await leaseFetch()(site)).status, 403);", site=shop.http)
    assert sum(visit.method == "GET" for visit in shop.visits) == 11, "the first attempt and ten new starts"


def test_crawlee_waits_for_an_exit_for_longer_than_its_timeouts(shop):
    """The test holds the only proxy. The `leaseFetch` serves as a timer that outlasts Crawlee's 21 seconds.

    When the test then releases the proxy, Crawlee must get its page, although it has no retry.
    """
    text = """
        const brief = { navigationTimeoutSecs: 10, maxRequestRetries: 0, requestHandler() {} };
        const crawl = leaseCrawler(CheerioCrawler, {}, { ...brief, requestHandlerTimeoutSecs: 1 }).run([site]);
        // Crawlee 3 allows the sum of both timeouts, and ten seconds more.
        await assert.rejects(leaseFetch({ wait: 24 })(site), { reason: "NoProxyAvailable", message: /AtCapacity/ });
        console.log("waited");
        assert.equal((await crawl).requestsFinished, 1);"""
    with connect("one", "--wait=1s") as forwarder, ExitStack() as held:
        held.enter_context(lease("one"))
        with started(forwarder, FETCH + CHEERIO + text, site=shop.https) as process:
            assert b"waited\n" in process.stdout
            held.close()


def test_fetch_retries_a_broken_transfer_and_crawlee_a_refusal_over_http2(web, forwarder, shop):
    """The server breaks off the first response for each path, and later answers with the version of HTTP.

    Crawlee's broken response has the status 503, because with any proxy, the client of Crawlee 3 takes a broken HTTP/2
    response for a whole one.
    """
    # For HTTP/2, Crawlee needs a certificate that names the host.
    port = reserve_port(shop.host)
    web.name(Site(shop.host, https=f"https://{shop.host}:{port}"), ["http2.test"])
    text = """
        import { createSecureServer } from "node:http2";
        const seen = new Set();
        const server = createSecureServer({ key: pem, cert: pem, allowHTTP1: true }, (request, response) => {
            const status = request.url === "/" && !seen.has("/") ? 503 : 200;
            response.writeHead(status, { "content-type": "text/html", "content-length": 7 });
            if (seen.has(request.url)) return response.end(`HTTP/${request.httpVersionMajor}.`);
            seen.add(request.url);
            response.write("HT", () => response.destroy(new Error("broken")));
        });
        await new Promise((resolve) => server.listen(port, host, resolve).unref());
        const site = "https://http2.test";
        const texts = [];
        assert.equal(await (await leaseFetch({ tls })(`${site}/fetch`)).text(), "HTTP/1.");
        const requestHandler = ({ $ }) => void texts.push($.text());
        await leaseCrawler(CheerioCrawler, {}, { requestHandler, maxRequestRetries: 0 }).run([site]);
        assert.deepEqual(texts, ["HTTP/2."]);"""
    _, _, key_and_certificate = self_signed("http2.test")
    run(forwarder, FETCH + CHEERIO + text, host=shop.host, port=port, pem=key_and_certificate.decode())


def test_cheerio_crawler_keeps_cookies_and_robots_and_gives_up_a_forbidden_page_once(forwarder, shop):
    """`results` has the texts of each handled page, and Crawlee's number of retries for each failed one.

    The handler's assertion fails on purpose at the first attempt. /private is missing because robots.txt disallows it,
    and /film fails for its content type.
    """
    answers = {
        "/robots.txt": (200, {}, "User-agent: *\nDisallow: /private"),
        "/login": (302, {"Location": "/home", "Set-Cookie": "user=7"}, ""),
        "/home": (200, {"Content-Encoding": "gzip"}, gzip.compress(b"Welcome")),
        "/api": (200, {"Content-Type": "application/json"}, '{"price": 7}'),
        "/film": (200, {"Content-Type": "video/mp4"}, "film"),
    }
    shop.policy = lambda visit: answers.get(visit.path)
    text = """
        const results = {};
        await leaseCrawler(CheerioCrawler, {}, {
            respectRobotsTxtFile: true,
            async requestHandler({ request, $, sendRequest }) {
                assert.equal(request.retryCount, 1, "Crawlee still retries after an error of the handler");
                const api = await sendRequest({ url: `${site}/api`, responseType: "json" });
                results[new URL(request.loadedUrl).pathname] = [$.text(), api.json ? await api.json() : api.body];
            },
            failedRequestHandler: ({ request }) => void (results[new URL(request.url).pathname] = request.retryCount),
        }).run(["login", "private", "forbidden", "film"].map((path) => `${site}/${path}`));
        assert.deepEqual(results, { "/home": ["Welcome", { price: 7 }], "/forbidden": 0, "/film": 0 });
        const mistyped = leaseCrawler(CheerioCrawler, { pool: "ue" }, { requestHandler() {} });
        await assert.rejects(mistyped.run([site]), { reason: "LeaseRefused", message: /no ProxyPool/ });"""
    run(forwarder, CHEERIO + text, site=shop.http)
    headers = requests_for(shop, "/home")[0].headers
    assert headers["cookie"] == "user=7"
    assert "Mozilla" in headers["user-agent"]
    assert cooldowns(shop) == set()


def test_a_client_that_would_ignore_the_proxy_is_refused(forwarder, shop):
    """The first client ignores proxies altogether, and the second only for plain HTTP.

    The second crawler inherits the queued HTTP page, which must fail without a request. Only its HTTPS page reaches the
    site.
    """
    text = """
        import { GotScrapingHttpClient } from "@crawlee/cheerio";
        const crawler = (httpClient) => leaseCrawler(CheerioCrawler, {}, {
            httpClient, respectRobotsTxtFile: true, maxRequestRetries: 0, requestHandler() {},
        });
        // Crawlee 4 falls back to such a client if impit is missing.
        class FetchHttpClient {
            sendRequest = (request, options) => fetch(request, options);
        }
        const refused = crawler(new FetchHttpClient());
        await assert.rejects(refused.run([http]), /FetchHttpClient.*ignores proxies.*@crawlee.impit-client/);
        await refused.addRequests([`${http}/queued`]);

        const got = new GotScrapingHttpClient();
        const strip = (request) => (/^https/.test(request.url) ? request : { ...request, proxyUrl: undefined });
        const onlyHttps = crawler({
            stream: (request) => got.stream(strip(request)),
            sendRequest: (request) => got.sendRequest(strip(request)),
        });
        const { requestsFinished, requestsFailed } = await onlyHttps.run([https]);
        assert.deepEqual([requestsFinished, requestsFailed], [1, 1]);"""
    run(forwarder, CHEERIO + text, http=shop.http, https=shop.https)
    assert [visit.path for visit in shop.visits] == ["/robots.txt", "/"]


def test_lists_and_extra_requests_of_crawlee_use_leases(forwarder, shop):
    answers = {"/list": (200, {}, f"{shop.http}/1\n{shop.https}/2"), "/gone": (404, {}, "")}
    shop.policy = lambda visit: answers.get(visit.path)
    text = """
        const labels = [];
        const crawler = leaseCrawler(CheerioCrawler, {}, {
            async requestHandler({ request, sendRequest }) {
                await sendRequest({ url: `${request.url}/extra`, proxyUrl: undefined });
                labels.push(request.label);
            },
        });
        await assert.rejects(crawler.addRequests([{ requestsFromUrl: `${site}/gone` }]), /answers 404/);
        await crawler.run([{ requestsFromUrl: `${site}/list`, regex: /http\\S+/g, label: "listed" }]);
        assert.deepEqual(labels, ["listed", "listed"]);"""
    run(forwarder, CHEERIO + text, site=shop.https)
    assert {visit.path for visit in shop.visits} == {"/gone", "/list", "/1", "/2", "/1/extra", "/2/extra"}


def test_crawlee_downloads_a_list_on_an_internal_host_itself(forwarder, shop):
    """The proxies do not know the name localhost."""
    text = """
        import { createServer } from "node:http";
        const lists = createServer((_, response) => response.end(page));
        await new Promise((listens) => lists.listen(0, "localhost", listens));
        const source = { requestsFromUrl: `http://localhost:${lists.address().port}/`, regex: /http\\S+/g };
        await leaseCrawler(CheerioCrawler, {}, { requestHandler() {} }).run([source]);
        lists.close().closeAllConnections();"""
    run(forwarder, CHEERIO + text, page=f"{shop.http}/1")
    assert [visit.path for visit in shop.visits] == ["/1"]


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.parametrize("incognito", [False, True], ids=["shared", "incognito"])
def test_a_browser_of_crawlee_retries_through_another_exit_and_keeps_that_for_its_handler(
    web, forwarder, shop, incognito
):
    """The page and the CDN both name the visitor's exit, so equal texts show that the handler has the page's exit.

    Only /forbidden fails, and Crawlee itself counts no retry.
    """
    shop.ban_first(response=(403, {}, ""))
    cdn = web.site()
    cdn.policy = lambda visit: (200, {"Access-Control-Allow-Origin": "*"}, f"Hello, {visit.address}.")
    text = """
        import { PlaywrightCrawler } from "@crawlee/playwright";
        const failed = [];
        await leaseCrawler(PlaywrightCrawler, {}, {
            launchContext: { launchOptions, useIncognitoPages: incognito },
            maxConcurrency: 1,
            async requestHandler({ page, request }) {
                const text = await page.evaluate(async (url) => (await fetch(url)).text(), cdn);
                assert.deepEqual([await page.innerText("body"), request.retryCount], [text, 0]);
            },
            failedRequestHandler: ({ request }) => void failed.push(request),
        }).run(urls);
        const errors = failed.flatMap((request) => request.errorMessages).join();
        assert.deepEqual(failed.map(({ url, retryCount }) => [url, retryCount]), [[urls[2], 0]], errors);"""
    urls = [f"{shop.https}/1#top", f"{shop.http}/2", f"{shop.https}/forbidden"]
    run(forwarder, CRAWLEE + text, urls=urls, cdn=cdn.https, incognito=incognito, launchOptions=launch_options())
    assert cooldowns(shop) <= {shop.addresses()[0]}


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_each_browser_context_keeps_an_exit_of_its_own(shop):
    shop.ban_first()
    text = """
        import { leaseContext } from "crawl-leases/playwright";
        import { chromium } from "playwright";
        const browser = await chromium.launch(launchOptions);
        const open = async (options) => (await leaseContext(browser, options)).newPage();
        const read = async (page) => (await page.goto(site)).text();
        const first = await open({ site: host });
        const second = await open();
        const exits = [await read(first), await read(second)];
        assert.match(exits.join(), /Hello.*Hello/);
        assert.notEqual(...exits);
        assert.equal((await first.goto(`${site}/forbidden`)).status(), 403);
        assert.doesNotMatch(await first.content(), /Hello/);
        assert.deepEqual([await read(first), await read(second)], exits);
        await assert.rejects(read(await open({ forwarder: `http://${anonymous}` })), /asks for a user name/);
        await browser.close();"""
    anonymous = f"127.0.0.1:{reserve_port()}"
    with connect("six", without_auth=anonymous) as forwarder:
        run(forwarder, text, site=shop.https, host=shop.host, anonymous=anonymous, launchOptions=launch_options())
    assert DIRECT not in shop.addresses()


def test_crawlee_and_scrapy_share_a_rate_and_a_ban(web, shop, tmp_path):
    """Crawlee finds the ban alone. Then Scrapy joins it, and Crawlee goes on until Scrapy has all its pages."""
    text = """
        import { existsSync } from "node:fs";
        let count = 0;
        const next = () => `${site}/crawlee/${count++}`;
        const crawler = leaseCrawler(CheerioCrawler, {}, {
            requestHandler: ({ addRequests }) => existsSync(done) || addRequests([next()]),
        });
        assert.equal((await crawler.run(Array.from({ length: 8 }, next))).requestsFinished, count);"""
    banned = EXITS[0]
    done = tmp_path / "done"
    urls = pages(shop.https, 20, "scrapy")
    pool = {"both": (web.static[:3], {"maxLeases": 2})}
    with pools(web, pool), connect("both") as forwarder, Bucket(rate=1, burst=2).guarding(shop):
        limit = shop.policy
        shop.policy = lambda visit: FORBIDDEN if visit.address == banned else limit(visit)
        with started(forwarder, CHEERIO + text, site=shop.https, done=str(done)):
            wait_for("the cooldown", lambda: cooldowns(shop), timeout=240)
            with Run(tmp_path, urls, CRAWL_LEASES_POOL="both") as spider:
                pass
            done.touch()
        assert spider.parsed == set(urls)
        assert cooldowns(shop) == {banned}
        assert banned not in {visit.address for visit in shop.visits if visit.path.startswith("/scrapy")}
        wait_for("a learned rate", lambda: site_status(shop).get("learnedRequestsPerSecond"))
        header, *rows = kubectl("get", "proxysites").splitlines()
        (row,) = (row for row in rows if row.startswith(f"{shop.host} "))
        learned_rate = float(row[header.index("LEARNED") :].split()[0])
        assert 0 < learned_rate <= 2
