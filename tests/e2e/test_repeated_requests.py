"""Tests that a request which a client retries has the present cookies and a new signature, as a new one would."""

import asyncio
import itertools
import threading
import uuid
from urllib.parse import parse_qs, urlsplit

import httpx
import pytest
import requests
from crawlee.sessions import Session as CrawleeSession
from crawling.run import crawl, pages
from crawling.system import cooldowns
from test_adapters import LIBRARIES, client

from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport
from crawl_leases.requests import LeaseAdapter, LeaseSession

pytestmark = [pytest.mark.group("slow"), pytest.mark.filterwarnings("ignore:Unverified HTTPS", "ignore:Setting per")]
#: Runs a test with each library that has a cookie jar. Crawlee has one only with a session.
each_jar = pytest.mark.parametrize("library", [name for name in LIBRARIES if name != "crawlee"])
#: A page that would be retried for minutes ends after this number of seconds.
DEADLINE = 20


@pytest.fixture
def named(shop, web):
    """The site's URL with a host name, because aiohttp keeps no cookies for an address."""
    name = f"shop-{shop.host.replace('.', '-')}.test"
    web.name(shop, [name])
    return f"https://{name}"


def cookies_of(visit):
    return set(filter(None, visit.headers.get("cookie", "").split("; ")))


def demand_cookie(status):
    """Returns a policy that refuses a request without the cookie `key`, and sets that cookie in the refusal."""
    refusal = status, {"Set-Cookie": "key=1; Path=/", "Retry-After": "0"}, "Again"
    return lambda visit: None if "key=1" in cookies_of(visit) else refusal


def own_session(**options):
    """Returns a plain session of requests with our adapter mounted."""
    session = requests.Session()
    session.mount("http://", LeaseAdapter("six", **options))
    session.mount("https://", session.get_adapter("http://"))
    return session


@each_jar
@pytest.mark.parametrize("status", [429, 403])
def test_the_cookie_of_a_refusal_is_sent_back(library, status, shop, named):
    shop.policy = demand_cookie(status)
    with client(library, "six", deadline=DEADLINE) as fetch:
        assert [fetch(url) for url in pages(named, 3)] == [200] * 3
    assert len(shop.visits) == 4, "three pages, and one refusal before the cookie was known"
    assert cooldowns(shop) == set()


def test_crawlee_sends_the_cookie_of_a_refusal_back(shop, named):
    async def fetch():
        async with LeaseHttpClient("six", impit={"verify": False}, deadline=DEADLINE) as leases:
            return (await leases.send_request(named, session=CrawleeSession())).status_code

    shop.policy = demand_cookie(429)
    assert asyncio.run(fetch()) == 200


@pytest.mark.parametrize("status", [429, 403])
def test_scrapy_sends_the_cookie_of_a_refusal_back(status, shop, named, tmp_path):
    shop.policy = demand_cookie(status)
    assert crawl(tmp_path, pages(named, 10), CRAWL_LEASES_DEADLINE=DEADLINE).parsed == set(pages(named, 10))
    # Pages that left before the first cookie came are refused once, which may cause control requests.
    assert sum(visit.was_refused for visit in shop.visits) <= 10
    assert cooldowns(shop) == set()


@each_jar
def test_a_ban_that_sets_ever_new_cookies_is_retried_through_other_exits(library, shop, named):
    def ban_three(visit):
        is_banned = visit.address in shop.addresses()[:3]
        return (403, {"Set-Cookie": f"bot={uuid.uuid4().hex}; Path=/"}, "No") if is_banned else None

    shop.policy = ban_three
    with client(library, "six") as fetch:
        assert [fetch(url) for url in pages(named, 3)] == [200] * 3


@each_jar
def test_the_cookie_of_a_refusal_does_not_keep_the_crawl_on_one_exit(library, shop, named):
    """A cookie may be a login, which keeps a crawl on its exit. One that a refusal has set must not do that.

    The first two pages get the cookie. The next six are slow and parallel, so they should spread over several exits.
    """
    shop.policy = demand_cookie(403)
    with client(library, "six", deadline=DEADLINE, max_leases=3, requests_per_proxy=1) as fetch:
        assert [fetch(url) for url in pages(named, 2)] == [200] * 2
        shop.visits.clear()
        shop.delay = 0.3
        assert fetch(pages(named, 6)) == [200] * 6
    assert len(shop.addresses()) > 1


