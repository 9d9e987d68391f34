"""Runs the recipes of docs/crawlers/single-proxy.md and docs/crawlers/other-languages.md through the forwarder.

These programs know nothing of leases, and only get the URL of `kubectl px connect` as their proxy. The user name in
that URL, such as `account-7`, names a sticky session. The fake site `shop` greets each visitor with its address.
"""

import os
import re
import shutil
import signal
import socket
import subprocess
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from crawling import REPOSITORY
from crawling.run import pages
from crawling.system import cooldowns, objects, reserve_port, wait_for
from crawling.web import EXITS, Site, Web
from test_docs import FORWARDER_BLOCKS, prepare_command

START, CURL, REQUESTS, SCRAPY, PLAYWRIGHT = FORWARDER_BLOCKS
OTHER_CLIENTS = (REPOSITORY / "docs/crawlers/other-languages.md").read_text()
UNDICI, CRAWLEE, AXIOS = re.findall(r"^```js\n(.*?)^```$", OTHER_CLIENTS, re.MULTILINE | re.DOTALL)
(OTHER_START,) = re.findall(r"^kubectl px connect .*", OTHER_CLIENTS, re.MULTILINE)
(GO,) = re.findall(r"^```go\n(.*?)^```$", OTHER_CLIENTS, re.MULTILINE | re.DOTALL)
GO_LOOP = (REPOSITORY / "examples/crawlers/go/turns/main.go").read_text()
SITE = "shop.example.com"
#: The page describes this program only in words, and gives its flags.
JAVA = """
import java.net.*;

public class Crawler {
    public static void main(String[] arguments) throws Exception {
        Authenticator.setDefault(new Authenticator() {
            protected PasswordAuthentication getPasswordAuthentication() {
                return new PasswordAuthentication("account-7", "x".toCharArray());
            }
        });
        System.out.print(new String(URI.create(arguments[0]).toURL().openStream().readAllBytes()));
    }
}
"""


def installed_chromium():
    """The Chromium of this machine, and flags that keep it on loopback."""
    chromium = shutil.which("chromium")
    if not chromium:
        pytest.skip("chromium is not installed")
    flags = "--disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update"
    flags = [*flags.split(), "--disable-sync", "--ignore-certificate-errors"]
    flags.append("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*")
    return chromium, flags


def with_installed_chromium(recipe):
    chromium, flags = installed_chromium()
    return recipe.replace("args=[", f"executable_path={chromium!r}, args=[*{flags}, ")


class Forwarder:
    """Starts `kubectl px connect` on a free port, and runs programs that trust the certificate of the fake sites."""

    def __init__(self, web, folder):
        self.address = f"127.0.0.1:{reserve_port()}"
        self.folder = folder
        (folder / "ca.crt").write_bytes(web.certificate)
        names = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"]
        trust = dict.fromkeys(names, str(folder / "ca.crt"))
        self.environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        self.environment |= trust | {"PYTHONPATH": str(REPOSITORY / "clients/python/src")}

    def adapt(self, text):
        """Replaces the forwarder's address in a recipe with that of this one."""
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


def run_forwarder(start, web, shop, tmp_path):
    """Yields a running forwarder for a fixture. `start` is the command with which the manual starts it."""
    web.name(shop, [SITE])
    forwarder = Forwarder(web, tmp_path)
    command = start.replace("--pool eu", "--pool six").strip().removesuffix("&").split()
    with forwarder.running(*command):
        yield forwarder
    assert not any("proxy-authorization" in visit.headers for visit in shop.visits)


@pytest.fixture
def forwarder(web, shop, tmp_path):
    yield from run_forwarder(START, web, shop, tmp_path)


@pytest.fixture
def other_forwarder(web, shop, tmp_path):
    """A forwarder that is started as other-languages.md says."""
    yield from run_forwarder(OTHER_START, web, shop, tmp_path)


def leased_exits():
    """The exit of each session. The proxies' hosts are their exits."""
    leases = objects("proxyleases")
    assert all(lease["spec"]["target"] == SITE for lease in leases)
    exits = {lease["spec"].get("session"): lease["status"]["endpoint"]["host"] for lease in leases}
    assert len(exits) == len(leases)
    assert set(exits.values()) <= set(EXITS)
    return exits


def test_curl_keeps_its_exit_with_http_and_socks5(forwarder, shop):
    # The recipe has two commands, and runs with https and with http, so there are four greetings.
    recipe = forwarder.adapt(CURL)
    output = forwarder.run("bash", "-ec", recipe + recipe.replace("https://", "http://"))
    assert output == f"Hello, {leased_exits()['account-7']}." * 4


