"""Tests crawls without a sticky session that log in to a site which ties the login to the address.

In the tests' names, "it" is such a crawl, which must keep its exit. Other crawls give way, or take turns: they hand
their exit to a crawler that waits for one.
"""

import itertools
import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from time import monotonic
from types import SimpleNamespace

import pytest
from crawling.logged_in import LIBRARIES, Worker
from crawling.proxy_sites import apply_site
from crawling.rounds import Request, one_by_one, send
from crawling.run import pages
from crawling.system import administer, cooldowns, kubectl, objects, wait_for
from crawling.web import EXITS, FORBIDDEN
from libraries import IN_NODE, each_engine

from crawl_leases import NoProxyAvailable
from crawl_leases._page import case
from crawl_leases._pool import rotation, slots
from crawl_leases.requests import LeaseSession


class Mail:
    """A site's policy that shows its login form, with status 200, to every address but the one that has logged in.

    The body of a response has a word for its kind, such as "welcome", "page" or "form", and the link to the next page.
    """

    def __init__(self, site, last_page=12):
        self.last_page = last_page
        #: By number of a page: an iterator over the statuses and headers of its next responses after a login.
        self.failures = {}
        #: A login is the client's token, or else a cookie that the site has set.
        self._address_by_login = {}
        site.policy = self._respond
        site.delay = 0.05

    def _respond(self, visit):
        if visit.path == "/login":
            return self._log_in(visit)
        if not visit.path.startswith("/page/"):
            return (200, {}, "front") if visit.path == "/" else (404, {}, "missing")
        number = int(visit.path.rpartition("/")[2])
        link = f"/page/{number + 1}" if number < self.last_page else ""
        if not self._is_logged_in(visit):
            return 200, {}, f"form {link}"
        failure = next(self.failures[number], None) if number in self.failures else None
        if failure:
            status, headers = failure
            return status, headers, f"{status} {link}"
        return 200, {}, f"page {link}"

    def _log_in(self, visit):
        token = visit.headers.get("authorization")
        if token:
            self._address_by_login[token] = visit.address
            return 200, {}, "welcome /page/1"
        cookie = f"sid={len(self._address_by_login)}"
        self._address_by_login[cookie] = visit.address
        return 200, {"Set-Cookie": cookie}, "welcome /page/1"

    def _is_logged_in(self, visit):
        login = visit.headers.get("authorization") or visit.headers.get("cookie")
        return self._address_by_login.get(login) == visit.address


def assert_is_still_logged_in(session, shop, mail):
    """Checks that the session gets all pages of the site, and never the login form."""
    kinds = {session.get(url).text.split()[0] for url in pages(shop.http, mail.last_page)}
    assert kinds == {"page"}


def members(session):
    """Returns the client's internal state for each lease that the session holds."""
    (crawl,) = session.get_adapter("http://")._adapter._crawls.values()
    return [member for site in crawl.pool._sites.values() for member in site.supply.members]


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(
    "library, token", [*((library, None) for library in LIBRARIES), ("requests", "secret"), ("crawlee", "secret")]
)
def test_it_does_not_give_way_and_the_waiting_crawler_says_why(shop, library, token, caplog):
    """The worker crawls without end through the only exit, so a second crawler waits in vain.

    The worker must never get the login form, and the other crawler's error must name the login as the reason.
    """
    mail = Mail(shop, last_page=math.inf)
    with Worker(library, shop.https, "one", token=token) as worker:
        wait_for("the login", lambda: worker.pages)
        with LeaseSession("one", wait=20) as waiting, pytest.raises(NoProxyAvailable, match="may have logged in"):
            waiting.get(f"{shop.http}/login")
        # The next page has no link, which ends the worker.
        mail.last_page = 0
        assert set(worker.wait()) == {"welcome", "page"}
    assert "may have logged in" in caplog.text


