"""Programs that use our client under gevent. tests/e2e/test_gevent.py runs them: greenlets.py PROGRAM URL MOMENT.

PROGRAM names a function below. MOMENT says when the patch comes: `first`, `after-import` of our client, or
`after-lease`. The pool `six` has six slots, and the pool `one` has a single slot.
"""

import asyncio
import logging
import os
import sys
from contextlib import ExitStack

import gevent
import gevent.queue
from gevent import monkey

program, url, moment = sys.argv[1:]
if moment == "first":
    monkey.patch_all()

from crawl_leases import Client, _background, alease, lease  # noqa: E402

if moment == "after-lease":
    with lease("six"):
        pass
if moment != "first":
    monkey.patch_all()

# These must come after the patch, because they derive classes from those of `ssl`.
import requests  # noqa: E402

from crawl_leases.requests import LeaseSession  # noqa: E402


def lease_object(name):
    return _background.submit(Client().api().get(name)).result()


def run_all(function, count):
    gevent.joinall([gevent.spawn(function, number) for number in range(count)], raise_error=True)


def share():
    """Checks that asyncio and other greenlets work while a lease is held. It ends with a lease and a session open."""

    async def in_asyncio():
        async with alease("six") as proxy:
            return proxy.exit_ip

    def wait_for_slot():
        with lease("one") as proxy:
            return requests.get(url, proxies=proxy.requests).ok

    def stay(entered):
        with lease("six"):
            entered.set()
            gevent.event.Event().wait()

    with lease("one", ttl=10) as proxy:
        # Django refuses queries in a thread that has a running event loop.
        assert asyncio._get_running_loop() is None
        assert asyncio.run(in_asyncio())
        waiting = gevent.spawn(wait_for_slot)
        name = proxy.exit.lease_name
        # Wait for a renewal. The other greenlet must still be waiting for the only slot.
        granted = lease_object(name).status["expiresAt"]
        while lease_object(name).status["expiresAt"] == granted:
            gevent.sleep(0.2)
        assert not waiting.ready()
    assert waiting.get()
    entered = gevent.event.Event()
    gevent.spawn(stay, entered)
    entered.wait()
    assert LeaseSession("six").get(url).ok


def crowd():
    """Runs hundreds of greenlets, many of which a timeout interrupts. Each log line switches to another greenlet."""
    handler = logging.Handler()
    handler.emit = lambda record: gevent.sleep(0.001)
    logging.basicConfig(level=logging.DEBUG, handlers=[handler])
    logging.getLogger("urllib3").setLevel(logging.WARNING)

    def fetch(number):
        with gevent.Timeout(number / 1000, exception=False):
            session.get(url)
        assert session.get(f"{url}/{number}").ok

    def hold(number):
        with gevent.Timeout(number / 100, exception=False), lease("six"):
            pass
        with lease("six") as proxy:
            assert requests.get(url, proxies=proxy.requests).ok
            proxy.ok()

    with LeaseSession("six") as session:
        run_all(fetch, 300)
    run_all(hold, 20)


def leave():
    """The program ends while its greenlets take one lease after the other."""

    def work():
        while True:
            with lease("six") as proxy:
                pages.put(requests.get(url, proxies=proxy.requests))

    pages = gevent.queue.Queue()
    for _ in range(10):
        gevent.spawn(work)
    for _ in range(10):
        pages.get()


def fork():
    """The child leases for itself, and leaves the lease of its parent alone."""
    with ExitStack() as stack:
        proxy = stack.enter_context(lease("six"))
        child = os.fork()
        if child == 0:
            stack.pop_all()
            assert LeaseSession("six").get(url).ok
            sys.exit()
        _, status = os.waitpid(child, 0)
        assert status == 0
        assert lease_object(proxy.exit.lease_name).phase == "Bound"


globals()[program]()
