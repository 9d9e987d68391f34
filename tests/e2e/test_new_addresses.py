"""Tests that a pool with `replaceBanned` replaces a member whose ban Scrapy has reported with its default settings."""

import json
from collections.abc import Iterator

import pytest
from crawling.endless import Crawler
from crawling.run import MIDDLEWARE
from crawling.system import cooldowns, kubectl, objects, wait_for
from crawling.web import FORBIDDEN, Site, Visit

pytestmark = pytest.mark.group("slow")

POOL = "renewing"


def exits() -> set[str]:
    members = [item for item in objects("proxyendpoints") if item["metadata"]["name"].startswith(POOL)]
    return {item["status"].get("exitIP") for item in members if item["status"].get("accepting")}


@pytest.fixture
def pool() -> Iterator[None]:
    spec = {"replicas": 2, "replaceBanned": {}, "template": {"spec": {"provider": "local"}}}
    manifest = {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "metadata": {"name": POOL}}
    kubectl("create", "-f", "-", input=json.dumps(manifest | {"spec": spec}))
    try:
        wait_for("the members", lambda: len(exits()) == 2)
        yield
    finally:
        kubectl("delete", "proxypool", POOL)
        kubectl("delete", "proxies", "--selector", f"crawl.example.com/pool={POOL}")


def test_a_member_that_is_banned_after_some_pages_is_replaced(pool: None, shop: Site) -> None:
    def has_reported_success(address: str) -> bool:
        statuses = (item["status"] for item in objects("proxyendpoints"))
        return any(status.get("exitIP") == address and "lastSuccessReportTime" in status for status in statuses)

    def policy(visit: Visit) -> object:
        """Bans the first address after ten pages."""
        if visit.address != shop.addresses()[0]:
            return None
        count = sum(other.address == visit.address for other in shop.visits)
        if count == 11:
            # On a busy machine, the report of the ban could overtake that of the first page.
            wait_for("the report of a success", lambda: has_reported_success(visit.address))
        return FORBIDDEN if count > 10 else None

    shop.policy = policy
    shop.delay = 0.5
    with Crawler("scrapy", shop.http, DOWNLOADER_MIDDLEWARES=MIDDLEWARE, CRAWL_LEASES_POOL=POOL) as crawler:
        wait_for("the cooldown", lambda: cooldowns(shop))
        assert crawler.lost == []
    banned = shop.addresses()[0]
    (cooldown,) = (item for item in objects("proxycooldowns") if item["spec"].get("target") == shop.host)
    assert not cooldown["status"]["ownerBan"].get("refusedAtOnce")

    def is_replaced():
        current = exits()
        return len(current) == 2 and banned not in current

    wait_for("the replacement", is_replaced)