@pytest.mark.group("more-crawls", main=["requests-{}"])
@pytest.mark.parametrize(
    "library, options",
    [
        ("requests", {}),
        ("requests", {"rotate": False}),
        ("requests", {"max_leases": 1}),
        ("scrapy", {}),
        ("scrapy", {"CRAWL_LEASES_ROTATE": False}),
        ("scrapy", {"CONCURRENT_REQUESTS": 1}),
        pytest.param("fetch", {}, marks=IN_NODE),
    ],
    ids=str,
)
def test_it_gets_every_page_that_its_own_exit_can_get(shop, library, options):
    """Pages 4 and 10 fail once, and come with a retry through the same exit.

    Page 2 always fails, and pages 6 to 8 are forbidden. None of that may cost the login for the pages after them.
    """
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
    # Response 0 is the welcome after the login. The others have the numbers of their pages.
    assert got.pop(2) == "500"
    assert {number for number in got if got[number] != "page"} == {0, 6, 7, 8}


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("errors", [[502], [502] * 3, [503] * 8], ids=["once", "restart", "outage"])
@pytest.mark.parametrize("library, options", [("requests", {"retries": 1}), pytest.param("fetch", {}, marks=IN_NODE)])
def test_it_stays_after_errors_that_may_come_from_its_proxy(shop, library, options, errors):
    """The proxy fails for a while and then recovers. Through any other exit, the worker would get the login form."""
    mail = Mail(shop)
    remaining = iter(errors)
    # The errors come after the login and three pages.
    shop.proxy_error = lambda _: next(remaining, None) if len(shop.visits) == 4 else None
    with Worker(library, shop.http, "six", **options) as worker:
        assert Counter(worker.wait()) == {"welcome": 1, "page": mail.last_page}
    assert shop.proxy_errors == len(errors)


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("scheme", ["http", "https"])
@each_engine
def test_it_stays_while_its_vendor_is_used_up(shop, library, scheme):
    """The cookie counts as a login. After the first page, the crawl waits out three 402s of its proxy."""
    errors = iter([402] * 3)
    shop.page = 200, {"Connection": "close"}, "Hello"
    shop.proxy_error = lambda _: next(errors, None) if shop.visits else None
    requests = [Request(url, headers={"Cookie": "account=7"}) for url in pages(getattr(shop, scheme), 3)]
    assert send(library, "six", one_by_one(requests)) == [(200, "Hello")] * 3
    assert (shop.proxy_errors, len(shop.addresses())) == (3, 1)


@pytest.mark.group("more-crawls")
@each_engine
def test_it_stays_when_its_connection_is_cut_twice_in_a_row(shop, library):
    mail = Mail(shop)
    cuts = iter([ConnectionResetError()] * 2)

    def respond(visit):
        if visit.path == "/page/3":
            cut = next(cuts, None)
            if cut:
                raise cut
        return mail._respond(visit)

    shop.policy = respond
    with Worker(library, shop.https, "six") as worker:
        assert Counter(worker.wait()) == {"welcome": 1, "page": mail.last_page}
    assert next(cuts, None) is None


@pytest.mark.group("more-crawls")
def test_why_quotes_the_vendor_to_a_crawl_with_one_thread(shop):
    shop.proxy_error = lambda _: 402
    with LeaseSession("six") as session, ThreadPoolExecutor(1) as thread:
        page = thread.submit(session.get, shop.http)
        try:
            wait_for("the answer", lambda: "answered 402" in kubectl("px", "why", "--pool=six", f"--site={shop.host}"))
        finally:
            shop.proxy_error = lambda _: None
        assert page.result().ok


@pytest.mark.group("more-crawls")
@each_engine
def test_it_waits_for_the_rate_of_its_exit_and_says_how_to_be_faster(shop, library):
    mail = Mail(shop, last_page=6)
    apply_site(shop, maxRequestsPerSecondPerExit=1)
    with Worker(library, shop.https, "six") as worker:
        assert Counter(worker.wait()) == {"welcome": 1, "page": mail.last_page}
        # On a slow machine, the line of each minute repeats the advice.
        advice = [line for line in worker.log.splitlines() if "rotate" in line]
        assert advice
        assert sum(" pages/s" not in line for line in advice) <= 1


