"""Tests sites that ban an exit by redirecting it to a ban page. A hop is the request for the target of a redirect.

The fake site `shop` always answers /forbidden with 403, /captcha with a captcha, and /limited with 429.

A chain is a request with all its hops. A failed hop gets up to HOP_RETRIES retries of its own. Then the chain restarts
at its first URL, which may go through another exit. A redirect that every exit gets is no ban.
"""

import asyncio

import httpx
import pytest
from crawling.proxy_sites import site_status, wait_for_refusal
from crawling.run import crawl, pages
from crawling.system import cooldowns
from test_adapters import client, each_library

from crawl_leases._rule.hops import HOP_RETRIES
from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.group("more-crawls"), pytest.mark.filterwarnings("ignore:Unverified HTTPS")]


def ban_by_redirect(shop, location):
    """Redirects the first exit to `location` after its first page. `{}` in there stands for the requested path."""

    def policy(visit):
        is_banned = len(shop.visits) > 1 and visit.address == shop.addresses()[0]
        if is_banned and visit.path.startswith("/page"):
            return 302, {"Location": location.format(visit.path)}, ""
        return None

    shop.policy = policy


@each_library
def test_a_redirect_to_a_refused_page_is_reported(library, shop):
    ban_by_redirect(shop, "/forbidden?from={}")
    with client(library, "six") as fetch:
        statuses = [fetch(url) for url in pages(shop.https, 10)]
    assert statuses == [200] * 10
    wait_for_refusal(shop)
    assert cooldowns(shop) <= set(shop.addresses()[:1])


def test_scrapy_reports_a_redirect_to_a_captcha(shop, tmp_path):
    ban_by_redirect(shop, "/captcha")
    urls = pages(shop.http, 30)
    run = crawl(tmp_path, urls, HTTPCACHE_ENABLED=True, CONCURRENT_REQUESTS=1, CRAWL_LEASES_MAX=6)
    wait_for_refusal(shop)
    assert cooldowns(shop) <= set(shop.addresses()[:1])
    assert run.parsed == set(run.results) == set(urls)


def test_scrapy_retries_through_another_exit_if_no_page_has_worked_yet(shop, tmp_path):
    """The only page leads the first exit through two redirects to a 403. Its one retry must use another exit."""

    def policy(visit):
        if visit.path == "/blocked":
            return 302, {"Location": "/forbidden"}, ""
        is_banned = visit.path == "/page/0" and visit.address == shop.addresses()[0]
        return (302, {"Location": "/blocked"}, "") if is_banned else None

    shop.policy = policy
    urls = pages(shop.http, 1)
    assert crawl(tmp_path, urls, CRAWL_LEASES_RETRY_TIMES=1).parsed == set(urls)


def redirect(shop, locations):
    """Redirects every exit. `locations` maps each path to its target."""
    shop.policy = lambda visit: (302, {"Location": locations[visit.path]}, "") if visit.path in locations else None


def test_scrapy_replaces_cached_redirects_to_the_ban_page(shop, tmp_path):
    """An earlier crawl has cached a real redirect from /old to /page/0, and redirects of all pages to a ban page.

    The ban is over now, so the next crawl must fetch those pages again. A last crawl uses only the cache, and shows
    that the good pages have replaced the redirects.
    """
    moved = {"/old": "/page/0"}
    redirect(shop, moved | dict.fromkeys(pages("", 4), "/forbidden"))
    old = f"{shop.http}/old"
    urls = pages(shop.http, 4)
    crawl(tmp_path, [old, *urls], HTTPCACHE_ENABLED=True, REDIRECT_ENABLED=False)
    redirect(shop, moved)
    # The duplicates filter drops three of the four redirects to the ban page.
    for is_offline in (False, True):
        run = crawl(tmp_path, [old, *urls[1:]], HTTPCACHE_ENABLED=True, HTTPCACHE_IGNORE_MISSING=is_offline)
        assert run.parsed == set(run.results) == set(urls)
    assert cooldowns(shop) == set()


