"""Tests what the npm package does with known and unknown block pages.

Most tests run a small JavaScript program with assertions, against the fake site `shop`. The mark of a response is its
header `px-block`, which names the known block that it is.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
from crawling.node import connect
from crawling.proxy_sites import apply_site
from crawling.run import pages
from crawling.system import cooldowns
from test_forwarder_blocks import block_page, client, wait_until_named
from test_nodejs import FETCH, requests_for, run

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

LOAD_WITH_FETCH = """
    import { leaseFetch } from "crawl-leases/fetch";

    function load(urls, options) {
        const fetch = leaseFetch({ tls, ...options });
        const onResponse = async (response) => {
            const mark = response.headers.get("px-block");
            return mark === null ? { text: await response.text() } : { mark };
        };
        const onError = ({ reason, block }) => ({ reason, block });
        return Promise.all(urls.map((url) => fetch(url).then(onResponse, onError)));
    }"""
LOAD_WITH_CRAWLEE = """
    import { leaseCrawler } from "crawl-leases/crawlee";
    import { CheerioCrawler } from "@crawlee/cheerio";

    async function load(urls, options = {}, crawleeOptions = {}) {
        const results = {};
        const crawler = leaseCrawler(CheerioCrawler, options, {
            minConcurrency: 8,
            requestHandler({ request, response, body }) {
                const mark = response.headers["px-block"];
                results[request.url] = mark === undefined ? { text: `${body}` } : { mark };
            },
            failedRequestHandler({ request, response }, { reason, block }) {
                const mark = response?.headers["px-block"];
                results[request.url] = mark === undefined ? { reason, block } : { mark };
            },
            ...crawleeOptions,
        });
        // Without a new key, Crawlee would skip a URL that an earlier call has loaded.
        await crawler.run(urls.map((url) => ({ url, uniqueKey: `${Math.random()}` })));
        return urls.map((url) => results[url]);
    }"""
#: Each of these defines `load(urls, options)`, which returns one of three results for each URL:
#: `{ text }` for a real page, `{ mark }` for a block page, or `{ reason, block }` from an error.
LOADERS = {"fetch": LOAD_WITH_FETCH, "crawlee": LOAD_WITH_CRAWLEE}
WARNINGS = """
    const allWarnings = [];
    process.on("warning", ({ name, message }) => {
        if (name === "LeaseWarning") allWarnings.push(message);
    });

    async function warningsSoFar() {
        // Node.js emits a warning only in its next tick.
        await new Promise(setImmediate);
        // A slow crawl also gets the line of each minute, which begins with its speed.
        return allWarnings.filter((message) => !message.includes(" pages/s"));
    }

    async function onlyWarning() {
        const warnings = await warningsSoFar();
        assert.equal(warnings.length, 1, warnings.join("\\n"));
        return warnings[0];
    }"""
each_library = pytest.mark.parametrize("library", LOADERS)


def run_with(library, forwarder, program, **constants):
    """Runs a program that may call `load`, `warningsSoFar` and `onlyWarning`. It sees the `constants` as variables."""
    run(forwarder, WARNINGS + LOADERS[library] + program, **constants)


@each_library
@pytest.mark.parametrize("name", ["aws-waf", "imperva", "google"])
def test_all_pages_come_although_some_exits_are_blocked(shop, library, name, capfd):
    shop.ban_first(2, block_page(name))
    program = """
        for (const page of await load(urls)) assert.match(page.text, /^Hello/);
        assert.deepEqual(await warningsSoFar(), []);"""
    with connect("six") as forwarder:
        run_with(library, forwarder, program, urls=pages(shop.https, 40))
        wait_until_named(shop, name)
    assert f" banned ({name})" in capfd.readouterr().err
    assert cooldowns(shop) <= set(shop.addresses()[:2])


def test_a_page_leaves_a_blocked_exit_under_a_ceiling(shop):
    apply_site(shop, maxRequestsPerSecond=20)
    shop.ban_first(2, block_page("amazon"))
    program = """
        const [page] = await load([site]);
        assert.match(page.text, /^Hello/);"""
    with connect("six") as forwarder:
        run_with("fetch", forwarder, program, site=shop.https)


@each_library
def test_if_every_exit_is_challenged_one_warning_says_so_and_pages_fail_quickly(shop, library):
    shop.policy = lambda _: block_page("kasada")
    program = """
        assert.deepEqual(await load(urls), urls.map(() => ({ reason: "PageRefused", block: "kasada" })));
        assert.deepEqual(await load([urls[0]], { raiseRefused: false }), [{ mark: "kasada" }]);
        assert.match(await onlyWarning(), /^.*kasada.*every exit.*Only a browser.*$/);"""
    with connect("six") as forwarder:
        run_with(library, forwarder, program, urls=pages(shop.https, 200))
    assert len(shop.visits) <= 400, "at most two attempts a page"
    assert cooldowns(shop) == set()


@pytest.mark.parametrize(("served", "reach"), [("/", "for some pages, through"), ("/robots.txt", "through")])
def test_the_warning_says_whether_only_some_pages_are_blocked(shop, capfd, served, reach):
    shop.policy = lambda visit: None if visit.path == served else block_page("imperva")
    program = """
        const fetch = leaseFetch({ tls });
        await fetch(good);
        await Promise.all(urls.map((url) => assert.rejects(fetch(url), { block: "imperva" })));"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + program, good=shop.https + served, urls=pages(shop.https, 2))
    warnings = [line for line in capfd.readouterr().err.splitlines() if " answers with " in line]
    assert len(warnings) == 2, "one of the package, and one of the forwarder"
    for warning in warnings:
        assert f"(imperva) {reach} every exit" in warning


