"""Lets a namespace with the Pod Security level `restricted` admit every pod of the manual and of the examples."""

import json
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from administration import OwnCluster, own_cluster
from crawling import REPOSITORY
from crawling.system import wait_for

pytestmark = [pytest.mark.group("install"), pytest.mark.needs("pinned-kubernetes")]

CONNECT = "crawl.example.com/connect"
PAGES = [REPOSITORY / "README.md", *REPOSITORY.glob("docs/**/*.md"), *REPOSITORY.glob("clients/*/README.md")]


def pod_templates(value: Any) -> Iterator[dict[str, Any]]:
    """Finds the pods in an object of any kind."""
    if isinstance(value, dict) and "containers" in (value.get("spec") or {}):
        yield value
    elif isinstance(value, dict):
        for field in value.values():
            yield from pod_templates(field)


def manifests(cluster: OwnCluster) -> Iterator[tuple[str, str]]:
    """Yields each file with the YAML of its blocks, here-documents, and commands that create pods."""
    for example in REPOSITORY.glob("examples/**/*.yaml"):
        yield example.name, example.read_text()
    for page in PAGES:
        for language, indented in re.findall(r"^ *```(\w*)\n(.*?)^ *```$", page.read_text(), re.MULTILINE | re.DOTALL):
            text = textwrap.dedent(indented)
            documents = re.findall(r"<<'?END'?\n(.*?)^END$", text, re.MULTILINE | re.DOTALL)
            if language == "yaml":
                documents.append(text)
            yield from ((page.name, document) for document in documents if "containers:" in document)
            if re.search(r"kubectl (run|create (deployment|job|cronjob))\b", text):
                assert text.startswith("kubectl run "), f"{page.name}: this command cannot set a securityContext"
                dry_run = text.replace(" --rm -i ", " --dry-run=client -o yaml ")
                yield page.name, cluster.run(dry_run)


def admit(cluster: OwnCluster, template: dict[str, Any], labels: dict[str, str]) -> dict[str, Any]:
    """Returns the spec of the pod after admission."""
    metadata = {"name": "example", "labels": template.get("metadata", {}).get("labels", {}) | labels}
    spec = template["spec"] | {"serviceAccountName": "default"}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    (cluster.folder / "pod.json").write_text(json.dumps(pod))
    return json.loads(cluster.run("kubectl create -n strict --dry-run=server -o json -f pod.json"))["spec"]


def test_every_pod_is_restricted_and_has_a_numeric_user(tmp_path: Path) -> None:
    with own_cluster(tmp_path) as cluster:
        cluster.run("""kubectl create namespace strict
            kubectl label namespace strict pod-security.kubernetes.io/enforce=restricted
            kubectl apply -f manifests/optional/sidecar-injection.yaml""")
        probe = f"kubectl run probe --image=probe --labels={CONNECT}=eu --dry-run=server -o yaml || true"
        wait_for("the injection", lambda: "px-forwarder" in cluster.run(probe))
        wait_for("the ServiceAccount", lambda: cluster.get("serviceaccounts -n strict")["items"])
        assert "violates PodSecurity" in cluster.refused("kubectl run plain -n strict --image=plain")

        files = set()
        for file, text in manifests(cluster):
            for template in (each for document in yaml.safe_load_all(text) for each in pod_templates(document)):
                files.add(file)
                with_sidecar = admit(cluster, template, {CONNECT: "eu"})
                assert with_sidecar["initContainers"][0]["name"] == "px-forwarder"
                for spec in (admit(cluster, template, {}), with_sidecar):
                    for container in spec.get("initContainers", []) + spec["containers"]:
                        context = spec["securityContext"] | container["securityContext"]
                        assert context.get("runAsUser", 0) > 0, f"{file}: {container['name']}"
        assert files >= {"autoscaling.md", "pools.md", "redis-workers.yaml", "sidecar.md", "your-list.md"}
