"""Tests the advice of docs/fleet/gitops.md and docs/operate/backup.md on a fleet that is kept in a Helm chart.

The chart in fleet-chart has a pool of two machines, a single Proxy and an AutoScaler. The one in sites-chart has the
ProxySite partner.example, with a ceiling of 5 requests a second.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import requests
import yaml
from administration import NamespaceOwner, block, own_cluster
from crawling.system import administer, namespace, wait_for

pytestmark = [pytest.mark.group("install"), pytest.mark.needs("pinned-clients")]

PAGE = "fleet/gitops.md"
CRAWL_API = "crawl.example.com/v1alpha1"
POOL = "proxypool/fleet"
SINGLE_PROXY = "proxy/fleet-single"
SCALER = "autoscaler/fleet"
# The ProxySite that the chart has.
CHART_SITE = "partner.example"
# A site that the chart does not have. The server creates its ProxySite during a test.
CRAWLED_SITE = "crawled.example"


def copy_charts(folder: Path) -> None:
    for name in ("fleet", "sites"):
        shutil.copytree(Path(__file__).with_name(f"{name}-chart"), folder / name)


class Fleet(NamespaceOwner):
    """The releases `fleet` and `sites` of the two charts."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        copy_charts(folder)

    def upgrade(self, flags: str) -> None:
        self.run(f"helm upgrade fleet ./fleet {flags}")

    def proxies(self) -> list[dict[str, Any]]:
        return administer("GET", "proxies?labelSelector=chart%3Dfleet", version=CRAWL_API)["items"]

    def machines(self) -> set[str]:
        """The IDs of the fleet's instances in the mock cloud."""
        query = {"label": f"crawl-namespace={namespace()}"}
        instances = requests.get(f"{os.environ['TEST_CLOUD']}/v1/instances", params=query, timeout=60).json()["items"]
        return {instance["id"] for instance in instances if instance["labels"]["crawl-name"].startswith("fleet-")}


def command(page: str, text: str) -> str:
    """Returns the code block of a manual page that contains this text, for the namespace of this worker."""
    return block(page, text).replace("NAMESPACE", namespace())


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    fleet = Fleet(tmp_path)
    try:
        fleet.run("helm install fleet ./fleet --wait && helm install sites ./sites")
        yield fleet
    finally:
        fleet.run("kubectl delete proxyleases,proxycooldowns --all")
        fleet.run("helm uninstall sites fleet --wait=legacy --cascade foreground --ignore-not-found")
        fleet.run(f"kubectl delete proxysite {CRAWLED_SITE} --ignore-not-found")


def test_helm_installs_upgrades_replaces_and_uninstalls_a_fleet(fleet: Fleet) -> None:
    assert [proxy["status"]["phase"] for proxy in fleet.proxies()] == ["Ready"] * 3
    first_machines = fleet.machines()
    assert len(first_machines) == 3

    fleet.upgrade("--wait --set pool.replicas=3")
    assert [proxy["status"]["phase"] for proxy in fleet.proxies()] == ["Ready"] * 4
    machines = fleet.machines()
    assert machines > first_machines

    fleet.run("kubectl create lease member --pool fleet --wait 60s")
    # Helm puts this label on the objects of the chart. So the single Proxy has it, and the pool's members do not.
    fleet.run("kubectl create lease single -l app.kubernetes.io/managed-by=Helm --wait 60s")

    # With these flags Helm overwrites its objects with a PUT, which removes the finalizer of the single Proxy. The
    # operator must put it back, and must keep all machines.
    fleet.upgrade("--wait --set pool.replicas=3 --server-side=false --force-replace")
    wait_for("the finalizers", lambda: all(proxy["metadata"].get("finalizers") for proxy in fleet.proxies()))
    assert fleet.machines() == machines

    # The uninstallation must wait for the two proxies that have leases.
    with fleet.start(command(PAGE, "helm uninstall")) as uninstall:
        try:
            wait_for("the end of the idle proxies", lambda: len(fleet.proxies()) == 2)
            assert len(fleet.machines()) == 2
            assert "deletionTimestamp" in fleet.get(POOL)["metadata"]
            assert [lease["status"]["phase"] for lease in fleet.get("proxyleases")["items"]] == ["Bound"] * 2
            fleet.run("kubectl delete proxylease single")
            wait_for("the end of the single proxy", lambda: len(fleet.proxies()) == 1)
            assert uninstall.poll() is None
        finally:
            fleet.run("kubectl delete proxyleases --all")
        _, errors = uninstall.communicate()
    assert uninstall.returncode == 0, errors
    assert fleet.machines() == set()
    assert "fleet" not in fleet.run("kubectl get proxypools,proxies,autoscalers -o name")
    fleet.run("helm uninstall sites")
    # `administer` returns an empty result for an object that does not exist.
    assert administer("GET", f"proxysites/{CHART_SITE}") == {}


