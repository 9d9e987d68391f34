"""Tests that the npm package keeps to a program's own limits while pages wait, and notices when Crawlee lacks a name.

The package asks the forwarder for a turn before each request, and polls while the answer is "Wait". It also uses some
protected members of Crawlee's classes, which a new version may rename.
"""

import pytest
from test_nodejs import CHEERIO, FETCH, run

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

#: A server within the program, which stands in for both the forwarder and the site.
STAND_IN = """
    import { createServer } from "node:http";
    import { json } from "node:stream/consumers";
    import { setLog } from "crawl-leases";

    const warnings = [];
    setLog((line) => warnings.push(line));
    // What the package has told the forwarder at the end of each turn.
    const reports = [];
    // The number of turns that have begun, and how often the package has asked whether it may fetch.
    let turns = 0;
    let polls = 0;
    // A test replaces these two. Pages wait while the first returns true, and the second serves them.
    let mustWait = () => false;
    let answer = (response) => response.setHeader("content-type", "text/html").end("Hello");

    function answerOfForwarder({ id, target, ...report }) {
        if (id === undefined) {
            turns++;
            id = `${turns}`;
        }
        const turn = { id, user: "exit=a", proxy: "a", protocol: 5 };
        // A message with a target asks whether a page may be fetched. One without ends the turn.
        if (!target) {
            reports.push(report);
            // Only a download that goes on gets an ID for its next report.
            return { ...turn, id: report.stream ? id : undefined, action: "Stop", seconds: 0 };
        }
        polls++;
        return mustWait() ? { ...turn, action: "Wait", seconds: 0.01 } : { ...turn, action: "Fetch", seconds: 0 };
    }

    const server = createServer(async (request, response) => {
        if (request.url.endsWith("/turn")) response.end(JSON.stringify(answerOfForwarder(await json(request))));
        else answer(response);
    });
    await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve).unref());
    const forwarder = `http://127.0.0.1:${server.address().port}`;
    const urls = Array.from({ length: 12 }, (_, page) => `${forwarder}/${page}`);"""
#: The helpers for programs with Crawlee.
CRAWLER = """
    import { RequestList } from "@crawlee/cheerio";
    // Lets all pages wait from now on, and resolves when each URL has asked for its turn.
    const holdUntilAllWait = () => new Promise((resolve) => {
        mustWait = () => {
            if (turns >= urls.length) resolve();
            return true;
        };
    });
    const newCrawler = (options, type = CheerioCrawler) => leaseCrawler(type, { forwarder }, {
        maxConcurrency: 1, maxRequestRetries: 0, requestHandler() {}, ...options,
    });"""


def crawl(text, **constants):
    """Runs a program that may use everything in STAND_IN and CRAWLER, and sees the `constants` as variables."""
    run("", CHEERIO + STAND_IN + CRAWLER + text, **constants)


def test_waiting_pages_count_towards_max_requests_per_crawl():
    """All pages wait for the first 200 polls. Of the twelve URLs, only five may be started meanwhile."""
    crawl("""
        mustWait = () => polls < 200;
        const crawler = newCrawler({ maxRequestsPerCrawl: 5, requestList: await RequestList.open(null, urls) });
        assert.equal((await crawler.run()).requestsFinished, 5);""")


def test_a_pause_waits_for_the_pages_that_wait_and_the_program_can_change_its_concurrency():
    """Crawlee pauses like this after Ctrl-C.

    The pause begins while all pages wait, and they wait for 200 more polls. It must last until they are finished. The
    pool must then show the concurrency that the program has set.
    """
    crawl("""
        const crawler = newCrawler({ autoscaledPoolOptions: { maybeRunIntervalSecs: 0.01 } });
        const allWait = holdUntilAllWait();
        const run = crawler.run(urls);
        await allWait;
        const pool = crawler.autoscaledPool;
        const lastPoll = polls + 200;
        mustWait = () => polls < lastPoll;
        pool.maxConcurrency = 2;
        await pool.pause();
        assert.equal(crawler.stats.state.requestsFinished, urls.length);
        assert.deepEqual([pool.minConcurrency, pool.maxConcurrency], [1, 2]);
        await Promise.all([pool.abort(), run]);""")


def test_pages_that_wait_when_a_run_is_aborted_stay_in_the_queue():
    crawl("""
        const retryCounts = [];
        const crawler = newCrawler({ requestHandler: ({ request }) => void retryCounts.push(request.retryCount) });
        const allWait = holdUntilAllWait();
        await Promise.all([crawler.run(urls), allWait.then(() => crawler.autoscaledPool.abort())]);

        // Each page may poll twice more, and must then give its turn back.
        const lastPoll = polls + 2 * urls.length;
        mustWait = () => {
            assert(polls <= lastPoll, "the pages go on waiting");
            return true;
        };
        const havePagesEnded = () => crawler.autoscaledPool.currentConcurrency === 0 && reports.length > 0;
        while (!havePagesEnded()) await new Promise(setImmediate);

        // A second run finds all pages in the queue, and none has used up a retry.
        mustWait = () => false;
        await crawler.run([], { purgeRequestQueue: false });
        assert.deepEqual(retryCounts, urls.map(() => 0));""")