@pytest.mark.group("more-crawls")
@each_engine
def test_it_may_log_in_after_it_has_waited_for_a_rate(shop, library):
    """The low rate spreads the crawl over several exits. After the login, it must keep to the one that has sent it."""
    mail = Mail(shop)
    apply_site(shop, maxRequestsPerSecondPerExit=4)
    urls = pages(shop.http, mail.last_page)
    results = send(library, "six", one_by_one([*urls, Request(f"{shop.http}/login", "user=me"), *urls]))
    assert len({visit.address for visit in shop.visits[: len(urls)]}) > 1
    assert [result.text.split()[0] for result in results] == ["form"] * len(urls) + ["welcome"] + ["page"] * len(urls)


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("banned", [0, 1])
@each_engine
def test_it_shows_its_token_to_one_working_exit_if_it_begins_with_parallel_posts(shop, library, banned):
    shop.delay = 0.5
    shop.ban_first(banned)
    queries = [Request(url, "query", {"Authorization": "Bearer 7"}) for url in pages(shop.https, 8)]
    assert [result.status for result in send(library, "six", [queries])] == [200] * 8
    assert len({visit.address for visit in shop.visits if "authorization" in visit.headers}) == 1 + banned


@pytest.mark.group("more-crawls")
def test_it_may_log_in_after_parallel_requests_and_keeps_its_exit_for_later_ones(shop, caplog):
    """Parallel requests use several exits before the login. After it they share one, and the log names `rotate`."""

    def fetch_in_parallel():
        """Returns the kinds of the responses."""
        with ThreadPoolExecutor(4) as threads:
            return {response.text.split()[0] for response in threads.map(session.get, pages(shop.http, 8))}

    mail = Mail(shop)
    # By default, all four requests would fit into one lease, so that none waits.
    with LeaseSession("six", requests_per_proxy=1) as session:
        wait_for("two exits", lambda: fetch_in_parallel() and len(shop.addresses()) > 1)
        session.post(f"{shop.http}/login")
        assert_is_still_logged_in(session, shop, mail)
        assert "rotate=True" not in caplog.text
        for _ in range(3):
            assert fetch_in_parallel() == {"page"}
    assert caplog.text.count("wait for a single exit") == 1


@pytest.mark.group("more-crawls")
def test_it_keeps_the_exit_through_which_its_login_was_retried(shop):
    """The first exit gets a 429, so the login goes through a second one, which the later pages must use too."""
    mail = Mail(shop)
    respond = shop.policy
    shop.policy = lambda visit: (429, {}, "") if len(shop.visits) == 1 else respond(visit)
    with LeaseSession("six") as session:
        session.post(f"{shop.http}/login")
        # Without a pause, the first exit would get the next request.
        wait_for("the end of the pause", lambda: all(member.turn < monotonic() for member in members(session)))
        assert_is_still_logged_in(session, shop, mail)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_it_keeps_the_exit_through_which_its_login_was_retried_in_node(shop):
    """The pages take longer than the first exit's pause, so that exit is free again for the last ones."""
    mail = Mail(shop)
    respond = shop.policy
    shop.policy = lambda visit: (429, {}, "") if len(shop.visits) == 1 else respond(visit)
    shop.delay = 0.3
    urls = pages(shop.http, mail.last_page)
    results = send("fetch", "six", one_by_one([Request(f"{shop.http}/login", "user=me"), *urls]))
    assert [result.text.split()[0] for result in results] == ["welcome"] + ["page"] * len(urls)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize("trouble", ["ban", "proxy"])
def test_a_crawl_with_a_cookie_leaves_a_failing_exit_and_loses_no_page_in_node(shop, trouble):
    """The first exit fails from its second page on. With `wait`, the crawl does not wait long for it to recover."""
    if trouble == "ban":
        shop.policy = lambda visit: FORBIDDEN if shop.visits[1:] and visit.address == shop.visits[0].address else None
    else:
        shop.proxy_error = lambda exit: 502 if shop.visits and exit == shop.visits[0].address else None
    requests = [Request(url, headers={"Cookie": "visitor=1"}) for url in pages(shop.http, 6)]
    assert [result.status for result in send("fetch", "six", one_by_one(requests), wait=5)] == [200] * len(requests)
    assert cooldowns(shop) <= {shop.visits[0].address}


