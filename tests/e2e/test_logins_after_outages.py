"""Tests that the logins of an existing VM end although the operator was down when its Proxy was deleted or edited."""

import json
import os
import secrets
import subprocess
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


def change_copies(patch: dict[str, Any]) -> set[str]:
    """Patches the Secret with the operator's copies of the keys, and returns the uids of the Proxies that have one."""
    flags = ["--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"], "-n", "proxy-operator", "-ojson"]
    command = ["kubectl", "patch", "secret", "proxy-operator-vm-keys", "--patch", json.dumps(patch), *flags]
    return set(json.loads(subprocess.check_output(command)).get("data", {}))


def copies() -> set[str]:
    return change_copies({})


def wait_for_copies(names: list[str]) -> set[str]:
    uids = {proxy(name)["metadata"]["uid"] for name in names}
    wait_for("the copies of the keys", lambda: uids <= copies())
    return uids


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


def change_key(_: str, vm: Machine) -> None:
    change = {"stringData": {"leaseKey": secrets.token_hex(32)}}
    kubectl("patch", "secret", secret_of(vm), "--patch", json.dumps(change))


def change_key_and_delete(name: str, vm: Machine) -> None:
    change_key(name, vm)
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
        wait_for_copies([name_of(change) for change in EDITS])
        deleted = wait_for_copies([name_of(change) for change in DELETIONS])

        with killed("proxy-operator"):
            kubectl("delete", "proxypool", "vms")
            for change, vm in machines.items():
                change(name_of(change), vm)
            assert {status(url, shop) for url in urls} == {200}

        wait_until_refused(urls, shop)
        wait_for("the end of the Proxies", lambda: not members("vms") and not any(map(proxy, map(name_of, DELETIONS))))
        wait_for("the end of the finalizer", lambda: "finalizers" not in proxy(name_of(turn_off))["metadata"])
        assert not deleted & copies()


def test_the_last_list_outlasts_a_restart_of_the_operator(shop: Site) -> None:
    with machine() as vm:
        create_proxy("vm", vm.spec)
        url = Holder(shop, "--selector=machine=vm").lease("vm")
        wait_for_copies(["vm"])
        vm.squid.stop_service()
        delete("vm", vm)
        with killed("proxy-operator"):
            vm.squid.start_service()
            assert status(url, shop) == 200
        wait_until_refused([url], shop)
        wait_for("the end of the Proxy", lambda: not proxy("vm"))
        assert json.loads(vm.squid.list_file.read_text())["proxyDeleted"]
        release("vm")


def test_the_logins_end_after_a_wrong_key_and_the_loss_of_all_secrets_of_the_vm(shop: Site) -> None:
    """The deletion of a namespace takes these Secrets with it."""
    with machine() as vm:
        create_proxy("mistyped", vm.spec | {"healthCheck": {"failureThreshold": 1}})
        url = Holder(shop, "--selector=machine=mistyped").lease("mistyped")
        wait_for_copies(["mistyped"])
        change_key("mistyped", vm)
        wait_for("the failed probe", lambda: "ProxyAuthFailed" in json.dumps(proxy("mistyped")["status"]))
        with killed("proxy-operator"):
            delete_with_secret("mistyped", vm)
            assert "mistyped" not in kubectl("get", "secrets", "-oname")
            assert status(url, shop) == 200
        wait_until_refused([url], shop)
        wait_for("the end of the Proxy", lambda: not proxy("mistyped"))
        release("mistyped")


def test_a_lease_ends_with_its_login_while_another_finalizer_keeps_the_proxy(shop: Site) -> None:
    with machine() as vm:
        create_proxy("kept", vm.spec | {"drainTimeoutSeconds": 3600})
        url = Holder(shop, "--selector=machine=kept").lease("kept")
        finalizers = {"metadata": {"finalizers": [FINALIZER, "example.com/other"]}}
        kubectl("patch", "proxy", "kept", "--type=merge", "--patch", json.dumps(finalizers))
        try:
            delete("kept", vm)
            wait_until_refused([url], shop)
            wait_for("the revocation", lambda: administer("GET", "proxyleases/kept")["status"]["phase"] == "Revoked")
            wait_for("our finalizer's end", lambda: FINALIZER not in proxy("kept")["metadata"]["finalizers"])
        finally:
            kubectl("patch", "proxy", "kept", "--type=merge", "--patch", '{"metadata": {"finalizers": null}}')
            release("kept")


def test_a_proxy_whose_key_is_lost_goes_with_a_warning() -> None:
    with machine() as vm:
        create_proxy("keyless", vm.spec)
        [uid] = wait_for_copies(["keyless"])
        with killed("proxy-operator"):
            change_copies({"data": {uid: None}})
            delete_with_secret("keyless", vm)
        wait_for("the end of the Proxy", lambda: not proxy("keyless"))
        assert "change its key" in kubectl("get", "events", "--field-selector=involvedObject.name=keyless")
