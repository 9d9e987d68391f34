"""Tests how `kubectl px why` and `kubectl px top` sum up a crawl, for a user with only a crawler's permissions.

A crawl has a state, such as `Healthy`, and a verdict, which is the sentence that explains the state.
"""

import json
import subprocess

import pytest
import requests
from crawling.endless import Crawler
from crawling.node import connect
from crawling.system import wait_for
from crawling.web import EXITS, FORBIDDEN, Site
from test_nodejs import FETCH, run

from crawl_leases.requests import LeaseSession


def px(*arguments: str) -> str:
    return subprocess.check_output(["kubectl-px", *arguments], text=True)


def wait_for_state(site: Site, state: str) -> dict[str, object]:
    """Waits until `kubectl px top` shows a running crawl of the site in this state, and returns its row."""

    def find() -> list[dict[str, object]]:
        crawls = json.loads(px("top", "--by=crawl", f"--site={site.host}", "-o", "json"))
        return [crawl for crawl in crawls if crawl["state"] == state and crawl["pagesPerSecond"]]

    (crawl,) = wait_for(f"the state {state}", find)
    return dict(crawl)


def test_a_healthy_crawl_gets_no_advice_and_its_bans_are_no_rate_limit(shop: Site) -> None:
    shop.delay = 0.5
    with Crawler("requests", shop.https, pool="six"):
        verdict = str(wait_for_state(shop, "Healthy")["verdict"])
        why = px("why", "six", f"--site={shop.host}")
        assert why.startswith(verdict)
        assert "raise" not in why
        assert why.count("\nsix-") == 6, "a line for each proxy of the pool"

        shop.policy = lambda visit: FORBIDDEN if visit.address in EXITS[:4] else None
        verdict = str(wait_for_state(shop, "MostlyBanned")["verdict"])
        assert "has banned 4 of 6 proxies (403)" in verdict
        wait_for("the sentence in top", lambda: verdict in px("top", f"--site={shop.host}"))
    table = px("top", "--by=site", f"--site={shop.host}")
    assert "403" in table.split()
    assert "RATE" not in table


def assert_names_401(site: Site) -> None:
    verdict = str(wait_for_state(site, "Mostly4xx")["verdict"])
    assert "(401)" in verdict
    for text in px("why", "six", f"--site={site.host}"), px("top", f"--site={site.host}"):
        assert verdict in text
        assert "% (401)" in text


def test_a_crawl_with_an_expired_key_is_not_healthy(shop: Site) -> None:
    shop.page = 401, {}, "expired"
    with LeaseSession("six") as session:
        for _ in range(30):
            session.get(shop.http)
    assert_names_401(shop)


@pytest.mark.group("slow")
def test_the_forwarder_sees_an_expired_key_in_plain_http(shop: Site) -> None:
    shop.page = 401, {}, "expired"
    with connect("six") as url:
        for _ in range(30):
            requests.get(shop.http, proxies={"http": url.replace("//", "//-:x@")}, timeout=60)
    assert_names_401(shop)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_an_expired_key_in_node(shop: Site) -> None:
    shop.page = 401, {}, "expired"
    text = "const fetch = leaseFetch({ tls }); for (let n = 0; n < 30; n++) await fetch(url);"
    with connect("six") as forwarder:
        run(forwarder, FETCH + text, url=shop.https)
    assert_names_401(shop)


@pytest.mark.group("slow")
def test_a_status_that_only_some_pages_have_is_named(shop: Site) -> None:
    shop.policy = lambda visit: (418, {}, "no") if visit.path in ("/0", "/1") else None
    with LeaseSession("six") as session:
        for number in range(30):
            session.get(f"{shop.http}/{number % 5}")
    for text in px("why", "six", f"--site={shop.host}"), px("top", f"--site={shop.host}"):
        assert "% (418)" in text
        assert "nothing to do" not in text