def test_scrapy_gives_up_a_redirect_for_everybody_and_never_repeats_a_form(shop, tmp_path):
    """Three paths redirect every exit to a 403, and end as failures. Two others redirect to a good page.

    Only /private may be requested again, at most five times, because /form is a POST and /once has `dont_retry`.
    """
    refused = {"/private": {}, "/form": {"method": "POST"}, "/once": {"dont_retry": True}}
    redirect(shop, {path: f"/forbidden{path}" for path in refused} | {"/a": "/login", "/b": "/login"})
    run = crawl(tmp_path, [(shop.http + path, refused.get(path, {})) for path in [*refused, "/a", "/b"]])
    paths = [visit.path for visit in shop.visits]
    assert [paths.count(path) for path in ["/form", "/once", "/a", "/b"]] == [1] * 4
    assert 2 <= paths.count("/private") <= 6
    # The hop gets up to three retries of its own.
    assert 0 <= paths.count("/forbidden/private") - paths.count("/private") <= 3
    assert set(run.results) - run.parsed == {f"{shop.http}/forbidden{path}" for path in refused}
    assert cooldowns(shop) == set()


def test_a_rule_for_the_location_loses_no_page(shop):
    ban_by_redirect(shop, "/forbidden")

    def rule(response):
        return "Banned" if "/forbidden" in str(response.headers.get("Location")) else None

    with LeaseSession("six", rule=rule) as session:
        assert [session.get(url).status_code for url in pages(shop.http, 5)] == [200] * 5
    wait_for_refusal(shop)
    assert cooldowns(shop) <= set(shop.addresses()[:1])


@pytest.mark.parametrize(("start", "location", "status"), [("/page/3", "/forbidden", 403), ("/page", "/login", 200)])
def test_redirects_for_everybody_cost_no_exit(start, location, status, shop):
    """After one good page, every exit is redirected: for some pages to a 403, or for all pages to a login."""
    with LeaseSession("six") as session:
        assert session.get(f"{shop.http}/page/1").ok
        shop.policy = lambda visit: (302, {"Location": location}, "") if visit.path.startswith(start) else None
        assert [session.get(url).status_code for url in pages(shop.http, 4, "page/3")] == [status] * 4
    assert cooldowns(shop) == set()


@each_library
def test_a_form_is_not_sent_again_if_the_page_after_it_is_refused(library, shop):
    shop.policy = lambda visit: (303, {"Location": "/forbidden"}, "") if visit.body else None
    with client(library, "six") as fetch:
        assert fetch(f"{shop.https}/form", b"order") == 403
    assert sum(visit.body == b"order" for visit in shop.visits) == 1


def send_to_block_page(shop, location):
    """The first two exits get a redirect to a page that answers 429 to everybody."""

    def policy(visit):
        if visit.address in shop.addresses()[:2] and visit.path.startswith("/page"):
            return 302, {"Location": location.format(visit.path)}, ""
        return None

    shop.policy = policy


def assert_no_rate(shop):
    """Checks that the server has not taken the block page's 429 for a rate limit."""
    assert "learned" not in str(site_status(shop)).lower(), site_status(shop)
    assert cooldowns(shop) <= set(shop.addresses()[:2])


@pytest.mark.parametrize("location", ["/limited?continue={}", "/limited", "/limited{}"])
def test_scrapy_gets_all_pages_past_a_block_page_with_429(shop, tmp_path, location):
    send_to_block_page(shop, location)
    urls = pages(shop.https, 60)
    run = crawl(tmp_path, urls)
    assert run.parsed == set(run.results) == set(urls)
    # Nearly all pages can start before an exit is known to be banned, and each redirected one costs a control request.
    assert sum(visit.path.startswith("/page") and visit.was_refused for visit in shop.visits) < 2 * len(urls)
    # Each hop has three retries.
    assert sum(visit.path.startswith("/limited") for visit in shop.visits) < 4 * len(urls)
    assert_no_rate(shop)


