"""Creates a pool from a list, and gets enough slots for a crawl of many hosts."""

import json
import subprocess

subprocess.run(["kubectl", "px", "pool", "create", "datacenter", "--from-file", "datacenter.txt"], check=True)
pool = json.loads(subprocess.check_output(["kubectl", "get", "proxypool", "datacenter", "-o", "json"]))
assert pool["spec"]["template"]["spec"]["maxLeases"] >= 20, pool["spec"]
