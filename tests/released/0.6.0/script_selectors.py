"""Selects proxies by label instead of by pool, also with a flat selector: script_selectors.py POOL URL"""

import json
import subprocess
import sys
import uuid

import httpx
from crawl_leases import NoProxyAvailable, lease
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

pool, url = sys.argv[1:]
members = {"crawl.example.com/pool": pool}

with LeaseSession(selector=members) as session:
    assert session.get(url).text.startswith("Hello")
with httpx.Client(transport=LeaseTransport(selector=members)) as client:
    assert client.get(url).text.startswith("Hello")

try:
    with lease(selector={"geo": "nowhere"}, wait=0):
        sys.exit("no proxy has this label, but the lease was granted")
except NoProxyAvailable:
    pass

name = f"flat-{uuid.uuid4().hex[:8]}"
manifest = {
    "apiVersion": "leases.crawl.example.com/v1alpha1",
    "kind": "ProxyLease",
    "metadata": {"name": name},
    "spec": {"selector": members, "waitSeconds": 60},
}
create = ["kubectl", "create", "-f", "-", "-o", "json"]
created = json.loads(subprocess.check_output(create, input=json.dumps(manifest), text=True))
try:
    assert created["spec"]["selector"] == {"matchLabels": members}, created["spec"]
    subprocess.run(["kubectl", "wait", "proxylease", name, "--for=condition=Bound", "--timeout=60s"], check=True)
    proxy = subprocess.check_output(["kubectl", "get", "proxylease", name, "-o", "jsonpath={.status.proxy.name}"])
    assert proxy.decode().startswith(pool), proxy
finally:
    subprocess.run(["kubectl", "delete", "proxylease", name], check=True)
