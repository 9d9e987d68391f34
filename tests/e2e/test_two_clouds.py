"""Runs the commands of docs/fleet/two-clouds.md and of the pages in docs/providers against fake clouds.

`block(PAGE, TEXT)` is the code block of a page that contains TEXT. The doctor is `kubectl px doctor`.
"""

import json
import os
import re
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import pytest
import requests
import yaml
from administration import Administrator, OwnCluster, block, own_cluster
from crawling import REPOSITORY
from crawling.system import wait_for

pytestmark = [pytest.mark.group("install"), pytest.mark.needs("pinned-kubernetes")]

PAGE = "fleet/two-clouds.md"
HETZNER_PAGE = "providers/hetzner.md"
CLOUDS = ["digitalocean", "ec2", "gcp", "hetzner"]
CREDENTIALS_FOLDER = "/etc/proxy-operator-credentials"
HETZNER_TOKEN = "token-for-hetzner"
DIGITALOCEAN_TOKEN = "token-for-digitalocean"
RENDER = "helm template proxy-operator charts/proxy-operator --values my-values.yaml"


@pytest.fixture
def administrator(tmp_path: Path) -> Administrator:
    return Administrator(os.environ["TEST_ADMIN_KUBECONFIG"], tmp_path)


@contextmanager
def fake_cloud(*flags: str) -> Iterator[str]:
    """Runs a fake cloud, which is Hetzner's unless a flag names another one, and yields the URL of its API."""
    with subprocess.Popen(["fake-hetzner", "--proxy-port=3128", *flags], stdout=subprocess.PIPE, text=True) as fake:
        try:
            assert fake.stdout
            yield fake.stdout.readline().split()[-1]
        finally:
            fake.terminate()


def machines(url: str, token: str, key: str) -> list[Any]:
    """Lists the machines in a fake cloud. `key` is the field of the response that has them."""
    response = requests.get(url, headers={"Authorization": f"Bearer {token}"}, timeout=60)
    response.raise_for_status()
    return response.json()[key]


def operator_flags(cluster: OwnCluster, endpoints: dict[str, str]) -> list[str]:
    """Writes the files that the operator's pod would have, with the URL of each cloud's fake."""
    pod = cluster.get("deployment proxy-operator -n proxy-operator")["spec"]["template"]["spec"]
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    mounted = {mount["mountPath"]: volumes[mount["name"]] for mount in pod["containers"][0]["volumeMounts"]}
    secret = cluster.get(f"secret {mounted[CREDENTIALS_FOLDER]['secret']['secretName']} -n proxy-operator")
    credentials = cluster.folder / "credentials"
    credentials.mkdir()
    for key, value in secret["data"].items():
        (credentials / key).write_bytes(b64decode(value))

    files = cluster.get(f"configmap {mounted['/etc/proxy-operator']['configMap']['name']} -n proxy-operator")["data"]
    config = yaml.safe_load(files["providers.yaml"].replace(CREDENTIALS_FOLDER, str(credentials)))
    for provider in config["providers"]:
        provider[provider["type"]]["endpoint"] = endpoints[provider["type"]]
    (cluster.folder / "providers.yaml").write_text(json.dumps(config))
    authority = Path(os.environ["TEST_TARGET_CA"])
    return [
        "--providers-config=providers.yaml",
        "--allow-proxy-cidrs=127.0.0.0/8",
        f"--echo-url={urljoin(os.environ['TEST_TARGET'], '/')}",
        f"--echo-key-file={authority.with_name('echo.key')}",
        f"--probe-ca-file={authority}",
    ]


