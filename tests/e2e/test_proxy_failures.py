"""Tests what each library does when a vendor's proxy refuses to open a tunnel, closes the connection or hangs."""

import asyncio
from collections import Counter
from contextlib import suppress
from urllib.parse import urlsplit

import pytest
from crawling.rounds import Request, one_by_one, send
from crawling.run import crawl, pages
from crawling.system import cooldowns, pools, wait_for
from crawling.web import PASSWORD, SECRETS, _copy
from test_adapters import client, each_library, shows_password
from test_crawls import IN_BROWSER, browser  # noqa: F401

from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.group("more-crawls"), pytest.mark.filterwarnings("ignore:Unverified HTTPS")]
#: The vendor's response when the account has no traffic left. It quotes the login, which no log may show.
USED_UP = f"HTTP/1.1 407 TRAFFIC_EXHAUSTED\r\nX-Error-Description: top up {SECRETS[1]}\r\n"
USED_UP += "Content-Length: 0\r\nConnection: close\r\n\r\n"
#: How logs and errors must quote that response.
QUOTED = "the proxy answered 407 TRAFFIC_EXHAUSTED (X-Error-Description: top up ***"
#: An answer that closes the connection without a response.
CLOSE = ""
#: An answer that is no complete response, so the client waits for more.
HANG = "It sends no more than this."
#: A page waits through this many refusals before any library closes an idle connection by itself. If there are
#: fewer, our client has closed it.
MANY = 7
REACTORLESS = {"TWISTED_REACTOR_ENABLED": False}
POOL = {"CRAWL_LEASES_POOL": "vendor"}


