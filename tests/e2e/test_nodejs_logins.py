"""Tests that a crawl of the npm package keeps the exit of its login, although it names no session."""

import pytest
from crawling.node import connect
from crawling.proxy_sites import apply_site
from crawling.run import pages
from login_sites import require_login
from test_nodejs import CHEERIO, FETCH, run
from test_nodejs_repeats import STAND_IN

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

#: Each of these posts the login form, loads `urls` with `atOnce` at a time, and puts their texts into `texts`.
PROGRAMS = {
    "fetch": FETCH
    + """
        const fetch = leaseFetch({ tls, concurrency: atOnce, ...options });
        const login = await fetch(`${site}/login`, { method: "POST", body: "a=1", redirect: "manual" });
        const [cookie] = login.headers.get("set-cookie").split(";");
        const read = async (url) => (await fetch(url, { headers: { cookie } })).text();
        const texts = await Promise.all(urls.map(read));""",
    "crawlee": CHEERIO
    + """
        const texts = [];
        await leaseCrawler(CheerioCrawler, options, {
            minConcurrency: atOnce,
            maxConcurrency: atOnce,
            sessionPoolOptions: { maxPoolSize: 1 },
            requestHandler: ({ request, body, addRequests }) =>
                request.method === "POST" ? addRequests(urls) : void texts.push(`${body}`),
        }).run([{ url: `${site}/login`, method: "POST", payload: "a=1" }]);""",
    "sendRequest": CHEERIO
    + """
        let texts;
        async function requestHandler({ sendRequest }) {
            const login = await sendRequest({ url: `${site}/login`, method: "POST", followRedirect: false });
            const [cookie] = login.headers["set-cookie"][0].split(";");
            const hooks = { beforeRequest: [(got) => void (got.headers.cookie = cookie)] };
            texts = [];
            for (let first = 0; first < urls.length; first += atOnce) {
                const sending = urls.slice(first, first + atOnce).map((url) => sendRequest({ url, hooks }));
                texts.push(...(await Promise.all(sending)).map(({ body }) => body));
            }
        }
        await leaseCrawler(CheerioCrawler, options, { requestHandler, requestHandlerTimeoutSecs: 300 }).run([site]);""",
}
GETS_ALL = 'assert.equal(texts.filter((text) => text.startsWith("Hello")).length, urls.length);'


def crawl(shop, text, *, at_once, count=40, **options):
    require_login(shop)
    with connect("six") as forwarder:
        run(forwarder, text, site=shop.https, urls=pages(shop.https, count, "mail"), atOnce=at_once, options=options)


@pytest.mark.parametrize("at_once", [1, 8], ids=["loop", "parallel"])
@pytest.mark.parametrize("library", PROGRAMS)
def test_a_crawl_that_has_logged_in_keeps_its_exit(shop, library, at_once):
    shop.delay = 0.3
    crawl(shop, PROGRAMS[library] + GETS_ALL, at_once=at_once)
    assert len({visit.address for visit in shop.visits if visit.path != "/"}) == 1


@pytest.mark.parametrize("rotate", [None, True])
def test_the_log_names_rotate_while_requests_wait_for_the_exit_of_the_login(shop, capfd, rotate):
    apply_site(shop, maxRequestsPerSecondPerExit=4)
    crawl(shop, PROGRAMS["fetch"], at_once=8, count=20, **({"rotate": rotate} if rotate else {}))
    warnings = [line for line in capfd.readouterr().err.splitlines() if "LeaseWarning" in line and "rotate" in line]
    assert len(warnings) == (0 if rotate else 1)
    assert (len(shop.addresses()) > 1) == bool(rotate)


def test_a_crawl_without_rotation_keeps_its_exit(shop):
    shop.delay = 0.3
    text = "const fetch = leaseFetch({ tls, rotate: false }); await Promise.all(urls.map((url) => fetch(url)));"
    with connect("six") as forwarder:
        run(forwarder, FETCH + text, urls=pages(shop.https, 30))
    assert len(shop.addresses()) == 1


def test_a_cookie_of_a_refusal_is_a_login_only_after_a_post():
    text = """
        const fetch = leaseFetch({ forwarder, wait: 7 });
        answer = ({ headers }) => (headers.cookie ? [200] : [403, { "set-cookie": "key=1" }]);
        await fetch(site);
        const headers = { cookie: "key=1" };
        await fetch(site, { headers });
        await fetch(site, { headers: { cookie: "key=1; user=1" } });
        await fetch(site, { headers, method: "POST" });
        await fetch(site, { headers });
        const seen = reports.map(({ credentials, idempotent }) => [credentials, idempotent]);
        assert.deepEqual(seen, [[false, true], [true, true], [true, false], [true, true]]);
        for (const { crawl, patience } of reports) assert.deepEqual([crawl, patience], [reports[0].crawl, 7]);
        assert(reports[0].crawl);"""
    run("", FETCH + STAND_IN + text)


def test_a_forwarder_that_knows_no_crawls_is_too_old(shop):
    shop.page = 400, {"Proxy-Status": 'kubectl-px; details="InvalidRequest: unknown field: /turn has target"'}, ""
    text = 'await assert.rejects(leaseFetch()(site), { reason: "ForwarderTooOld" });'
    run(shop.http, FETCH + text, site=shop.http)


def test_a_slow_request_keeps_its_turn():
    """The program's intervals run a thousand times faster, and the site answers after the second reminder."""
    text = """
        const { setInterval: every } = globalThis;
        globalThis.setInterval = (action, milliseconds) => every(action, milliseconds / 1000);
        const { Turns } = await import("../node_modules/crawl-leases/dist/turns.js");
        const turns = new Turns({});
        const reminders = [];
        turns.forwarder.turn = async (fields) => {
            if (fields.running) reminders.push(fields);
            return { action: fields.target ? "Fetch" : "Stop", id: "1", exit: "a", proxy: "a" };
        };
        async function send({ url }) {
            while (reminders.length < 2) await new Promise(setImmediate);
            return { url, status: 200, headers: {} };
        }
        await turns.load({ url: "https://shop.example/", method: "GET" }, { send });
        assert.deepEqual(reminders[0], { id: "1", running: true });"""
    run("", text)