def crawl_until_refused() -> dict[str, Any]:
    """Takes a lease and reports a 429. Returns the ProxySite that the server then creates. The lease stays."""
    spec = {"poolRef": {"name": "fleet"}, "target": CRAWLED_SITE, "keepsPace": True, "waitSeconds": 60}
    administer("POST", "proxyleases", {"metadata": {"name": "crawl"}, "spec": spec})
    wait_for("a proxy", lambda: administer("GET", "proxyleases/crawl")["status"]["phase"] == "Bound")
    refusal = {"result": "RateLimited", "httpStatus": 429, "pace": {"successes": 10, "milliseconds": 1000}}
    administer("POST", "proxyleases/crawl/report", {"spec": refusal})

    def site_with_refusal() -> dict[str, Any] | None:
        site = administer("GET", f"proxysites/{CRAWLED_SITE}")
        return site if site.get("status", {}).get("refusals") else None

    return wait_for("the ProxySite", site_with_refusal)


def test_helm_takes_over_a_site_that_was_already_crawled(fleet: Fleet) -> None:
    learned = crawl_until_refused()
    # values.yaml ends with the map `sites`, so an indented line at its end adds a site to the chart.
    values = fleet.folder / "sites/values.yaml"
    new_site = f"  {CRAWLED_SITE}: {{maxRequestsPerSecond: 2}}\n"
    values.write_text(values.read_text() + new_site)
    assert "exists and cannot be imported into the current release" in fleet.refused("helm upgrade sites ./sites")

    fleet.run(command(PAGE, "--take-ownership"))
    site = fleet.get(f"proxysite {CRAWLED_SITE}")
    assert site["spec"]["maxRequestsPerSecond"] == 2
    assert site["status"]["lastRefusalTime"] == learned["status"]["lastRefusalTime"]


def test_a_site_keeps_its_ceiling_while_it_moves_to_another_release(fleet: Fleet) -> None:
    site = f"proxysite {CHART_SITE}"
    uid = fleet.get(site)["metadata"]["uid"]
    protect = command(PAGE, "helm.sh/resource-policy=keep")
    fleet.run(protect)
    fleet.run("helm upgrade sites ./sites --set sites=null")
    try:
        fleet.run("helm install moved ./sites --take-ownership")
        fleet.run(protect.replace("=keep", "-"))
        assert fleet.get(site)["metadata"]["uid"] == uid
        assert fleet.get(site)["spec"]["maxRequestsPerSecond"] == 5
    finally:
        fleet.run("helm uninstall moved --ignore-not-found")
    assert administer("GET", f"proxysites/{CHART_SITE}") == {}


@pytest.mark.needs("pinned-kubernetes")
def test_an_outage_of_the_lease_api_holds_back_only_the_sites(tmp_path: Path) -> None:
    copy_charts(tmp_path)
    operator = "helm upgrade --install proxy-operator charts/proxy-operator -n proxy-operator --create-namespace"
    typo = "--no-such-flag"
    change_ceiling = r"helm upgrade sites ./sites --set 'sites.partner\.example.maxRequestsPerSecond=2'"
    with own_cluster(tmp_path) as cluster:

        def server_flags() -> str:
            return cluster.run("kubectl get deployment lease-apiserver -n proxy-operator -o jsonpath={..args}")

        cluster.use_chart_with_local_port()
        cluster.run(operator)
        with cluster.lease_apiserver("proxy-operator"):
            cluster.run("helm install fleet ./fleet && helm install sites ./sites")
            cluster.run(f"{operator} --set 'leaseApiserver.extraArgs={{{typo}}}'")
        # The server has stopped, as its pod would with that flag.
        assert typo in server_flags()
        assert "proxysite" in cluster.refused(change_ceiling).lower()

        cluster.run("helm upgrade fleet ./fleet --set pool.replicas=3")
        assert cluster.get(POOL)["spec"]["replicas"] == 3
        # Flux checks each object in this way before it applies any.
        for chart in ("fleet ./fleet", "proxy-operator charts/proxy-operator -n proxy-operator"):
            cluster.run(f"helm template {chart} | kubectl apply --server-side --force-conflicts --dry-run=server -f -")
        cluster.run(f"{operator} --reset-values")
        assert typo not in server_flags()

        with cluster.lease_apiserver("proxy-operator"):
            cluster.run(change_ceiling)
            assert cluster.get(f"proxysite {CHART_SITE}")["spec"]["maxRequestsPerSecond"] == 2


def in_lua(value: object) -> str:
    """Writes a JSON value as a literal of Lua."""
    match value:
        case dict():
            return "{" + ", ".join(f"[{in_lua(key)}] = {in_lua(item)}" for key, item in value.items()) + "}"
        case list():
            return "{" + ", ".join(map(in_lua, value)) + "}"
        case str():
            return '"' + "".join(f"\\{byte:03}" for byte in value.encode()) + '"'
        case None:
            return "nil"
        case _:
            return json.dumps(value)


