"""Tests challenges with a status such as 403 in crawls that keep their exit, because they have a session or a cookie.

If only its own exit is challenged, the crawl must move to another one. If all exits are, the program must get the
challenge of its own exit, so that it can answer it.

`shop` is a fake site. A response's `mark` is the name of the block page that it is, or None for a real page.
"""

import pytest
from crawling.node import connect
from crawling.run import crawl, pages
from crawling.slow_api import Faults, SlowApi
from crawling.system import cooldowns
from test_adapters import each_library
from test_blocked_crawls import UNCHANGED, WITH_MARKS, block_page, client, is_good
from test_fallback import CHEAP, two_pools
from test_nodejs import FETCH, run

from crawl_leases import Client
from crawl_leases._page.comparison import WAIT_FOR_EXIT

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")
NAME = "cloudflare-challenge"
COOKIE = {"Cookie": "user=1"}
GET_ALL = """
    const fetch = leaseFetch({ tls, session });
    for (const url of urls) assert.equal((await fetch(url)).status, 200);"""
each_engine = pytest.mark.parametrize("engine", ["python", pytest.param("forwarder", marks=pytest.mark.needs("npm"))])
each_way_to_keep_an_exit = pytest.mark.parametrize("has_session", [False, True], ids=["cookie", "session"])


def account(shop, has_session=True):
    """Returns the name of a sticky session that no other test uses, or None for a crawl without a session."""
    return f"account-{shop.host}" if has_session else None


def challenge_first_exits(shop, good_pages, exits=1, name=NAME):
    """After `good_pages` requests, the site shows the challenge `name` to the first `exits` addresses that visit it."""

    def policy(visit):
        is_challenged = visit.address in shop.addresses()[:exits] and len(shop.visits) > good_pages
        return block_page(name) if is_challenged else None

    shop.policy = policy


def challenge_everybody(shop, section="/"):
    """From the second request on, an address needs a pass, which it gets by answering its own latest challenge."""
    passes = set()

    def policy(visit):
        if visit.path == "/answer":
            last_with_cookie = [seen for seen in shop.visits if seen.was_refused and "cookie" in seen.headers][-1]
            if visit.address == last_with_cookie.address:
                passes.add(visit.address)
        needs_pass = len(shop.visits) > 1 and visit.path.startswith(section)
        return block_page(NAME) if needs_pass and visit.address not in passes else None

    shop.policy = policy


def addresses_with_cookie(shop):
    return {visit.address for visit in shop.visits if "cookie" in visit.headers}


@pytest.mark.group("more-crawls", main=["3-1-cloudflare-challenge-cookie"])
@each_way_to_keep_an_exit
@pytest.mark.parametrize(("good_pages", "exits", "name"), [(0, 1, NAME), (3, 1, NAME), (3, 3, "kasada")])
def test_no_page_is_lost_to_challenged_exits(has_session, good_pages, exits, name, shop):
    challenge_first_exits(shop, good_pages, 1 if has_session else exits, name)
    with client("requests", session=account(shop, has_session)) as fetch:
        assert is_good(fetch(f"{shop.https}/search", "POST", COOKIE))
        assert all(is_good(fetch(url, headers=COOKIE)) for url in pages(shop.https, 8))


def get_page_after_three_challenges(engine, shop, kubeconfig=None):
    """After the first page of a session, the site challenges its exit until the fourth attempt at the next page."""

    def policy(visit):
        attempts = sum(seen.path == "/page" for seen in shop.visits)
        is_challenged = visit.address == shop.visits[0].address and 1 <= attempts <= 3
        return block_page(NAME) if is_challenged else None

    shop.policy = policy
    urls = [f"{shop.https}/home", f"{shop.https}/page"]
    if engine == "python":
        with client("requests", session=account(shop), client=Client(kubeconfig)) as fetch:
            assert all(is_good(fetch(url)) for url in urls)
    else:
        with connect("six", kubeconfig=kubeconfig) as forwarder:
            run(forwarder, FETCH + GET_ALL, urls=urls, session=account(shop))


@pytest.mark.group("slow")
@each_engine
def test_a_slow_lease_api_is_not_taken_for_a_lack_of_other_exits(engine, web, shop, tmp_path):
    kubeconfig = tmp_path / "kubeconfig"
    SlowApi(web, kubeconfig, Faults(answer_delay=WAIT_FOR_EXIT + 2))
    get_page_after_three_challenges(engine, shop, str(kubeconfig))
    assert len(shop.addresses()) > 1


@pytest.mark.group("slow")
@each_engine
def test_a_challenge_that_another_exit_has_not_got_is_still_retried_when_later_tests_fail(engine, shop):
    def cut_later_tests(exit):
        if len(shop.addresses()) > 1 and exit != shop.addresses()[0]:
            raise OSError
        return 0

    shop.latency = cut_later_tests
    get_page_after_three_challenges(engine, shop)


