"""Spreads a pool over zones, reads its cost, replaces machines and changes their password: machines.py URL"""

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from urllib.parse import urlsplit

import requests
from crawl_leases import lease

(url,) = sys.argv[1:]

POOL = """
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: vms}
spec:
  replicas: 3
  strategy: {maxSurge: 100%, maxUnavailable: 0}
  placementPolicy: Spread
  placements:
  - {provider: local, zone: local-a, pricePerHour: "0.01", weight: 2}
  - {provider: local, zone: local-b, pricePerHour: "0.02"}
  template:
    spec:
      provider: local
      auth: {secretRef: {name: vms}}
      cloudInit: {secretRef: {name: vms}}
"""
CLOUD_INIT = "#cloud-config\n# {{proxy.port}} {{proxy.usernameBase64}} {{proxy.passwordBase64}}\n"


def kubectl(arguments: str, text: str = "") -> str:
    return subprocess.check_output(f"kubectl {arguments}", shell=True, input=text, text=True)


def wait_until(check: Callable[[], object]) -> None:
    while not check():
        time.sleep(0.5)


def set_password(password: str) -> None:
    metadata = {
        "name": "vms",
        "annotations": {"crawl.example.com/allowed-hosts": "*"},
        "labels": {"crawl.example.com/cloud-init": "true"},
    }
    keys = {"username": "crawler", "password": password, "cloud-init": CLOUD_INIT}
    kubectl("apply -f -", json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": keys}))


def patch(spec: dict) -> None:
    kubectl(f"patch proxypool vms --type merge -p '{json.dumps({'spec': spec})}'")


def members() -> dict[str, str | None]:
    """The zone of each member, or None while it is not ready."""
    items = json.loads(kubectl("get proxies -l crawl.example.com/pool=vms -o json"))["items"]
    statuses = {item["metadata"]["name"]: item.get("status", {}) for item in items}
    return {name: status["zone"] if status.get("phase") == "Ready" else None for name, status in statuses.items()}


def has_replaced(old: dict) -> bool:
    now = members()
    return len(now) == 3 and all(now.values()) and not now.keys() & old.keys()


def fetch_page() -> str | None:
    """Returns the password of the lease."""
    with lease("vms", target=urlsplit(url).hostname) as proxy:
        response = requests.get(url, proxies=proxy.requests)
        assert response.text.startswith("Hello"), response.text
        return urlsplit(proxy.url).password


set_password("the-first-password")
kubectl("apply -f -", POOL)
wait_until(lambda: has_replaced({}))
kubectl("wait proxypool vms --for=condition=Ready --timeout=2m")
first = members()
assert Counter(first.values()) == {"local-a": 2, "local-b": 1}, first
assert fetch_page() == "the-first-password"
wait_until(lambda: "0.96 a day" in kubectl("px top --by pool 2>&1"))

# A command replaces only the members that it selects, and their successors keep the spread.
(in_b,) = (name for name, zone in first.items() if zone == "local-b")
assert in_b in kubectl("px replace --pool vms --provider local --zone local-b --dry-run")
assert not kubectl("get proxypool vms -o 'jsonpath={.spec.replaceRequests}'")
kubectl("px replace --pool vms --zone local-b --wait")
second = members()
assert first.keys() - second.keys() == {in_b} and Counter(second.values()) == Counter(first.values()), second

# A lone token replaces all members once, and may stay in the manifest.
patch({"replaceRequests": [{"token": "renewal-2027-01"}]})
wait_until(lambda: has_replaced(second))
third = members()
named = min(third)
kubectl(f"px replace {named} --wait")
fourth = members()
assert third.keys() - fourth.keys() == {named}, fourth

# While the pool changes its password, each lease gets the one that its machine accepts.
set_password("the-second-password")
wait_until(lambda: fetch_page() and has_replaced(fourth))
assert fetch_page() == "the-second-password"

# The pool leaves a zone only when it is asked to.
fifth = members()
patch({"placements": [{"provider": "local", "zone": "local-a", "pricePerHour": "0.01"}]})
kubectl("wait proxypool vms --for=condition=PlacementsMet=False --timeout=2m")
assert members() == fifth
patch({"replaceRequests": [{"token": "renewal-2027-01"}, {"token": "leave-b", "zone": "local-b"}]})
wait_until(lambda: list(members().values()) == ["local-a"] * 3)
assert members().keys() >= {name for name, zone in fifth.items() if zone == "local-a"}
