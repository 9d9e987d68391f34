"""Creates two pools, lets one fall back to the other, reads the costs, and spends the budget."""

import csv
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from crawl_leases import NoProxyAvailable, lease
from crawl_leases.requests import LeaseSession

site = os.environ["CLOSED_SITE"]


def kubectl(arguments: str) -> str:
    return subprocess.check_output(f"kubectl {arguments}", shell=True, text=True)


def wait_until(check: Callable[[], object]) -> None:
    while not check():
        time.sleep(0.5)


def usage(host: str) -> dict[str, dict]:
    rows = json.loads(kubectl("px top --since 7d --by site,pool,namespace -o json"))
    return {row["pool"].removeprefix(row["namespace"] + "/"): row for row in rows if row["site"] == host}


kubectl("px pool create datacenter --from-file datacenter.txt")
kubectl("px pool create residential --from-file residential.txt --price-per-gb 0.60")
kubectl("""patch proxypool residential --type merge -p '{"spec": {"pricePerGB": "4.00", "budgetPerDay": "20"}}'""")
kubectl("""patch proxypool datacenter --type merge -p '{"spec": {"fallbackPools": ["residential"]}}'""")
wait_until(lambda: "fallbackPools" in kubectl(f"create lease --pool datacenter --site {site} --dry-run=server -o json"))

with LeaseSession("datacenter") as session:
    for path in ["page", "search", "other"]:
        assert session.get(site + path).text.startswith("Hello"), path

host = urlsplit(site).hostname
wait_until(lambda: len(usage(host)) == 2)
cheap, dear = usage(host)["datacenter"], usage(host)["residential"]
assert cheap["cost"] == 0 and cheap["pages"] > 0 and cheap["refusals"] > 0, cheap
assert dear["cost"] > 0 and dear["pages"] > 0 and dear["bytes"] > 0, dear

with lease("residential", target="films.example") as proxy:
    proxy.ok(bytes=5_000_000_000)
wait_until(lambda: usage("films.example"))
(row,) = csv.DictReader(kubectl("px top --since 7d --by pool --site films.example -o csv").splitlines())
assert [float(row[name]) for name in ["pages", "refusals", "errors", "bytes", "cost"]] == [1, 0, 0, 5e9, 20], row

try:
    with lease("residential", target="films.example", wait=0):
        # Each day has its own budget.
        if not kubectl("px top --since 1d --site films.example -o csv").count("films.example"):
            sys.exit()
        sys.exit("the budget is spent, but the lease was granted")
except NoProxyAvailable as error:
    assert "BudgetSpent" in error.causes, error
