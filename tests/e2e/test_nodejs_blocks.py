"""Tests what the npm package does with known and unknown block pages.

The mark of a response is its header `px-block`, which names the known block that it is.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
from crawling.node import connect
from crawling.proxy_sites import apply_site
from crawling.run import pages
from crawling.system import cooldowns
from test_forwarder_blocks import block_page, client, wait_until_named
from test_nodejs import CHEERIO, FETCH, requests_for, run

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

#: Each program gets `load(urls, options)`. It returns the mark or the text of each page, or what its error names.
LOADERS = {
    "fetch": FETCH
    + """
        function load(urls, options) {
            const fetch = leaseFetch({ tls, ...options });
            const read = (response) => response.headers.get("px-block") ?? response.text();
            return Promise.all(urls.map((url) => fetch(url).then(read, (error) => `${error.reason} ${error.block}`)));
        }""",
    "crawlee": CHEERIO
    + """
        async function load(urls, options = {}, more = {}) {
            const results = {};
            await leaseCrawler(CheerioCrawler, options, {
                minConcurrency: 8,
                requestHandler: ({ request, response, body }) =>
                    void (results[request.url] = response.headers["px-block"] ?? `${body}`),
                failedRequestHandler: ({ request, response }, error) =>
                    void (results[request.url] = response?.headers["px-block"] ?? `${error.reason} ${error.block}`),
                ...more,
            }).run(urls.map((url) => ({ url, uniqueKey: `${Math.random()}` })));
            return urls.map((url) => results[url]);
        }""",
}
#: Gives a program `warned()`, which returns the package's warnings so far.
WARNINGS = """
    const warnings = [];
    process.on("warning", ({ name, message }) => name === "LeaseWarning" && warnings.push(message));
    // A slow crawl also gets the line of each minute, which begins with its speed.
    const warned = () => new Promise(setImmediate).then(() => warnings.filter((it) => !it.includes(" pages/s")));"""
each_library = pytest.mark.parametrize("loader", [WARNINGS + loader for loader in LOADERS.values()], ids=LOADERS)


@each_library
@pytest.mark.parametrize("name", ["aws-waf", "imperva", "google"])
def test_all_pages_come_although_some_exits_are_blocked(shop, loader, name, capfd):
    shop.ban_first(2, block_page(name))
    text = """
        for (const text of await load(urls)) assert.match(text, /^Hello/);
        assert.deepEqual(await warned(), []);"""
    with connect("six") as forwarder:
        run(forwarder, loader + text, urls=pages(shop.https, 40))
        wait_until_named(shop, name)
    assert f" banned ({name})" in capfd.readouterr().err
    assert cooldowns(shop) <= set(shop.addresses()[:2])


def test_a_page_leaves_a_blocked_exit_under_a_ceiling(shop):
    apply_site(shop, maxRequestsPerSecond=20)
    shop.ban_first(2, block_page("amazon"))
    with connect("six") as forwarder:
        run(forwarder, LOADERS["fetch"] + "assert.match((await load([site]))[0], /^Hello/);", site=shop.https)


@each_library
def test_if_every_exit_is_challenged_one_warning_says_so_and_pages_fail_quickly(shop, loader):
    shop.policy = lambda _: block_page("kasada")
    text = """
        assert.deepEqual(await load(urls), urls.map(() => "kasada"));
        assert.deepEqual(await load(urls.slice(0, 1), { raiseRefused: true }), ["PageRefused kasada"]);
        assert.match((await warned()).join("\\n"), /^.*kasada.*every exit.*Only a browser.*$/);"""
    with connect("six") as forwarder:
        run(forwarder, loader + text, urls=pages(shop.https, 200))
    assert len(shop.visits) <= 400, "at most two attempts a page"
    assert cooldowns(shop) == set()


@pytest.mark.parametrize(("served", "reach"), [("/", "for some pages, through"), ("/robots.txt", "through")])
def test_the_warning_says_whether_only_some_pages_are_blocked(shop, capfd, served, reach):
    shop.policy = lambda visit: block_page("imperva") if "page" in visit.path else None
    text = (
        FETCH + "const fetch = leaseFetch({ tls }); await fetch(good); await Promise.all(urls.map((it) => fetch(it)));"
    )
    with connect("six") as forwarder:
        run(forwarder, text, good=shop.https + served, urls=pages(shop.https, 2))
    of_package_and_forwarder = [line for line in capfd.readouterr().err.splitlines() if " answers with " in line]
    assert [f"(imperva) {reach} every exit" in line for line in of_package_and_forwarder] == [True, True]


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
def test_a_session_gets_a_challenge_at_once_and_keeps_its_exit(shop, loader, capfd):
    shop.policy = lambda visit: block_page("aws-waf") if "page" in visit.path else None
    text = """
        assert.deepEqual(await load(urls, { session: "a" }), urls.map(() => "aws-waf"));
        assert.match((await load([site], { session: "a" }))[0], /^Hello/);
        assert.match((await warned()).join("\\n"), /^.*your program gets this page.*$/);"""
    with connect("six") as forwarder:
        run(forwarder, loader + text, urls=pages(shop.https, 8), site=shop.https)
    assert len(shop.visits) == 9, "none of the nine requests was retried"
    assert len(shop.addresses()) == 1
    assert cooldowns(shop) == set()
    assert "pages failed" not in capfd.readouterr().err


def test_a_function_for_the_log_gets_the_warnings_too(shop):
    shop.page = block_page("aws-waf")
    text = """
        const lines = [];
        (await import("crawl-leases")).setLog((line) => lines.push(line));
        await load([site], { session: "a" });
        assert.deepEqual(await warned(), []);
        assert.match(lines[0], /your program gets this page/);"""
    with connect("six") as forwarder:
        run(forwarder, WARNINGS + LOADERS["fetch"] + text, site=shop.https)


def test_the_rule_and_the_settings_of_the_user_win(shop):
    shop.page = (202, {"x-amzn-waf-action": "challenge"}, "Answer me")
    text = """
        assert.deepEqual(await load(urls, { knownBlocks: false }), ["Answer me"]);
        assert.deepEqual(await load(urls, { rule: ({ status }) => status === 202 && "OK" }), ["Answer me"]);
        assert.deepEqual(await load(urls, {}, { ignoreHttpErrorStatusCodes: [202] }), ["Answer me"]);"""
    with connect("six") as forwarder:
        run(forwarder, LOADERS["crawlee"] + text, urls=[shop.http])
    assert len(shop.visits) == 3


def test_a_blocked_post_is_not_repeated_and_its_response_stays_readable(shop):
    status, headers, body = block_page("aws-waf")
    sorry = {"/order": (status, headers, body), "/search": (302, {"Location": "/sorry/index?continue=a"}, "")}
    shop.policy = lambda visit: sorry.get(visit.path, (429, {}, "Unusual traffic"))
    text = """
        const post = (path) => leaseFetch({ tls })(site + path, { method: "POST", body: "a", stream: true });
        for (const [path, name, text] of [["/order", "aws-waf", body], ["/search", "google", "Unusual traffic"]]) {
            const response = await post(path);
            assert.deepEqual([response.headers.get("px-block"), await response.text()], [name, text]);
        }"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + text, site=shop.https, body=body)
    assert len(shop.visits) == 3


def test_a_block_page_is_not_taken_for_an_empty_robots_txt(shop):
    def policy(visit):
        if visit.path == "/robots.txt":
            is_blocked = len(requests_for(shop, "/robots.txt")) <= 2
            return block_page("imperva") if is_blocked else (200, {}, "User-agent: *\nDisallow: /private")
        return None

    shop.policy = policy
    with connect("six") as forwarder:
        text = "await load(urls, {}, { respectRobotsTxtFile: true });"
        run(forwarder, LOADERS["crawlee"] + text, urls=[f"{shop.https}/private", f"{shop.https}/public"])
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
    text = """
        await load(urls, { concurrency: 4 });
        assert.equal((await warned()).length, 1);
        const rule = eval((await warned())[0].split("\\nrule: ")[1]);
        for (const text of await load(urls, { rule })) assert.match(text, /^Hello/);"""
    with connect("six", "--keep-exits") as forwarder:
        run(forwarder, WARNINGS + LOADERS["fetch"] + text, urls=pages(shop.https, 80))
    errors = capfd.readouterr().err
    assert "may be block pages" in errors
    status, _, _ = answer
    assert ("If your crawl logs in" in errors) == (status != 418)