def test_the_page_ends_with_a_pool_in_both_clouds_and_a_teardown_leaves_no_machine(tmp_path: Path) -> None:
    with own_cluster(tmp_path) as cluster, fake_cloud() as hetzner, fake_cloud("--cloud=digitalocean") as ocean:
        # Each fake accepts only its own token.
        scopes = block("providers/digitalocean.md", "droplet:create").split()
        requests.put(f"{ocean}/fake/team", json={"tokens": {DIGITALOCEAN_TOKEN: scopes}}, timeout=60).raise_for_status()
        requests.put(f"{hetzner}/fake/tokens", json={HETZNER_TOKEN: "readWrite"}, timeout=60).raise_for_status()
        (tmp_path / "HETZNER_TOKEN_FILE").write_text(HETZNER_TOKEN)
        (tmp_path / "DIGITALOCEAN_TOKEN_FILE").write_text(DIGITALOCEAN_TOKEN)

        def zones_with_machines() -> list[str]:
            servers = machines(f"{hetzner}/v1/servers", HETZNER_TOKEN, "servers")
            droplets = machines(f"{ocean}/v2/droplets", DIGITALOCEAN_TOKEN, "droplets")
            locations = [server["location"]["name"] for server in servers]
            return sorted(locations + [droplet["region"]["slug"] for droplet in droplets])

        cluster.use_chart_with_local_port()
        values = tmp_path / "my-values.yaml"
        values.write_text(block("start/install.md", "image: {repository"))
        cluster.run(block("start/install.md", "helm install"))

        cluster.run(block(PAGE, "HETZNER_TOKEN_FILE"))
        values.write_text(values.read_text() + block(PAGE, "providers:"))
        cluster.run(block(PAGE, "helm upgrade"))
        flags = operator_flags(cluster, {"hetzner": hetzner, "digitalocean": ocean})
        with cluster.lease_apiserver("proxy-operator"), cluster.operator("proxy-operator", *flags):
            cluster.run(block(PAGE, "kind: ProxyPool"))
            assert zones_with_machines() == ["ams3", "fra1", "fsn1", "nbg1"]

            url = cluster.run("kubectl create lease first -n crawlers --pool eu --wait 60s -o url").strip()
            target = os.environ["TEST_TARGET"]
            page = requests.get(target, proxies={"https": url}, verify=os.environ["TEST_TARGET_CA"], timeout=60)
            assert f"@{page.text.strip()}:3128" in url

            cluster.run("kubectl delete proxylease first -n crawlers")
            cluster.run(block("fleet/gitops.md", "kubectl delete proxypools"))
            assert zones_with_machines() == []


def sell_out(url: str, *entries: dict[str, str]) -> None:
    requests.put(f"{url}/fake/script", json={"soldOut": entries}, timeout=60).raise_for_status()


def follow_page_of_hetzner(cluster: OwnCluster, url: str) -> list[str]:
    """Installs the chart with Hetzner as its provider, and returns the flags of the operator."""
    (cluster.folder / "TOKEN_FILE").write_text(HETZNER_TOKEN)
    cluster.use_chart_with_local_port()
    values = cluster.folder / "my-values.yaml"
    values.write_text(block("start/install.md", "image: {repository"))
    cluster.run(block("start/install.md", "helm install"))
    cluster.run(block(HETZNER_PAGE, "kubectl create secret"))
    values.write_text(values.read_text() + block(HETZNER_PAGE, "providers:"))
    cluster.run(block(PAGE, "helm upgrade"))
    return operator_flags(cluster, {"hetzner": url})


def test_the_page_of_hetzner_is_no_dead_end_while_its_default_type_is_sold_out(tmp_path: Path) -> None:
    with own_cluster(tmp_path) as cluster, fake_cloud() as hetzner:

        def wait_for_servers(*wanted: str) -> None:
            def have_arrived() -> bool:
                servers = machines(f"{hetzner}/v1/servers", HETZNER_TOKEN, "servers")
                found = [f"{each['server_type']['name']} in {each['location']['name']}" for each in servers]
                return sorted(found) == sorted(wanted)

            wait_for(f"the servers {wanted}", have_arrived)
            ready = f"--for=jsonpath={{.status.readyReplicas}}={len(wanted)}"
            cluster.run(f"kubectl wait proxypool eu -n crawlers {ready} --timeout=2m")

        def change_pool(**spec: object) -> None:
            cluster.run(f"kubectl patch proxypool eu -n crawlers --type=merge -p '{json.dumps({'spec': spec})}'")

        def conditions() -> dict[str, str]:
            status = cluster.get("proxypool eu -n crawlers")["status"]
            return {each["type"]: each["message"] for each in status["conditions"]}

        sell_out(hetzner, {"machineType": "cx23", "zone": "fsn1"})
        flags = follow_page_of_hetzner(cluster, hetzner)
        with cluster.lease_apiserver("proxy-operator"), cluster.operator("proxy-operator", *flags):
            cluster.run(block("fleet/pools.md", "kubectl create secret").replace("NAMESPACE", "crawlers"))
            (tmp_path / "pool.yaml").write_text(block(HETZNER_PAGE, "kind: ProxyPool"))
            cluster.run("kubectl apply -f pool.yaml")
            first_servers = ["cx23 in nbg1"] * 3
            wait_for_servers(*first_servers)

            sell_out(hetzner, {"machineType": "cx23"})
            change_pool(replicas=4)
            wait_for_servers(*first_servers, "cpx12 in fsn1")
            chosen = cluster.run("kubectl px replace --pool crawlers/eu --machine-type cpx12 --dry-run")
            assert chosen.count("would be replaced") == 1

            # Naming the type of the running machines leaves them in their placements.
            placements = [{"zone": "nbg1", "machineType": "cx23"}, {"zone": "fsn1", "machineType": "cpx12"}]
            sell_out(hetzner, {"machineType": "cx23"}, {"machineType": "cpx12"})
            change_pool(replicas=5, placements=placements)
            wait_for("the remedy", lambda: "order cax11, cx33" in conditions()["Ready"])
            assert "outside its placements" not in conditions().get("PlacementsMet", "")
            doctor = "kubectl px doctor --pool crawlers/eu"
            advice = wait_for(
                "the doctor's advice", lambda: re.search("NEXT.*lacks stock.*", cluster.run(doctor), re.S)
            )
            assert "machineType" in advice[0]
            assert "quota" not in advice[0]

            change_pool(placements=[*placements, {"zone": "nbg1", "machineType": "cx33"}])
            wait_for_servers(*first_servers, "cpx12 in fsn1", "cx33 in nbg1")
            assert len(requests.get(f"{hetzner}/fake/created", timeout=60).json()) == 5


