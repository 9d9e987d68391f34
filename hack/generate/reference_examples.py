"""The examples for reference.py, which puts one at the top of the page of each API kind.

`EXAMPLES` has the Markdown of each kind's example, and the path of its guide below docs.
"""

from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
LEASE_API = "apiVersion: leases.crawl.example.com/v1alpha1"


def code(language: str, *lines: str) -> str:
    return "\n".join([f"```{language}", *lines, "```"])


def sample(path: str, document: int = 0) -> str:
    """One document of a manifest in the repository, without the comment at its top."""
    text = (REPOSITORY / path).read_text("utf-8").split("\n---\n")[document]
    return code("yaml", text[text.index("apiVersion:") :].rstrip())


def get(resource: str) -> str:
    return "You only read this kind:\n\n" + code("sh", f"kubectl get {resource} -o yaml")


def post(subresource: str, body: str) -> str:
    lease = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases/shop-0"
    return code("sh", f"echo '{body}' | kubectl create -f - \\", f"  --raw {lease}/{subresource}")


COOLDOWN = f"""{LEASE_API}
kind: ProxyCooldown
metadata:
  name: not-for-the-shop
spec:
  exitIP: 203.0.113.7        # or proxyUID, if the exit IP is unknown
  target: shop.example.com   # all of example.com; default: all sites
  until: 2050-01-01T00:00:00Z"""

SITE = f"""{LEASE_API}
kind: ProxySite
metadata:
  name: example.org
spec:
  maxRequestsPerSecond: 20           # all exits and all pods together
  maxRequestsPerSecondPerExit: 0.5   # one request in two seconds"""

REVIEW = f"""kubectl create -o yaml -f - <<'END'
{LEASE_API}
kind: LeaseReview
spec:
  poolRef: {{name: eu}}
  target: shop.example.com
END"""

EXAMPLES = {
    "Proxy": (sample("config/samples/proxy_mock.yaml"), "start/tutorial.md"),
    "ProxyPool": (sample("config/samples/proxypool.yaml"), "fleet/pools.md"),
    "AutoScaler": (sample("config/samples/autoscaler.yaml", document=1), "scale/autoscaler.md"),
    "MetricProfile": (sample("config/samples/autoscaler.yaml"), "scale/autoscaler.md"),
    "ScaleBinding": (get("scalebindings"), "scale/autoscaler.md"),
    "ProxyLease": (sample("examples/lease.yaml"), "leases/leasing.md"),
    "ProxyCooldown": (code("yaml", COOLDOWN), "sites/bans.md"),
    "ProxySite": (code("yaml", SITE), "sites/rate-limits.md"),
    "ProxyEndpoint": (get("proxyendpoints"), "leases/leasing.md"),
    "ProxyMetrics": (get("proxymetrics"), "operate/watch.md"),
    "ProxyUsage": (get("proxyusages"), "fleet/costs.md"),
    "PoolUsage": (get("poolusages"), "fleet/costs.md"),
    "LeasablePool": (get("leasablepools"), "fleet/two-teams.md"),
    "LeaseDemand": (get("leasedemands"), "scale/demand.md"),
    "LeaseReview": (code("sh", REVIEW), "crawlers/speed.md"),
    "LeaseAdmission": (get("leaseadmissions"), "leases/admission.md"),
    "LeaseRenewal": (post("renew", '{"spec": {"ok": 40, "errors": 1, "bytes": 812345}}'), "leases/leasing.md"),
    "LeaseReport": (post("report", '{"spec": {"result": "OK", "httpStatus": 200}}'), "reference/protocol.md"),
    "LeaseCredentials": (post("credentials", "{}"), "leases/leasing.md"),
}
