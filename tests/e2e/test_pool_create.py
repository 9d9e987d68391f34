"""Tests `kubectl px pool create` with a gateway and with a price, and what the other commands say about such pools.

A line is one entry in a vendor's list of proxies. A `Meter` stands in front of a proxy and counts its bytes.
By default, an ordinary line has 20 slots, and a gateway has 1000.
"""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from crawling.run import pages
from crawling.system import kubectl, wait_for
from crawling.vendor_pools import (
    DAY_SECONDS,
    Meter,
    create_pool,
    created_pool,
    endpoints,
    estimated_bytes,
    px,
    wait_for_slots,
)
from crawling.web import Site, Web

from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")
#: The part of the output that suggests declaring a line as a gateway.
ADVICE = "--gateway rotating"
#: The flag for a gateway that gives each user name an exit of its own.
SESSIONS = "--gateway={{username}}-session-{{session}}"


def template(pool: str) -> dict[str, Any]:
    """Returns the spec that the pool gives to its members."""
    return json.loads(kubectl("get", "proxypool", pool, "-o", "json"))["spec"]["template"]["spec"]


def patch_template(pool: str, **fields: object) -> None:
    kubectl("patch", "proxypool", pool, "--type=merge", "-p", json.dumps({"spec": {"template": {"spec": fields}}}))


@pytest.mark.group("more-crawls")
def test_one_flag_turns_a_slow_line_into_a_gateway(web: Web, shop: Site) -> None:
    """A gateway's line is first added as an ordinary proxy, and then again with the flag.

    `why` must give the advice only while that one proxy is in the way: when it is in use for the site, or in cooldown.
    """
    why = ["why", "--pool=line", f"--site={shop.host}"]
    with created_pool("line", web.sessions) as output:
        assert ADVICE in output
        assert "GATEWAY=" in output
        wait_for_slots("line", 20)
        assert ADVICE not in px(*why)
        with LeaseSession("line") as session:
            session.get(shop.http)
            assert ADVICE in px(*why)
        px("cool", "--pool=line", f"--site={shop.host}", "--for=1h")
        assert ADVICE in px(*why)

        output = create_pool("line", web.sessions, SESSIONS)
        assert ADVICE not in output
        # The output has a command that ends the cooldown from above.
        px(*re.findall("kubectl px (forgive .*)", output)[0].split())
        wait_for_slots("line", 1000)
        shop.delay = 0.2
        with LeaseSession("line", wait=30) as session, ThreadPoolExecutor(8) as threads:
            assert all(response.ok for response in threads.map(session.get, pages(shop.http, 64)))
            assert ADVICE not in px(*why)
        assert len(shop.addresses()) > 4


@pytest.mark.group("slow")
def test_the_kind_of_gateway_can_change_and_other_settings_stay(web: Web) -> None:
    """Each call changes only what its flags say.

    The settings of the patch survive a change to another kind of gateway. `none` removes `maxLeases` too.
    """

    def create(*flags: str) -> tuple[object, object]:
        """Creates the pool again with these flags, and returns `exit` and `maxLeases` of its members."""
        assert ADVICE not in create_pool("kinds", web.rotating, "--timeout=0", *flags)
        return template("kinds")["exit"], template("kinds").get("maxLeases")

    with created_pool("kinds", web.rotating, "--timeout=0", "--gateway=rotating"):
        assert create() == ({"mode": "Rotating"}, 1000)
        create("--gateway={{password}}_id-{{session}}")
        assert template("kinds")["exit"]["session"]["passwordTemplate"] == "{{password}}_id-{{session}}"
        patch_template("kinds", maxLeases=20, exit={"session": {"length": 6, "alphabet": "0123456789"}})
        session = {"usernameTemplate": "{{username}}-session-{{session}}", "length": 6, "alphabet": "0123456789"}
        assert create(SESSIONS) == ({"mode": "Session", "session": session}, 20)
        assert create("--gateway=rotating") == ({"mode": "Rotating"}, 20)
        assert create("--gateway=none") == ({"mode": "Static"}, None)


