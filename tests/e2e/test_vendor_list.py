"""Tests that a pool which downloads its list from a vendor keeps its proxies while the vendor serves bad lists."""

import json

import pytest
from crawling.run import Run, pages
from crawling.system import kubectl, listed_pools, objects, wait_for

pytestmark = pytest.mark.group("more-crawls")


def endpoints():
    return [item for item in objects("proxyendpoints") if item["metadata"]["name"].startswith("downloaded-")]


def test_a_crawl_loses_no_page_while_the_vendor_serves_errors(web, shop, tmp_path):
    vendor = web.site()
    proxies = web.static[:4]
    # Each download gets the next response, and the last one stays.
    responses = ["\n".join(proxies)]

    def serve_list(_visit):
        body = responses[0]
        if len(responses) > 1:
            responses.pop(0)
        return 200, {}, body

    vendor.policy = serve_list
    billing = f"https://{vendor.host}:9"
    # All three come with status 200: two errors whose URL looks like a proxy, and a list that is cut short.
    errors = [
        json.dumps({"error": "key expired", "url": billing}),
        proxies[0],
        json.dumps({"message": "renew your plan", "url": billing}),
    ]
    urls = pages(shop.http, 300)
    shop.delay = 1
    with listed_pools({"downloaded": ({"list-url": vendor.http, "refresh-seconds": "5"}, {})}, len(proxies)):
        members = {item["metadata"]["uid"] for item in endpoints()}
        with Run(tmp_path, urls, CRAWL_LEASES_POOL="downloaded") as run:
            wait_for("a crawl at full speed", lambda: len(shop.addresses()) == len(proxies))
            responses[:] = errors
            wait_for("a member for the last error", lambda: len(responses) == 1 and len(endpoints()) != len(proxies))
            shop.delay = 0
            assert members == {item["metadata"]["uid"] for item in endpoints() if item["status"].get("accepting")}
        reason = "jsonpath={.status.conditions[?(@.type=='ListValid')].reason}"
        assert kubectl("get", "proxypool", "downloaded", "-o", reason) == "ListUnconfirmed"
    wait_for("the end of the pool", lambda: not endpoints())
    assert run.parsed == set(urls)
