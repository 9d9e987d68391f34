"""Tests the control requests of the npm package, with which the forwarder tests an exit.

Each is a GET of the front page without a login. The tests with STAND_IN dictate the forwarder's answers.
"""

import pytest
from crawling.node import connect
from crawling.web import self_signed
from test_nodejs import CHEERIO, FETCH, launch_options, run
from test_nodejs_repeats import STAND_IN

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

#: Each of these defines `send(url)`, which shows the word "secret" in every way that its library offers.
SENDERS = {
    "fetch": FETCH
    + """
        const fetch = leaseFetch({ forwarder });
        const send = (url) => fetch(url, { headers, referrer: `${site}/secret`, referrerPolicy: "unsafe-url" });""",
    "crawlee": CHEERIO
    + """
        const beforeRequest = [(options) => void (options.headers["x-hook"] = "secret")];
        const ofGot = { hooks: { beforeRequest }, searchParams: { token: "secret" }, username: "secret" };
        const crawler = leaseCrawler(CheerioCrawler, { forwarder }, {
            maxRequestRetries: 0,
            preNavigationHooks: [(_, options) => void Object.assign(options, ofGot)],
            requestHandler() {},
        });
        const send = (url) => crawler.run([{ url, headers }]);""",
    "browser": """
        import { takeTurns } from "../node_modules/crawl-leases/dist/browser.js";
        import { BrowserCache } from "../node_modules/crawl-leases/dist/browser-cache.js";
        import { Turns } from "../node_modules/crawl-leases/dist/turns.js";
        import { chromium } from "playwright";
        const browser = await chromium.launch(launchOptions);
        server.on("connect", (_, socket) => socket.destroy());
        const page = await browser.newPage({ proxy: { server: forwarder }, extraHTTPHeaders: headers });
        await page.context().addCookies([{ name: "user", value: "secret", url: site }]);
        takeTurns(page, new Turns({ forwarder }), { prepare() {}, cache: new BrowserCache() });
        const send = (url) => page.goto(url);
        close = () => browser.close();""",
}
HEADERS = """
    const headers = { "Accept-Language": "de", "X-API-Key": "secret", Authorization: "secret", Cookie: "a=secret" };
    let close = () => {};"""
FAILS_AFTER_A_GOOD_PAGE = """
    const isControl = ({ url }) => !/good|bad|favicon/.test(url);
    answer = (visit) => {
        if (isControl(visit)) return [302, { location: "/elsewhere", "set-cookie": "front=1" }];
        return [visit.url.includes("bad") ? 500 : 200];
    };
    await send(`${site}/good?secret`);
    script.push(control, { ...control, path: "/missing" }, { action: "Retry" }, stop);
    await send(`${site}/bad?secret`);
    await close();

    const paths = visits.map(({ url }) => new URL(url).pathname).filter((path) => path !== "/favicon.ico");
    assert.deepEqual(paths, ["/good", "/bad", "/", "/missing", "/bad"]);
    assert.deepEqual(reports.map(({ httpStatus }) => httpStatus), [200, 500, 302, 302, 500]);
    assert.equal(reports[1].frontPage, true);
    for (const visit of visits.filter(isControl)) {
        assert.doesNotMatch(JSON.stringify(visit), /secret|"authorization|cookie|referer/);
        assert.equal(visit.method, "GET");
        assert.equal(visit.headers["accept-language"], "de");
        assert.equal(visit.headers["user-agent"].startsWith("Mozilla"), library !== "fetch");
    }
    assert.doesNotMatch(JSON.stringify(visits), /front=1/);"""
IN_BROWSER = pytest.param("browser", marks=[pytest.mark.group("browsers"), pytest.mark.needs("chromium")])


@pytest.mark.parametrize("library", ["fetch", "crawlee", IN_BROWSER])
def test_a_control_request_shows_no_login_follows_no_redirect_and_keeps_no_cookie(library):
    launch = launch_options() if library == "browser" else None
    run("", STAND_IN + HEADERS + SENDERS[library] + FAILS_AFTER_A_GOOD_PAGE, library=library, launchOptions=launch)


def test_a_post_without_a_response_is_followed_by_a_get_without_its_body():
    text = """
        answer = ({ method }) => (method === "POST" ? HANG_UP : [200]);
        script.push(control, stop);
        const post = { method: "POST", headers: { "Content-Type": "text/plain" }, body: "order" };
        await assert.rejects(leaseFetch({ forwarder })(`${site}/buy`, post));
        assert.deepEqual([reports[0].result, reports[0].retry], ["Error", false]);
        const seen = visits.map(({ method, url, headers, body }) => [method, url, headers["content-type"], body]);
        assert.deepEqual(seen, [["POST", `${site}/buy`, "text/plain", "order"], ["GET", `${site}/`, undefined, ""]]);"""
    run("", FETCH + STAND_IN + text)


@pytest.mark.parametrize("library", ["fetch", "crawlee"])
def test_a_control_request_shows_no_client_certificate(library):
    text = """
        import { createServer as createTlsServer } from "node:https";
        import { connect } from "node:net";
        const seen = [];
        const options = { key: pem, cert: pem, requestCert: true, rejectUnauthorized: false };
        const shop = createTlsServer(options, ({ url, socket }, response) => {
            seen.push([url, Boolean(socket.getPeerCertificate().subject)]);
            response.writeHead(500, { "content-type": "text/html" }).end();
        });
        await new Promise((resolve) => shop.listen(0, "127.0.0.1", resolve));
        server.on("connect", (_, socket) => {
            socket.write("HTTP/1.1 200 OK\\r\\n\\r\\n");
            const tunnel = connect(shop.address().port, "127.0.0.1");
            for (const end of [socket, tunnel]) end.on("error", () => {});
            socket.pipe(tunnel).pipe(socket);
        });
        script.push(control, stop);
        const url = "https://shop.test/bad";
        if (library === "fetch") await leaseFetch({ forwarder, tls: { ...tls, key: pem, cert: pem } })(url);
        else {
            const https = { key: pem, certificate: pem };
            const identify = (_, got) => void Object.assign(got, { http2: false, https });
            const own = { maxRequestRetries: 0, preNavigationHooks: [identify], requestHandler() {} };
            await leaseCrawler(CheerioCrawler, { forwarder }, own).run([url]);
        }
        assert.deepEqual(seen, [["/bad", true], ["/", false]]);
        process.exit();"""
    _, _, key_and_certificate = self_signed("shop.test")
    run("", FETCH + CHEERIO + STAND_IN + text, library=library, pem=key_and_certificate.decode())


@pytest.mark.parametrize("options", [{}, {"session": "reader"}], ids=["crawl", "session"])
def test_no_batch_is_lost_of_an_api_whose_cursor_is_on_the_server(shop, options):
    """The same URL gives the next batch each time, and now and then answers 502 up to five times in a row."""
    statuses = iter([status for failures in range(1, 6) for status in [200] * 7 + [502] * failures])
    batches = iter(range(40))

    def policy(visit):
        if visit.path != "/works":
            return None
        return (200, {}, str(next(batches, "end"))) if next(statuses, 200) == 200 else (502, {}, "Bad gateway")

    shop.policy = policy
    text = """
        const fetch = leaseFetch({ tls, ...options });
        const batches = [];
        while (batches.at(-1) !== "end") {
            const response = await fetch(url);
            if (response.ok) batches.push(await response.text());
        }
        assert.deepEqual(batches, [...Array.from({ length: 40 }, (_, batch) => `${batch}`), "end"]);"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + text, url=f"{shop.https}/works", options=options)
