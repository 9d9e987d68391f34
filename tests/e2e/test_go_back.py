"""Runs the steps of docs/operate/upgrade.md that turn `auth.perLease` off before a rollback to 0.6.0."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import requests
from administration import NamespaceOwner, block
from crawling.system import POOL_LABEL, administer, namespace, wait_for

pytestmark = [pytest.mark.group("install"), pytest.mark.needs("pinned-clients")]

PAGE = "operate/upgrade.md"
CRAWL_API = "crawl.example.com/v1alpha1"
POOL = "going-back"
SIZE = 2
TEMPLATE = "config/cloud-init/squid-per-lease.yaml"
#: The fields of a pool's template, in the two ways in which it can have its key and its cloud-init.
GENERATED_KEY = {"auth": {"generate": True, "perLease": True}, "cloudInit": {"secretRef": {"name": "per-lease"}}}
OWN_KEY = {
    "auth": {"secretRef": {"name": "own-key"}, "perLease": True},
    "cloudInit": {"secretRef": {"name": "per-lease", "key": "other"}},
}


@pytest.fixture
def owner(tmp_path: Path) -> Iterator[NamespaceOwner]:
    owner = NamespaceOwner(tmp_path)
    owner.run(f"""
        kubectl create secret generic per-lease --from-file=cloud-init={TEMPLATE} --from-file=other={TEMPLATE}
        kubectl label secret per-lease crawl.example.com/cloud-init=true
        kubectl create secret generic own-key --from-literal=leaseKey="$(openssl rand -hex 32)"
        kubectl annotate secret own-key crawl.example.com/allowed-hosts='*'
    """)
    yield owner
    owner.run(f"""
        kubectl delete proxylease {POOL} --ignore-not-found
        kubectl delete proxypool {POOL} --cascade=foreground --ignore-not-found
        kubectl delete secret per-lease own-key squid-password --ignore-not-found
    """)


def members() -> list[dict[str, Any]]:
    return administer("GET", f"proxies?labelSelector={POOL_LABEL}%3D{POOL}", version=CRAWL_API)["items"]


def machines() -> set[str | None]:
    return {member.get("status", {}).get("providerID") for member in members()}


def create_pool(owner: NamespaceOwner, fields: dict[str, Any]) -> None:
    spec = {"replicas": SIZE, "template": {"spec": {"provider": "local", **fields}}}
    pool = {"apiVersion": CRAWL_API, "kind": "ProxyPool", "metadata": {"name": POOL}, "spec": spec}
    administer("POST", "proxypools", pool, version=CRAWL_API)
    owner.run(f"kubectl wait --for=condition=Ready --timeout=90s proxypool {POOL}")


def set_per_lease(owner: NamespaceOwner, value: bool) -> None:
    patch = json.dumps({"spec": {"template": {"spec": {"auth": {"perLease": value}}}}})
    owner.run(f"kubectl patch proxypool {POOL} --type=merge -p '{patch}'")


def halt_the_update(owner: NamespaceOwner) -> None:
    set_per_lease(owner, False)
    wait_for("the halt", lambda: "CloudInitInvalid" in json.dumps(members()))


def follow_the_page(owner: NamespaceOwner) -> None:
    """Also checks that the pool ends with new machines, and grants a lease whose password is in a Secret."""

    def listed() -> list[str]:
        table = owner.run(block(PAGE, "kubectl get proxies")).splitlines()
        return [row for row in table if row.split()[0] == namespace() and POOL in row]

    old_machines = machines()
    assert sum("PerLease" in row for row in listed()) == SIZE
    owner.run(block(PAGE, "kubectl patch proxypool").replace("NAMESPACE", namespace()).replace("NAME", POOL))
    wait_for("the end of the update", lambda: not any("PerLease" in row for row in listed()))
    assert [member["status"]["phase"] for member in members()] == ["Ready"] * SIZE
    assert not machines() & old_machines

    url = owner.run(f"kubectl create lease {POOL} --pool {POOL} --wait 60s -o url").strip()
    page = requests.get(
        os.environ["TEST_TARGET"], proxies={"https": url}, verify=os.environ["TEST_TARGET_CA"], timeout=60
    )
    assert page.status_code == 200
    # 0.6.0 reads the login from these two keys.
    member = administer("GET", f"proxyleases/{POOL}")["status"]["proxy"]["name"]
    login = "{{.data.username | base64decode}}:{{.data.password | base64decode}}"
    stored = owner.run(f"kubectl get secret {member}-proxy-auth -o go-template='{login}'")
    assert stored == f"{urlsplit(url).username}:{urlsplit(url).password}"


def test_a_pool_with_its_own_key_gets_passwords(owner: NamespaceOwner) -> None:
    create_pool(owner, OWN_KEY)
    follow_the_page(owner)


def test_an_owner_who_has_only_unset_the_field_can_cancel_the_update_or_finish_it(owner: NamespaceOwner) -> None:
    create_pool(owner, GENERATED_KEY)
    first_machines = machines()
    halt_the_update(owner)
    set_per_lease(owner, True)
    wait_for("the end of the successor", lambda: machines() == first_machines)

    halt_the_update(owner)
    follow_the_page(owner)
