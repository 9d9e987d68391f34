"""Tests that refusals which are not about the exit's address put at most one exit in cooldown, and that real bans do.

In the tests' names, to rest an exit means to put it in cooldown. The client's test_verdicts.py has the long crawls.
"""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from crawling.proxy_sites import wait_for_refusal
from crawling.rounds import Request, one_by_one, send
from crawling.run import crawl, pages
from crawling.system import cooldowns, pools, wait_for
from crawling.web import EXITS, FORBIDDEN
from libraries import FETCH, IN_NODE

from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.group("more-crawls")

LIMITED = (429, {}, "Slow down")
each_engine = pytest.mark.parametrize("library", ["scrapy", FETCH])


def good_pages(library, folder, urls, pool="six", **settings):
    """Crawls the URLs in parallel, and returns those that have come. `settings` apply only to Scrapy."""
    if library == "scrapy":
        return crawl(folder, urls, CRAWL_LEASES_POOL=pool, **settings).parsed
    return {url for url, result in zip(urls, send(library, pool, [urls]), strict=True) if result.status == 200}


@each_engine
def test_random_refusals_rest_no_exit(shop, tmp_path, library):
    chance = random.Random(1).random
    shop.policy = lambda visit: FORBIDDEN if chance() < 0.05 else None
    urls = pages(shop.http, 300)
    assert good_pages(library, tmp_path, urls) == set(urls)
    assert cooldowns(shop) == set()


@each_engine
def test_a_crawl_whose_first_sixteen_exits_are_all_banned_finds_the_others(web, shop, tmp_path, library):
    exits = [f"127.2.0.{number}" for number in range(1, 41)]
    proxies = [web._proxy(lambda _, exit=exit: exit, exit) for exit in exits]
    banned = set()

    def policy(visit):
        if len(banned) < 16:
            banned.add(visit.address)
        return FORBIDDEN if visit.address in banned else None

    shop.policy = policy
    shop.delay = 1
    urls = pages(shop.http, 150)
    with pools(web, {"forty": (proxies, {"maxLeases": 1})}):
        assert good_pages(library, tmp_path, urls, "forty", CONCURRENT_REQUESTS=16, ROBOTSTXT_OBEY=False) == set(urls)


@pytest.mark.parametrize(
    ("library", "options"), [("requests", {"retries": 2}), pytest.param("fetch", {}, marks=IN_NODE)]
)
def test_no_page_is_lost_if_most_addresses_of_a_gateway_are_banned(shop, library, options):
    """Each connection has a new address, so a page needs up to seven attempts. They must not count as retries."""

    def policy(visit):
        # Of the first four requests, only the third is refused. After them, six in seven are.
        number = len(shop.visits)
        is_banned = (number == 3) if number <= 4 else (number % 7 != 0)
        return (403 if is_banned else 200), {}, "Hello"

    shop.policy = policy
    requests = [Request(url, headers={"Connection": "close"}) for url in pages(shop.http, 8)]
    assert send(library, "rotating", one_by_one(requests), **options) == [(200, "Hello")] * 8


def test_a_banned_cookie_rests_no_exit(shop, tmp_path):
    """After 40 requests the site refuses the spider's cookie through every exit, so no exit is at fault.

    A control request has no cookie and works, so the spider gets the refusals, as it would through a plain proxy.
    """

    def policy(visit):
        if "cookie" not in visit.headers:
            return 200, {"Set-Cookie": "visitor=1; Path=/"}, "Hello"
        return FORBIDDEN if len(shop.visits) > 40 else None

    shop.policy = policy
    urls = pages(shop.http, 80)
    run = crawl(tmp_path, urls)
    assert 0 < len(run.parsed) < len(urls)
    assert set(run.results) == set(urls)
    assert "check their URLs and your login" in run.log
    assert cooldowns(shop) == set()


@pytest.mark.parametrize(("kind", "status"), [("forbidden", 403), ("limited", 429)])
def test_the_first_pages_refuse_everybody(shop, monkeypatch, kind, status):
    """The first 20 pages are themselves at fault, and no other page has worked yet that could show that."""
    monkeypatch.setattr("crawl_leases._rule.retry.RETRY_DEADLINE", 5)
    with ThreadPoolExecutor(20) as threads, LeaseSession("six", retries=2, wait=20) as session:
        responses = threads.map(session.get, pages(shop.http, 20, kind) + pages(shop.http, 20))
        assert [response.status_code for response in responses] == [status] * 20 + [200] * 20
    assert len(cooldowns(shop)) <= 1


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize(("kind", "status"), [("forbidden", 403), ("limited", 429)])
def test_the_first_pages_refuse_everybody_in_node(shop, kind, status):
    results = send("fetch", "six", [pages(shop.http, 20, kind) + pages(shop.http, 20)], wait=20)
    assert [result.status for result in results] == [status] * 20 + [200] * 20
    assert len(cooldowns(shop)) <= 1