@pytest.mark.group("more-crawls")
def test_an_unknown_placeholder_and_a_missing_geoip_database_are_named(web: Web) -> None:
    def conditions(kind: str) -> str:
        return kubectl("get", kind, "-o", "jsonpath={.items[*].status.conditions[*].message}")

    with created_pool("typo", web.sessions, SESSIONS):
        patch_template("typo", exit={"session": {"usernameTemplate": "{{username}}-{{country}}-{{session}}"}})
        for kind in "proxypools", "proxies":
            wait_for("the condition", lambda kind=kind: "{{country}} is no placeholder" in conditions(kind))
        # Without the flag, the pool keeps its wrong template. With it, the template is replaced.
        assert "1 of 1 proxies work" in create_pool("typo", web.sessions)
        wait_for_slots("typo", 1000)
        assert "{{country}}" in px("doctor", "typo")
        create_pool("typo", web.sessions, SESSIONS)
        wait_for("its end", lambda: "placeholder" not in conditions("proxypools,proxies"))
        # A check of the country needs flags that this operator lacks.
        patch_template("typo", healthCheck={"expect": {"country": "DE"}, "intervalSeconds": 5, "failureThreshold": 1})
        wait_for("the missing flags", lambda: re.search("--geoip-db .* --echo-url", conditions("proxies")))


def test_three_commands_estimate_the_bytes_that_probes_really_use(web: Web, shop: Site) -> None:
    meter = Meter(web, web.sessions)
    shop.page = (200, {}, "x" * 30_000)
    with created_pool("paid", meter.lines(3), "--price-per-gb=4", f"--probe-url={shop.http}") as output:
        wait_for_slots("paid", 60)
        # Each proxy gets one probe, and one request without a password, which belongs to no account.
        wait_for("the tests for open proxies", lambda: len(meter.counts) == 6)
        assert meter.connections == 6
        # The three largest connections are the probes.
        probe_bytes = sum(size for _, size in meter.counts.most_common(3))
        bytes_a_day = probe_bytes * DAY_SECONDS / 7200
        for text in output, px("doctor", "paid"), px("top"), px("top", "--by=site,pool"):
            assert estimated_bytes(text, "paid") == pytest.approx(bytes_a_day, rel=0.05)
            assert "which costs 0.004" in text
            assert "kubectl patch" not in text
        assert json.loads(kubectl("px", "top", "--pool=paid", "-o", "json")) == []


@pytest.mark.group("more-crawls")
def test_a_price_makes_the_probes_of_an_existing_pool_rare_until_it_is_removed(web: Web) -> None:
    def intervals() -> set[str]:
        members = ("proxies", "-l", "crawl.example.com/pool=older")
        return set(kubectl("get", *members, "-o", "jsonpath={..healthyIntervalSeconds}").split())

    def set_price(price: str | None) -> None:
        kubectl("patch", "proxypool", "older", "--type=merge", "-p", json.dumps({"spec": {"pricePerGB": price}}))

    with created_pool("older", web.rotating):
        wait_for_slots("older", 20)
        assert not intervals()
        set_price("4.00")
        wait_for("rare probes", lambda: intervals() == {"7200"})
        assert "kubectl patch" not in px("doctor", "older")
        set_price(None)
        wait_for("the usual probes", lambda: not intervals())


@pytest.mark.group("more-crawls")
def test_errors_of_a_crawl_make_a_rarely_probed_pool_unhealthy(web: Web, shop: Site) -> None:
    """With a price, a healthy line is probed only every two hours, or when crawlers report errors.

    The vendor fails for all 30 lines, and a crawl with three leases must make the operator notice that for all of them.
    """

    def healthy() -> int:
        return sum(bool(member["healthy"]) for member in endpoints("used-up"))

    meter = Meter(web, web.sessions)
    with created_pool("used-up", meter.lines(30), "--price-per-gb=4", "--timeout=0"):
        patch_template("used-up", healthCheck={"intervalSeconds": 5})
        wait_for("the first probes", lambda: healthy() == 30)
        meter.is_down = True
        with LeaseSession("used-up", max_leases=3) as session, ThreadPoolExecutor(3) as threads:
            responses = [threads.submit(session.get, url, verify=False) for url in pages(shop.https, 3)]
            wait_for("probes of the lines that nobody has tried too", lambda: healthy() == 0)
            meter.is_down = False
            assert all(response.result().ok for response in responses)
