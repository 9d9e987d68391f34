"""Tests gateways whose peers die, or whose addresses are partly banned.

A peer is the device behind a gateway that serves one session ID. If it dies, the client compares it with another peer,
and then takes a new ID.
"""

import asyncio
import re
import subprocess
import uuid
from base64 import b64decode
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
from crawling.node import connect
from crawling.run import Run, crawl, pages
from crawling.system import objects, pools, wait_for
from crawling.web import FORBIDDEN, PASSWORD, Site, Web, _copy

from crawl_leases._page import comparison
from crawl_leases._rule import attempt, moves
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")
#: The warning with which a client says that a session has got a new ID.
NEW_ID = "SessionMoved"
#: The seconds that a test waits for new IDs. A session needs 15 seconds to leave its peer.
MOVE_TIMEOUT = 240


class Gateway:
    """A proxy in front of the fake gateway with sessions, which can let peers die. A user name stands for its peer."""

    def __init__(self, web: Web) -> None:
        self.pool = f"peers-{uuid.uuid4().hex[:6]}"
        self.is_down = False
        self._web = web
        self._dead = set()
        self._users_of_site = defaultdict(set)
        self._connections = defaultdict(list)
        self.url = f"http://me:{PASSWORD}@127.0.0.1:{web._listen(self._serve, '127.0.0.1')}"

    def kill_peer(self, site: Site) -> None:
        """The peers that have served this site reach no host any more."""
        for user in self._users_of_site[site.host].copy():
            self._dead.add(user)
            for writer in self._connections[user].copy():
                self._web._loop.call_soon_threadsafe(writer.close)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        login = re.search(rb"(?i)proxy-authorization: basic (\S+)", head)
        user = b64decode(login[1]) if login else b""
        if self.is_down or user in self._dead:
            writer.write(b"HTTP/1.1 502 No Peer\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            return
        host = re.match(rb"\S+ (?:http://)?([\d.]+)", head)
        if host:
            self._users_of_site[host[1].decode()].add(user)
        self._connections[user].append(writer)
        from_proxy, to_proxy = await asyncio.open_connection("127.0.0.1", urlsplit(self._web.sessions).port)
        to_proxy.write(head)
        await asyncio.gather(_copy(reader, to_proxy), _copy(from_proxy, writer))


@contextmanager
def gateway_with(web: Web, slots: int = 10) -> Iterator[Gateway]:
    gateway = Gateway(web)
    exit = {"mode": "Session", "session": {"usernameTemplate": "{{username}}-{{session}}"}}
    with pools(web, {gateway.pool: ([gateway.url], {"maxLeases": slots, "exit": exit})}):
        yield gateway


@pytest.fixture
def peer_tests(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Makes the client compare peers sooner. Returns a list that gets an item whenever a comparison has ended."""
    ended = []
    compare = comparison.finds_better_exit

    def counted(*arguments):
        is_better = yield from compare(*arguments)
        ended.append(None)
        return is_better

    monkeypatch.setattr(attempt, "PATIENCE", 0.5)
    monkeypatch.setattr(moves, "PATIENCE", 0.5)
    monkeypatch.setattr(comparison, "finds_better_exit", counted)
    return ended


@pytest.mark.group("more-crawls", main=["https"])
@pytest.mark.parametrize("scheme", ["https", "http"])
def test_a_session_leaves_a_dead_peer_for_good(web, shop, peer_tests, caplog, scheme):
    url = getattr(shop, scheme)
    with gateway_with(web) as gateway:
        with LeaseSession(gateway.pool, session=gateway.pool) as session:
            first = session.get(url, verify=False).text
            gateway.kill_peer(shop)
            second = session.get(url, verify=False).text
            wait_for("the release of the lease for the test", lambda: len(objects("proxyleases")) == 1)
        with LeaseSession(gateway.pool, session=gateway.pool) as session:
            assert session.get(url, verify=False).text == second != first
    assert second.startswith("Hello")
    assert caplog.text.count("Its last request had failed") == 1


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(("broken", "slots"), [("gateway", 10), ("gateway", 1), ("site", 10)])
def test_a_session_keeps_its_peer_in_an_outage(web, shop, peer_tests, caplog, broken, slots):
    shop.page = (200, {"Connection": "close"}, "Hello")
    with gateway_with(web, slots) as gateway, LeaseSession(gateway.pool, session=gateway.pool) as session:
        session.get(shop.https, verify=False)
        gateway.is_down = broken == "gateway"
        shop.proxy_error = lambda _: 502
        with ThreadPoolExecutor() as threads:
            response = threads.submit(session.get, shop.https, verify=False)
            wait_for("two tests of the peer", lambda: len(peer_tests) >= 2)
            gateway.is_down = False
            shop.proxy_error = lambda _: None
        assert response.result().ok
    assert len(shop.addresses()) == 1
    assert NEW_ID not in caplog.text


def curl(forwarder: str, url: str) -> str:
    """Fetches the URL in a session that is named after its host, and returns the headers and the page.

    Unlike requests, curl also shows the headers of a refused tunnel.
    """
    session = urlsplit(url).hostname
    command = ["curl", "-isk", "--noproxy", "", "--proxy", forwarder, "--proxy-user", f"{session}:any", url]
    return subprocess.run(command, capture_output=True).stdout.decode()


@pytest.mark.group("more-crawls")
def test_scrapy_and_the_forwarder_leave_a_dead_peer_unless_it_is_required(web, shop, tmp_path, capfd):
    """They run side by side, because each needs 15 seconds."""
    # Each client has a site of its own, whose host also names its session. That of the spider is `shop`.
    tunnelled, plain, kept = (web.site() for _ in range(3))

    def kill_peer_at_second_visit(_visit):
        if len(shop.visits) == 2:
            gateway.kill_peer(shop)

    def two_have_moved_and_one_is_refused() -> bool:
        tunnelled_output = curl(usual, tunnelled.https)
        plain_output = curl(usual, plain.http)
        kept_output = curl(strict, kept.https)
        return "Hello" in tunnelled_output and "Hello" in plain_output and "--session-policy required" in kept_output

    shop.page = (200, {"Connection": "close"}, "Hello")
    urls = [(url, {"lease_account": "spider"}) for url in pages(shop.https, 5)]
    with (
        gateway_with(web) as gateway,
        connect(gateway.pool) as usual,
        connect(gateway.pool, "--session-policy=required") as strict,
    ):
        shop.policy = kill_peer_at_second_visit
        assert "Hello" in curl(usual, tunnelled.https)
        gateway.kill_peer(tunnelled)
        assert "Hello" in curl(usual, plain.http)
        gateway.kill_peer(plain)
        assert "Hello" in curl(strict, kept.https)
        gateway.kill_peer(kept)
        with Run(tmp_path, urls, CRAWL_LEASES_POOL=gateway.pool) as run:
            wait_for("the new IDs", two_have_moved_and_one_is_refused, MOVE_TIMEOUT)
    assert len(shop.addresses()) == 3, "the spider's old peer, the one that it was compared with, and its new one"
    assert len(tunnelled.addresses()) == 2
    assert len(plain.addresses()) == 2
    assert len(kept.addresses()) == 1
    assert len(run.parsed) == len(urls)
    assert run.log.count(NEW_ID) == 1
    log = capfd.readouterr().err
    assert log.count("opens no tunnel while another one does") == 2
    assert f'session "{kept.host}" waits' in log


@pytest.fixture(scope="module")
def rotating(web: Web) -> Iterator[str]:
    with pools(web, {"wide": ([web.rotating], {"maxLeases": 100, "exit": {"mode": "Rotating"}})}):
        yield "wide"


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("scheme", ["https", "http"])
def test_scrapy_closes_only_the_refused_connections_of_a_rotating_gateway(rotating, shop, tmp_path, scheme):
    # Each connection has its own address, and the site accepts only every third address.
    shop.policy = lambda visit: FORBIDDEN if shop.addresses().index(visit.address) % 3 else None
    shop.delay = 0.05
    urls = pages(getattr(shop, scheme), 100)
    run = crawl(tmp_path, urls, CRAWL_LEASES_POOL=rotating, CONCURRENT_REQUESTS=4)
    good = {visit.address for visit in shop.visits if not visit.was_refused}
    refusals = Counter(visit.address for visit in shop.visits if visit.was_refused)
    assert run.parsed == set(urls)
    assert len(good) <= 4, "each of the four concurrent requests keeps its good connection"
    # A request may take a connection just before it is closed.
    assert refusals.total() <= 2 * len(refusals)


@pytest.mark.group("more-crawls")
def test_an_adapter_leaves_a_connection_that_is_redirected_to_a_refusal_on_another_host(web, rotating, shop):
    redirect = 302, {"Location": f"{web.site().http}/forbidden"}, ""
    shop.ban_first(2, redirect)
    with LeaseSession(rotating) as session:
        assert all(session.get(url).ok for url in pages(shop.http, 3))
    assert len(shop.addresses()) == 3
