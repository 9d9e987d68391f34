"""Runs the commands of docs/fleet/two-clouds.md and of the pages in docs/providers against fake clouds.

Each cluster starts empty, and gets only what the page creates. `block(PAGE, TEXT)` is the code block of a page that
contains TEXT. The doctor is `kubectl px doctor`.
"""

import json
import os
import re
import subprocess
import textwrap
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
CLOUDS = ["digitalocean", "ec2", "gcp", "hetzner"]
CREDENTIALS_FOLDER = "/etc/proxy-operator-credentials"
HETZNER_TOKEN = "token-for-hetzner"
DIGITALOCEAN_TOKEN = "token-for-digitalocean"
RENDER = "helm template proxy-operator charts/proxy-operator --values my-values.yaml"
#: The clouds' own programs do nothing here, because the fakes already have a firewall and an SSH key.
WITHOUT_CLOUD_PROGRAMS = "aws() { :; }; doctl() { :; }; gcloud() { :; }; hcloud() { :; }\n"
#: The examples of IDs in the page of EC2, and those that its fake has.
EC2_IDS = {
    "sg-0123456789abcdef0": "sg-00000000000000001",
    "subnet-0123456789abcdef0": "subnet-0000000000000000a",
    "subnet-0123456789abcdef1": "subnet-0000000000000000b",
}


@pytest.fixture
def administrator(tmp_path: Path) -> Administrator:
    return Administrator(os.environ["TEST_ADMIN_KUBECONFIG"], tmp_path)


@contextmanager
def fake_cloud(cloud: str = "hetzner") -> Iterator[str]:
    """Runs a fake cloud, and yields the URL of its API."""
    command = {"hetzner": ["fake-hetzner"], "gcp": ["fake-gce"]}.get(cloud, ["fake-hetzner", f"--cloud={cloud}"])
    with subprocess.Popen([*command, "--proxy-port=3128"], stdout=subprocess.PIPE, text=True) as fake:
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


