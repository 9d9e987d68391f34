"""Gives each lease of a pool its own login, and replaces the machines of one type: machines.py URL"""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import requests
from crawl_leases import lease

(url,) = sys.argv[1:]

POOL = """
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: vms}
spec:
  replicas: 2
  usePaidTime: true
  strategy: {maxSurge: 100%, maxUnavailable: 0}
  placementPolicy: Spread
  placements:
  - {zone: local-a, machineType: small, pricePerHour: "0.01"}
  - {zone: local-b, machineType: large, pricePerHour: "0.02"}
  template:
    spec:
      provider: local
      auth: {generate: true}
"""


def kubectl(arguments: str, text: str = "") -> str:
    return subprocess.check_output(f"kubectl {arguments}", shell=True, input=text, text=True)


def wait_until(check: Callable[[], object]) -> None:
    while not check():
        time.sleep(0.5)


def patch(spec: dict) -> None:
    kubectl(f"patch proxypool vms --type merge -p '{json.dumps({'spec': spec})}'")


def members() -> dict[str, dict]:
    """The status of each member."""
    items = json.loads(kubectl("get proxies -l crawl.example.com/pool=vms -o json"))["items"]
    return {item["metadata"]["name"]: item.get("status", {}) for item in items}


def is_ready_with(login: str) -> bool:
    states = [(status.get("phase"), status.get("login", "Shared")) for status in members().values()]
    return states == [("Ready", login)] * 2


def status(proxy_url: str) -> int:
    return requests.get(url, proxies={"http": proxy_url}).status_code


kubectl("apply -f -", POOL)
wait_until(lambda: is_ready_with("Shared"))

# These are the commands of logins.md.
template = Path(__file__).with_name("squid-per-lease.yaml")
kubectl(f"create secret generic vms --from-file=cloud-init='{template}'")
kubectl("label secret vms crawl.example.com/cloud-init=true")
per_lease = {"auth": {"generate": True, "perLease": True}, "cloudInit": {"secretRef": {"name": "vms"}}}
patch({"template": {"spec": per_lease}})
wait_until(lambda: is_ready_with("PerLease"))
assert kubectl("get proxies -l crawl.example.com/pool=vms -o wide").count("PerLease") == 2
with lease("vms", target=urlsplit(url).hostname, wait=60) as proxy:
    ended = proxy.url
    assert status(ended) == 200
wait_until(lambda: status(ended) == 407)

# A command replaces only the machines of one type, and the pool shows that the request is done.
first = members()
names = {status["machineType"]: name for name, status in first.items()}
assert names.keys() == {"small", "large"}, first
kubectl("px replace --pool vms --machine-type large --wait")
second = members()
assert first.keys() - second.keys() == {names["large"]}, second
assert sorted(status["machineType"] for status in second.values()) == ["large", "small"], second
kubectl("wait proxypool vms --for='jsonpath={.status.replaceRequests[0].remaining}=0' --timeout=2m")
assert kubectl("get proxypool vms -o 'jsonpath={.status.replaceRequests[0].selected}'") == "1"

# A mistyped request replaces nothing.
patch({"replaceRequests": [{"token": "mistyped", "location": "local-b"}]})
kubectl("wait proxypool vms --for=condition=RequestsValid=False --timeout=2m")
assert members().keys() == second.keys()