@pytest.mark.parametrize("library", ["requests", "own session", "httpx", "curl_cffi"])
def test_a_retry_keeps_the_cookies_and_the_header_of_its_request(library, shop):
    """The first request for each path gets 500 and a cookie, so the five visits are /a, /a, /b, /b and /b.

    The retry of /a must have both the request's own cookie and the new one. Libraries differ in how they combine a
    Cookie header with their jar, so the retry of /b is compared with a new request.
    """

    def crash_once(visit):
        is_first = sum(other.path == visit.path for other in shop.visits) == 1
        return (500, {"Set-Cookie": f"key={visit.path[1:]}; Path=/"}, "Oops") if is_first else None

    shop.policy = crash_once
    sessions = {
        "requests": lambda: LeaseSession("six"),
        "own session": own_session,
        "httpx": lambda: httpx.Client(transport=LeaseTransport("six")),
        "curl_cffi": lambda: CurlSession("six"),
    }
    with sessions[library]() as session:
        session.get(f"{shop.http}/a", cookies={"own": "1"})
        session.get(f"{shop.http}/b", headers={"Cookie": "explicit=1"})
        # This is what the library sends by itself with such a header, now that the jar has the cookie.
        session.get(f"{shop.http}/b", headers={"Cookie": "explicit=1"})
    retry_of_a = shop.visits[1]
    retry_of_b = shop.visits[3]
    new_request_for_b = shop.visits[4]
    assert cookies_of(retry_of_a) == {"own=1", "key=a"}
    assert retry_of_b.headers["cookie"] == new_request_for_b.headers["cookie"]


def test_without_a_jar_in_reach_the_program_gets_a_new_cookie_once(shop):
    """A bare transport has no jar, so it returns the first refusal, for the program to store the cookie.

    The second request comes without that cookie, so it is retried as usual until the site's refusals end.
    """
    refusal = 403, {"Set-Cookie": "key=1"}, "No"
    shop.policy = lambda visit: refusal if len(shop.visits) < 8 else None
    with LeaseTransport("six") as transport:
        first, second = (transport.handle_request(httpx.Request("GET", shop.http)) for _ in range(2))
    assert first.status_code == 403
    assert first.headers["set-cookie"] == "key=1"
    assert second.status_code == 200


def accept_each_nonce_once(shop):
    """Makes the site refuse a nonce that it has seen before. Pages 1 and 3 also fail twice with 500."""

    def nonces(visit):
        """The nonce in the header of `sign_header`, or else all that `sign_query` has added to the query."""
        if "x-nonce" in visit.headers:
            return [visit.headers["x-nonce"]]
        return parse_qs(urlsplit(visit.path).query)["n"]

    def policy(visit):
        if not visit.path.startswith("/page"):
            return None  # A control request has no signature.
        has_old_nonce_too = len(nonces(visit)) > 1
        earlier_nonces = [nonces(earlier) for earlier in shop.visits[:-1] if earlier.path.startswith("/page")]
        if has_old_nonce_too or nonces(visit) in earlier_nonces:
            return 403, {}, "This signature was used"
        path = urlsplit(visit.path).path
        attempt = sum(urlsplit(other.path).path == path for other in shop.visits)
        return (500, {}, "Oops") if path.endswith(("1", "3")) and attempt <= 2 else None

    shop.policy = policy


def sign_header(request):
    request.headers["X-Nonce"] = uuid.uuid4().hex
    return request


def sign_query(request):
    if isinstance(request, httpx.Request):
        request.url = request.url.copy_add_param("n", uuid.uuid4().hex)
    else:
        request.prepare_url(request.url, {"n": uuid.uuid4().hex})
    return request


@pytest.mark.parametrize("library", ["requests", "own session", "httpx"])
@pytest.mark.parametrize(("sign", "is_for_session"), [(sign_header, False), (sign_header, True), (sign_query, False)])
def test_auth_signs_each_attempt(library, sign, is_for_session, shop):
    accept_each_nonce_once(shop)
    sessions = {
        "requests": lambda: LeaseSession("six", deadline=DEADLINE),
        "own session": lambda: own_session(deadline=DEADLINE),
        "httpx": lambda: httpx.Client(transport=LeaseTransport("six", verify=False, deadline=DEADLINE)),
    }
    with sessions[library]() as session:
        session.auth = sign if is_for_session else None
        arguments = {} if is_for_session else {"auth": sign}
        if library != "httpx":
            arguments["verify"] = False
        assert [session.get(url, **arguments).status_code for url in pages(shop.https, 4)] == [200] * 4
    # Pages 1 and 3 get two 500s each. A replayed nonce would add a 403.
    assert sum(visit.was_refused for visit in shop.visits) == 4, "only the crashes"


