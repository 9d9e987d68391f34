"""Follows the steps of "Write a client that keeps pace", without our package: script_pace.py POOL URL"""

import json
import os
import subprocess
import sys
import time

import requests

pool, url = sys.argv[1:]
GROUP_VERSION = "leases.crawl.example.com/v1alpha1"


def create(body, *flags):
    return json.loads(subprocess.check_output(["kubectl", "create", *flags, "-f-"], input=json.dumps(body), text=True))


def fetch(url):
    """Fetches the page, and returns the last pace."""
    spec = {"poolRef": {"name": pool}, "target": url, "keepsPace": True}
    lease = {"apiVersion": GROUP_VERSION, "kind": "ProxyLease", "metadata": {"name": "released"}, "spec": spec}
    lease = create(lease, "--validate=false", "--output=json")
    path = f"/apis/{GROUP_VERSION}/namespaces/{lease['metadata']['namespace']}/proxyleases/released"
    try:
        assert lease["spec"]["keepsPace"]
        pace = lease["status"].get("pace", {})
        for _ in range(5):
            start = time.monotonic()
            time.sleep(max(pace.get("pauseMilliseconds", 0) / 1000, 1 / pace.get("requestsPerSecond", float("inf"))))
            response = requests.get(url, proxies={"http": lease["status"]["proxyURL"]})
            kept = {name: pace[name] for name in ("serial", "requestsPerSecond") if name in pace}
            kept |= {"successes": int(response.ok), "milliseconds": round(1000 * (time.monotonic() - start))}
            report = {"result": "OK", "pace": kept}
            if response.status_code == 429:
                report |= {"result": "RateLimited", "retryAfterSeconds": int(response.headers["Retry-After"])}
            pace = create({"spec": report}, "--raw", f"{path}/report")["status"].get("pace", {})
            if response.status_code != 429:
                break
        assert response.text.startswith("Hello"), response.text
        return pace
    finally:
        subprocess.run(["kubectl", "delete", "--raw", path], check=True)


assert fetch(url) == {}
fetch(os.environ["BUSY_SITE"])
pace = fetch(os.environ["CEILING_SITE"])
assert pace["underCeiling"] and 0 < pace["requestsPerSecond"] <= 20, pace
