"""Tests that every client, and `kubectl px why`, can choose proxies by their labels instead of by a pool.

The two proxies here belong to no pool, and have the labels `country=eu` and `country=us`.
"""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import pytest
import requests
from crawling.node import connect
from crawling.run import crawl, pages
from crawling.system import administer, kubectl, objects, wait_for
from crawling.web import EXITS, Site, Web
from playwright.sync_api import sync_playwright
from test_adapters import LIBRARIES, client
from test_forwarder import installed_chromium
from test_nodejs import FETCH, run

from crawl_leases.playwright import lease_context

EXIT_OF = {"eu": EXITS[0], "us": EXITS[1]}
VERSION = "crawl.example.com/v1alpha1"


@pytest.fixture(scope="module", autouse=True)
def proxies(web: Web) -> Iterator[None]:
    def accepting() -> set[str]:
        return {item["metadata"]["name"] for item in objects("proxyendpoints") if item["status"].get("accepting")}

    for geo, url in zip(EXIT_OF, map(urlsplit, web.static), strict=False):
        metadata = {"name": f"single-{geo}", "labels": {"country": geo}}
        login = {"username": unquote(url.username), "password": unquote(url.password)}
        endpoint = {"scheme": url.scheme, "host": url.hostname, "port": url.port}
        spec = {"mode": "External", "endpoint": endpoint, "auth": {"secretRef": {"name": metadata["name"]}}}
        allowed = {"annotations": {"crawl.example.com/allowed-hosts": url.hostname}}
        administer("POST", "secrets", {"metadata": metadata | allowed, "stringData": login}, "v1")
        administer(
            "POST", "proxies", {"apiVersion": VERSION, "kind": "Proxy", "metadata": metadata, "spec": spec}, VERSION
        )
    try:
        wait_for("the proxies", lambda: {"single-eu", "single-us"} <= accepting())
        yield
    finally:
        kubectl("delete", "proxies,secrets", "single-eu", "single-us")


def assert_countries(shop: Site, count: int) -> None:
    """Checks that there were `count` requests, each through the exit of the country with which its path begins."""
    visits = [visit for visit in shop.visits if visit.path != "/favicon.ico"]
    assert len(visits) == count
    assert [visit.address for visit in visits] == [EXIT_OF[visit.path.split("/")[1]] for visit in visits]


def test_each_adapter_gets_its_country(shop: Site) -> None:
    for library in LIBRARIES:
        with client(library, pool=None, selector={"country": "us"}) as fetch:
            assert fetch(f"{shop.http}/us/{library[-4:]}") == 200
    assert_countries(shop, len(LIBRARIES))


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_a_browser_gets_its_country(shop: Site) -> None:
    chromium, flags = installed_chromium()
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=chromium, args=[*flags, "--no-sandbox"]) as browser,
        lease_context(browser, selector={"country": "us"}) as context,
    ):
        context.new_page().goto(f"{shop.http}/us/page")
    assert_countries(shop, 1)


def test_a_spider_gets_the_country_of_each_request(shop: Site, tmp_path: Path) -> None:
    urls: list[Any] = []
    for default, other in zip(pages(shop.http, 10, "eu"), pages(shop.http, 10, "us"), strict=True):
        urls += [default, (other, {"lease_selector": {"country": "us"}})]
    crawl(tmp_path, urls, CRAWL_LEASES_POOL=None, CRAWL_LEASES_SELECTOR={"country": "eu"})
    assert_countries(shop, 20)


def test_the_forwarder_takes_labels_from_its_flag_and_from_user_names(shop: Site) -> None:
    with connect("", "-l", "country in (eu)") as url:
        for geo, user in {"eu": "-", "us": "selector=country=us"}.items():
            requests.get(f"{shop.http}/{geo}/page", proxies={"http": url.replace("//", f"//{user}:x@")}, timeout=60)
    assert_countries(shop, 2)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_the_option_selector_replaces_the_pool_in_node(shop: Site) -> None:
    text = """
        await leaseFetch({ selector: { country: "us" } })(`${site}/us/page`);
        await leaseFetch({ selector: { country: "eu" }, session: "a" })(`${site}/eu/page`);
        for (const selector of ["country=us", new Map([["a", "b"]]), { a: 1 }, { a: "b,pool=six" }, null]) {
            assert.throws(() => leaseFetch({ selector }), /selector must map labels/);
        }"""
    with connect("six") as url:
        run(url.replace("//", "//pool=one:x@"), FETCH + text, site=shop.http)
    assert_countries(shop, 2)


def test_why_explains_proxies_without_a_pool(shop: Site) -> None:
    kubectl("px", "cool", "single-us", "--site", shop.host, "--for=1h")
    answer = kubectl("px", "why", "-l", "country", "--site", shop.host)
    assert "A lease can get 1 of 2 proxies" in answer
    assert "kubectl px forgive -l 'country'" in answer
    assert "single-eu" in kubectl("px", "why")
    answer = kubectl("px", "why", "-l", "country=asia", "--site", shop.host)
    assert "No proxy matches the selector" in answer
    assert "has no members" not in answer
    with pytest.raises(subprocess.CalledProcessError) as failure:
        kubectl("px", "why", "single-eu", stderr=subprocess.STDOUT)
    assert "is a Proxy and not a pool" in failure.value.output
