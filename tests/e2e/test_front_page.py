"""Tests the anonymous request for a site's front page, with which a client checks an exit after a failure.

That request must not have the cookies, the login or the body of the request that failed.

These tests force that step after each failure, and check the request that each library sends for it.
"""

import inspect

import pytest
from crawling.run import crawl
from test_adapters import client, each_library

from crawl_leases._page.page import Page
from crawl_leases._page.steps import AnonymousControl

pytestmark = [pytest.mark.group("slow"), pytest.mark.filterwarnings("ignore:Unverified HTTPS")]


def ask_for_front_page(page, case, judge):
    """Takes the place of the checks that follow a failure."""
    yield AnonymousControl(case.ticket, case.sent.request, asks_for_front_page=True)
    return case


def redirect_front_page(visit):
    return (302, {"Location": "/elsewhere", "Set-Cookie": "front=1"}, "") if visit.path == "/" else None


def assert_is_anonymous(front, failed):
    assert (front.method, front.path, front.body) == ("GET", "/", b"")
    assert front.headers.get("user-agent") == failed.headers.get("user-agent")
    assert not front.headers.keys() & {"authorization", "cookie", "content-type"}


@each_library
def test_an_adapter_asks_for_the_front_page(library, shop, monkeypatch):
    monkeypatch.setattr(Page, "_check_failure", ask_for_front_page)
    shop.policy = redirect_front_page
    with client(library, "six") as fetch:
        assert fetch(f"{shop.https.replace('//', '//me:secret@')}/crash?item=1", b"order") == 500
        assert fetch(f"{shop.https}/page") == 200
    failed, front, later = shop.visits
    assert_is_anonymous(front, failed)
    assert "cookie" not in later.headers


def test_scrapy_asks_for_the_front_page(shop, tmp_path):
    # The spider has its own process, so it gets the patch as a module, which Scrapy imports as an empty extension.
    imports = "from crawl_leases._page.page import Page\n"
    imports += "from crawl_leases._page.steps import AnonymousControl\n"
    patch = "Page._check_failure = ask_for_front_page\nclass Patch: pass\n"
    (tmp_path / "patch.py").write_text(imports + inspect.getsource(ask_for_front_page) + patch)
    shop.policy = redirect_front_page
    headers = {"Authorization": "Bearer 1"}
    urls = [(f"{shop.https}/crash?item=1", {"method": "POST", "dont_retry": True})]
    crawl(tmp_path, urls, EXTENSIONS={"patch.Patch": 0}, DEFAULT_REQUEST_HEADERS=headers)
    failed, front = shop.visits
    assert_is_anonymous(front, failed)