@pytest.mark.group("more-crawls")
def test_it_keeps_its_lease_while_another_site_waits_for_a_cooldown(web, shop):
    """The pool's only slot is held for the site with the login.

    `other` could not use the exit, which is in cooldown for it, so the lease stays. A third site can, and gets the
    slot.
    """
    Mail(shop)
    other = web.site()
    until = "2100-01-01T00:00:00Z"
    spec = {"exitIP": EXITS[0], "target": other.host, "until": until}
    administer("POST", "proxycooldowns", {"metadata": {"name": "logged-in"}, "spec": spec})
    with LeaseSession("one", wait=0) as session:
        session.get(f"{shop.http}/login")
        with pytest.raises(NoProxyAvailable):
            session.get(other.http)
        assert shop.host in {lease["spec"]["target"] for lease in objects("proxyleases")}
        # This site needs the slot.
        assert session.get(web.site().http).ok
    administer("DELETE", "proxycooldowns/logged-in")


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("trouble", ["ban", "proxy"])
def test_a_crawl_with_a_cookie_and_little_patience_leaves_a_failing_exit(shop, trouble, caplog):
    """A crawl with a cookie usually waits for its exit to recover. With `wait=0` it moves, and warns of the login."""
    with LeaseSession("six", wait=0) as session:
        session.cookies["visitor"] = "1"
        assert session.get(shop.http).ok
        if trouble == "ban":
            shop.ban_first(response=(503, {}, ""))
        else:
            shop.proxy_error = {shop.visits[0].address: 502}.get
        assert all(session.get(url).ok for url in pages(shop.http, 3))
    assert "log in again" in caplog.text


@pytest.mark.group("more-crawls")
def test_it_tries_another_exit_if_its_patience_ends_during_a_control_request(shop, caplog, monkeypatch):
    """After the longest random pause, the page fails after four seconds, and its control request after five."""
    monkeypatch.setattr(case, "random", SimpleNamespace(random=lambda: 1.0))
    with LeaseSession("six", wait=5) as session:
        session.cookies["visitor"] = "1"
        assert session.get(shop.http).ok
        shop.proxy_error = {shop.visits[0].address: 502}.get
        assert all(session.get(url).ok for url in pages(shop.http, 3))
    assert "log in again" in caplog.text


@pytest.mark.group("more-crawls")
def test_it_keeps_its_exit_while_it_is_idle(web, shop, monkeypatch):
    """Both crawls are idle. The release of the anonymous one's lease shows that the time for idle leases has passed."""

    def sites_with_lease():
        return {lease["spec"]["target"] for lease in objects("proxyleases")}

    monkeypatch.setattr(slots, "IDLE_SECONDS", 0.1)
    Mail(shop)
    other = web.site()
    with LeaseSession("rotating") as anonymous, LeaseSession("six") as session:
        for path in ("login", "page/1"):
            session.get(f"{shop.http}/{path}")
        anonymous.get(other.http)
        wait_for("the release of the other lease", lambda: other.host not in sites_with_lease())
        assert sites_with_lease() == {shop.host}


@pytest.mark.group("more-crawls")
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


@pytest.mark.group("slow")
@pytest.mark.parametrize(
    "sends_cookie, threads, options",
    [(False, 1, {}), (True, 1, {"rotate": True}), (True, 4, {})],
    ids=["ignores-cookies", "rotate", "parallel"],
)
def test_other_crawls_take_turns_on_a_site_that_sets_cookies(shop, monkeypatch, sends_cookie, threads, options):
    """In each case the first crawl cannot count as logged in: it sends no cookie, rotates, or fetches in parallel.

    So it must hand the only exit to the second crawl, although it never runs out of pages.
    """

    def crawl_until_second_has_its_page(url):
        while not page_of_second.done():
            if not sends_cookie:
                first.cookies.clear()
            assert first.get(url).ok

    def fetch_once_and_release():
        with second:
            return second.get(shop.http)

    monkeypatch.setattr(rotation, "SHORTEST_VISIT", 0.3)
    shop.page = (200, {"Set-Cookie": "visitor=1"}, "page")
    shop.delay = 0.05
    with (
        LeaseSession("one", **options) as first,
        LeaseSession("one", wait=30) as second,
        ThreadPoolExecutor(1 + threads) as executor,
    ):
        # The first crawl takes the only exit.
        first.get(shop.http)
        page_of_second = executor.submit(fetch_once_and_release)
        list(executor.map(crawl_until_second_has_its_page, pages(shop.http, threads)))
        assert page_of_second.result().ok