def test_if_every_exit_is_blocked_a_client_of_plain_http_gets_marked_pages(shop, capfd):
    shop.policy = lambda _: block_page("imperva")

    def get(url):
        with client(forwarder) as session:
            return session.get(url).headers["Px-Block"]

    with connect("six") as forwarder, ThreadPoolExecutor(16) as threads:
        assert set(threads.map(get, pages(shop.http, 200))) == {"imperva"}
    assert len(shop.visits) <= 400, "at most two attempts a page"
    assert cooldowns(shop) == set()
    (warning,) = [line for line in capfd.readouterr().err.splitlines() if shop.host in line]
    assert "(imperva) through every exit" in warning


@each_library
def test_a_session_gets_a_challenge_at_once_and_keeps_its_exit(shop, library, capfd):
    shop.policy = lambda visit: block_page("aws-waf") if "page" in visit.path else None
    program = """
        const options = { session: "a", raiseRefused: false };
        assert.deepEqual(await load(urls, options), urls.map(() => ({ mark: "aws-waf" })));
        const [frontPage] = await load([site], options);
        assert.match(frontPage.text, /^Hello/);
        assert.match(await onlyWarning(), /^.*your program gets this page.*$/);"""
    with connect("six") as forwarder:
        run_with(library, forwarder, program, urls=pages(shop.https, 8), site=shop.https)
    assert len(shop.visits) == 9, "none of the nine requests was retried"
    assert len(shop.addresses()) == 1
    assert cooldowns(shop) == set()
    assert "pages failed" not in capfd.readouterr().err


@each_library
def test_a_session_gets_no_block_page_as_data(shop, library):
    shop.page = block_page("aws-waf")
    program = """
        assert.deepEqual(await load([site], { session: "a" }), [{ reason: "PageRefused", block: "aws-waf" }]);"""
    with connect("six") as forwarder:
        run_with(library, forwarder, program, site=shop.https)


def test_a_function_for_the_log_gets_the_warnings_too(shop):
    shop.page = block_page("aws-waf")
    program = """
        const lines = [];
        (await import("crawl-leases")).setLog((line) => lines.push(line));
        await load([site], { session: "a" });
        assert.deepEqual(await warningsSoFar(), []);
        assert.match(lines[0], /so this page fails/);"""
    with connect("six") as forwarder:
        run_with("fetch", forwarder, program, site=shop.https)


