"""Crawls without a session that log in to a site which ties the login to the address."""

import itertools
import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from crawling.logged_in import LIBRARIES, Worker
from crawling.proxy_sites import apply_site
from crawling.run import pages
from crawling.system import cooldowns, objects, wait_for

from crawl_leases import NoProxyAvailable
from crawl_leases._leases import lease_manager, rotation
from crawl_leases.requests import LeaseSession


class Mail:
    """Shows its login form, with status 200, to every address but the one that has logged in."""

    def __init__(self, site, last_page=12):
        self.last_page = last_page
        #: By number of a page: the statuses and headers of its next responses to the user who has logged in.
        self.failures = {}
        self._addresses = {}
        site.policy, site.delay = self._respond, 0.05

    def _respond(self, visit):
        token = visit.headers.get("authorization")
        if visit.path == "/login":
            login = token or f"sid={len(self._addresses)}"
            self._addresses[login] = visit.address
            return 200, {} if token else {"Set-Cookie": login}, "welcome /page/1"
        number = int(visit.path.rpartition("/")[2])
        link = f"/page/{number + 1}" if number < self.last_page else ""
        if self._addresses.get(token or visit.headers.get("cookie")) != visit.address:
            return 200, {}, f"form {link}"
        status, headers = next(self.failures.get(number, iter(())), (200, {}))
        return status, headers, f"{'page' if status == 200 else status} {link}"


@pytest.mark.parametrize(
    "library, token", [*((library, None) for library in LIBRARIES), ("requests", "secret"), ("crawlee", "secret")]
)
def test_it_does_not_give_way_and_the_waiting_crawler_says_why(shop, library, token, caplog):
    mail = Mail(shop, math.inf)
    with Worker(library, shop.https, "one", token=token) as worker:
        wait_for("the login", lambda: worker.pages)
        with LeaseSession("one", wait=0) as waiting, pytest.raises(NoProxyAvailable, match="may have logged in"):
            waiting.get(f"{shop.http}/login")
        mail.last_page = 0
        assert set(worker.wait()) == {"welcome", "page"}
    assert "may have logged in" in caplog.text


@pytest.mark.parametrize(
    "library, options",
    [
        ("requests", {}),
        ("requests", {"rotate": False}),
        ("requests", {"max_leases": 1}),
        ("scrapy", {}),
        ("scrapy", {"CRAWL_LEASES_ROTATE": False}),
        ("scrapy", {"CONCURRENT_REQUESTS": 1}),
    ],
    ids=str,
)
def test_it_gets_every_page_that_its_own_exit_can_get(shop, library, options):
    mail = Mail(shop)
    mail.failures = {
        2: itertools.repeat((500, {})),
        4: iter([(503, {})]),
        # Only another exit can show that these are not forbidden for everybody, and it gets the form.
        **{number: itertools.repeat((403, {})) for number in (6, 7, 8)},
        10: iter([(429, {"Retry-After": "2"})]),
    }
    with Worker(library, shop.https, "six", **options) as worker:
        got = dict(enumerate(worker.wait()))
    assert got.pop(2) == "500"
    assert {number for number in got if got[number] != "page"} == {0, 6, 7, 8}


def test_it_stays_after_a_proxy_has_failed_once(shop):
    mail, errors = Mail(shop), iter([502])
    shop.proxy_error = lambda _: next(errors, None) if len(shop.visits) == 4 else None
    with Worker("requests", shop.http, "six", retries=1) as worker:
        assert Counter(worker.wait()) == {"welcome": 1, "page": mail.last_page}
    assert shop.proxy_errors == 1


def test_it_waits_for_the_rate_of_its_exit_and_says_how_to_be_faster(shop):
    mail = Mail(shop)
    apply_site(shop, maxRequestsPerSecondPerExit=4)
    with Worker("requests", shop.https, "six") as worker:
        assert Counter(worker.wait()) == {"welcome": 1, "page": mail.last_page}
        assert worker.log.count("rotate=True") == 1


def test_it_keeps_its_exit_while_it_is_idle(web, shop, monkeypatch):
    def sites_with_lease():
        return {lease["spec"]["target"] for lease in objects("proxyleases")}

    monkeypatch.setattr(lease_manager, "IDLE_SECONDS", 0.1)
    Mail(shop)
    other = web.site()
    with LeaseSession("rotating") as anonymous, LeaseSession("six") as session:
        for path in ("login", "page/1"):
            session.get(f"{shop.http}/{path}")
        anonymous.get(other.http)
        wait_for("the release of the other lease", lambda: other.host not in sites_with_lease())
        assert sites_with_lease() == {shop.host}


@pytest.mark.parametrize("options", [{}, {"max_leases": 1}, {"retries": 1}], ids=str)
def test_a_crawl_with_a_cookie_leaves_a_banned_exit_and_loses_no_page(shop, options):
    with LeaseSession("six", **options) as session:
        session.cookies["visitor"] = "1"
        assert session.get(shop.http).ok
        shop.ban_first()
        urls = (f"{shop.http}/{number}" for number in itertools.count())

        def has_left():
            before = len(shop.visits)
            assert all(session.get(next(urls)).ok for _ in range(5))
            return not any(visit.was_refused for visit in shop.visits[before:])

        wait_for("five pages without a refusal", has_left)
    assert cooldowns(shop) <= {shop.visits[0].address}


@pytest.mark.parametrize(
    "sends_cookie, threads, options",
    [(False, 1, {}), (True, 1, {"rotate": True}), (True, 4, {})],
    ids=["ignores-cookies", "rotate", "parallel"],
)
def test_other_crawls_take_turns_on_a_site_that_sets_cookies(shop, monkeypatch, sends_cookie, threads, options):
    def fetch(url):
        while not other.done():
            if not sends_cookie:
                first.cookies.clear()
            assert first.get(url).ok

    monkeypatch.setattr(rotation, "SHORTEST_VISIT", 0.3)
    shop.page, shop.delay = (200, {"Set-Cookie": "visitor=1"}, "page"), 0.05
    with (
        LeaseSession("one", **options) as first,
        LeaseSession("one", wait=30) as second,
        ThreadPoolExecutor(1 + threads) as pool,
    ):

        def fetch_once():
            with second:
                return second.get(shop.http)

        first.get(shop.http)
        other = pool.submit(fetch_once)
        list(pool.map(fetch, pages(shop.http, threads)))
        assert other.result().ok
