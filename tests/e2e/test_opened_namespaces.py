"""Tests that a team starts machines only in a namespace that an administrator of the cluster has opened.

The users `edit`, `admin` and `crawl-fleet-owner` have the role of their name in the namespace of a test.
"""

import json
import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import pytest
from administration import Administrator, NamespaceOwner, OwnCluster, block, own_cluster
from crawling.system import namespace, reserve_port, wait_for

pytestmark = pytest.mark.group("install")

ROLES = ("edit", "admin", "crawl-fleet-owner")
PAGE = "fleet/credentials.md"
REFUSAL = "is not opened for that"
MANAGED = {"provider": "local"}
EXTERNAL = {"mode": "External", "endpoint": {"host": "127.0.0.1", "port": 9}}


def proxy(spec: dict[str, Any]) -> dict[str, Any]:
    return {"apiVersion": "crawl.example.com/v1alpha1", "kind": "Proxy", "metadata": {"name": "one"}, "spec": spec}


def pool(template: dict[str, Any], **spec: Any) -> dict[str, Any]:
    return proxy({"template": {"spec": template}, **spec}) | {"kind": "ProxyPool"}


class Team:
    """A new namespace with the three users."""

    def __init__(self, cluster: Administrator, name: str) -> None:
        self.cluster = cluster
        self.name = name
        cluster.run(f"kubectl create namespace {name}")
        for role in ROLES:
            cluster.run(self.kubectl(f"create rolebinding {role} --clusterrole={role} --user={role}"))
            wait_for(f"the role {role}", lambda role=role: self.may(role, "create proxypools"))

    def kubectl(self, arguments: str, user: str = "", manifest: dict[str, Any] | None = None) -> str:
        """Returns a command. Without a user, it acts as the cluster's administrator."""
        source = f"-f - <<<{shlex.quote(json.dumps(manifest))}" if manifest else ""
        return f"kubectl {arguments} -n {self.name} --as={user} {source}"

    def may(self, user: str, action: str) -> bool:
        return self.cluster.run(self.kubectl(f"auth can-i {action}", user) + " || true").strip() == "yes"

    def try_pool(self) -> str:
        """Returns the answer to a developer's dry run of a pool with machines."""
        return self.cluster.run(self.kubectl("create --dry-run=server", "edit", pool(MANAGED)) + " 2>&1 || true")

    def wait_until_closed(self) -> None:
        wait_for("the refusal", lambda: REFUSAL in self.try_pool())

    def wait_until_opened(self) -> None:
        wait_for("the opening", lambda: "created" in self.try_pool())

    def command_of_manual(self, text: str, user: str = "") -> str:
        return block(PAGE, text).replace("NAMESPACE", f"{self.name} --as={user}")


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    """A team on the shared system. It needs an operator of its own, which has the account of the shared one."""
    team = Team(NamespaceOwner(tmp_path), f"team-of-{namespace()}")
    system = Path(os.environ["TEST_FOLDER"])
    flags = [
        f"--kubeconfig={system}/operator.kubeconfig",
        f"--providers-config={system}/providers.yaml",
        f"--namespaces={team.name}",
        "--no-leader-elect",
        "--controllers=proxies",
        "--provisioning-poll=200ms",
        "--deletion-poll=200ms",
        "--allow-proxy-cidrs=127.0.0.0/8",
        f"--bind-address=127.0.0.1:{reserve_port()}",
        f"--echo-url={urljoin(os.environ['TEST_TARGET'], '/')}",
        f"--echo-key-file={system}/echo/echo.key",
        f"--probe-ca-file={system}/echo/ca.crt",
    ]
    with subprocess.Popen(["proxy-operator", *flags]) as operator:
        try:
            yield team
            team.cluster.run(team.kubectl("delete proxypools,proxies --all --cascade=foreground"))
        finally:
            operator.terminate()
    team.cluster.run(f"kubectl delete namespace {team.name}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[OwnCluster]:
    with own_cluster(tmp_path) as cluster:
        yield cluster


def test_no_role_of_a_namespace_starts_machines_or_opens_it(team: Team) -> None:
    run = team.cluster.run
    refused = team.cluster.refused
    run(team.command_of_manual("--clusterrole=proxy-operator-secrets", "admin"))

    machines = [
        proxy(MANAGED),
        proxy(MANAGED | {"mode": None}),
        pool(MANAGED | {"mode": "Managed"}, replicas=0),
        pool(MANAGED, placements=[{"provider": "local"}]),
    ]
    for user in ROLES:
        for manifest in machines:
            assert REFUSAL in refused(team.kubectl("create", user, manifest))
    for command in ("apply", "apply --server-side", "create --dry-run=server"):
        assert REFUSAL in refused(team.kubectl(command, "edit", pool(MANAGED)))

    # External proxies need nothing, and cannot be turned into machines.
    for manifest in (proxy(EXTERNAL), pool(EXTERNAL)):
        run(team.kubectl("apply --server-side", "edit", manifest))
    assert "spec.template.spec.mode" in refused(team.kubectl("apply --server-side", "edit", pool(MANAGED)))
    assert REFUSAL in refused(team.kubectl("replace", "admin", pool(MANAGED)))
    assert "mode" in refused(team.kubectl("apply --server-side", "edit", proxy(MANAGED)))
    placed = pool(EXTERNAL, placements=[{"provider": "local"}])
    assert "provider" in refused(team.kubectl("apply --server-side", "edit", placed))
    for resource in ("proxies", "proxypools"):
        assert not team.may("admin", f"patch {resource} --subresource=status")

    lacking = "not currently held"
    assert lacking in refused(team.command_of_manual("--clusterrole=proxy-operator-machines", "admin"))
    assert lacking in refused(team.kubectl("create rolebinding own --clusterrole=proxy-operator --user=admin", "admin"))
    for verb in ("use", "offer", "*"):
        rule = {"apiGroups": ["crawl.example.com"], "resources": ["providers"], "verbs": [verb]}
        role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "own"}}
        assert lacking in refused(team.kubectl("create", "admin", role | {"rules": [rule]}))
    run(
        team.kubectl(
            "create rolebinding own --clusterrole=admin --serviceaccount=proxy-operator:proxy-operator", "admin"
        )
    )
    assert REFUSAL in team.try_pool()

    run(team.kubectl("apply -f config/samples/proxy_mock.yaml"))
    run(team.kubectl("wait --for=condition=Ready --timeout=2m proxy/mock-0"))


