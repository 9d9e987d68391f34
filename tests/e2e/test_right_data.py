"""Tests that a program with default settings gets the same data as through one plain proxy, or else an error.

The sites are APIs and sites with accounts, where a repeated request or another exit would give wrong data.
"""

import json
from collections import Counter

import pytest
from crawling.rounds import Request, Result, one_by_one, send
from crawling.run import pages
from crawling.system import cooldowns
from crawling.web import FORBIDDEN, Site, Visit
from libraries import ALL_LIBRARIES, MAIN_LIBRARIES, each_engine
from login_sites import LOGIN_FORM, Response, has_cookie, set_cookie
from test_blocked_crawls import block_page

NOT_FOUND = (404, {}, "Not found")
KEY = "key-of-account-7"
each_library = pytest.mark.parametrize("library", ALL_LIBRARIES)
each_main_library = pytest.mark.parametrize("library", MAIN_LIBRARIES)
with_and_without_session = pytest.mark.parametrize("has_session", [False, True], ids=["anonymous", "session"])


def session_options(shop: Site, has_session: bool = True) -> dict[str, str]:
    return {"session": f"account-{shop.host}"} if has_session else {}


def statuses(results: list[Result]) -> list[int | str]:
    """Returns the status of each response, or the text of its exception."""
    return [result.status or result.text for result in results]


def assert_each_page_was_served_once(shop: Site, urls: list[str]) -> None:
    """The site must serve its pages with its default response, because any other counts as a refusal."""
    served = Counter(shop.https + visit.path for visit in shop.visits if not visit.was_refused and visit.path != "/")
    assert served == Counter(urls)


@pytest.mark.group("more-crawls", main=["requests-anonymous"])
@with_and_without_session
@each_library
def test_an_api_with_its_cursor_on_the_server_gives_every_record(shop: Site, library: str, has_session: bool) -> None:
    """Each request that works moves the cursor. Before some batches, the API answers 502 several times in a row."""
    batches = 8
    errors_before_batch = Counter({2: 1, 5: 3})
    cursor = 0

    def policy(visit: Visit) -> Response | None:
        nonlocal cursor
        if not visit.path.startswith("/works"):
            return None if visit.path == "/" else NOT_FOUND
        if errors_before_batch[cursor]:
            errors_before_batch[cursor] -= 1
            return 502, {}, "Bad gateway"
        cursor += 1
        return 200, {"Content-Type": "application/json"}, json.dumps({"batch": cursor})

    shop.policy = policy
    rounds = one_by_one([f"{shop.https}/works?cursor=abc"] * batches)
    results = send(library, "six", rounds, **session_options(shop, has_session))
    assert results == [(200, json.dumps({"batch": 1 + number})) for number in range(batches)]
    assert cursor == batches


@pytest.mark.group("more-crawls")
@each_main_library
def test_a_cursor_behind_a_redirect_gives_every_record(shop: Site, library: str) -> None:
    """The redirect moves the cursor, and its target answers 502 more often than a hop has free retries."""
    cursor, errors = 0, 4

    def policy(visit: Visit) -> Response | None:
        nonlocal cursor, errors
        if visit.path == "/scroll":
            cursor += 1
            return 302, {"Location": f"/batch/{cursor}"}, ""
        if visit.path == "/batch/2" and errors:
            errors -= 1
            return 502, {}, "Bad gateway"
        return 200, {}, visit.path

    shop.policy = policy
    results = send(library, "six", one_by_one([f"{shop.https}/scroll"] * 3))
    assert results == [(200, f"/batch/{number}") for number in (1, 2, 3)]


@pytest.mark.group("more-crawls", main=["scrapy"])
@each_library
def test_a_crawl_that_has_logged_in_gets_all_its_orders_in_parallel(shop: Site, library: str) -> None:
    """The site ties the login to the address, and shows its login form with status 200 to any other."""

    def policy(visit: Visit) -> Response:
        if visit.method == "POST":
            return 200, set_cookie(visit), "Welcome"
        return 200, {}, visit.path if has_cookie(visit) else LOGIN_FORM

    shop.policy = policy
    shop.delay = 0.05
    login = f"{shop.https}/login"
    results = send(library, "six", [[login], [Request(login, "user=me")], pages(shop.https, 30, "order")])
    assert [result.text for result in results] == [LOGIN_FORM, "Welcome", *pages("", 30, "order")]