@each_library
def test_an_adapter_gets_all_pages_past_a_block_page_with_429(library, shop):
    send_to_block_page(shop, "/limited?continue={}")
    with client(library, "six", rotate=True) as fetch:
        assert [fetch(url) for url in pages(shop.https, 20)] == [200] * 20
    assert_no_rate(shop)


def with_requests(url):
    with LeaseSession("six") as session:
        return session.get(url).url


def with_curl_cffi(url):
    with CurlSession("six") as session:
        return session.get(url).url


def with_httpx(url):
    with httpx.Client(transport=LeaseTransport("six"), follow_redirects=True) as session:
        return str(session.get(url).url)


def with_aiohttp(url):
    async def fetch():
        async with lease_session(LeaseMiddleware("six")) as session, session.get(url) as response:
            return str(response.url)

    return asyncio.run(fetch())


@pytest.mark.parametrize("fetch", [with_requests, with_httpx, with_aiohttp, with_curl_cffi])
@pytest.mark.parametrize("path", ["/page/old", "/page/new"])
def test_the_caller_sees_the_url_of_the_page_after_a_block_page_on_another_host(web, shop, fetch, path):
    """The first request is redirected to a 429 on another host, so the chain restarts.

    The response must have the URL at which the second chain ends. The relative location `new` must be resolved against
    the shop, and not against the other host.
    """
    block_page = f"{web.site().http}/limited"

    def policy(visit):
        if len(shop.visits) == 1:
            return 302, {"Location": block_page}, ""
        if visit.path == "/page/old":
            return 302, {"Location": "new"}, ""
        return None

    shop.policy = policy
    assert fetch(shop.http + path) == f"{shop.http}/page/new"


def test_the_attempts_are_bounded_if_the_block_page_has_a_new_path_each_time(shop):
    with LeaseSession("six", retries=2) as session:
        assert session.get(f"{shop.http}/page/0").ok
        shop.policy = lambda visit: visit.path == "/gone" and (302, {"Location": f"/forbidden/{len(shop.visits)}"}, "")
        assert session.get(f"{shop.http}/gone").status_code == 403
    assert sum(visit.path == "/gone" for visit in shop.visits) == 3, "the first attempt and two retries"


def test_a_restart_follows_the_new_query_of_a_redirect(shop):
    """Each redirect has a new token, and the first token is refused. After its retries, the second must be used."""

    def policy(visit):
        if visit.path == "/file":
            return 302, {"Location": f"/download?token={len(shop.visits)}"}, ""
        return (403, {}, "This token is used up") if visit.path == "/download?token=1" else None

    shop.policy = policy
    with LeaseSession("six") as session:
        assert session.get(f"{shop.https}/file", verify=False).ok
    assert [visit.path for visit in shop.visits].count("/download?token=1") == 1 + HOP_RETRIES


def test_a_post_is_not_taken_for_the_hop_of_a_redirect(shop):
    """The program does not follow the redirect, but then sends a POST to its target.

    If the client took that for the hop, it would restart at /account, and return that page's 200.
    """
    shop.policy = lambda visit: (302, {"Location": "/forbidden"}, "") if len(shop.visits) == 1 else None
    with LeaseSession("six", retries=1) as session:
        assert session.get(f"{shop.http}/account", allow_redirects=False).status_code == 302
        assert session.post(f"{shop.http}/forbidden", data="login").status_code == 403


@pytest.mark.parametrize("good_pages", [0, 1])
def test_a_page_outlasts_an_outage_that_redirects_to_a_maintenance_page(shop, good_pages):
    """After `good_pages` requests, the site redirects to a 503 until it has had 11 requests of any kind.

    That outlasts two chains with all the retries of their hops, so the page must restart at least twice.
    """

    def policy(visit):
        if visit.path == "/maintenance":
            return 503, {}, "Back soon"
        return (302, {"Location": "/maintenance"}, "") if good_pages < len(shop.visits) <= 11 else None

    shop.policy = policy
    with LeaseSession("six") as session:
        assert all(session.get(url, verify=False).ok for url in pages(shop.https, good_pages + 1))
