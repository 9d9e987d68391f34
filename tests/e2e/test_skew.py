"""Lets the Python package and the forwarder of the last release crawl through today's servers."""

import os
import subprocess
import sys
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest
import requests
from crawling import REPOSITORY
from crawling.node import connect
from crawling.run import pages
from crawling.system import administer, cooldowns, kubectl, wait_for, write_kubeconfig
from crawling.usage import usage
from crawling.web import Site

pytestmark = [pytest.mark.group("skew"), pytest.mark.needs("last-release")]

PAGES = 10
BODY = "x" * 10_000
CRAWLER = """
import os, sys
import crawl_leases, requests
from crawl_leases.requests import LeaseSession

assert crawl_leases.__file__.startswith(os.environ["PYTHONPATH"]), crawl_leases.__file__
host, *urls = sys.argv[1:]
with crawl_leases.lease("six", target=host) as proxy:
    assert requests.get(urls[0], proxies=proxy.requests).status_code == 403
    proxy.banned()
with LeaseSession("six") as session:
    for url in urls:
        session.get(url).raise_for_status()
"""

#: Reports the ban of its first exit, and fetches PAGES pages. It gets the folder of the last release, and a kubeconfig.
Crawl = Callable[[Path, str, Site], None]


@pytest.fixture(scope="module")
def last_release() -> Path:
    return Path(subprocess.check_output(REPOSITORY / "hack/setup/last-release.sh", text=True).strip())


def crawl_with_python(release: Path, kubeconfig: str, site: Site) -> None:
    environment = {**os.environ, "KUBECONFIG": kubeconfig, "PYTHONPATH": str(release / "python")}
    command = [sys.executable, "-c", CRAWLER, site.host, *pages(site.http, PAGES)]
    subprocess.run(command, env=environment, check=True, timeout=300)


def crawl_with_forwarder(release: Path, kubeconfig: str, site: Site) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(release / "bin"))
        with connect("six", f"--site={site.host}", kubeconfig=kubeconfig) as forwarder:
            # Each user name gets its own exit, whether or not the server accepts the report.
            first = {"http": forwarder.replace("//", "//first:x@")}
            second = {"http": forwarder.replace("//", "//second:x@")}
            assert requests.get(site.http, proxies=first, timeout=300).status_code == 403
            requests.post("http://px.invalid/report", {"target": site.host}, proxies=first, timeout=300)
            for url in pages(site.http, PAGES):
                requests.get(url, proxies=second, timeout=300).raise_for_status()


def create_account_without_reports(folder: Path) -> str:
    """Returns the kubeconfig of an account that may hold leases, and may not report."""
    name = f"no-reports-{uuid.uuid4().hex[:8]}"
    version = "rbac.authorization.k8s.io/v1"
    group = {"apiGroups": ["leases.crawl.example.com"]}
    rules = [
        group | {"resources": ["proxyleases"], "verbs": ["create", "get", "list", "watch", "delete"]},
        group | {"resources": ["proxyleases/renew", "proxyleases/credentials"], "verbs": ["create"]},
    ]
    binding = {"roleRef": {"kind": "Role", "name": name}, "subjects": [{"kind": "ServiceAccount", "name": name}]}
    administer("POST", "serviceaccounts", {"metadata": {"name": name}}, "v1")
    administer("POST", "roles", {"metadata": {"name": name}, "rules": rules}, version)
    administer("POST", "rolebindings", {"metadata": {"name": name}, **binding}, version)
    kubeconfig = write_kubeconfig(folder, kubectl("create", "token", name).strip())
    can_lease = ["kubectl", "auth", "can-i", "create", "proxyleases", "--quiet", "--kubeconfig", kubeconfig]
    wait_for("the role", lambda: subprocess.run(can_lease).returncode == 0)
    return kubeconfig


def assert_counts_are_whole(site: Site) -> None:
    refusals = sum(visit.was_refused for visit in site.visits)
    assert refusals
    counted = +usage(site)
    assert counted.pop("bytes") >= PAGES * len(BODY)
    assert counted == {"pages": len(site.visits) - refusals, "refusals": refusals}


each_client = pytest.mark.parametrize("crawl", [crawl_with_python, crawl_with_forwarder], ids=["python", "forwarder"])


@each_client
def test_a_ban_is_reported_and_all_requests_count(last_release: Path, shop: Site, crawl: Crawl) -> None:
    shop.page = (200, {}, BODY)
    shop.ban_first()
    crawl(last_release, os.environ["KUBECONFIG"], shop)
    assert cooldowns(shop) == {shop.addresses()[0]}
    assert_counts_are_whole(shop)


@each_client
def test_renewals_carry_the_counts_if_the_role_may_not_report(
    last_release: Path, shop: Site, tmp_path: Path, crawl: Crawl
) -> None:
    shop.page = (200, {}, BODY)
    shop.ban_first()
    crawl(last_release, create_account_without_reports(tmp_path), shop)
    assert not cooldowns(shop)
    assert_counts_are_whole(shop)
