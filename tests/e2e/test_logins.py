"""Tests pools with `auth.perLease` against real squid servers.

A binding is the time for which a lease has one proxy, so a rotation starts a new one. Each binding gets a proxy login
of its own. squid must refuse that login with 407 once the binding has ended, and crawls must lose no page by that. The
tests print the times that they have measured, which `pytest -s` shows.
"""

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from crawling.squid_crawls import compared_crawls, crawls, wait_for_pages
from crawling.squid_pools import Machine, create_proxy, machine, squid_pool
from crawling.system import administer, killed, kubectl, members, namespace, wait_for
from crawling.web import Site, Web
from test_lost_access import Team

from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.group("proxy-servers"), pytest.mark.needs("squid")]

POOL = "squids"


def status(url: str, site: Site) -> int:
    """Returns the status that `curl -x` gets through this proxy."""
    command = ["curl", "--silent", "--max-time", "60", "--noproxy", "", "--output", os.devnull]
    return int(subprocess.check_output([*command, "--write-out", "%{http_code}", "-x", url, site.http]))


@contextmanager
def timed(what: str) -> Iterator[None]:
    started = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - started:.1f} s")


def wait_until_refused(urls: Iterable[str], site: Site) -> None:
    for url in urls:
        wait_for(f"407 for {url}", lambda url=url: status(url, site) == 407)


class Holder:
    """Leases proxies with kubectl, and sends no request unless a test asks for one."""

    def __init__(self, site: Site, *source: str, kubeconfig: str | None = None) -> None:
        self.site = site
        #: All proxy URLs that this holder has got.
        self.urls: list[str] = []
        self._source = source or (f"--pool={namespace()}/{POOL}",)
        self._environment = os.environ | {"KUBECONFIG": kubeconfig or os.environ["KUBECONFIG"]}

    def lease(self, name: str, *flags: str) -> str:
        return self._working_url("create", "lease", name, *self._source, f"--site={self.site.host}", *flags)

    def rotate(self, name: str) -> str:
        return self._working_url("px", "lease", "rotate", name)

    def _working_url(self, *arguments: str) -> str:
        command = ["kubectl", *arguments, "--wait=1m", "--output=url"]
        url = subprocess.check_output(command, env=self._environment, text=True).strip()
        self.urls.append(url)
        assert status(url, self.site) == 200
        return url


def release(name: str) -> None:
    administer("DELETE", f"proxyleases/{name}")


def bound_leases(team: Team) -> list[dict[str, Any]]:
    output = team.kubectl_at_team("get", "proxyleases", "--field-selector=status.phase=Bound", "-ojson")
    return json.loads(output)["items"]


@pytest.fixture
def squids(shop: Site) -> Iterator[list[Machine]]:
    with squid_pool(POOL) as machines:
        yield machines
        administer("DELETE", "proxyleases")


@pytest.fixture
def new_team(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], Team]]:
    """Creates teams that may lease from this namespace's pools."""
    teams: list[Team] = []

    def create() -> Team:
        team = Team(tmp_path_factory.mktemp("team"))
        teams.append(team)
        team.grant_access()
        return team

    yield create
    for team in teams:
        team.kubectl_at_team("delete", "proxyleases", "--all")