def health_in_argo_cd(item: dict[str, Any]) -> str:
    """Runs the manual's script for this kind. As in Argo CD, it has the object in `obj`, and no library for strings."""
    settings = yaml.safe_load(block(PAGE, "resource.customizations.health"))["data"]
    group = item["apiVersion"].split("/")[0]
    script = settings[f"resource.customizations.health.{group}_{item['kind']}"]
    program = f"""
        local check = assert(loadstring({in_lua(script)}))
        setfenv(check, {{obj = {in_lua(item)}, ipairs = ipairs, pairs = pairs}})
        print(check().status)
    """
    return subprocess.check_output(["lua5.1", "-"], input=program, text=True).strip()


@pytest.mark.needs("lua")
def test_the_script_for_argo_cd_tells_working_objects_from_changing_and_broken_ones(fleet: Fleet) -> None:
    def wait_for_health(name: str, health: str) -> None:
        def has_health() -> bool:
            item = fleet.get(name)
            is_seen = item["status"]["observedGeneration"] == item["metadata"]["generation"]
            return is_seen and health_in_argo_cd(item) == health

        wait_for(f"{name} to be {health}", has_health)

    for name in (POOL, SINGLE_PROXY, SCALER):
        wait_for_health(name, "Healthy")
        just_created = {key: value for key, value in fleet.get(name).items() if key != "status"}
        assert health_in_argo_cd(just_created) == "Progressing"
    just_changed = fleet.run(
        f"""kubectl patch {POOL} --type=merge -p '{{"spec": {{"replicas": 9}}}}' --dry-run=server -o json"""
    )
    assert health_in_argo_cd(json.loads(just_changed)) == "Progressing"

    fleet.upgrade("--set pool.provider=nowhere,scaler.timeZone=Mars/Olympus")
    wait_for_health(POOL, "Degraded")
    wait_for_health(SCALER, "Degraded")
    fleet.upgrade("--reset-values")
    wait_for_health(POOL, "Healthy")
    wait_for_health(SCALER, "Healthy")
    # This update cannot end during the test.
    fleet.upgrade("--set pool.machineType=large,pool.minReadySeconds=3600")
    wait_for_health(POOL, "Progressing")


@pytest.fixture
def empty_namespace(fleet: Fleet) -> Iterator[str]:
    name = f"{namespace()}-restored"
    fleet.run(f"kubectl create namespace {name}")
    yield name
    fleet.run(f"kubectl delete namespace {name}")


# Asks the servers whether they would create the objects in restore.json, and prints the name and ceiling of each. It is
# a dry run, because no operator would remove finalizers in the other namespace.
DRY_RUN_RESTORE = (
    "kubectl create --dry-run=server -f restore.json -o jsonpath='{.metadata.name} {.spec.maxRequestsPerSecond};'"
)


def write_restore_file(fleet: Fleet, items: list[dict[str, Any]], target_namespace: str) -> None:
    """Changes the items as Velero does to restore them in another namespace, and writes them to restore.json."""
    for item in items:
        item.pop("status", None)
        item["metadata"]["namespace"] = target_namespace
        for field in ("uid", "resourceVersion", "generation", "creationTimestamp", "ownerReferences"):
            item["metadata"].pop(field, None)
    (fleet.folder / "restore.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))


@pytest.mark.needs("jq")
def test_the_backups_of_the_manual_have_ceilings_and_nothing_that_is_refused(
    fleet: Fleet, empty_namespace: str
) -> None:
    """Velero saves each kind that has four verbs, and creates the objects without their status, UID and owners."""
    crawl_until_refused()
    listed = fleet.run("kubectl api-resources --namespaced --verbs=list,create,get,delete -o name").split()
    our_kinds = {kind for kind in listed if kind.endswith(".example.com")}
    excluded = set(block("operate/backup.md", "velero backup").split("--exclude-resources")[1].strip().split(","))
    assert excluded < our_kinds

    # A backup of all kinds includes the lease, which is refused because its pool does not exist there yet.
    everything = fleet.get(",".join(our_kinds))["items"]
    write_restore_file(fleet, everything, empty_namespace)
    assert "there is no ProxyPool of this name" in fleet.refused(DRY_RUN_RESTORE)

    # Without the kinds that the manual excludes, all objects are accepted, and the chart's site keeps its ceiling.
    site_with_ceiling = f"{CHART_SITE} 5;"
    advised = fleet.get(",".join(our_kinds - excluded))["items"]
    write_restore_file(fleet, advised, empty_namespace)
    assert site_with_ceiling in fleet.run(DRY_RUN_RESTORE)

    # The manual's backup without Velero has the ceiling too.
    fleet.run(command("operate/backup.md", "> fleet.json"))
    saved = json.loads((fleet.folder / "fleet.json").read_text())["items"]
    saved_sites = [item for item in saved if item["kind"] == "ProxySite"]
    write_restore_file(fleet, saved_sites, empty_namespace)
    assert site_with_ceiling in fleet.run(DRY_RUN_RESTORE)
