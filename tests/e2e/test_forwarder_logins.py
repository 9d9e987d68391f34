"""Tests that programs behind the forwarder do not notice when a lease ends, although its login ends with it.

In the pool `six`, each lease has its own login, and a proxy closes the tunnels of an ended one after three seconds.
"""

import json
import socket
import socketserver
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest
from crawling.node import connect
from crawling.system import TIMEOUT, administer, objects, own_kubeconfig, reserve_port, wait_for
from crawling.web import self_signed
from test_fallback import CHEAP, two_pools
from test_nodejs import CRAWLEE, FETCH, run, started

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]


@contextmanager
def serving(server):
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


class Laptop(socketserver.ThreadingTCPServer):
    """Relays connections to kube-apiserver. After `sleep`, the open ones are silent, and close when they are used."""

    daemon_threads = True

    def __init__(self, kubeconfig):
        super().__init__(("127.0.0.1", 0), None)
        config = own_kubeconfig()
        cluster = config["clusters"][0]["cluster"]
        self._api = urlsplit(cluster["server"])
        self._sleeps = 0
        cluster["server"] = f"https://127.0.0.1:{self.server_address[1]}"
        kubeconfig.write_text(json.dumps(config))

    def sleep(self):
        self._sleeps += 1

    def finish_request(self, near, _address):
        sleeps = self._sleeps

        def copy(source, sink):
            with suppress(OSError):
                while (data := source.recv(65536)) and sleeps == self._sleeps:
                    sink.sendall(data)

        with socket.create_connection((self._api.hostname, self._api.port)) as far:
            threading.Thread(target=copy, args=(far, near), daemon=True).start()
            copy(near, far)


def open_tunnel(forwarder, url):
    connection = HTTPConnection(urlsplit(forwarder).netloc, timeout=TIMEOUT)
    connection.set_tunnel(urlsplit(url).netloc, headers={"Proxy-Authorization": "Basic LTp4"})  # The user name is "-".
    connection.connect()
    return connection.sock


def test_sessions_return_to_their_exits_if_their_leases_have_ended_unnoticed(shop, tmp_path):
    """Each kind of connection has a session of its own. The site answers with the exit that it sees."""
    kubeconfig = tmp_path / "kubeconfig"
    program = (
        FETCH
        + """
        const response = await leaseFetch({ session, tls })(url, { method: "POST", body: "order" });
        console.log(await response.text());"""
    )

    def through_curl(scheme, session, url):
        proxy = f"{scheme}://{session}-{shop.host}:x@{urlsplit(forwarder).netloc}"
        return subprocess.check_output(["curl", "-sSfk", "--noproxy", "", "-x", proxy, url], text=True)

    def through_node(session, url):
        with started(forwarder, program, session=f"{session}-{shop.host}", url=url) as process:
            return process.stdout.read()

    def pages():
        return [
            through_curl("http", "tunnel", shop.https),
            through_curl("http", "plain", shop.http),
            through_curl("socks5h", "socks", shop.https),
            through_node("turn", shop.https),
            through_node("plain-turn", shop.http),
        ]

    with (
        serving(Laptop(kubeconfig)) as laptop,
        connect("six", "--release-after=1h", kubeconfig=str(kubeconfig)) as forwarder,
    ):
        before = pages()
        with open_tunnel(forwarder, shop.https) as tunnel:
            laptop.sleep()
            for lease in objects("proxyleases"):
                administer("DELETE", f"proxyleases/{lease['metadata']['name']}")
            assert tunnel.recv(1) == b"", "the proxy has heard that the login has ended"
        assert pages() == before


class SlowFile(BaseHTTPRequestHandler):
    """Sends one byte after the other, until the test sets `server.is_complete`."""

    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Type", "application/zip")
        self.end_headers()
        self.server.downloads += 1
        with suppress(OSError):
            while not self.server.is_complete.wait(0.2):
                self.wfile.write(b".")
            self.wfile.write(b"end")


@pytest.fixture
def slow_file(web):
    server = ThreadingHTTPServer((web.new_host(), 0), SlowFile)
    tls, _, _ = self_signed()
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    server.url = "https://{}:{}/file".format(*server.server_address)
    server.is_complete = threading.Event()
    server.downloads = 0
    with serving(server):
        yield server
        server.is_complete.set()


READ_FILE = "assert.match(await (await fetch(url, { stream: true })).text(), /end$/);"
FORWARDER = 'import { Forwarder } from "../node_modules/crawl-leases/dist/forwarder.js";'
#: Makes the package behave like a client that does not tell the forwarder of a download.
KEEP_SILENT = """
    const { turn } = Forwarder.prototype;
    Forwarder.prototype.turn = function ({ stream, ...fields }, signal) {
        return turn.call(this, fields, signal);
    };"""
