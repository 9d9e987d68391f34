"""Programs that know nothing of leases, through `kubectl px connect`. They are the recipes of docs/crawlers.md and
docs/other-clients.md."""

import os
import re
import shutil
import signal
import socket
import subprocess
from contextlib import contextmanager
from functools import partial

import pytest
from conftest import REPOSITORY
from crawling.system import objects, reserve_port, wait_for
from crawling.web import EXITS
from test_docs import FORWARDER_BLOCKS, prepare_command

START, CURL, REQUESTS, SCRAPY, PLAYWRIGHT, GO = FORWARDER_BLOCKS
OTHER_CLIENTS = (REPOSITORY / "docs/other-clients.md").read_text()
UNDICI, CRAWLEE, AXIOS = re.findall(r"^```js\n(.*?)^```$", OTHER_CLIENTS, re.MULTILINE | re.DOTALL)
SITE = "shop.example.com"


def with_installed_chromium(recipe):
    """Lets a recipe for Playwright use the Chromium of this machine, and keeps that on loopback."""
    if not (chromium := shutil.which("chromium")):
        pytest.skip("chromium is not installed")
    flags = "--disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update"
    flags = [*flags.split(), "--disable-sync", "--ignore-certificate-errors"]
    flags.append("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*")
    return recipe.replace("launch(", f"launch(executable_path={chromium!r}, args={flags}, ")


class Forwarder:
    def __init__(self, web, folder):
        self.address = f"127.0.0.1:{reserve_port()}"
        self.folder = folder
        (folder / "ca.crt").write_bytes(web.certificate)
        names = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"]
        trust = dict.fromkeys(names, str(folder / "ca.crt"))
        self.environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        self.environment |= trust | {"PYTHONPATH": str(REPOSITORY / "clients/python/src")}

    def adapt(self, text):
        return text.replace("127.0.0.1:3128", self.address)

    def run(self, *command, **variables):
        environment = self.environment | variables
        done = subprocess.run(
            command, cwd=self.folder, env=environment, stdout=subprocess.PIPE, check=True, timeout=300
        )
        return done.stdout.decode()

    def run_block(self, language, text, **variables):
        return self.run(*prepare_command(language, self.adapt(text), self.folder), **variables)

    def is_listening(self):
        host, port = self.address.split(":")
        with socket.socket() as client:
            return client.connect_ex((host, int(port))) == 0

    @contextmanager
    def running(self, *command, without_auth="none"):
        with subprocess.Popen([*command, "--listen", self.address, "--listen-without-auth", without_auth]) as process:
            try:
                wait_for("the forwarder", lambda: process.poll() is not None or self.is_listening())
                yield
            finally:
                process.send_signal(signal.SIGTERM)


@pytest.fixture
def forwarder(web, shop, tmp_path):
    web.name(shop, [SITE])
    forwarder = Forwarder(web, tmp_path)
    command = START.replace("--pool eu", "--pool six").strip().removesuffix("&").split()
    with forwarder.running(*command):
        yield forwarder
    assert not any("proxy-authorization" in visit.headers for visit in shop.visits)


def leased_exits():
    """The exit of each session. The proxies' hosts are their exits."""
    leases = objects("proxyleases")
    assert all(lease["spec"]["target"] == SITE for lease in leases)
    exits = {lease["spec"].get("session"): lease["status"]["endpoint"]["host"] for lease in leases}
    assert len(exits) == len(leases) and set(exits.values()) <= set(EXITS)
    return exits


def test_curl_keeps_its_exit_with_http_and_socks5(forwarder, shop):
    recipe = forwarder.adapt(CURL)
    output = forwarder.run("bash", "-ec", recipe + recipe.replace("https://", "http://"))
    assert output == f"Hello, {leased_exits()['account-7']}." * 4


def test_requests_has_an_exit_for_each_account(forwarder, shop):
    output = forwarder.run_block("python", REQUESTS)
    exits = leased_exits()
    assert len(set(exits.values())) == 2
    assert output.splitlines() == [f"{account} Hello, {exits[account]}." for account in ("account-7", "account-8")]


def test_scrapy_has_an_exit_for_each_account(forwarder, shop):
    output = forwarder.run_block("scrapy", SCRAPY)
    exits = leased_exits()
    assert len(set(exits.values())) == 2
    assert sorted(output.splitlines()[1:]) == [f'{account},"Hello, {exit}."' for account, exit in sorted(exits.items())]


def test_a_browser_loads_a_page_from_50_domains_with_one_lease(web, forwarder, shop):
    domains = [f"cdn.domain-{number}.test" for number in range(49)]
    web.name(shop, domains)
    scripts = "".join(f'<script async src="https://{domain}/script.js"></script>' for domain in domains)
    pages = {"/": (200, {}, f"<title>Shop</title>{scripts}")}
    shop.policy = lambda visit: pages.get(visit.path, (200, {"Content-Type": "text/javascript"}, ""))
    assert forwarder.run_block("python", with_installed_chromium(PLAYWRIGHT)) == "Shop\n"
    assert {visit.headers["host"] for visit in shop.visits} == {SITE, *domains}
    (exit,) = shop.addresses()
    assert leased_exits() == {"account-7": exit}


def test_go_reads_the_environment(forwarder, shop):
    output = forwarder.run_block("go", GO, HTTPS_PROXY=f"http://account-7:x@{forwarder.address}")
    assert output == f"Hello, {leased_exits()['account-7']}."


@pytest.fixture
def node(forwarder):
    """Runs a recipe in JavaScript, and returns its output."""
    assert START in OTHER_CLIENTS, "both pages start the same forwarder"
    return partial(forwarder.run_block, "js")


def test_undici_in_node_has_an_exit_for_each_account_and_reports_a_ban(leases, node, shop):
    shop.ban_first()
    output = node(UNDICI)
    exits, banned = leased_exits(), shop.addresses()[0]
    assert len({banned, *exits.values()}) == 3
    assert output.splitlines() == [f"{account} Hello, {exits[account]}." for account in ("account-7", "account-8")]
    assert banned in [cooldown["spec"]["exitIP"] for cooldown in objects("proxycooldowns")]


def test_a_session_of_crawlee_in_node_is_a_session_of_the_forwarder(node):
    output = node(CRAWLEE, CRAWLEE_LOG_LEVEL="WARNING")
    ((session, exit),) = leased_exits().items()
    assert output == f"{session} Hello, {exit}.\n"


def test_axios_in_node_reads_the_environment(node, forwarder):
    (proxy,) = re.findall(r"`https_proxy=(.*?)`", OTHER_CLIENTS)
    output = node(AXIOS, https_proxy=forwarder.adapt(proxy))
    assert output == f"Hello, {leased_exits()['account-7']}.\n"