@pytest.mark.group("slow")
@each_main_library
def test_a_login_goes_to_only_one_other_exit_after_a_ban(shop: Site, library: str) -> None:
    """The crawl first waits for minutes whether the ban ends, so all its pages are ready when it moves."""

    def policy(visit: Visit) -> Response | None:
        if visit.method == "POST":
            return 200, set_cookie(visit), "Welcome"
        return FORBIDDEN if len(shop.visits) > 4 and visit.address == shop.visits[0].address else None

    shop.policy = policy
    shop.delay = 0.2
    orders = pages(shop.https, 20, "order")
    results = send(library, "six", [[Request(f"{shop.https}/login", "user=me")], orders])
    assert statuses(results) == [200] * (1 + len(orders))
    assert len({visit.address for visit in shop.visits if "cookie" in visit.headers}) == 2


@pytest.mark.group("more-crawls")
@each_library
def test_a_parallel_crawl_with_only_a_visitors_cookie_uses_several_exits(shop: Site, library: str) -> None:
    shop.page = 200, {"Set-Cookie": "visitor=1; Path=/"}, "Hello"
    shop.delay = 0.5
    urls = pages(shop.https, 60)
    assert statuses(send(library, "six", [urls[:1], urls[1:]])) == [200] * len(urls)
    assert len({visit.address for visit in shop.visits if "cookie" in visit.headers}) > 2
    assert_each_page_was_served_once(shop, urls)


def serve_robots_txt_to_the_fourth_exit(shop: Site) -> str:
    """Bans the first three exits, and returns the rules that the others get."""
    rules = "User-agent: *\nDisallow: /private\n"

    def policy(visit: Visit) -> Response | None:
        if visit.address in shop.addresses()[:3]:
            return FORBIDDEN
        return (200, {"Content-Type": "text/plain"}, rules) if visit.path == "/robots.txt" else None

    shop.policy = policy
    return rules


@pytest.mark.group("more-crawls")
def test_a_spider_obeys_robots_txt_although_exits_are_banned(shop: Site) -> None:
    serve_robots_txt_to_the_fourth_exit(shop)
    allowed = pages(shop.https, 3)
    results = send("scrapy", "six", [allowed + pages(shop.https, 3, "private")], ROBOTSTXT_OBEY=True)
    assert [visit.path for visit in shop.visits if visit.path.startswith("/private")] == []
    assert statuses(results[:3]) == [200] * 3
    assert all("Forbidden by robots.txt" in result.text for result in results[3:])


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("library", [library for library in ALL_LIBRARIES if library != "scrapy"])
def test_a_program_gets_robots_txt_although_exits_are_banned(shop: Site, library: str) -> None:
    rules = serve_robots_txt_to_the_fourth_exit(shop)
    assert send(library, "six", [[f"{shop.https}/robots.txt"]]) == [(200, rules)]


def with_key(shop: Site, place: str, number: int) -> Request:
    match place:
        case "header":
            return Request(f"{shop.https}/record/{number}", headers={"X-API-Key": KEY})
        case "query":
            return Request(f"{shop.https}/record/{number}?key={KEY}")
        case _:
            return Request(f"{shop.https}/{KEY}/record/{number}")


def check_refused_key(shop: Site, library: str, place: str) -> None:
    """After two records, the site refuses the key from every address. Only its front page and /status need no key."""

    def visits_with_key() -> list[Visit]:
        return [visit for visit in shop.visits if KEY in f"{visit.path} {visit.headers}"]

    def policy(visit: Visit) -> Response | None:
        if visit.path in ("/", "/status"):
            return None  # Scrapy's Referer may show the key of the page before.
        if visit in visits_with_key():
            return FORBIDDEN if len(visits_with_key()) > 2 else None
        return NOT_FOUND

    shop.policy = policy
    requests = [with_key(shop, place, number) for number in range(4)]
    results = send(library, "six", one_by_one([*requests, f"{shop.https}/status"]), **session_options(shop))
    own_exit = shop.visits[0].address
    assert {visit.address for visit in visits_with_key()} == {own_exit}
    assert statuses(results) == [200, 200, 403, 403, 200]
    assert results[-1].text == f"Hello, {own_exit}."
    assert cooldowns(shop) == set()