@pytest.mark.parametrize(
    ("library", "most", "banned"), [("scrapy", 1, 1), ("scrapy", 16, 3), pytest.param("fetch", None, 3, marks=IN_NODE)]
)
def test_real_bans_are_reported_and_lose_no_page(shop, tmp_path, library, most, banned):
    """The spider holds at most `most` leases. After 20 requests, the site bans its first `banned` exits."""

    def policy(visit):
        return FORBIDDEN if len(shop.visits) > 20 and visit.address in shop.addresses()[:banned] else None

    shop.policy = policy
    shop.delay = 0.02
    urls = pages(shop.http, 80)
    assert good_pages(library, tmp_path, urls, CRAWL_LEASES_MAX=most) == set(urls)
    wait_for_refusal(shop)
    assert cooldowns(shop) <= set(shop.addresses()[:banned])


def test_later_crawls_begin_on_a_good_exit_and_confirm_an_earlier_ban_when_they_rotate(unused_pool, shop):
    """The first crawl meets the ban and moves on. The second one must start on an exit that is not refused.

    When its rotation brings it to the banned exit, the new refusals lead to the cooldown.
    """
    shop.ban_first()
    with LeaseSession(unused_pool, max_leases=1) as session:
        assert all(session.get(url).ok for url in pages(shop.http, 3))
    earlier = len(shop.visits)
    with LeaseSession(unused_pool, max_leases=1, rotate=True) as session:

        def crawl_on():
            assert all(session.get(url).ok for url in pages(shop.http, 10))
            return cooldowns(shop)

        # The server lets a crawl try a bad exit again only after a minute.
        assert wait_for("the cooldown", crawl_on, timeout=300) == set(shop.addresses()[:1])
    assert not shop.visits[earlier].was_refused


def test_a_crawler_whose_exits_are_all_banned_finds_others(shop):
    with ThreadPoolExecutor(4) as threads, LeaseSession("six", max_leases=3) as session:

        def fetch_more():
            return all(list(threads.map(session.get, pages(shop.http, 8))))

        wait_for("three exits", lambda: fetch_more() and len(shop.addresses()) == 3)
        banned = set(shop.addresses())
        shop.policy = lambda visit: FORBIDDEN if visit.address in banned else None
        assert fetch_more(), "a page is lost"
    assert cooldowns(shop) <= banned


@pytest.mark.parametrize(("scheme", "refusal"), [("http", LIMITED), ("https", (503, {"Retry-After": "1"}, "Later"))])
@pytest.mark.parametrize(
    ("library", "job_folder"), [("scrapy", None), ("scrapy", "job"), pytest.param("fetch", None, marks=IN_NODE)]
)
def test_a_refusal_for_rate_costs_no_retry_and_no_exit(shop, tmp_path, scheme, refusal, library, job_folder):
    """One page is refused three times. It comes even to a spider with one retry, as these refusals do not count."""

    def policy(visit):
        is_unlucky = visit.path == "/page/5" and sum(other.path == visit.path for other in shop.visits) <= 3
        return refusal if is_unlucky else None

    shop.policy = policy
    urls = pages(getattr(shop, scheme), 20)
    settings = {"CRAWL_LEASES_RETRY_TIMES": 1, "RETRY_TIMES": 0, "JOBDIR": job_folder}
    assert good_pages(library, tmp_path, urls, **settings) == set(urls)
    # The three refusals cost three more requests, and one more is allowed.
    assert len(shop.visits) <= len(urls) + 4
    wait_for_refusal(shop)
    assert cooldowns(shop) == set()


def test_a_ban_with_an_unknown_status_causes_a_warning(shop, tmp_path):
    shop.policy = lambda visit: (451, {}, "No") if visit.address == EXITS[0] else None
    shop.delay = 0.05
    run = crawl(tmp_path, pages(shop.https, 100))
    (warning,) = [line for line in run.log.splitlines() if "keeps getting status" in line]
    assert "WARNING: six-" in warning
    assert "add 451 to CRAWL_LEASES_BANNED_STATUS" in warning
    assert "may be block pages" in run.log
    assert "is healthy" not in run.log
