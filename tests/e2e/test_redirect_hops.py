"""Tests that a client retries only the failed hop of a redirect, which is the request for the redirect's target.

It must not ask for the first URL again, because that link may work only once, or put an item into a cart.
"""

import asyncio

import httpx
import pytest
from crawling.node import connect
from crawling.run import crawl, pages
from test_adapters import LIBRARIES, client
from test_blocked_crawls import block_page
from test_nodejs import CHEERIO, FETCH, requests_for, run
from test_nodejs_blocks import LOADERS

from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")
ALL_PAGES_COME = "for (const page of await load(urls, options)) assert.match(page.text, /^Hello/);"
each_failure = pytest.mark.parametrize(("scheme", "status", "times"), [("https", 429, 1), ("http", 502, 2)])


def fail_behind_links(shop, status, times):
    """Makes /link/N redirect to /file/N, whose first `times` requests get this status."""

    def policy(visit):
        if visit.path.startswith("/link"):
            return 302, {"Location": visit.path.replace("link", "file")}, ""
        fails = visit.path.startswith("/file") and len(requests_for(shop, visit.path)) <= times
        return (status, {}, "Not now") if fails else None

    shop.policy = policy


def assert_only_hops_were_retried(shop, count, times):
    """Checks that each of `count` links was requested once, and its file retried `times` times on the same exit."""
    for number in range(count):
        [link] = requests_for(shop, f"/link/{number}")
        retries = requests_for(shop, f"/file/{number}")[1 : times + 1]
        assert [visit.address for visit in retries] == [link.address] * times


@pytest.mark.group("more-crawls", main=["requests-http-502-2", "requests-https-429-1"])
@each_failure
@pytest.mark.parametrize("library", [name for name in LIBRARIES if name != "crawlee"])
def test_an_adapter_retries_the_hop_through_the_exit_that_got_the_redirect(library, scheme, status, times, shop):
    fail_behind_links(shop, status, times)
    with client(library, "six") as fetch:
        assert fetch(pages(getattr(shop, scheme), 3, "link")) == [200] * 3
    assert_only_hops_were_retried(shop, 3, times)


@pytest.mark.group("more-crawls")
@each_failure
def test_scrapy_retries_the_hop(scheme, status, times, shop, tmp_path):
    fail_behind_links(shop, status, times)
    site = getattr(shop, scheme)
    assert crawl(tmp_path, pages(site, 3, "link")).parsed == set(pages(site, 3, "file"))
    assert_only_hops_were_retried(shop, 3, times)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@each_failure
@pytest.mark.parametrize("library", LOADERS)
def test_the_hop_is_retried_in_node(library, scheme, status, times, shop):
    fail_behind_links(shop, status, times)
    with connect("six") as forwarder:
        run(forwarder, LOADERS[library] + ALL_PAGES_COME, urls=pages(getattr(shop, scheme), 3, "link"), options={})
    assert_only_hops_were_retried(shop, 3, times)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_hop_without_a_response_is_retried_alone_in_node(shop):
    """The site refuses nothing, but the connection of the second request, which is the hop, is cut.

    The site does not record that request, so its second visit is the retry.
    """
    fail_behind_links(shop, status=200, times=0)
    requests = []

    def cut_second_request(exit):
        requests.append(exit)
        if len(requests) == 2:
            raise OSError

    # The site calls this before each request, and an OSError cuts the connection.
    shop.latency = cut_second_request
    with connect("six") as forwarder:
        run(forwarder, LOADERS["fetch"] + ALL_PAGES_COME, urls=pages(shop.https, 1, "link"), options={})
    assert [visit.path for visit in shop.visits] == ["/link/0", "/file/0"]


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("status", [403, 429, 503])
def test_a_session_adds_each_item_to_its_cart_once(status, shop):
    fail_behind_links(shop, status, times=1)
    with client("requests", "six", session=f"cart-{shop.host}") as fetch:
        assert [fetch(url) for url in [shop.https, *pages(shop.https, 3, "link")]] == [200] * 4
    assert_only_hops_were_retried(shop, count=3, times=1)


def challenge_behind_links(shop):
    """Makes /link redirect to /cart, where every exit gets Cloudflare's challenge, with the status 403."""

    def policy(visit):
        if visit.path.startswith("/link"):
            return 302, {"Location": "/cart"}, ""
        return block_page("cloudflare-challenge") if visit.path == "/cart" else None

    shop.policy = policy