AUTOSCALER = """
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata: {name: eu, namespace: crawlers}
spec:
  targetRef: {apiVersion: crawl.example.com/v1alpha1, kind: ProxyPool, name: eu}
  minReplicas: 0
  maxReplicas: 1
  metrics:
  - {name: leases, type: LeaseDemand, poolRef: {name: eu}, targetPerReplica: 4}
  behavior: {scaleDownStabilizationSeconds: 0, scaleDownMinIntervalSeconds: 0}
"""


def test_a_pool_that_follows_short_crawls_buys_one_machine_once_it_takes_the_doctors_advice(tmp_path: Path) -> None:
    with own_cluster(tmp_path) as cluster, fake_cloud() as hetzner:

        def crawl() -> None:
            cluster.run("kubectl create lease crawl -n crawlers --pool eu --wait 2m")
            cluster.run("kubectl delete proxylease crawl -n crawlers")
            cluster.run("kubectl wait proxypool eu -n crawlers --for=jsonpath={.spec.replicas}=0 --timeout=2m")

        def advice(pattern: str) -> str:
            """Waits until the doctor's output matches this pattern, and returns the match."""
            doctor = "kubectl px doctor -n crawlers || true"
            found = wait_for(pattern, lambda: re.search(pattern, cluster.run(doctor)))
            return found.group()

        def bought_machines() -> int:
            return len(requests.get(f"{hetzner}/fake/created", timeout=60).json())

        flags = follow_page_of_hetzner(cluster, hetzner)
        with cluster.lease_apiserver("proxy-operator"), cluster.operator("proxy-operator", *flags):
            cluster.run(block("fleet/pools.md", "kubectl create secret").replace("NAMESPACE", "crawlers"))
            pool = yaml.safe_load(block(HETZNER_PAGE, "kind: ProxyPool"))
            pool["spec"]["replicas"] = 0
            del pool["spec"]["usePaidTime"]
            (tmp_path / "pool.yaml").write_text(f"{json.dumps(pool)}\n---{AUTOSCALER}")
            cluster.run("kubectl apply -f pool.yaml")

            crawl()
            cluster.run(advice("kubectl patch proxypool eu .*usePaidTime.*"))
            crawl()
            advice("eu shrinks.* is paid until")
            assert bought_machines() == 2
            crawl()
            assert bought_machines() == 2


