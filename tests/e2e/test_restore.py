"""Tests that running crawls go on when a backup of the lease store is restored, as docs/operate/store.md describes it.

The leases have their default TTL, which no test waits for. `pytest -s` shows the figures.
"""

import os
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import requests
from crawling.node import connect
from crawling.squid_crawls import Crawl, crawls
from crawling.squid_pools import squid_pool
from crawling.system import TIMEOUT, cooldowns, killed, objects, reserve_port, wait_for
from crawling.web import Site, Web

from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.group("crashes"), pytest.mark.alone]
#: The seconds for which the server is down. Two rollouts of its Deployment take about as long.
MAINTENANCE_SECONDS = 10


def store_flag() -> str:
    pid = Path(os.environ["TEST_PIDS"], "lease-apiserver").read_text().strip()
    arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    return f"--store={arguments[arguments.index('--store') + 1]}"


def back_up() -> bytes:
    return subprocess.check_output(["lease-apiserver", "backup", store_flag()])


def restore(backup: bytes, maintenance_seconds: float = 0) -> None:
    command = ["lease-apiserver", "restore", "--replace", store_flag()]
    with killed("lease-apiserver", gently=True):
        time.sleep(maintenance_seconds)
        subprocess.run(command, input=backup, check=True)


def bindings() -> dict[str, int | None]:
    """The token of each lease, by its name."""
    return {lease["metadata"]["name"]: lease["status"].get("lastToken") for lease in objects("proxyleases")}


def replace_leases(running: list[Crawl]) -> None:
    """Makes the crawlers take new leases, as they do when they pause for a while."""
    subprocess.run(["kubectl", "delete", "proxyleases", "--wait=false", *bindings()], check=True, capture_output=True)
    wait_for_pages(running, 30)


def wait_for_pages(running: list[Crawl], count: int) -> None:
    goals = [(crawl.site, len(crawl.site.visits) + count) for crawl in running]
    wait_for(f"{count} further pages of each crawl", lambda: all(len(site.visits) >= goal for site, goal in goals), 150)


def restore_and_check(backup: bytes, running: dict[str, list[Crawl]]) -> None:
    """`running` has the crawls of each pool."""
    every = [crawl for of_pool in running.values() for crawl in of_pool]
    for crawl in every:
        # A proxy checks the login only of a new tunnel.
        crawl.site.page = (200, {"Connection": "close"}, "Hello.")
    since = time.monotonic()
    restore(backup, MAINTENANCE_SECONDS)
    wait_for_pages(every, 60)
    for pool, of_pool in running.items():
        for crawl in of_pool:
            figures = f"{len(crawl.crawler.lost)} pages lost, longest pause {crawl.site.longest_pause(since):.1f} s"
            print(f"\n{crawl.library} in pool {pool} across a restore: {figures}", end="")
    for crawl in every:
        assert crawl.crawler.lost == [], crawl.crawler.log[-3000:]
        assert cooldowns(crawl.site) == set()


@contextmanager
def crawls_through_squids(web: Web, size: int) -> Iterator[dict[str, list[Crawl]]]:
    with (
        squid_pool("logins", size),
        squid_pool("password", size, per_lease=False),
        crawls(web, "logins") as with_logins,
        crawls(web, "password") as with_password,
    ):
        wait_for_pages(with_logins + with_password, 10)
        yield {"logins": with_logins, "password": with_password}


@pytest.mark.needs("squid", "npm")
@pytest.mark.usefixtures("shop")
def test_crawls_release_the_returned_leases_that_hold_their_only_exit(web: Web) -> None:
    with crawls_through_squids(web, size=1) as running:
        backup = back_up()
        replace_leases(running["logins"] + running["password"])
        restore_and_check(backup, running)


@pytest.mark.needs("squid", "npm")
@pytest.mark.usefixtures("shop")
def test_crawls_follow_leases_that_come_back_with_older_exits(web: Web) -> None:
    def have_rotated() -> bool:
        sites = {it["spec"]["target"] for it in objects("proxyleases") if has_other_token(it)}
        return len(sites) == len(running["logins"] + running["password"])

    def has_other_token(lease: dict[str, Any]) -> bool:
        return before.get(lease["metadata"]["name"]) not in (None, lease["status"].get("lastToken"))

    with crawls_through_squids(web, size=3) as running:
        backup = back_up()
        before = bindings()
        wait_for("a rotation of each crawl", have_rotated)
        restore_and_check(backup, running)


@pytest.mark.needs("npm")
@pytest.mark.usefixtures("shop")
def test_crawls_that_share_all_slots_of_a_pool_free_them_for_each_other(web: Web, either_login: str) -> None:
    with crawls(web, either_login) as running:
        wait_for_pages(running, 10)
        backup = back_up()
        replace_leases(running)
        restore_and_check(backup, {either_login: running})


def test_a_session_keeps_the_exit_that_its_returned_lease_has(shop: Site, either_login: str) -> None:
    def has_third_lease() -> bool:
        second.get(shop.http).raise_for_status()
        return bool(bindings().keys() - earlier)

    with LeaseSession(either_login, session="account-7") as first:
        first.get(shop.http).raise_for_status()
        earlier = set(bindings())
        backup = back_up()
    with LeaseSession(either_login, session="account-7") as second:
        second.get(shop.http).raise_for_status()
        earlier.update(bindings())
        restore(backup)
        wait_for("a new lease", has_third_lease)
        second.get(shop.http).raise_for_status()
    assert len(shop.addresses()) == 1


@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
def test_a_program_that_only_has_the_url_of_the_forwarder_needs_no_retries(shop: Site, either_login: str) -> None:
    """Its leases vanish while its requests are running."""

    def crawl(proxy: str) -> None:
        while not stopped.is_set():
            requests.get(shop.https, proxies={"https": proxy}, verify=False).raise_for_status()

    def wait_for_visits() -> None:
        goal = len(shop.visits) + 20
        wait_for("further pages", lambda: len(shop.visits) >= goal or any(it.done() for it in crawlers))

    shop.delay = 0.5
    stopped = threading.Event()
    backup = back_up()
    with connect(either_login) as forwarder, ThreadPoolExecutor() as threads:
        crawlers = [threads.submit(crawl, forwarder.replace("//", "//-:x@")) for _ in range(4)]
        try:
            wait_for_visits()
            since = time.monotonic()
            restore(backup, MAINTENANCE_SECONDS)
            wait_for("new leases", bindings)
            wait_for_visits()
        finally:
            stopped.set()
        print(f"\nthe URL alone in pool {either_login}: longest pause {shop.longest_pause(since):.1f} s", end="")
    assert [it.exception() for it in crawlers] == [None] * len(crawlers)


def test_the_forwarder_closes_the_tunnels_of_a_vanished_lease_in_the_end(shop: Site) -> None:
    backup = back_up()
    port = reserve_port()
    request = f"CONNECT {urlsplit(shop.http).netloc} HTTP/1.1\r\nProxy-Authorization: Basic LTp4\r\n\r\n"
    with connect("listed", port=port), socket.create_connection(("127.0.0.1", port), TIMEOUT) as tunnel:
        tunnel.sendall(request.encode())
        assert tunnel.recv(4096).startswith(b"HTTP/1.1 200")
        restore(backup, MAINTENANCE_SECONDS)
        assert tunnel.recv(1) == b""
