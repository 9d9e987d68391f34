"""Tests that a program never waits for a lease that it holds itself, and that it releases its leases.

Its `LeaseSession` objects share leases when exits are scarce. The fixture `shop` fails if a test leaves a lease behind.

The pool `one` has one slot, and `six` has six. A session that sends a cookie counts as logged in, and keeps its exit.
If two of those share a lease, the site sees two accounts at one address, so a warning recommends `session=`.
"""

import gc
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx
import pytest
from crawling.system import objects, wait_for

from crawl_leases import NoProxyAvailable
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

WITH_COOKIE = (200, {"Set-Cookie": "visitor=1"}, "Hello")
ENVIRONMENT = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
ONE_PAGE = "import sys, crawl_leases.requests as adapter; adapter.LeaseSession('one').get(sys.argv[1])"
#: A program with two worker processes. Its arguments are a URL, the start method, and "join" or "terminate".
WORKERS = """
import multiprocessing, sys
from crawl_leases.requests import LeaseSession

session = LeaseSession("six")

def fetch(url):
    return session.get(url).status_code

if __name__ == "__main__":
    with multiprocessing.get_context(sys.argv[2]).Pool(2) as workers:
        assert workers.map(fetch, 6 * [sys.argv[1]]) == 6 * [200]
        if sys.argv[3] == "join":
            workers.close()
            workers.join()
"""


def test_more_sessions_than_exits_share_leases_and_no_login_moves(shop, caplog):
    shop.page = WITH_COOKIE
    with ExitStack() as stack:
        sessions = [stack.enter_context(LeaseSession("six", wait=20)) for _ in range(10)]

        def fetch_own_page(number):
            sessions[number].get(f"{shop.http}/{number}")

        for _ in range(2):
            for number in range(10):
                fetch_own_page(number)
        # The first six sessions have taken the six exits, and the other four share one of them each.
        for session in sessions[:6]:
            session.close()
        for number in range(6, 10):
            fetch_own_page(number)
        wait_for("the release of the leases that nobody shares", lambda: len(objects("proxyleases")) == 4)
    # Each session has its own path, so ten pairs mean that none has changed its exit.
    assert len({(visit.path, visit.address) for visit in shop.visits}) == 10
    assert caplog.text.count("session=") == 1


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(("logins", "warnings"), [(0, 0), (1, 0), (2, 1), (3, 1)])
def test_sessions_that_log_in_on_a_lease_that_they_already_share_get_one_warning(shop, caplog, logins, warnings):
    """Three sessions share the only lease, and then `logins` of them send a cookie, twice each.

    The warning needs two logins on that lease, and comes only once.
    """
    with ExitStack() as stack:
        sessions = [stack.enter_context(LeaseSession("one", wait=20)) for _ in range(3)]
        for session in sessions:
            session.get(shop.http)
        for session in 2 * sessions[:logins]:
            session.get(shop.http, cookies={"account": "1"})
    assert caplog.text.count("session=") == warnings


@pytest.mark.group("more-crawls")
def test_a_login_that_follows_a_closed_one_gets_no_warning(shop, caplog):
    """`visitor` keeps the lease alive. The two accounts use it one after the other, and never at the same time."""
    with LeaseSession("one", wait=20) as visitor:
        for account in "ab":
            with LeaseSession("one", wait=20) as session:
                session.get(shop.http, cookies={"account": account})
                visitor.get(shop.http)
    assert "session=" not in caplog.text


@pytest.mark.group("more-crawls")
def test_a_named_session_shares_no_lease(shop):
    shop.page = WITH_COOKIE
    with LeaseSession("one") as visitor, LeaseSession("one", session="account", wait=0) as account:
        visitor.get(shop.http)
        with pytest.raises(NoProxyAvailable, match="A named session needs a lease of its own"):
            account.get(shop.http)


@pytest.mark.group("more-crawls")
def test_sessions_without_cookies_share_a_lease_and_still_give_way_to_others(shop):
    """Three sessions keep the only slot busy without a pause. Another process must still get its page."""
    ended = threading.Event()
    shop.delay = 0.2

    def loop(path):
        with LeaseSession("one") as session:
            while not ended.is_set():
                session.get(shop.http + path)

    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        stack.callback(ended.set)
        loops = [threads.submit(loop, path) for path in ("/a", "/b", "/c")]
        wait_for("requests side by side", lambda: len({visit.path for visit in shop.visits[-3:]}) == 3)
        subprocess.run([sys.executable, "-c", ONE_PAGE, shop.http], env=ENVIRONMENT, check=True, timeout=120)
    assert [future.exception() for future in loops] == 3 * [None]


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("new", [lambda: LeaseSession("six"), lambda: httpx.Client(transport=LeaseTransport("six"))])
def test_a_session_that_is_garbage_releases_its_leases(shop, new):
    shop.page = WITH_COOKIE
    session = new()
    assert [session.get(shop.http).status_code for _ in range(2)] == [200, 200]
    del session
    gc.collect()
    wait_for("the release", lambda: not objects("proxyleases"))


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("end", ["join", "terminate"])
@pytest.mark.parametrize("start", ["fork", "spawn"])
def test_the_workers_of_multiprocessing_release_their_leases(shop, tmp_path, start, end):
    (tmp_path / "workers.py").write_text(WORKERS)
    subprocess.run(
        [sys.executable, tmp_path / "workers.py", shop.http, start, end], env=ENVIRONMENT, check=True, timeout=120
    )
    assert not objects("proxyleases")


@pytest.mark.group("more-crawls")
def test_a_worker_releases_its_leases_if_sigterm_comes_just_as_it_closes(shop):
    """SIGTERM comes after the pool has begun to close, but before `close()` waits for the release of its leases.

    The handler of the signal must not take the closed pool for one that has nothing left to release.
    """
    program = """
import multiprocessing, signal, sys
from crawl_leases import _background
from crawl_leases.requests import LeaseSession

def work():
    session = LeaseSession("six")
    session.get(sys.argv[1])
    pool = session.get_adapter("http://")._adapter._crawl().pool
    submit = _background.submit

    def interrupt(coroutine):
        # This replaces only the next call, with which close() hands its work to the background thread.
        _background.submit = submit
        submit(coroutine)
        while not pool.is_closed:
            pass
        signal.raise_signal(signal.SIGTERM)

    _background.submit = interrupt
    session.close()

multiprocessing.get_context("fork").Process(target=work).start()
"""
    subprocess.run([sys.executable, "-c", program, shop.http], env=ENVIRONMENT, check=True, timeout=120)
    assert shop.visits
    assert not objects("proxyleases")