def test_requests_has_an_exit_for_each_account(forwarder, shop):
    output = forwarder.run_block("python", REQUESTS)
    exits = leased_exits()
    assert len(set(exits.values())) == 2
    assert output.splitlines() == [f"{account} Hello, {exits[account]}." for account in ("account-7", "account-8")]


@pytest.mark.group("slow")
def test_scrapy_has_an_exit_for_each_account(forwarder, shop):
    output = forwarder.run_block("scrapy", SCRAPY)
    exits = leased_exits()
    assert len(set(exits.values())) == 2
    assert sorted(output.splitlines()[1:]) == [f'{account},"Hello, {exit}."' for account, exit in sorted(exits.items())]


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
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


@pytest.mark.group("other-clients")
@pytest.mark.needs("go")
def test_go_reads_the_environment(forwarder, shop):
    output = forwarder.run_block("go", GO, HTTPS_PROXY=f"http://account-7:x@{forwarder.address}")
    assert output == f"Hello, {leased_exits()['account-7']}."


@pytest.mark.group("other-clients")
@pytest.mark.needs("go")
def test_the_loop_in_go_gets_every_page_that_is_not_forbidden(web, other_forwarder):
    # What the server learns about this site does not concern the other recipes.
    shop = web.site()
    shop.ban_first()
    good = pages(shop.http, 8)
    urls = [f"https://{SITE}/", *good[:4], *pages(shop.http, 2, "forbidden"), *good[4:]]
    command = prepare_command("go", other_forwarder.adapt(GO_LOOP), other_forwarder.folder)
    assert [line.split()[0] for line in other_forwarder.run(*command, *urls).splitlines()] == [urls[0], *good]
    assert cooldowns(shop) <= {shop.addresses()[0]}
    assert sum(not visit.was_refused for visit in shop.visits) > len(good), "it makes control requests"


@pytest.mark.group("other-clients")
@pytest.mark.needs("java")
@pytest.mark.parametrize("session", [None, "account-7"])
def test_java_uses_the_forwarder_with_the_flags_of_the_manual(
    session: str | None, web: Web, shop: Site, tmp_path: Path
) -> None:
    proxy_flags, login_flag = re.findall(r"`(-D.*?)`", OTHER_CLIENTS)
    web.name(shop, [SITE])
    forwarder = Forwarder(web, tmp_path)
    without_auth = reserve_port()
    if session:
        flags = [*proxy_flags.replace("3129", forwarder.address.partition(":")[2]).split(), login_flag]
    else:
        flags = proxy_flags.replace("3129", str(without_auth)).split()
    forwarder.run_block("bash", "keytool -importcert -noprompt -file ca.crt -keystore trusted -storepass changeit")
    flags += ["-Djavax.net.ssl.trustStore=trusted", "-Djavax.net.ssl.trustStorePassword=changeit"]
    (tmp_path / "Crawler.java").write_text(JAVA)
    with forwarder.running("kubectl", "px", "connect", "--pool", "six", without_auth=f"127.0.0.1:{without_auth}"):
        output = forwarder.run("java", *flags, "Crawler.java", f"https://{SITE}/")
        assert {lease["spec"].get("session") for lease in objects("proxyleases")} == {session}
    (exit,) = shop.addresses()
    assert exit in EXITS
    assert output == f"Hello, {exit}."


@pytest.fixture
def node(other_forwarder):
    """Runs a recipe in JavaScript, and returns its output."""
    return partial(other_forwarder.run_block, "js")


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_undici_in_node_has_an_exit_for_each_account_and_reports_a_ban(leases, node, shop):
    shop.ban_first()
    output = node(UNDICI)
    exits = leased_exits()
    banned = shop.addresses()[0]
    assert len({banned, *exits.values()}) == 3
    assert output.splitlines() == [f"{account} Hello, {exits[account]}." for account in ("account-7", "account-8")]
    assert banned in [cooldown["spec"]["exitIP"] for cooldown in objects("proxycooldowns")]


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_undici_in_node_does_not_report_a_forbidden_page(leases, node):
    before = objects("proxycooldowns")
    assert node(UNDICI.replace(f"{SITE}/", f"{SITE}/forbidden")) == "account-7 Forbidden\naccount-8 Forbidden\n"
    assert len(objects("proxycooldowns")) <= len(before)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_session_of_crawlee_in_node_is_a_session_of_the_forwarder(node):
    output = node(CRAWLEE, CRAWLEE_LOG_LEVEL="WARNING")
    ((session, exit),) = leased_exits().items()
    assert output == f"session={session},site={SITE} Hello, {exit}.\n"


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_axios_in_node_reads_the_environment(node, other_forwarder):
    (proxy,) = re.findall(r"`https_proxy=(.*?)`", OTHER_CLIENTS)
    output = node(AXIOS, https_proxy=other_forwarder.adapt(proxy))
    assert output == f"Hello, {leased_exits()['account-7']}.\n"