@pytest.mark.group("more-crawls")
@each_way_to_keep_an_exit
@pytest.mark.parametrize("good_pages", [0, 5])
def test_a_spider_loses_no_page_to_a_challenged_exit(has_session, good_pages, shop, tmp_path):
    challenge_first_exits(shop, good_pages)
    shop.page = (200, {"Set-Cookie": "visitor=1"}, "Hello")
    urls = pages(shop.https, 10)
    requests = [(url, {"lease_account": account(shop, has_session)}) for url in urls]
    assert crawl(tmp_path, requests, **UNCHANGED, CONCURRENT_REQUESTS=1).parsed == set(urls)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize("good_pages", [0, 3])
def test_a_session_loses_no_page_to_a_challenged_exit_in_node(good_pages, shop):
    challenge_first_exits(shop, good_pages)
    with connect("six") as forwarder:
        run(forwarder, FETCH + GET_ALL, urls=pages(shop.https, 8), session=account(shop))


def answer_challenge(fetch, shop):
    """Gets a page, meets the challenge, answers it, and checks that the crawl then goes on through its first exit."""
    assert is_good(fetch(f"{shop.https}/home", headers=COOKIE))
    assert fetch(f"{shop.https}/page", headers=COOKIE).mark == NAME
    assert is_good(fetch(f"{shop.https}/answer", "POST", COOKIE))
    assert is_good(fetch(f"{shop.https}/page", headers=COOKIE))
    assert shop.visits[-1].address == shop.visits[0].address
    assert cooldowns(shop) == set()


@pytest.mark.group("more-crawls", main=["requests"])
@each_library
def test_a_session_answers_a_challenge_for_everybody_and_shows_its_cookie_to_no_other_exit(library, shop, caplog):
    challenge_everybody(shop)
    with client(library, session=account(shop), raise_refused=False) as fetch:
        answer_challenge(fetch, shop)
    assert len(shop.addresses()) > 1, "the client has tested another exit"
    assert len(addresses_with_cookie(shop)) == 1
    assert caplog.text.count("banned_status=[]") == 1


@pytest.mark.group("more-crawls")
@each_way_to_keep_an_exit
@pytest.mark.parametrize(("pool", "section"), [("six", "/"), ("six", "/page"), ("one", "/")])
def test_the_program_gets_the_challenge_of_its_own_exit(has_session, pool, section, shop):
    challenge_everybody(shop, section)
    with client("requests", pool, session=account(shop, has_session), raise_refused=False) as fetch:
        answer_challenge(fetch, shop)


@pytest.mark.group("more-crawls")
def test_a_crawl_that_ignores_a_challenge_for_everybody_gets_each_one_and_keeps_its_exit(shop):
    challenge_everybody(shop)
    with client("requests", raise_refused=False) as fetch:
        assert [fetch(url, headers=COOKIE).mark for url in pages(shop.https, 9)] == [None] + [NAME] * 8
    assert len(addresses_with_cookie(shop)) == 1


@pytest.mark.group("more-crawls")
def test_an_account_in_scrapy_gets_a_challenge_for_everybody(shop, tmp_path):
    challenge_everybody(shop)
    shop.page = 200, {"Set-Cookie": "user=1"}, "Hello"
    requests = [(url, {"lease_account": account(shop)}) for url in pages(shop.https, 4)]
    run = crawl(tmp_path, requests, **WITH_MARKS, CONCURRENT_REQUESTS=1, DEFAULT_REQUEST_HEADERS=COOKIE)
    assert [result["meta"].get("lease_block") for result in run.results.values()] == [None, NAME, NAME, NAME]
    assert addresses_with_cookie(shop) == {shop.addresses()[0]}
    assert "CRAWL_LEASES_BANNED_STATUS=[]" in run.log


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize(("pool", "section"), [("six", "/"), ("six", "/page"), ("one", "/")])
def test_a_session_answers_a_challenge_for_everybody_in_node(pool, section, shop):
    challenge_everybody(shop, section)
    text = """
        const fetch = leaseFetch({ tls, session, raiseRefused: false });
        for (const [path, status] of [["/home", 200], ["/page", 403], ["/answer", 200], ["/page", 200]]) {
            assert.equal((await fetch(site + path, { headers })).status, status);
        }"""
    with connect(pool) as forwarder:
        run(forwarder, FETCH + text, site=shop.https, session=account(shop), headers=COOKIE)
    assert len(addresses_with_cookie(shop)) == 1
    assert cooldowns(shop) == set()


@pytest.mark.group("more-crawls")
def test_a_program_that_handles_403_itself_gets_its_challenge_without_another_request(shop):
    challenge_first_exits(shop, 1)
    with client("requests", session=account(shop), banned_status=[]) as fetch:
        assert [is_good(fetch(url)) for url in pages(shop.https, 2)] == [True, False]
    assert len(shop.visits) == 2


@pytest.mark.group("more-crawls")
def test_a_challenge_for_the_whole_pool_still_leads_to_the_fallback_pool(web, shop):
    shop.policy = lambda visit: block_page(NAME) if len(shop.visits) > 1 and visit.address in CHEAP else None
    with two_pools(web) as pool, client("requests", pool.cheap, wait=5) as fetch:
        assert all(is_good(fetch(url, headers=COOKIE)) for url in pages(shop.https, 2))