def test_the_command_of_the_refusal_opens_a_namespace_and_its_pool_outlives_the_closing(team: Team) -> None:
    run = team.cluster.run

    def members() -> set[str]:
        items = team.cluster.get(f"proxies -n {team.name}")["items"]
        ready = [
            item
            for item in items
            if any(
                it["type"] == "Ready" and it["status"] == "True" for it in item.get("status", {}).get("conditions", [])
            )
        ]
        return {item["metadata"]["name"] for item in ready}

    def wait_for_members(count: int) -> set[str]:
        return wait_for(f"{count} members", lambda: found if len(found := members()) == count else None)

    command = team.try_pool().partition("or to run: ")[2]
    documented = block(PAGE, "--clusterrole=proxy-operator-machines").replace("NAMESPACE", team.name)
    assert command.split() == documented.replace("\\", "").split()
    run(command)
    team.wait_until_opened()
    assert not team.may("crawl-fleet-owner", "get secrets")
    run(team.kubectl("create", "crawl-fleet-owner", pool(MANAGED | {"auth": {"generate": True}})))
    (first,) = wait_for_members(1)
    # Only with the password of the proxy can lease-apiserver grant this.
    run(f"kubectl create lease shop --pool one --wait 2m -n {team.name} --as edit")
    run(team.kubectl("delete proxylease shop", "edit"))
    doctor = f"kubectl px doctor -n {team.name} --as admin || true"
    assert "is not opened" not in run(doctor)
    # A list needs no further bindings.
    run("echo http://user:password@127.0.0.1:9 >list.txt")
    assert "rolebinding" not in run(
        f"kubectl px pool create list --from-file list.txt --dry-run=server -n {team.name} 2>&1"
    )

    run(team.command_of_manual("--clusterrole=proxy-operator-secrets", "admin"))
    run(team.kubectl("delete rolebinding proxy-operator-machines"))
    team.wait_until_closed()
    assert command.strip() in run(doctor)

    run(team.kubectl("scale proxypool one --replicas=2", "edit"))
    assert first in wait_for_members(2)
    run(team.kubectl("""patch proxypool one --type=merge -p '{"spec": {"maxLeasesPerTarget": 2}}'""", "edit"))
    run(team.kubectl(f"label proxy {first} geo=eu", "edit"))
    run(team.kubectl(f"delete proxy {first}", "edit"))
    assert first not in wait_for_members(2)
    run(team.kubectl("delete proxypool one --cascade=foreground", "edit"))
    assert not members()