def test_the_operator_and_the_doctor_warn_of_one_file_for_two_clouds(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with own_cluster(tmp_path) as cluster, fake_cloud() as hetzner, fake_cloud("--cloud=digitalocean") as ocean:
        requests.put(f"{ocean}/fake/team", json={"tokens": {}}, timeout=60).raise_for_status()
        (tmp_path / "token").write_text(HETZNER_TOKEN)
        first = {"tokenFile": "token", "locations": ["fsn1"], "endpoint": hetzner}
        second = {"tokenFile": f"{tmp_path}/./token", "regions": ["fra1"], "sshKeys": [512189], "endpoint": ocean}
        providers = [
            {"name": "first", "type": "hetzner", "hetzner": first},
            {"name": "second", "type": "digitalocean", "digitalocean": second},
        ]
        (tmp_path / "providers.yaml").write_text(json.dumps({"providers": providers}))
        cluster.run("kubectl apply --server-side -f manifests/install.yaml")
        proxy = {
            "apiVersion": "crawl.example.com/v1alpha1",
            "kind": "Proxy",
            "metadata": {"name": "rejected"},
            "spec": {"provider": "second"},
        }
        warning = "the providers first and second read the same file"
        with cluster.operator("proxy-operator", "--providers-config=providers.yaml"):
            cluster.run(f"echo '{json.dumps(proxy)}' | kubectl apply -f -")
            wait_for("the doctor's warning", lambda: warning in cluster.run("kubectl px doctor || true"))
            accounts = cluster.run(f"kubectl px doctor --operator-url {cluster.operator_url} || true")
            assert len(re.findall(f"warn +credentials +{warning}.*a file of its own", accounts)) == 1, accounts
            assert re.search("ok +account of first", accounts), accounts
        assert re.search(f"WARN.*{warning}", "".join(capfd.readouterr()))


def credentials_files(providers: list[dict[str, Any]]) -> dict[str, str]:
    """The file that each cloud's provider names, if it names one."""
    return {
        provider["type"]: value
        for provider in providers
        for key, value in provider[provider["type"]].items()
        if key in ("tokenFile", "credentialsFile")
    }


def test_after_the_steps_of_all_providers_each_one_finds_its_own_credentials(administrator: Administrator) -> None:
    providers = []
    samples = []
    secret_names = set()
    for cloud in CLOUDS:
        page = f"providers/{cloud}.md"
        (administrator.folder / "credentials").write_text(cloud)
        administrator.run(re.sub(r"[A-Z]+_FILE", "credentials", block(page, "kubectl create secret")))
        values = yaml.safe_load(block(page, "providers:"))
        secret_names.add(values.get("providerCredentialsSecret"))
        providers += values["providers"]
        samples += yaml.safe_load((REPOSITORY / f"config/providers/{cloud}.yaml").read_text())["providers"]

    # The example for EC2 uses a role, and needs no Secret.
    (secret_name,) = secret_names - {None}
    secret = administrator.get(f"secret {secret_name} -n proxy-operator")["data"]
    contents = {f"{CREDENTIALS_FOLDER}/{key}": b64decode(value).decode() for key, value in secret.items()}
    # The credentials of each cloud are just its name.
    found = {cloud: contents[file] for cloud, file in credentials_files(samples).items()}
    assert found == {cloud: cloud for cloud in CLOUDS}
    assert credentials_files(providers).items() <= credentials_files(samples).items()
    (administrator.folder / "my-values.yaml").write_text(json.dumps({"providers": providers}))
    assert "providers.yaml" in administrator.run(RENDER)


def write_providers(administrator: Administrator, *entries: tuple[str, str, str]) -> None:
    """Each entry has a cloud, a setting and a key of the Secret."""
    providers = [
        {"name": f"account-{number}", "type": cloud, cloud: {setting: f"{CREDENTIALS_FOLDER}/{key}"}}
        for number, (cloud, setting, key) in enumerate(entries)
    ]
    (administrator.folder / "my-values.yaml").write_text(json.dumps({"providers": providers}))


@pytest.mark.parametrize(
    ("cloud", "setting", "key"),
    [
        ("digitalocean", "tokenFile", "token"),
        ("digitalocean", "tokenFile", ".//token"),
        ("ec2", "credentialsFile", "token"),
        ("gcp", "credentialsFile", "token"),
    ],
)
def test_helm_refuses_one_file_for_two_clouds(administrator: Administrator, cloud: str, setting: str, key: str) -> None:
    hetzner = ("hetzner", "tokenFile", "token")
    write_providers(administrator, hetzner, ("gcp", "credentialsFile", "key.json"), (cloud, setting, key))
    error = administrator.refused(RENDER)
    assert (
        f"providers[0].hetzner.tokenFile, providers[2].{cloud}.{setting}: both name {CREDENTIALS_FOLDER}/token" in error
    )
    assert "give each cloud its own key" in error


def test_two_providers_of_one_cloud_may_share_a_file(administrator: Administrator) -> None:
    write_providers(administrator, ("ec2", "credentialsFile", "aws"), ("ec2", "credentialsFile", "aws"))
    assert "account-1" in administrator.run(RENDER)