DOWNLOADS = [
    FETCH + FORWARDER + KEEP_SILENT + "const fetch = leaseFetch({ tls, session: `silent-${session}` });" + READ_FILE,
    FETCH + "const fetch = leaseFetch({ tls });" + READ_FILE,
    FETCH + "const fetch = leaseFetch({ tls, session });" + READ_FILE,
    CRAWLEE
    + """
        import { text } from "node:stream/consumers";
        import { FileDownload } from "@crawlee/http";
        let file;
        const streamHandler = async ({ stream }) => { file = await text(stream); };
        const options = { streamHandler, maxRequestRetries: 0, navigationTimeoutSecs: 200 };
        await leaseCrawler(FileDownload, {}, options).run([url]);
        assert.match(file, /end$/);""",
]


def test_a_lease_stays_until_the_end_of_its_download(slow_file, shop):
    """A page that is read at once gets the youngest lease. The downloads must outlast that lease and its tunnel."""
    page = """
        import { once } from "node:events";
        const forwarder = new Forwarder({});
        const { id, user } = await forwarder.turn({ target: url });
        const tunnel = await forwarder.tunnel(user, new URL(url).host);
        await forwarder.turn({ id, httpStatus: 200 });
        await once(tunnel.resume(), "close");"""
    with connect("six", "--release-after=6s") as forwarder:
        with ExitStack() as programs:
            for text in DOWNLOADS:
                programs.enter_context(started(forwarder, text, url=slow_file.url, session=f"account-{shop.host}"))
            wait_for("the downloads", lambda: slow_file.downloads == len(DOWNLOADS))
            run(forwarder, FORWARDER + page, url=shop.https)
            slow_file.is_complete.set()
        wait_for("the release of all leases", lambda: not objects("proxyleases"))


def test_the_forwarder_follows_a_download_through_a_fallback_pool(web, shop):
    """The package reports the end of a body only if the forwarder's answer shows that it follows the download."""
    shop.policy = lambda visit: (403, {}, "no") if visit.address in CHEAP else (200, {"Content-Type": "image/png"}, "x")
    text = """
        const { turn } = Forwarder.prototype;
        const end = new Promise((resolve) => {
            Forwarder.prototype.turn = function (request, ...others) {
                if (request.stream === false) resolve(true);
                return turn.call(this, request, ...others);
            };
        });
        assert.equal(await (await leaseFetch({ tls })(url, { stream: true })).text(), "x");
        await end;"""
    with two_pools(web) as pool, connect(pool.cheap) as forwarder:
        run(forwarder, FETCH + FORWARDER + text, url=shop.https)


def test_a_response_that_nobody_reads_leaves_its_slot_to_the_next_page(slow_file, shop):
    text = """
        const fetch = leaseFetch({ tls, wait: 30 });
        const unread = await fetch(file, { stream: true });
        assert.equal((await fetch(page)).status, 200);
        await unread.body.cancel().catch(() => {});"""
    with connect("one") as forwarder:
        run(forwarder, FETCH + text, file=slow_file.url, page=shop.https)


def test_a_file_that_crawlee_skips_keeps_no_lease(slow_file):
    text = """
        import { HttpCrawler } from "@crawlee/http";
        const options = { requestHandler() {}, maxRequestRetries: 0 };
        assert.equal((await leaseCrawler(HttpCrawler, {}, options).run([url])).requestsFailed, 1);"""
    with connect("six", "--release-after=1s") as forwarder:
        with started(forwarder, CRAWLEE + text, url=slow_file.url):
            wait_for("the download", lambda: slow_file.downloads)
            slow_file.is_complete.set()
        wait_for("the release of the lease", lambda: not objects("proxyleases"))


def test_a_link_to_a_closed_port_of_a_healthy_host_gets_only_its_retries(shop, either_login, capfd):
    """If the closed port counted as an outage of a host that has worked, the link would wait until its deadline."""
    text = """
        const fetch = leaseFetch({ concurrency: 4, deadline: 60 });
        const load = async () => assert.equal((await fetch(good)).status, 200);
        await Promise.all(Array.from({ length: 60 }, load));
        const failure = assert.rejects(fetch(dead), { reason: "TargetUnreachable" });
        await Promise.all([failure, ...Array.from({ length: 20 }, load)]);"""
    with connect(either_login) as forwarder:
        run(forwarder, FETCH + text, good=shop.http, dead=f"https://{shop.host}:{reserve_port(shop.host)}/")
    assert "No proxy gets a page" not in capfd.readouterr().err


def test_a_502_for_a_closed_port_without_tls_is_no_outage(shop, capfd):
    """The proxies of `eu` answer like this, and do not name themselves. An earlier crawl shows that the host works."""
    earlier = "const fetch = leaseFetch({ tls }); for (let page = 0; page < 10; page++) await fetch(good);"
    later = """
        const fetch = leaseFetch({ tls, deadline: 90 });
        assert.equal((await fetch(good)).status, 200);
        assert.equal((await fetch(dead)).status, 502);"""
    with connect("eu", "--release-after=2s") as forwarder:
        run(forwarder, FETCH + earlier, good=shop.https)
        wait_for("the release of all leases", lambda: not objects("proxyleases"))
        run(forwarder, FETCH + later, good=shop.https, dead=f"http://{shop.host}:{reserve_port(shop.host)}/")
    assert "1 page failed" in capfd.readouterr().err
