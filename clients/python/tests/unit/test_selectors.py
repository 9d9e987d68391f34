"""A crawler may choose its proxies by their labels, in a pool or without one."""

from typing import Any

import pytest
from scrapy import Request
from test_scrapy_middleware import URL, middleware

from crawl_leases import ConfigurationError, lease
from crawl_leases._lease import request_ids
from crawl_leases._lease.wanted import Wanted, source_of, wanted_for
from crawl_leases.requests import LeaseSession

EU = {"geo": "eu"}
US = {"geo": "us"}


def wanted(selector: dict[str, str], pool: str | None = None) -> Wanted:
    """Returns the settings of a lease that has this selector."""
    return wanted_for(source_of(pool, selector), "example.com", session=None, ttl=300)


@pytest.mark.parametrize(
    ("create", "pool", "selector", "problem"),
    [
        (LeaseSession, EU, None, "For labels, use selector"),
        *[
            (create, None, selector, "must map labels to strings")
            for create in (lease, LeaseSession)
            for selector in ("geo=eu", {"asn": 64496}, {"matchLabels": EU})
        ],
    ],
)
def test_a_wrong_selector_is_refused_at_once(create: Any, pool: Any, selector: Any, problem: str) -> None:
    with pytest.raises(ConfigurationError, match=problem):
        create(pool, selector=selector)


@pytest.mark.parametrize(
    ("settings", "meta", "pool", "labels"),
    [
        ({"CRAWL_LEASES_SELECTOR": EU}, {}, None, EU),
        ({"CRAWL_LEASES_SELECTOR": '{"geo": "eu"}'}, {}, None, EU),
        ({"CRAWL_LEASES_SELECTOR": EU}, {"lease_selector": US}, None, US),
        ({"CRAWL_LEASES_SELECTOR": EU}, {"lease_pool": "six"}, "six", None),
        ({"CRAWL_LEASES_POOL": "one", "CRAWL_LEASES_SELECTOR": EU}, {"lease_pool": "six"}, "six", EU),
        ({"CRAWL_LEASES_POOL": "six", "CRAWL_LEASES_SELECTOR": EU}, {"lease_selector": US}, "six", US),
        ({"CRAWL_LEASES_SELECTOR": EU}, {"lease_pool": "six", "lease_selector": {}}, "six", None),
        ({"CRAWL_LEASES_POOL": "six", "CRAWL_LEASES_SELECTOR": EU}, {}, "six", EU),
        ({"CRAWL_LEASES_POOL": "six"}, {"lease_pool": None, "lease_selector": US}, None, US),
        ({}, {"lease_pool": "six", "lease_selector": US}, "six", US),
        ({"CRAWL_LEASES_SELECTOR": EU}, {"lease_pool": None, "lease_selector": None}, None, EU),
        ({"CRAWL_LEASES_POOL": "six"}, {"lease_selector": US}, None, US),
        ({"CRAWL_LEASES_SELECTOR": EU}, {"lease_pool": "fleet/dc"}, "fleet/dc", EU),
        ({"CRAWL_LEASES_POOL": "fleet/dc"}, {"lease_selector": US}, "fleet/dc", US),
        ({"CRAWL_LEASES_POOL": "six"}, {"lease_pool": None}, None, None),
    ],
)
def test_the_meta_of_a_request_wins_over_the_settings(settings: Any, meta: Any, pool: Any, labels: Any) -> None:
    source = middleware(**settings)._source_for(Request(URL, meta=meta))
    spec = wanted_for(source, "example.com", session=None, ttl=300).spec()
    assert spec.get("poolRef") == (pool and dict(zip(("name", "namespace"), reversed(pool.split("/")), strict=False)))
    assert spec.get("selector") == (labels and {"matchLabels": labels})


def test_errors_in_scrapy_name_the_setting_or_the_key() -> None:
    with pytest.raises(ConfigurationError, match="CRAWL_LEASES_SELECTOR must map"):
        middleware(CRAWL_LEASES_SELECTOR="geo=eu")
    with pytest.raises(ConfigurationError, match="lease_selector must map"):
        middleware()._source_for(Request(URL, meta={"lease_selector": "geo=eu"}))


def test_the_order_of_labels_does_not_matter() -> None:
    assert {wanted({"a": "1", "b": "2"})} == {wanted({"b": "2", "a": "1"})}


@pytest.mark.parametrize(("other", "expected"), [(US, False), (EU, True), ({"tier": "gold"}, True), ({}, True)])
def test_no_lease_is_released_for_labels_that_its_proxy_cannot_have(other: dict[str, str], expected: bool) -> None:
    assert wanted(EU).may_share_proxies(wanted(other)) == expected
    assert wanted(EU, "six").may_share_proxies(wanted(other, "six")) == expected
    assert not wanted(EU, "six").may_share_proxies(wanted(other, "one"))


def test_what_is_known_about_one_selector_of_a_pool_says_nothing_about_another() -> None:
    sources = {wanted(labels, pool).source for labels in (EU, US, {}) for pool in ("six", None)}
    assert len(sources) == 6


def test_the_selector_stays_in_a_fallback_pool() -> None:
    spec = wanted(EU, "fleet/dc").in_pool("home").spec()
    assert (spec["poolRef"], spec["selector"]) == ({"namespace": "fleet", "name": "home"}, {"matchLabels": EU})


def test_a_denied_request_id_is_repeated_only_for_the_same_labels() -> None:
    # The ID of a denied create is kept for the next attempt at the same lease. Here that ID is "denied".
    request_ids.put_back("denied", "crawlers", wanted(EU))
    assert request_ids.take("crawlers", wanted(US)) != "denied"
    assert request_ids.take("crawlers", wanted(EU)) == "denied"