def test_a_timeout_names_the_time_that_the_program_has_set():
    """The site never answers, so the request runs into `navigationTimeoutSecs`."""
    crawl("""
        answer = () => {};
        const errors = [];
        const failedRequestHandler = (_, { message }) => void errors.push(message);
        await newCrawler({ navigationTimeoutSecs: 0.2, failedRequestHandler }).run([urls[0]]);
        assert.deepEqual(errors, ["request timed out after 0.2 seconds."]);""")


def test_a_download_that_breaks_off_before_crawlee_reads_it_fails():
    """A hook cuts the connection after the headers have come. The page must fail, and not hang or seem complete."""
    crawl("""
        let download;
        answer = (response) => {
            download = response;
            response.setHeader("content-type", "application/zip").write("PK");
        };
        const breakOff = ({ response }) => new Promise((resolve) => {
            response.socket.once("close", () => setImmediate(resolve));
            download.destroy();
        });
        const crawler = newCrawler({ additionalMimeTypes: ["*/*"], postNavigationHooks: [breakOff] });
        assert.equal((await crawler.run([urls[0]])).requestsFailed, 1);""")


def test_a_post_with_a_server_error_is_repeated_only_if_the_error_handler_asks_for_that():
    """The package marks a POST that got 500 with `noRetry`, because the site may have carried it out.

    The handler clears that mark only the first time, so there are two turns, although five retries are allowed.
    """
    crawl("""
        answer = (response) => response.writeHead(500).end();
        const errorHandler = ({ request }) => {
            if (request.retryCount === 0) request.noRetry = false;
        };
        await newCrawler({ maxRequestRetries: 5, errorHandler }).run([{ url: urls[0], method: "POST" }]);
        assert.equal(turns, 2);""")


def test_a_mistake_in_the_options_of_got_does_not_count_against_an_exit():
    """got refuses both requests before it sends them, so no report may have a `result` that blames the exit."""
    crawl("""
        async function requestHandler({ sendRequest }) {
            await assert.rejects(sendRequest({ body: "a GET has none" }), /cannot be used with a body/);
            await assert.rejects(sendRequest({ colour: "red" }), /Unexpected option/);
        }
        assert.equal((await newCrawler({ requestHandler }).run([urls[0]])).requestsFinished, 1);
        assert.deepEqual(reports.filter(({ result }) => result), []);""")


def test_the_log_names_the_option_for_a_large_download():
    text = """
        answer = (response) => response.end(Buffer.alloc(101 * 2 ** 20));
        await leaseFetch({ forwarder })(urls[0]);
        assert.equal(warnings.filter((line) => line.includes("stream: true")).length, 1);"""
    run("", FETCH + STAND_IN + text)


#: A crawler that hides its member `name` from our package, while Crawlee itself goes on using it.
#: `name` is one of the constants that the test passes to `crawl`.
RENAMED = """
    class Renamed extends CheerioCrawler {
        constructor(options) {
            super(options);
            // These methods go on seeing the real crawler. Everybody else gets the Proxy.
            for (const method of ["run", "_runRequestHandler"]) this[method] = this[method].bind(this);
            const has = (crawler, key) => key !== name && key in crawler;
            return new Proxy(this, { has, get: (crawler, key) => (key === name ? undefined : crawler[key]) });
        }
    }"""


@pytest.mark.parametrize("name", ["httpClient", "getRobotsTxtFileForUrl"])
def test_a_crawler_is_refused_if_it_lacks_a_name_that_keeps_requests_on_their_proxies(name):
    text = "assert.throws(() => newCrawler({ respectRobotsTxtFile: true }, Renamed), RegExp(`no ${name}, .* proxy`));"
    crawl(RENAMED + text, name=name)


@pytest.mark.parametrize("name", ["navigationTimeoutMillis", "requestHandlerTimeoutMillis", "_runRequestHandler"])
def test_a_crawler_that_lacks_another_name_works_with_one_warning(name):
    text = """
        const crawler = newCrawler({}, Renamed);
        // A second crawler must not repeat the warning.
        newCrawler({}, Renamed);
        assert.equal(warnings.length, 1);
        assert.match(warnings[0], RegExp(`has no ${name}, so`));
        assert.equal((await crawler.run([urls[0]])).requestsFinished, 1);
        assert.equal(turns, 1);"""
    crawl(RENAMED + text, name=name)
