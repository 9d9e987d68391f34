"""Tests that machines from the `squid-per-lease.yaml` of earlier releases work with today's servers.

A machine keeps the program that its template has installed, because a new template costs the owner its address. So
these tests take that program out of the released template, and let it configure a real squid.
"""

import gzip
import json
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from crawling import REPOSITORY, logins
from crawling.squid_pools import API_VERSION, Machine, create_proxy, machine
from crawling.system import administer, kubectl, wait_for
from crawling.web import Site, Web
from test_logins import Holder, release, status, wait_until_refused

pytestmark = [pytest.mark.group("slow"), pytest.mark.needs("squid")]

PROGRAM = "usr/local/lib/lease-logins/lease-logins.py"
PROXY = "released"
TEMPLATES = sorted(REPOSITORY.glob("tests/released/*/squid-per-lease.yaml"))


@pytest.fixture(params=TEMPLATES, ids=lambda template: template.parent.name)
def old_machine(
    request: pytest.FixtureRequest, shop: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Machine]:
    files = yaml.safe_load(request.param.read_text())["write_files"]
    (packed,) = (file["content"] for file in files if file["path"] == f"/{PROGRAM}")
    program = tmp_path / "lease-logins.py"
    program.write_bytes(gzip.decompress(b64decode(packed)))
    monkeypatch.setattr(logins, "PROGRAM", program)
    with machine() as old:
        assert (old.squid.root / PROGRAM).read_bytes() == program.read_bytes()
        yield old
        administer("DELETE", "proxyleases")
        kubectl("delete", "proxy", PROXY, "--ignore-not-found")


def saved_list(old: Machine) -> dict[str, Any]:
    """The list that the machine has accepted last. It is empty before the first one."""
    return json.loads(old.squid.list_file.read_text()) if old.squid.list_file.exists() else {}


def test_a_released_machine_admits_live_logins_and_refuses_ended_ones(
    web: Web, shop: Site, old_machine: Machine
) -> None:
    denied = web.site()
    create_proxy(PROXY, old_machine.spec | {"deniedTargets": [denied.host]})
    kept = Holder(shop, f"--selector=machine={PROXY}").lease("kept")
    ended = Holder(web.site(), f"--selector=machine={PROXY}").lease("ended")
    release("ended")

    # A login that is newer than the machine's list would pass anyway, so the list has to name the live one.
    live = [administer("GET", "proxyleases/kept")["status"]["lastToken"]]
    wait_until_refused([ended], shop)
    wait_for("the list", lambda: saved_list(old_machine)["bindings"]["liveTokens"] == live)
    assert status(kept, shop) == 200
    assert status(kept, denied) == 403
    assert shop.addresses() == [old_machine.address]

    # The operator would set LoginsOutdated if it did not understand the machine's answers.
    proxy = administer("GET", f"proxies/{PROXY}", version=API_VERSION)
    true_conditions = {each["type"] for each in proxy["status"]["conditions"] if each["status"] == "True"}
    assert "Ready" in true_conditions
    assert not true_conditions & {"LoginsOutdated", "Open"}

    kubectl("px", "drain", PROXY, "--wait")
    wait_until_refused([kept], shop)

    # The drain has revoked the lease. The machine has ignored that field of its list, and does so with the last one.
    assert administer("GET", f"proxyendpoints/{PROXY}")["status"]["bindings"]["revokedTokens"][-1:] == live
    kubectl("delete", "proxy", PROXY)
    assert saved_list(old_machine)["bindings"]["lastToken"] == 2**63 - 1
