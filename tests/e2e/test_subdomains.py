"""Tests crawls of many hosts of one domain, such as h0.shop.com and h1.shop.com.

By default, a proxy allows only one lease for each domain. So the client lets a host borrow the idle lease of another
host, instead of taking a new lease for each page.
"""

import uuid
from contextlib import contextmanager

import pytest
from crawling.system import administer, pools, wait_for

from crawl_leases import NoProxyAvailable
from crawl_leases.requests import LeaseSession


@pytest.fixture
def domain():
    return f"shop-{uuid.uuid4().hex[:8]}.com"


@pytest.fixture
def hosts(web, shop, domain):
    names = [f"h{number}.{domain}" for number in range(12)]
    web.name(shop, names)
    return names


@contextmanager
def session_with(web, exits, **spec):
    """Yields a session for a new pool with this number of exits, whose members have this spec."""
    name = f"subdomains-{uuid.uuid4().hex[:8]}"
    with pools(web, {name: (web.static[:exits], spec)}), LeaseSession(name, wait=20) as session:
        yield session


def test_most_pages_need_no_lease_of_their_own(web, hosts, caplog):
    caplog.set_level("DEBUG", "crawl_leases")
    with session_with(web, 2) as session:
        assert {session.get(f"http://{host}/").status_code for host in 10 * hosts} == {200}
    # The debug log has such a line whenever a lease gets an exit.
    leases_taken = sum(" has Exit(" in line for line in caplog.messages)
    assert 0 < leases_taken < 30, "far fewer leases than the 120 pages"
    assert "None of them has a problem" in caplog.text


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("exits", [1, 3])
def test_a_login_keeps_its_exit_while_other_hosts_need_it(web, shop, hosts, exits):
    shop.policy = lambda visit: (200, {"Set-Cookie": "login=1"}, "Welcome") if visit.method == "POST" else None
    with session_with(web, exits) as session:
        session.post(f"http://{hosts[0]}/account")
        for host in 3 * hosts[1:]:
            session.get(f"http://{hosts[0]}/account")
            session.get(f"http://{host}/")
    assert len({visit.address for visit in shop.visits if visit.path == "/account"}) == 1


@pytest.mark.group("more-crawls")
def test_a_host_borrows_no_proxy_that_is_denied_to_it(web, shop, hosts):
    with session_with(web, 1, deniedTargets=[hosts[1]]) as session:
        session.get(f"http://{hosts[0]}/")
        with pytest.raises(NoProxyAvailable):
            session.get(f"http://{hosts[1]}/")
    assert len(shop.visits) == 1


@pytest.mark.group("more-crawls")
def test_a_refusal_on_a_borrowed_lease_counts_for_the_host_that_has_refused(web, shop, domain, hosts):
    refusals = iter([(429, {}, "Slow down")])
    shop.policy = lambda visit: next(refusals, None) if visit.path == "/search" else None
    with session_with(web, 1) as session:
        session.get(f"http://{hosts[0]}/")
        assert session.get(f"http://{hosts[1]}/search").status_code == 200
        known = wait_for("the report", lambda: administer("GET", f"proxysites/{domain}").get("status", {}).get("hosts"))
    assert [host["name"] for host in known] == [hosts[1]]