@pytest.mark.group("more-crawls")
def test_a_session_adds_an_item_once_if_only_its_cart_is_challenged(shop):
    challenge_behind_links(shop)
    with LeaseSession("six", session=f"cart-{shop.host}", raise_refused=False) as session:
        assert [session.get(shop.https + path, verify=False).status_code for path in ["/", "/link"]] == [200, 403]
    assert len(requests_for(shop, "/link")) == 1


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_session_adds_an_item_once_if_only_its_cart_is_challenged_in_node(shop):
    challenge_behind_links(shop)
    text = """
        const fetch = leaseFetch({ tls, session, raiseRefused: false });
        assert.deepEqual([(await fetch(site)).status, (await fetch(`${site}/link`)).status], [200, 403]);"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + text, site=shop.https, session=f"cart-{shop.host}")
    assert len(requests_for(shop, "/link")) == 1


def redirect_once_to_a_broken_page(shop):
    """Redirects only the site's second request, to a page that always gets 503, which may be a refusal."""

    def policy(visit):
        if visit.path == "/unavailable":
            return 503, {}, ""
        return (302, {"Location": "/unavailable"}, "") if len(shop.visits) == 2 else None

    shop.policy = policy


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("has_session", [False, True], ids=["cookie", "session"])
def test_a_crawl_that_keeps_its_exit_starts_again_if_the_hop_keeps_failing(has_session, shop):
    """No retry of the hop can work, so the second page must start again at its own URL, which works then.

    A cookie or a named session binds the crawl to its exit, so all this must happen on one address.
    """
    redirect_once_to_a_broken_page(shop)
    with LeaseSession("six", session=f"a-{shop.host}" if has_session else None) as session:
        for url in pages(shop.https, 2):
            assert session.get(url, cookies={"user": "1"}, verify=False).url == url
    assert len(shop.addresses()) == 1


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_session_starts_again_if_the_hop_keeps_failing_in_node(shop):
    redirect_once_to_a_broken_page(shop)
    text = LOADERS["fetch"] + "await load([site], options);" + ALL_PAGES_COME
    with connect("six") as forwarder:
        run(forwarder, text, site=shop.https, urls=pages(shop.https, 1), options={"session": f"a-{shop.host}"})
    assert len(shop.addresses()) == 1


# Each `with_` function gets the redirect from `link` without following it, and then requests its target itself. It
# returns the URL of the last response. Two of them take the target from the redirect, and ignore the second argument.
def with_requests(link, file):
    with LeaseSession("six", retries=1) as session:
        session.get(link, allow_redirects=False)
        return session.get(file, allow_redirects=False).url


def with_next_of_requests(link, _):
    with LeaseSession("six", retries=1) as session:
        return session.send(session.get(link, allow_redirects=False).next).url


def with_curl_cffi(link, file):
    with CurlSession("six", retries=1, allow_redirects=False) as session:
        session.get(link)
        return session.get(file).url


def with_httpx(link, _):
    with httpx.Client(transport=LeaseTransport("six", retries=1)) as session:
        return session.send(session.get(link).next_request).url


def with_aiohttp(link, file):
    async def fetch():
        async with lease_session(LeaseMiddleware("six", retries=1)) as session:
            await session.get(link, allow_redirects=False)
            return (await session.get(file)).url

    return asyncio.run(fetch())


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("follow", [with_requests, with_next_of_requests, with_curl_cffi, with_httpx, with_aiohttp])
def test_a_program_that_follows_a_redirect_itself_gets_the_url_that_it_has_asked_for(follow, shop):
    """The file always gets 403. The program has asked for it itself, so no retry may go back to the link."""
    fail_behind_links(shop, status=403, times=100)
    assert str(follow(f"{shop.http}/link/0", f"{shop.http}/file/0")) == f"{shop.http}/file/0"
    assert len(requests_for(shop, "/link/0")) == 1


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_an_error_handler_does_not_repeat_a_form_whose_next_page_is_forbidden_in_node(shop):
    """The form is accepted, and only the page after it fails. An `errorHandler` must not make Crawlee resend it."""
    shop.policy = lambda visit: (303, {"Location": "/forbidden"}, "") if visit.method == "POST" else None
    text = """
        const crawler = leaseCrawler(CheerioCrawler, {}, { maxConcurrency: 1, requestHandler() {}, errorHandler() {} });
        await crawler.run([site, { url: `${site}/order`, method: "POST", payload: "a" }]);"""
    with connect("six") as forwarder:
        run(forwarder, CHEERIO + text, site=shop.https)
    assert len(requests_for(shop, "/order")) == 1
