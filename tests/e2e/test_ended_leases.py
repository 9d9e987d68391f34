"""Tests sessions whose leases end unnoticed, as while a laptop sleeps. The proxy then answers their logins with 407.

The pool `six` has a login for each lease. `client` comes from test_adapters.py, and gives all libraries one interface.
"""

import logging

import pytest
import requests
from crawling.system import administer, objects, wait_for
from crawling.usage import usage
from test_adapters import LIBRARIES, client

from crawl_leases import Client, _background
from crawl_leases._lease.holding import Holding

pytestmark = [pytest.mark.filterwarnings("ignore:Unverified HTTPS"), pytest.mark.group("slow")]


def end_lease(other_site):
    """Deletes the only lease, and waits until its proxy refuses its login."""
    (lease,) = objects("proxyleases")
    name = lease["metadata"]["name"]
    proxies = {"http": _background.submit(Client().api().credentials(name)).result()}
    administer("DELETE", f"proxyleases/{name}")
    wait_for("a 407", lambda: requests.get(other_site.http, proxies=proxies, timeout=60).status_code == 407)


@pytest.mark.parametrize(("library", "scheme"), [*((library, "https") for library in LIBRARIES), ("requests", "http")])
def test_a_session_returns_to_its_exit_and_blames_no_proxy(library, scheme, web, shop, caplog, monkeypatch):
    caplog.set_level(logging.DEBUG, "crawl_leases")
    # Otherwise the answer to a report could tell the client of the end before the proxy does.
    monkeypatch.setattr(Holding, "check_lease", lambda *_: None)
    shop.page = (200, {"Connection": "close"}, "page")
    url = getattr(shop, scheme)
    with client(library, "six", session="alice") as fetch:
        assert fetch(url) == 200
        end_lease(web.site())
        assert fetch(url, b"order") == 200
    assert caplog.text.count("has got 407, because its lease had ended") == 1
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []
    assert len(shop.visits) == 2
    assert len(shop.addresses()) == 1
    wait_for("the counts", lambda: usage(shop)["pages"])
    assert usage(shop)["errors"] == 0
