"""Tests a link to a closed port of a healthy host. It must get its few attempts, and not the patience of an outage.

`client` comes from test_adapters.py, and gives all libraries one interface.
"""

import logging

import pytest
from crawling.run import crawl, pages
from crawling.system import objects, reserve_port, wait_for
from test_adapters import client, each_library

from crawl_leases._rule import breaker
from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.filterwarnings("ignore:Unverified HTTPS"), pytest.mark.group("slow")]

#: What the libraries say if the proxy closes the connection instead of opening a tunnel.
NO_TUNNEL = "(?i)proxy|tunnel|disconnected"


@pytest.fixture
def dead_link(shop):
    """A URL with the shop's host and a closed port. Meanwhile, another crawl shows the server that the host works."""

    def server_knows_host():
        with LeaseSession("six") as session:
            session.get(shop.http)
            return any(lease["status"].get("hostHasWorked") for lease in objects("proxyleases"))

    wait_for("the news that the host has worked", server_knows_host)
    return f"https://{shop.host}:{reserve_port(shop.host)}/"


@each_library
def test_a_closed_port_is_no_outage(library, shop, dead_link, caplog, monkeypatch):
    """The link comes before the good pages and after them. In an outage, it would wait until its deadline."""
    caplog.set_level(logging.INFO, "crawl_leases")
    monkeypatch.setattr(breaker, "START_SECONDS", 1)
    with client(library, "six", deadline=60) as fetch:
        for _ in range(2):
            with pytest.raises(Exception, match=NO_TUNNEL) as error:
                fetch(dead_link)
            assert "deadline" not in str(error.value)
            assert fetch(pages(shop.http, 10)) == [200] * 10
        with pytest.raises(Exception, match=NO_TUNNEL):
            fetch(dead_link)
    summary = caplog.messages[-1]
    assert summary.startswith("Summary of")
    assert "No proxy gets a page" not in summary


def test_a_closed_port_is_no_outage_in_scrapy(shop, dead_link, tmp_path):
    good = pages(shop.http, 20)
    run = crawl(tmp_path, [dead_link, *good], CRAWL_LEASES_DEADLINE=90)
    assert run.parsed == set(good)
    assert "deadline" not in run.results[dead_link]["error"]
    _, _, summary = run.log.partition("Summary of")
    assert "1 page failed" in summary
    assert "No proxy gets a page" not in summary


def test_a_502_for_a_closed_port_without_tls_is_no_outage(shop, caplog, monkeypatch):
    """The proxies of `eu` answer like this, and do not name themselves. An earlier crawl shows that the host works."""
    caplog.set_level(logging.INFO, "crawl_leases")
    monkeypatch.setattr(breaker, "START_SECONDS", 1)
    with client("requests", "eu") as fetch:
        assert fetch(pages(shop.https, 10)) == [200] * 10
    with client("requests", "eu", deadline=40) as fetch:
        assert fetch(shop.https) == 200
        assert fetch(pages(f"http://{shop.host}:{reserve_port(shop.host)}", 8)) == [502] * 8
    assert "deadline" not in caplog.messages[-1]