class Vendor:
    """A proxy in front of a working one, which can refuse connections for the test's site. It lets probes through."""

    def __init__(self, web):
        #: Returns None to let a connection through, or else what to send, such as USED_UP, CLOSE or HANG.
        self.answer = lambda: None
        #: The host of the test's site.
        self.host = None
        self.refusals = 0
        #: By host, because a library of an earlier test may still have a connection.
        self._open = Counter()
        self._behind = urlsplit(web.static[0])
        port = web._listen(self._serve, self._behind.hostname)
        self.urls = [f"http://me:{PASSWORD}@{self._behind.hostname}:{port}"]

    @property
    def open(self):
        """The number of open connections to the test's site."""
        return self._open[self.host]

    def refuse(self, *answers):
        """Gives the next connections these answers, and lets later ones through."""
        remaining = iter(answers)
        self.answer = lambda: next(remaining, None)

    def allow_one_connection(self):
        """Refuses a connection while another one is open, but at most MANY times."""
        self.answer = lambda: USED_UP if self.open and self.refusals < MANY else None

    async def _serve(self, reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        request_line, _, _ = head.partition(b"\r\n")
        is_for_site = f"{self.host}:".encode() in request_line
        answer = self.answer() if is_for_site else None
        if answer is None:
            await self._let_through(head, reader, writer, is_counted=is_for_site)
            return
        self.refusals += 1
        writer.write(answer.encode())
        if answer != CLOSE:
            # The connection stays open until the client sends something or closes it.
            await reader.read(1)

    async def _let_through(self, head, reader, writer, *, is_counted):
        from_proxy, to_proxy = await asyncio.open_connection(self._behind.hostname, self._behind.port)
        to_proxy.write(head)
        # The next test may change `self.host` before this connection ends.
        host = self.host
        if is_counted:
            self._open[host] += 1
        await asyncio.gather(_copy(reader, to_proxy), _copy(from_proxy, writer))
        if is_counted:
            self._open[host] -= 1


@pytest.fixture(scope="module")
def lines(web):
    """The vendor behind the pool `vendor`, which all tests of a module share."""
    vendor = Vendor(web)
    with pools(web, {"vendor": (vendor.urls, {})}):
        yield vendor


@pytest.fixture
def vendor(lines, shop):
    """The shared vendor, reset for this test's site."""
    lines.answer = lambda: None
    lines.host = shop.host
    lines.refusals = 0
    return lines


@each_library
def test_a_form_outlasts_refused_tunnels_and_arrives_once(library, vendor, shop, caplog):
    vendor.refuse(USED_UP, CLOSE, USED_UP)
    with client(library, "vendor", retries=1) as fetch:
        assert fetch(f"{shop.https}/form", b"order") == 200
    assert [visit.body for visit in shop.visits] == [b"order"]
    assert cooldowns(shop) == set()
    expected_quote = "answered 407" if library == "crawlee" else QUOTED
    assert expected_quote in caplog.text
    assert SECRETS[1] not in caplog.text


@each_library
def test_the_exception_quotes_the_vendor(library, vendor, shop):
    vendor.refuse(USED_UP)
    with client(library, "vendor", retries=0) as fetch, pytest.raises(Exception, match="answered 407") as raised:
        fetch(shop.https)
    expected_kind = "ConnectionError" if "curl_cffi" in library else "Proxy"
    assert expected_kind in type(raised.value).__name__
    assert not shows_password(raised.value)


@each_library
def test_a_form_is_not_sent_again_after_a_503_or_a_failed_tunnel_behind_its_redirect(library, vendor, shop):
    answers = {b"busy": (503, {"Retry-After": "1"}, ""), b"order": (303, {"Location": shop.https}, "")}
    shop.policy = lambda visit: answers.get(visit.body)
    with client(library, "vendor") as fetch:
        assert fetch(f"{shop.http}/form", b"busy") == 503
        # The vendor refuses one connection after the second form has arrived, which is the tunnel for its redirect.
        vendor.answer = lambda: USED_UP if len(shop.visits) == 2 and not vendor.refusals else None
        # Crawlee cannot retry the redirect alone.
        with suppress(Exception):
            fetch(f"{shop.http}/form", b"order")
    assert vendor.refusals == 1
    assert [visit.body for visit in shop.visits if visit.body] == [b"busy", b"order"]


@each_library
def test_idle_tunnels_make_room_at_a_limit_of_connections(library, vendor, shop):
    vendor.allow_one_connection()
    with client(library, "vendor") as fetch:
        assert [fetch(shop.https), fetch(shop.http)] == [200, 200]
    assert 0 < vendor.refusals < MANY


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_form_outlasts_refused_tunnels_and_arrives_once_in_node(vendor, shop, capfd):
    vendor.refuse(USED_UP, CLOSE, USED_UP)
    (result,) = send("fetch", "vendor", [[Request(f"{shop.https}/form", "order")]])
    assert result.status == 200
    assert [visit.body for visit in shop.visits] == [b"order"]
    assert cooldowns(shop) == set()
    log = capfd.readouterr().err
    assert "407 TRAFFIC_EXHAUSTED (x-error-description: top up ***" in log
    assert SECRETS[1] not in log


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_the_exception_quotes_the_vendor_in_node(vendor, shop):
    vendor.answer = lambda: USED_UP
    (result,) = send("fetch", "vendor", [[shop.https]], wait=2)
    assert result.status is None
    assert "407 TRAFFIC_EXHAUSTED" in result.text
    assert not any(secret in result.text for secret in SECRETS)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_form_is_not_sent_again_after_a_503_or_a_failed_tunnel_behind_its_redirect_in_node(vendor, shop):
    answers = {b"busy": (503, {"Retry-After": "1"}, ""), b"order": (303, {"Location": shop.https}, "")}
    shop.policy = lambda visit: answers.get(visit.body)
    vendor.answer = lambda: USED_UP if len(shop.visits) == 2 and not vendor.refusals else None
    forms = [Request(f"{shop.http}/form", body) for body in ("busy", "order")]
    assert [result.status for result in send("fetch", "vendor", one_by_one(forms))] == [503, 200]
    assert vendor.refusals == 1
    assert [visit.body for visit in shop.visits if visit.body] == [b"busy", b"order"]


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_idle_tunnels_make_room_at_a_limit_of_connections_in_node(vendor, shop):
    vendor.allow_one_connection()
    assert [result.status for result in send("fetch", "vendor", one_by_one([shop.https, shop.http]))] == [200, 200]
    assert 0 < vendor.refusals < MANY


def test_a_response_that_the_caller_keeps_holds_no_tunnel_open(vendor, shop):
    with LeaseSession("vendor") as session:
        response = session.get(shop.https, verify=False)
    wait_for("the end of the tunnel", lambda: not vendor.open)
    assert response.ok


@pytest.mark.parametrize("settings", [{}, REACTORLESS], ids=["twisted", "reactorless"])
def test_scrapy_uses_no_retry_for_a_tunnel_that_is_refused_closed_or_hangs(vendor, shop, tmp_path, settings):
    vendor.refuse(USED_UP, CLOSE, HANG)
    url = f"{shop.https}/form"
    run = crawl(tmp_path, [(url, {"method": "POST"})], **POOL, DOWNLOAD_TIMEOUT=3, RETRY_TIMES=0, **settings)
    assert run.parsed == {url}
    assert len(shop.visits) == 1
    assert cooldowns(shop) == set()
    assert QUOTED in run.log
    assert run.log.count("the proxy opened no tunnel") >= 2


def test_scrapy_gives_the_answer_to_the_errback(vendor, shop, tmp_path):
    vendor.refuse(USED_UP)
    (result,) = crawl(tmp_path, [(shop.https, {"dont_retry": True})], **POOL).results.values()
    assert result["error"].startswith(f"TunnelError('{QUOTED}")


def test_scrapy_closes_idle_tunnels_at_a_limit_of_connections(vendor, shop, tmp_path):
    vendor.allow_one_connection()
    urls = pages(shop.https, 1) + pages(shop.http, 1)
    assert crawl(tmp_path, urls, CONCURRENT_REQUESTS=1, **POOL).parsed == set(urls)
    assert 0 < vendor.refusals < MANY


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.parametrize("answer", [USED_UP, "HTTP/1.1 503 No\r\n\r\n"], ids=["407", "503"])
def test_a_browser_tells_a_refused_tunnel_from_the_site(vendor, shop, tmp_path, browser, answer):  # noqa: F811
    vendor.refuse(answer, answer)
    run = crawl(tmp_path, [(shop.https, IN_BROWSER)], **browser, **POOL)
    assert len(run.parsed) == 1
    assert " the proxy " in run.log


def test_only_the_retry_middleware_sends_a_form_again_after_a_timeout(shop, tmp_path):
    shop.delay = 2
    run = crawl(tmp_path, [(shop.https, {"method": "POST"})], DOWNLOAD_TIMEOUT=1, RETRY_TIMES=1)
    assert len(shop.visits) == 2
    assert not run.parsed


def test_the_retry_middleware_adds_no_attempts_at_a_host_that_is_down(shop, tmp_path):
    run = crawl(tmp_path, pages(shop.https, 100, "crash"))
    assert len(run.results) == 100
    assert "retry/count" not in run.log