def test_the_value_of_the_chart_opens_and_closes_a_namespace(cluster: OwnCluster) -> None:
    """The release has another name and namespace than usual, and restricts the servers to one namespace."""
    release = "crawl charts/proxy-operator -n crawl-system"
    operator = "system:serviceaccount:crawl-system:proxy-operator"
    lease_apiserver = "system:serviceaccount:crawl-system:lease-apiserver"
    cluster.run(f"helm install {release} --create-namespace")
    team = Team(cluster, "shop")
    other = Team(cluster, "other")
    team.wait_until_closed()
    assert "--serviceaccount=crawl-system:proxy-operator" in team.try_pool()

    cluster.run(f"helm upgrade {release} --set 'namespaces={{shop,other}},secretNamespaces={{shop}}'")
    team.wait_until_opened()
    wait_for("the Secrets", lambda: team.may(operator, "create secrets") and team.may(lease_apiserver, "get secrets"))
    assert not team.may(lease_apiserver, "create secrets")
    assert REFUSAL in other.try_pool()
    cluster.run(other.kubectl("create", operator, proxy(MANAGED)))

    # A namespace that was opened by hand can be added to the value.
    cluster.run(other.try_pool().partition("or to run: ")[2])
    cluster.run(f"helm upgrade {release} --set 'secretNamespaces={{other}}'")
    team.wait_until_closed()


def test_the_admission_policies_have_no_type_errors(cluster: OwnCluster) -> None:
    """kube-controller-manager checks the types, but says nothing about a kind whose schema it cannot get yet."""

    def warnings(name: str) -> list[Any]:
        def checked_status() -> dict[str, Any] | None:
            policy = cluster.get(f"validatingadmissionpolicy {name}")
            status = policy.get("status", {})
            return status if status.get("observedGeneration") == policy["metadata"]["generation"] else None

        return wait_for(f"the check of {name}", checked_status).get("typeChecking", {}).get("expressionWarnings", [])

    def finds_a_wrong_field() -> bool:
        rule = {"apiGroups": ["crawl.example.com"], "apiVersions": ["v1alpha1"], "operations": ["CREATE"]}
        wrong = {
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "ValidatingAdmissionPolicy",
            "metadata": {"generateName": "wrong-"},
            "spec": {
                "matchConstraints": {"resourceRules": [rule | {"resources": ["proxies", "proxypools"]}]},
                "validations": [{"expression": "object.spec.missing == 1"}],
            },
        }
        name = cluster.run(f"kubectl create -o jsonpath={{.metadata.name}} -f - <<<{shlex.quote(json.dumps(wrong))}")
        found = str(warnings(name))
        cluster.run(f"kubectl delete validatingadmissionpolicy {name}")
        return "Kind=Proxy:" in found and "Kind=ProxyPool:" in found

    cluster.run("kubectl apply -f config/crd")
    wait_for("the schemas of our kinds", finds_a_wrong_field)
    cluster.run("kubectl apply -f manifests/install.yaml")
    names = cluster.run("kubectl get validatingadmissionpolicies -o jsonpath={.items[*].metadata.name}").split()
    assert {"proxy-operator-machines", "proxy-operator-replacements"} <= set(names)
    assert {name: warnings(name) for name in names} == {name: [] for name in names}