@pytest.mark.group("more-crawls")
@each_library
def test_a_refused_key_in_a_header_is_seen_from_one_address(shop: Site, library: str) -> None:
    check_refused_key(shop, library, "header")


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("place", ["query", "path"])
@each_main_library
def test_a_refused_key_in_the_url_is_seen_from_one_address(shop: Site, library: str, place: str) -> None:
    check_refused_key(shop, library, place)


@pytest.mark.group("more-crawls")
@each_library
def test_a_known_block_page_at_every_exit_is_an_error(shop: Site, library: str) -> None:
    shop.page = block_page("imperva")
    (result,) = send(library, "six", [pages(shop.https, 1)])
    assert result.status is None
    assert result.text.startswith("PageRefused")
    assert "imperva" in result.text


def ban_behind_an_open_front_page(shop: Site, exits: int, after_visits: int) -> None:
    """Bans the first exits from everything but the front page, as a site does whose front page is in a cache."""

    def policy(visit: Visit) -> Response | None:
        if visit.path == "/":
            return None
        if len(shop.visits) > after_visits and visit.address in shop.addresses()[:exits]:
            return FORBIDDEN
        return None if visit.path.startswith("/page/") else NOT_FOUND

    shop.policy = policy


@pytest.mark.group("more-crawls")
@each_library
def test_no_page_is_lost_if_banned_exits_get_the_front_page(shop: Site, library: str) -> None:
    ban_behind_an_open_front_page(shop, exits=3, after_visits=4)
    shop.delay = 0.1
    urls = pages(shop.https, 40)
    assert statuses(send(library, "six", [urls])) == [200] * len(urls)
    assert_each_page_was_served_once(shop, urls)


@pytest.mark.group("slow")
@each_main_library
def test_a_session_leaves_a_banned_exit_that_gets_the_front_page(shop: Site, library: str) -> None:
    """The session may have logged in, so it first waits for minutes whether the ban ends."""
    ban_behind_an_open_front_page(shop, exits=1, after_visits=3)
    urls = pages(shop.https, 8)
    results = send(library, "six", one_by_one(urls), **session_options(shop))
    assert statuses(results) == [200] * len(urls)
    assert len({result.text for result in results}) == 2, "the session has moved more than once"
    assert_each_page_was_served_once(shop, urls)


def check_forbidden_page(shop: Site, library: str, unknown_path: Response, **options: object) -> None:
    """The site refuses its front page to everybody, as many APIs do, and one page in the middle of the crawl."""

    def policy(visit: Visit) -> Response | None:
        if visit.path.startswith("/page/"):
            return None
        return FORBIDDEN if visit.path in ("/", "/forbidden") else unknown_path

    shop.policy = policy
    urls = pages(shop.https, 8)
    results = send(library, "six", one_by_one([*urls[:4], f"{shop.https}/forbidden", *urls[4:]]), **options)
    assert statuses(results) == [200] * 4 + [403] + [200] * 4
    assert_each_page_was_served_once(shop, urls)
    assert cooldowns(shop) == set()
    if "session" in options:
        own_visits = [visit for visit in shop.visits if visit.path.startswith(("/page/", "/forbidden"))]
        assert len({visit.address for visit in own_visits if visit.method == "GET"}) == 1


@pytest.mark.group("more-crawls")
@with_and_without_session
@each_main_library
def test_a_forbidden_page_costs_nothing_else_if_the_front_page_is_forbidden_too(
    shop: Site, library: str, has_session: bool
) -> None:
    check_forbidden_page(shop, library, NOT_FOUND, **session_options(shop, has_session))


@pytest.mark.group("slow")
@each_engine
def test_wait_bounds_a_forbidden_page_if_no_control_request_can_work(shop: Site, library: str) -> None:
    """The site seems to have closed, because it also refuses unknown paths. By default, the page waits for minutes."""
    check_forbidden_page(shop, library, FORBIDDEN, wait=10)