def steps_of(page: str) -> list[str]:
    """The blocks of a page up to the one that waits for the pool, as scripts. A block of YAML becomes a file."""
    text = (REPOSITORY / "docs" / page).read_text()
    assert "(../start/install.md#with-helm)" in text.partition("```")[0], f"{page} does not begin with the installation"
    values = block("start/install.md", "image: {repository")
    steps = [f"cat >my-values.yaml <<'END'\n{values}END", block("start/install.md", "helm install")]
    for language, indented in re.findall(r"^ *```(\w*)\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL):
        body = textwrap.dedent(indented)
        if language == "yaml":
            file = "pool.yaml" if "kind: ProxyPool" in body else "my-values.yaml"
            steps.append(f"cat >>{file} <<'END'\n{body}END")
        elif language in ("bash", "sh"):
            steps.append(WITHOUT_CLOUD_PROGRAMS + body)
        if "kubectl wait proxypool" in body:
            return steps
    pytest.fail(f"{page} does not end with a ready pool")


def follow_until_upgrade(cluster: OwnCluster, steps: list[str]) -> list[str]:
    """Runs the steps up to `helm upgrade`, after which the servers can start. Returns the remaining steps."""
    cluster.use_chart_with_local_port()
    remaining = iter(steps)
    for step in remaining:
        cluster.run(step)
        if "helm upgrade" in step:
            break
    return list(remaining)


def prepare_pool(cluster: OwnCluster, remaining: list[str]) -> None:
    """Writes pool.yaml. This leaves out the last step, which applies it and waits."""
    for step in remaining[:-1]:
        cluster.run(step)


def assert_a_lease_works(cluster: OwnCluster) -> None:
    url = cluster.run("kubectl create lease first -n crawlers --pool eu --wait 60s -o url").strip()
    target = os.environ["TEST_TARGET"]
    page = requests.get(target, proxies={"https": url}, verify=os.environ["TEST_TARGET_CA"], timeout=60)
    assert f"@{page.text.strip()}:3128" in url
    cluster.run("kubectl delete proxylease first -n crawlers")


def write_credentials(folder: Path) -> None:
    """Writes the files that a reader gets from the clouds, with the names that the pages use for them."""
    (folder / "TOKEN_FILE").write_text(HETZNER_TOKEN)
    (folder / "CREDENTIALS_FILE").write_text("[default]\naws_access_key_id = fake-key\naws_secret_access_key = any\n")
    key = {
        "type": "service_account",
        "project_id": "my-project",
        "client_email": "proxy-operator@my-project.iam.gserviceaccount.com",
        "private_key_id": "first",
        "private_key": subprocess.check_output(["openssl", "genpkey", "-algorithm", "RSA", "-quiet"], text=True),
    }
    (folder / "KEY_FILE").write_text(json.dumps(key))


def follow_page_of(cloud: str, cluster: OwnCluster, url: str) -> tuple[list[str], list[str]]:
    """Installs the chart with credentials in a file. Returns the flags of the operator, and the remaining steps."""
    write_credentials(cluster.folder)
    page = f"providers/{cloud}.md"
    steps = steps_of(page)
    for example, own in EC2_IDS.items():
        steps = [step.replace(example, own) for step in steps]
    # These pages show the values for a pod's own identity, and name those for a file in a sentence.
    if cloud in ("ec2", "gcp"):
        sentence = r"`(providerCredentialsSecret: \S+)`,\s+and the provider's\s+`credentialsFile` to\s+`(\S+)`"
        ((secret, file),) = re.findall(sentence, (REPOSITORY / "docs" / page).read_text())
        steps = [
            step.replace("\nproviders:\n", f"\n{secret}\nproviders:\n").replace(
                f"\n  {cloud}:\n", f"\n  {cloud}:\n    credentialsFile: {file}\n"
            )
            for step in steps
        ]
    remaining = follow_until_upgrade(cluster, steps)
    (provider,) = yaml.safe_load((cluster.folder / "my-values.yaml").read_text())["providers"]
    assert credentials_files([provider]), "the operator would look for the credentials of this machine"
    return operator_flags(cluster, {cloud: url}), remaining


@pytest.mark.parametrize("cloud", CLOUDS)
def test_the_page_of_each_cloud_leads_from_an_empty_cluster_to_a_lease(cloud: str, tmp_path: Path) -> None:
    with own_cluster(tmp_path) as cluster, fake_cloud(cloud) as url:
        flags, remaining = follow_page_of(cloud, cluster, url)
        with cluster.lease_apiserver("proxy-operator"), cluster.operator("proxy-operator", *flags):
            for step in remaining:
                cluster.run(step)
            assert_a_lease_works(cluster)


@pytest.mark.parametrize(
    ("cloud", "annotation"), [("ec2", "eks.amazonaws.com/role-arn"), ("gcp", "iam.gke.io/gcp-service-account")]
)
def test_with_the_identity_of_its_pod_the_operator_needs_no_secret(cloud: str, annotation: str, tmp_path: Path) -> None:
    """Only the real platforms give a pod its identity, so this starts no operator."""
    steps = [step for step in steps_of(f"providers/{cloud}.md") if "cloud-credentials" not in step]
    with own_cluster(tmp_path) as cluster:
        follow_until_upgrade(cluster, steps)
        assert annotation in cluster.get("serviceaccount proxy-operator -n proxy-operator")["metadata"]["annotations"]
        files = cluster.get("configmap proxy-operator -n proxy-operator")["data"]
        (provider,) = yaml.safe_load(files["providers.yaml"])["providers"]
        assert provider["type"] == cloud
        assert not credentials_files([provider])
        assert not cluster.run("kubectl get deployment proxy-operator -n proxy-operator -o jsonpath={..secretName}")


def test_the_doctor_names_workload_identity_if_google_refuses_the_scopes_of_the_token(tmp_path: Path) -> None:
    script = yaml.safe_load((REPOSITORY / "testing/fake-clouds/scripts/gce/insufficient-scopes.yaml").read_text())
    with own_cluster(tmp_path) as cluster, fake_cloud("gcp") as url:
        requests.put(f"{url}/fake/script", json=script, timeout=60).raise_for_status()
        flags, remaining = follow_page_of("gcp", cluster, url)
        with cluster.lease_apiserver("proxy-operator"), cluster.operator("proxy-operator", *flags):
            prepare_pool(cluster, remaining)
            cluster.run("kubectl apply -f pool.yaml")

            def read_diagnosis() -> str | None:
                output = cluster.run("kubectl px doctor -n crawlers || true")
                return output if "Forbidden" in output else None

            diagnosis = " ".join(wait_for("the doctor's finding", read_diagnosis).split())
            assert "turn on Workload Identity" in diagnosis
            assert "grant that" not in diagnosis


def test_the_page_ends_with_a_pool_in_both_clouds_and_a_teardown_leaves_no_machine(tmp_path: Path) -> None:
    with own_cluster(tmp_path) as cluster, fake_cloud() as hetzner, fake_cloud("digitalocean") as ocean:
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

        remaining = follow_until_upgrade(cluster, steps_of(PAGE))
        flags = operator_flags(cluster, {"hetzner": hetzner, "digitalocean": ocean})
        with cluster.lease_apiserver("proxy-operator"), cluster.operator("proxy-operator", *flags):
            for step in remaining:
                cluster.run(step)
            assert zones_with_machines() == ["ams3", "fra1", "fsn1", "nbg1"]
            assert_a_lease_works(cluster)

            cluster.run(block("fleet/gitops.md", "kubectl delete proxypools"))
            assert zones_with_machines() == []


def sell_out(url: str, *entries: dict[str, str]) -> None:
    requests.put(f"{url}/fake/script", json={"soldOut": entries}, timeout=60).raise_for_status()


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
        flags, remaining = follow_page_of("hetzner", cluster, hetzner)
        with cluster.lease_apiserver("proxy-operator"), cluster.operator("proxy-operator", *flags):
            prepare_pool(cluster, remaining)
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


def test_a_pool_that_follows_short_crawls_buys_one_machine(tmp_path: Path) -> None:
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

        flags, remaining = follow_page_of("hetzner", cluster, hetzner)
        with cluster.lease_apiserver("proxy-operator"), cluster.operator("proxy-operator", *flags):
            prepare_pool(cluster, remaining)
            pool = yaml.safe_load((tmp_path / "pool.yaml").read_text())
            pool["spec"]["replicas"] = 0
            (tmp_path / "pool.yaml").write_text(f"{json.dumps(pool)}\n---{AUTOSCALER}")
            cluster.run("kubectl apply -f pool.yaml")

            crawl()
            advice("eu shrinks.* is paid until")
            crawl()
            assert bought_machines() == 1


def test_the_operator_and_the_doctor_warn_of_one_file_for_two_clouds(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with own_cluster(tmp_path) as cluster, fake_cloud() as hetzner, fake_cloud("digitalocean") as ocean:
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
            # Without a login, it needs no Secret, so its namespace need not be opened.
            "spec": {"provider": "second", "auth": {"allowedCIDRs": ["192.0.2.0/24"]}},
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
        administrator.run(re.sub(r"[A-Z]+_FILE", "credentials", block(page, "secret generic cloud-credentials")))
        values = yaml.safe_load(block(page, "providers:"))
        secret_names.add(values.get("providerCredentialsSecret"))
        providers += values["providers"]
        samples += yaml.safe_load((REPOSITORY / f"config/providers/{cloud}.yaml").read_text())["providers"]

    # The examples for EC2 and Compute Engine use the pod's identity, and need no Secret.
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
