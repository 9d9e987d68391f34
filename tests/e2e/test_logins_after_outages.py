"""Tests that the logins of an existing VM end although the operator was down when its Proxy was deleted or edited."""

import json
import secrets
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from crawling.squid_pools import Machine, create_proxy, machine, squid_pool
from crawling.system import API_VERSION, administer, killed, kubectl, members, namespace, reserve_port, wait_for
from crawling.web import Site
from test_logins import Holder, release, status, wait_until_refused

pytestmark = [pytest.mark.group("proxy-servers"), pytest.mark.needs("squid"), pytest.mark.alone]

FINALIZER = "crawl.example.com/logins"


def proxy(name: str) -> dict[str, Any]:
    return administer("GET", f"proxies/{name}", version=API_VERSION)


def edit(name: str, spec: dict[str, Any]) -> None:
    kubectl("patch", "proxy", name, "--type=merge", "--patch", json.dumps({"spec": spec}))


def secret_of(vm: Machine) -> str:
    return vm.spec["auth"]["secretRef"]["name"]


def delete(name: str, _: Machine) -> None:
    kubectl("delete", "proxy", name, "--wait=false")


def delete_with_secret(name: str, vm: Machine) -> None:
    kubectl("delete", f"secret/{secret_of(vm)}", f"proxy/{name}", "--wait=false")


def delete_in_foreground(name: str, _: Machine) -> None:
    kubectl("delete", "proxy", name, "--wait=false", "--cascade=foreground")
    wait_for("the end of the key's copy", lambda: not administer("GET", f"secrets/{name}-instance-auth", version="v1"))


def change_key_and_delete(name: str, vm: Machine) -> None:
    change = {"stringData": {"leaseKey": secrets.token_hex(32)}}
    kubectl("patch", "secret", secret_of(vm), "--patch", json.dumps(change))
    delete(name, vm)


def move(name: str, vm: Machine) -> None:
    edit(name, {"endpoint": {"port": reserve_port(vm.address)}})


def move_and_delete(name: str, vm: Machine) -> None:
    move(name, vm)
    delete(name, vm)


def turn_off(name: str, _: Machine) -> None:
    edit(name, {"auth": None})


def disallow_host(_: str, vm: Machine) -> None:
    kubectl("annotate", "secret", secret_of(vm), "--overwrite", "crawl.example.com/allowed-hosts=other.example")


def delete_secret_and_lease(name: str, vm: Machine) -> None:
    kubectl("delete", "secret", secret_of(vm))
    release(name)


DELETIONS = [delete, delete_with_secret, delete_in_foreground, change_key_and_delete, move_and_delete]
EDITS = [move, turn_off, disallow_host, delete_secret_and_lease]


def name_of(change: Callable[[str, Machine], None]) -> str:
    return change.__name__.replace("_", "-")


def test_no_login_outlives_what_the_operator_has_missed(shop: Site) -> None:
    """Each change has a machine of its own, so that one outage serves them all."""
    with ExitStack() as stack:
        machines = {change: stack.enter_context(machine(10 + n)) for n, change in enumerate(DELETIONS + EDITS)}
        stack.enter_context(squid_pool("vms", size=1))
        stack.callback(kubectl, "delete", "proxy", *map(name_of, machines), "--ignore-not-found", "--wait=false")
        stack.callback(administer, "DELETE", "proxyleases")
        urls = [Holder(shop, f"--pool={namespace()}/vms").lease("member")]
        for change, vm in machines.items():
            name = name_of(change)
            create_proxy(name, vm.spec)
            assert proxy(name)["metadata"]["finalizers"] == [FINALIZER]
            urls.append(Holder(shop, f"--selector=machine={name}").lease(name))

        with killed("proxy-operator"):
            kubectl("delete", "proxypool", "vms")
            for change, vm in machines.items():
                change(name_of(change), vm)
            assert {status(url, shop) for url in urls} == {200}

        wait_until_refused(urls, shop)
        wait_for("the end of the Proxies", lambda: not members("vms") and not any(map(proxy, map(name_of, DELETIONS))))
        wait_for("the end of the finalizer", lambda: "finalizers" not in proxy(name_of(turn_off))["metadata"])


def test_the_last_list_outlasts_a_restart_of_the_operator(shop: Site) -> None:
    with machine() as vm:
        create_proxy("vm", vm.spec)
        url = Holder(shop, "--selector=machine=vm").lease("vm")
        vm.squid.stop_service()
        delete("vm", vm)
        with killed("proxy-operator"):
            vm.squid.start_service()
            assert status(url, shop) == 200
        wait_until_refused([url], shop)
        wait_for("the end of the Proxy", lambda: not proxy("vm"))
        assert json.loads(vm.squid.list_file.read_text())["proxyDeleted"]
        release("vm")


def test_a_proxy_whose_key_is_lost_goes_with_a_warning() -> None:
    """The deletion of a namespace has this effect, because it takes all Secrets with it."""
    with machine() as vm:
        create_proxy("keyless", vm.spec)
        with killed("proxy-operator"):
            kubectl("delete", "secret", "keyless-instance-auth")
            delete_with_secret("keyless", vm)
        wait_for("the end of the Proxy", lambda: not proxy("keyless"))
        assert "change its key" in kubectl("get", "events", "--field-selector=involvedObject.name=keyless")
