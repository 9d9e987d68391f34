"""Tests what the forwarder does for a crawl without a session: it keeps the exit of a login, and limits its requests.

`Crawl` is a client of the turn protocol. It sends nothing to the site, and reports the responses that a test gives it.
"""

import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from crawling.node import connect
from crawling.system import TIMEOUT, wait_for
from login_sites import require_login
from test_forwarder_blocks import client

COMPARES = {"frontPage": True}
_names = count()


class Crawl:
    def __init__(self, forwarder, site, **fields):
        self._forwarder = forwarder
        self._target = site.https
        self._fields = {"crawl": f"crawl-{next(_names)}", **fields}

    def _post(self, **fields):
        with client(self._forwarder) as session:
            response = session.post("http://px.invalid/turn", json=self._fields | fields, timeout=TIMEOUT)
        assert response.ok, response.text
        return response.json()

    def ask(self, **fields):
        return self._post(target=self._target, **fields)

    def report(self, turn, status=200, **fields):
        return self._post(id=turn["id"], httpStatus=status, **fields)

    def give_back(self, turn):
        self._post(id=turn["id"])

    def load(self, **fields):
        """Loads one good page, and returns its turn."""
        turn = self.ask(**fields)
        assert self.report(turn, **fields)["action"] == "Stop"
        return turn

    def log_in(self):
        return self.load(idempotent=False, setsCookie=True)["exit"]

    def exits_of(self, pages, **fields):
        """Loads pages whose requests all overlap, and returns their exits."""
        turns = [self.ask(**fields) for _ in range(pages)]
        for turn in turns:
            self.report(turn, **fields)
        return {turn["exit"] for turn in turns}


def test_a_crawl_that_has_logged_in_keeps_the_exit_of_its_post_and_holds_no_other_crawl_there(shop):
    with connect("six") as forwarder:
        account = Crawl(forwarder, shop)
        visitor = Crawl(forwarder, shop)
        rotating = Crawl(forwarder, shop, rotate=True)
        assert len(account.exits_of(3, credentials=True)) > 1, "before the POST, its cookie is that of a visitor"
        # The POST does not get the exit that a single page would get.
        earlier_page = account.ask(credentials=True)
        login = account.log_in()
        account.report(earlier_page, credentials=True)
        assert login != earlier_page["exit"]
        assert account.exits_of(4, credentials=True) == {login}
        assert len(visitor.exits_of(4, credentials=True)) > 1
        rotating.log_in()
        assert len(rotating.exits_of(4, credentials=True)) > 1


@pytest.mark.group("slow")
@pytest.mark.parametrize("posts", [True, False])
def test_a_crawl_with_a_cookie_keeps_its_exit_while_another_one_rotates(posts, unused_pool, shop):
    with connect(unused_pool) as forwarder:
        account = Crawl(forwarder, shop)
        anonymous = Crawl(forwarder, shop)
        login = account.log_in() if posts else account.load(setsCookie=True)["exit"]
        others = set()

        def has_rotated():
            assert account.load(credentials=True)["exit"] == login
            others.update(anonymous.exits_of(2))
            return len(others) > 6

        wait_for("more leases than the pool has exits", has_rotated)


@pytest.mark.group("slow")
@pytest.mark.parametrize("others_work", [True, False])
def test_a_login_retries_through_its_own_exit_and_moves_only_if_another_one_does_better(others_work, shop):
    with connect("six") as forwarder:
        account = Crawl(forwarder, shop, patience=5)
        login = account.log_in()
        account.load(credentials=True)
        is_compared = False
        turn = account.ask(credentials=True)
        while turn["action"] == "Control" or turn.get("exit") == login or not is_compared:
            if turn["action"] == "Stop":
                turn = account.ask(credentials=True)
            is_own = turn["exit"] == login
            assert is_own or turn.get("anonymous"), "only a test may go through another exit"
            is_compared |= not is_own
            turn = account.report(turn, 200 if others_work and not is_own else 500, **COMPARES)
        if turn["action"] != "Stop":
            account.report(turn)
        assert (account.load(credentials=True)["exit"] != login) == others_work


@pytest.mark.group("slow")
@pytest.mark.parametrize(("fields", "places"), [({}, 4), ({"requestsPerProxy": 6}, 6)])
def test_an_exit_gets_a_limited_number_of_requests_of_each_crawl(fields, places, shop):
    with connect("one") as forwarder, ThreadPoolExecutor(1) as threads:
        crawl = Crawl(forwarder, shop, **fields)
        crawl.load()
        turns = [crawl.ask() for _ in range(places)]
        next_turn = threads.submit(crawl.ask)
        for _ in range(20):
            Crawl(forwarder, shop).load()
        assert not next_turn.done()
        crawl.report(turns[0])
        assert next_turn.result()["bottleneck"] == {"by": "RequestsPerProxy"}


@pytest.mark.group("slow")
def test_a_login_names_itself_as_the_limit_for_which_a_request_has_waited(shop):
    with connect("six") as forwarder, ThreadPoolExecutor(1) as threads:
        account = Crawl(forwarder, shop)
        login = account.log_in()
        turns = [account.ask(credentials=True) for _ in range(4)]
        assert not any("bottleneck" in turn for turn in turns)
        next_turn = threads.submit(account.ask)
        for _ in range(20):
            Crawl(forwarder, shop).load()
        account.report(turns[0])
        assert (next_turn.result()["exit"], next_turn.result()["bottleneck"]) == (login, {"by": "Login"})


@pytest.mark.group("slow")
def test_an_exit_that_has_not_worked_yet_gets_one_request(shop):
    with connect("one") as forwarder, ThreadPoolExecutor(1) as threads:
        crawl = Crawl(forwarder, shop)
        first = crawl.ask()
        second = threads.submit(crawl.ask)
        for _ in range(20):
            other = Crawl(forwarder, shop)
            other.give_back(other.ask())
        assert not second.done()
        crawl.report(first)
        assert second.result()["action"] == "Fetch"


@pytest.mark.group("slow")
def test_patience_limits_the_wait_for_a_host_that_has_gone_down(shop):
    with connect("six") as forwarder:
        crawl = Crawl(forwarder, shop, patience=5)
        crawl.load()
        turn = crawl.ask()
        attempts = 0
        while turn["action"] != "Stop":
            attempts += 1
            assert attempts < 12, "the default patience allows about twenty"
            turn = crawl.report(turn, 500)


def test_a_program_that_logs_in_over_plain_http_keeps_its_exit(shop):
    require_login(shop)
    with connect("six") as forwarder, client(forwarder) as session:
        all_started = threading.Barrier(4)

        def get(url):
            all_started.wait()
            return session.get(url).text

        shop.delay = 0.1
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(get, [f"{shop.http}/public"] * 8))
            assert len(shop.addresses()) > 1
            greeting = session.post(f"{shop.http}/login").text
            assert greeting.startswith("Hello")
            assert set(threads.map(get, [f"{shop.http}/mail"] * 12)) == {greeting}