@pytest.mark.needs("npm")
def test_a_removed_team_is_locked_out_while_another_one_crawls_on(
    web: Web, shop: Site, squids: list[Machine], new_team: Callable[[], Team]
) -> None:
    """Two teams crawl through the same machines, until one of them loses its RoleBinding.

    Every proxy URL that this team has ever used must then get 407. The other team loses no page, and no machine is
    replaced.
    """

    def addresses() -> dict[str, tuple[str, object]]:
        statuses = {member["metadata"]["uid"]: member["status"] for member in members(POOL)}
        return {uid: (status["exitIP"], status["endpoint"]) for uid, status in statuses.items()}

    pool = f"{namespace()}/{POOL}"
    removed = new_team()
    staying = new_team()
    removed_curl = Holder(shop, kubeconfig=removed.kubeconfig)
    staying_curl = Holder(web.site(), kubeconfig=staying.kubeconfig)
    addresses_before = addresses()
    with crawls(web, pool, staying.kubeconfig) as staying_crawls:
        with crawls(web, pool, removed.kubeconfig) as removed_crawls:
            wait_for_pages(staying_crawls + removed_crawls, 40)
            staying_url = staying_curl.lease("curl", "--ttl=30m")
            removed_curl.lease("curl")
            last_url = removed_curl.rotate("curl")
            assert [crawl.crawler.lost for crawl in removed_crawls] == [[], [], []]

            def is_locked_out() -> bool:
                assert status(staying_url, staying_curl.site) == 200
                time.sleep(1)
                return status(last_url, shop) == 407 and not bound_leases(removed)

            removed.revoke_access()
            with timed("from the loss of the pool until all leases have ended and curl gets 407"):
                wait_for("the end of the team's access", is_locked_out, timeout=180)

        # squid logs a tunnel when it closes, so the log is complete only now.
        hosts = {shop.host, *(crawl.site.host for crawl in removed_crawls)}
        urls = {url for each in squids for url in each.urls_used_for(hosts)}
        assert urls > set(removed_curl.urls)
        wait_until_refused(urls, shop)
        wait_for_pages(staying_crawls, 20)
        assert {status(url, shop) for url in urls} == {407}
        print(f"All {len(urls)} URLs of the removed team get 407.")

        assert status(staying_url, staying_curl.site) == 200
        for crawl in staying_crawls:
            refusals = sum(each.refusals_for(crawl.site.host) for each in squids)
            print(f"The other team's {crawl.library}: {len(crawl.site.visits)} pages, {refusals} times 407")
            assert crawl.crawler.lost == []
    seen = {address for crawl in staying_crawls for address in crawl.site.addresses()}
    assert seen == {each.address for each in squids}
    assert addresses() == addresses_before


@pytest.mark.usefixtures("squids")
def test_a_silent_holder_loses_its_lease_and_its_login(shop: Site, new_team: Callable[[], Team]) -> None:
    team = new_team()
    url = Holder(shop, kubeconfig=team.kubeconfig).lease("silent")
    team.revoke_access()
    with timed("from the loss of the pool until the login is refused"):
        with timed("from the loss of the pool until the lease has ended"):
            team.kubectl_at_team("wait", "proxylease/silent", "--for=jsonpath={.status.phase}=Revoked", "--timeout=3m")
        wait_until_refused([url], shop)


@pytest.mark.usefixtures("squids")
def test_a_login_lasts_exactly_as_long_as_its_binding(shop: Site) -> None:
    holder = Holder(shop)
    kept = holder.lease("kept")
    for _ in range(3):
        first = holder.lease("short")
        second = holder.rotate("short")
        with timed("from a rotation until 407"):
            wait_until_refused([first], shop)
        assert status(second, shop) == 200
        release("short")
        with timed("from a deletion until 407"):
            wait_until_refused([second], shop)

    expiring = holder.lease("expiring", "--ttl=10s")
    wait_for("the expiry", lambda: administer("GET", "proxyleases/expiring")["status"]["phase"] == "Expired")
    with timed("from an expiry until 407"):
        wait_until_refused([expiring], shop)

    assert len(set(holder.urls)) == len(holder.urls)
    subprocess.run(["kubectl", "px", "lease", "renew", "kept"], check=True)
    assert holder.lease("kept") == kept


def test_an_adapter_closes_the_tunnels_of_ended_bindings(shop: Site, squids: list[Machine]) -> None:
    """No later request could use them, so they would only take memory. squid logs a tunnel when it closes."""

    def has_rotated() -> bool:
        assert session.get(shop.https, verify=False).status_code == 200
        return len(shop.addresses()) > 1

    shop.delay = 0.2
    with LeaseSession(POOL, rotate=True, max_leases=1) as session:
        wait_for("a rotation", has_rotated)
        first = next(each for each in squids if each.address == shop.addresses()[0])
        wait_for("the end of the first tunnel", lambda: first.urls_used_for({shop.host}))


@pytest.fixture
def lone_squid(shop: Site) -> Iterator[Machine]:
    """A machine for which the test creates the Proxy `lone`."""
    with machine() as lone:
        yield lone
        administer("DELETE", "proxyleases")
        kubectl("delete", "proxy", "lone", "--ignore-not-found")