def test_the_rule_and_the_settings_of_the_user_win(shop):
    shop.page = (202, {"x-amzn-waf-action": "challenge"}, "Answer me")
    program = """
        const asRealPage = [{ text: "Answer me" }];
        assert.deepEqual(await load(urls, { knownBlocks: false }), asRealPage);
        assert.deepEqual(await load(urls, { rule: ({ status }) => status === 202 && "OK" }), asRealPage);
        assert.deepEqual(await load(urls, {}, { ignoreHttpErrorStatusCodes: [202] }), asRealPage);"""
    with connect("six") as forwarder:
        run_with("crawlee", forwarder, program, urls=[shop.http])
    assert len(shop.visits) == 3


def test_a_blocked_post_is_not_repeated_and_its_response_stays_readable(shop):
    status, headers, body = block_page("aws-waf")
    shop.page = status, headers, body
    program = """
        const fetch = leaseFetch({ tls, raiseRefused: false });
        const post = (path) => fetch(site + path, { method: "POST", body: "a", stream: true });

        const order = await post("/order");
        assert.equal(order.headers.get("px-block"), "aws-waf");
        assert.equal(await order.text(), body);"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + program, site=shop.https, body=body)
    assert len(shop.visits) == 1


def test_a_post_that_is_redirected_to_a_known_captcha_goes_through_another_exit(shop):
    shop.ban_first(response=(302, {"Location": "/sorry/index?continue=a"}, ""))
    program = 'assert.equal((await leaseFetch({ tls })(site, { method: "POST", body: "a" })).status, 200);'
    with connect("six") as forwarder:
        run(forwarder, FETCH + program, site=shop.https)
    assert [visit.body for visit in shop.visits] == [b"a", b"a"]


def test_a_block_page_is_not_taken_for_an_empty_robots_txt(shop):
    def policy(visit):
        if visit.path == "/robots.txt":
            is_blocked = len(requests_for(shop, "/robots.txt")) <= 2
            return block_page("imperva") if is_blocked else (200, {}, "User-agent: *\nDisallow: /private")
        return None

    shop.policy = policy
    with connect("six") as forwarder:
        program = "await load(urls, {}, { respectRobotsTxtFile: true });"
        run_with("crawlee", forwarder, program, urls=[f"{shop.https}/private", f"{shop.https}/public"])
    assert requests_for(shop, "/public")
    assert not requests_for(shop, "/private")


@pytest.mark.parametrize(
    "answer",
    [(302, {"Location": "/wall?from=1"}, ""), (200, {}, "<title>Go away</title>"), (418, {}, "")],
    ids=["redirect", "body", "status"],
)
def test_an_unknown_block_causes_a_warning_with_a_rule_that_works(shop, answer, capfd):
    def policy(visit):
        if visit.path.startswith("/wall"):
            return 200, {}, "The wall"
        # Each good page has a text of its own: the digits of its path, written as letters.
        words = "".join(chr(ord("k") + int(digit)) for digit in visit.path if digit.isdigit())
        return answer if visit.address == shop.addresses()[0] else (200, {}, f"Hello, {words}.")

    shop.policy = policy
    shop.delay = 0.05
    program = """
        await load(urls, { concurrency: 4 });
        // The warning ends with the code of a rule.
        const [, code] = (await onlyWarning()).split("\\nrule: ");
        const rule = eval(code);
        for (const page of await load(urls, { rule })) assert.match(page.text, /^Hello/);"""
    with connect("six", "--keep-exits") as forwarder:
        run_with("fetch", forwarder, program, urls=pages(shop.https, 80))
    errors = capfd.readouterr().err
    assert "may be block pages" in errors
    status, _, _ = answer
    may_be_login_page = status in (302, 200)
    assert ("If your crawl logs in" in errors) == may_be_login_page
