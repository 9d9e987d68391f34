"""The groups of tests. `make test` runs the group `main`, and `make test-all` runs all of them.

Each test names its own group and its needs, as CONTRIBUTING.md describes.
"""

from collections.abc import Sequence
from dataclasses import dataclass

MAIN = "main"
GROUPS = [
    # Ordinary programs get the same results with our clients as through one plain proxy.
    "ordinary",
    # Some crawls run again with the oldest Scrapy that the client declares.
    "oldest-scrapy",
    # Browsers crawl through leased proxies, and show the dashboard.
    "browsers",
    # The npm package, and the recipes for Node.js.
    "node",
    # The recipes for Go and Java.
    "other-clients",
    # Real proxy servers with our cloud-init templates, and real rate limiters.
    "proxy-servers",
    # Queries, alerts and autoscalers on real metrics servers.
    "prometheus",
    # Other people's emulators check our requests to the clouds.
    "cloud-emulators",
    # Comparisons with the servers and clients of Kubernetes.
    "conformance",
    # The chart is installed, and the libraries compile as their users get them.
    "install",
    # The clients of the last release crawl through today's servers. The first run compiles its forwarder.
    "skew",
    # Servers are killed at many moments.
    "crashes",
    # Crawls of sites with unusual behaviour. They need much processor time.
    "more-crawls",
    # Each of these tests starts a control plane, because it stops a server or changes the whole cluster.
    "own-control-plane",
    # Variations of the main scenarios, and long random sequences. They need nothing but time.
    "slow",
    MAIN,
]


@dataclass(frozen=True)
class Marks:
    """The groups and the needs that a test names."""

    groups: Sequence[str] = ()
    needs: Sequence[str] = ()

    @property
    def group(self) -> str:
        """If a test and its module name different groups, the one that comes first in GROUPS counts."""
        return min(self.groups, key=GROUPS.index, default=MAIN)