def test_async_clients_sign_each_attempt(shop):
    async def sign(request, handler):
        return await handler(sign_header(request))

    async def fetch():
        transport = AsyncLeaseTransport("six", deadline=DEADLINE)
        async with httpx.AsyncClient(transport=transport, auth=sign_header) as httpx_client:
            assert (await httpx_client.get(f"{shop.http}/page/1")).status_code == 200
        leases = LeaseMiddleware("six", deadline=DEADLINE)
        async with lease_session(leases, middlewares=(leases, sign)) as session:
            assert (await session.get(f"{shop.http}/page/3")).status == 200

    accept_each_nonce_once(shop)
    asyncio.run(fetch())


def test_a_middleware_of_scrapy_signs_each_attempt(shop, tmp_path):
    code = """
import uuid

class Signs:
    def process_request(self, request):
        request.headers["X-Nonce"] = uuid.uuid4().hex
"""
    (tmp_path / "signs.py").write_text(code)
    accept_each_nonce_once(shop)
    middlewares = {"crawl_leases.scrapy.LeaseMiddleware": 740, "signs.Signs": 800}
    assert crawl(tmp_path, pages(shop.http, 4), DOWNLOADER_MIDDLEWARES=middlewares).parsed == set(pages(shop.http, 4))


def test_a_signature_that_cannot_be_renewed_counts_against_no_exit(shop):
    """The client cannot run an auth with a lock and its own flow again, so it replays the signature.

    The retry of /page/1 after its 500 therefore gets 403. That says nothing about the exit.
    """

    class Locked(httpx.Auth):
        lock = threading.Lock()

        def sync_auth_flow(self, request):
            with self.lock:
                yield sign_header(request)

    accept_each_nonce_once(shop)
    with httpx.Client(transport=LeaseTransport("six", deadline=DEADLINE), auth=Locked()) as session:
        assert [session.get(url).status_code for url in pages(shop.http, 3)] == [200, 403, 200]
    assert sum(visit.path == "/page/0" for visit in shop.visits) == 1
    assert cooldowns(shop) == set()


@pytest.mark.parametrize("library", ["requests", "httpx"])
def test_digest_authentication_counts_on(library, shop):
    """The site asks for a login, answers the first signed request with 500, and accepts its retry."""

    def policy(visit):
        if "authorization" not in visit.headers:
            return 401, {"WWW-Authenticate": 'Digest realm="shop", nonce="1", qop="auth"'}, "Log in"
        number = next(signed)
        return (500, {}, "Oops") if number == 0 else None

    signed = itertools.count()
    shop.policy = policy
    if library == "httpx":
        session = httpx.Client(transport=LeaseTransport("six"))
        auth = httpx.DigestAuth("me", "secret")
    else:
        session = LeaseSession("six")
        auth = requests.auth.HTTPDigestAuth("me", "secret")
    with session:
        assert session.get(shop.http, auth=auth).status_code == 200
    # `nc` counts the uses of the server's nonce, so the retry must have the next number.
    _, crashed, retry = shop.visits
    assert "nc=00000002" not in crashed.headers["authorization"]
    assert "nc=00000002" in retry.headers["authorization"]


@pytest.mark.parametrize("library", ["requests", "httpx"])
def test_the_retry_of_a_hop_to_another_host_is_not_signed(library, shop, web):
    """The library drops Authorization when a redirect leaves the host. The retry of that hop must not add it."""

    def sign(request):
        request.headers["Authorization"] = uuid.uuid4().hex
        return request

    other = web.site()
    shop.policy = lambda visit: (302, {"Location": other.http}, "")
    other.policy = demand_cookie(500)
    if library == "httpx":
        session = httpx.Client(transport=LeaseTransport("six"), follow_redirects=True)
    else:
        session = LeaseSession("six")
    with session:
        assert session.get(shop.http, auth=sign).status_code == 200
    assert len(other.visits) == 2
    assert not any("authorization" in visit.headers for visit in other.visits)