def test_a_machine_refuses_denied_targets_and_the_logins_of_a_drained_proxy(
    web: Web, shop: Site, lone_squid: Machine
) -> None:
    denied = web.site()
    create_proxy("lone", lone_squid.spec | {"deniedTargets": [denied.host]})
    url = Holder(shop, "--selector=machine=lone").lease("drained")
    wait_for("the refusal of the denied site", lambda: status(url, denied) == 403)
    with_wrong_password = url.replace("@", "x@")
    assert status(with_wrong_password, shop) == 407
    assert status(url, shop) == 200
    kubectl("px", "drain", "lone", "--wait")
    wait_until_refused([url], shop)


@pytest.mark.parametrize("hears_of_deletion", [True, False], ids=["deleted", "recreated-unnoticed"])
def test_no_login_outlives_its_proxy(shop: Site, lone_squid: Machine, hears_of_deletion: bool) -> None:
    """The Proxy is deleted, and created again for the same machine.

    If the machine's service for lists of logins is down meanwhile, the old login works until that service is back.
    """
    holder = Holder(shop, "--selector=machine=lone")
    create_proxy("lone", lone_squid.spec)
    old = holder.lease("old")
    if not hears_of_deletion:
        lone_squid.squid.stop_service()
    kubectl("delete", "proxy", "lone")
    if hears_of_deletion:
        with timed("from the deletion of the Proxy until 407"):
            wait_until_refused([old], shop)
    release("old")

    create_proxy("lone", lone_squid.spec)
    if not hears_of_deletion:
        assert status(old, shop) == 200
        lone_squid.squid.start_service()
        with timed("from the return of the machine's service until 407"):
            wait_until_refused([old], shop)
    holder.lease("new")
    assert status(old, shop) == 407


def store_file() -> Path:
    return Path(os.environ["TEST_PIDS"]).resolve().with_name("leases.redb")


def check_that_new_leases_revive_none(holder: Holder, old: list[str]) -> None:
    """Checks that the old URLs stay refused after each machine has at least as many new bindings as it had before."""
    holder.lease("new")
    for _ in range(2 * len(old)):
        holder.rotate("new")
    assert len(set(holder.urls)) == len(holder.urls)
    assert {status(url, holder.site) for url in old} == {407}


@pytest.mark.alone
@pytest.mark.usefixtures("squids")
def test_no_login_outlives_a_lost_store(shop: Site) -> None:
    holder = Holder(shop)
    old = [holder.lease("moved"), holder.rotate("moved"), holder.lease("held")]
    with killed("lease-apiserver"):
        store_file().write_bytes(b"")
        for suffix in (".redb.journal", ".redb.reserve"):
            store_file().with_suffix(suffix).unlink(missing_ok=True)
    with timed("from the start with an empty store until 407"):
        wait_until_refused(old, shop)
    check_that_new_leases_revive_none(holder, old)


@pytest.mark.alone
@pytest.mark.usefixtures("squids")
def test_only_the_logins_in_a_backup_outlive_its_restore(shop: Site) -> None:
    """`saved` is live in the backup and ends after it, so the restore revives it.

    The logins in `old` had ended before the backup, or began after it, and must be refused.
    """
    store = f"--store=redb://{store_file()}"
    holder = Holder(shop)
    ended_before = holder.lease("saved")
    saved = holder.rotate("saved")
    backup = subprocess.check_output(["lease-apiserver", "backup", store])
    old = [ended_before, holder.rotate("saved"), holder.lease("later")]
    wait_until_refused([saved], shop)
    with killed("lease-apiserver"):
        subprocess.run(["lease-apiserver", "restore", "--replace", store], input=backup, check=True)
    with timed("from the start with a restored store until 407"):
        wait_until_refused(old, shop)
    wait_for("the return of the saved login", lambda: status(saved, shop) == 200)
    check_that_new_leases_revive_none(holder, old)


@pytest.mark.alone
@pytest.mark.needs("npm")
@pytest.mark.usefixtures("shop")
def test_kills_and_restarts_cost_no_more_pages_than_with_one_password(web: Web) -> None:
    with compared_crawls(web) as comparison:
        for server in ("lease-apiserver", "proxy-operator"):
            with killed(server):
                comparison.wait_for_pages(20)
            comparison.wait_for_pages(40)
        for pair in zip(comparison.login_machines, comparison.password_machines, strict=True):
            for each in pair:
                each.squid.restart_squid()
            comparison.wait_for_pages(20)
        comparison.wait_for_pages(40)
        comparison.check_losses()
