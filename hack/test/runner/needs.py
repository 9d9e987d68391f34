"""What some tests need from the machine. Each check returns why it is missing, or None."""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Callable
from functools import cache, partial

NOT_INSTALLED = "{} is not installed (see hack/proxy-servers.sh)"


def program(name: str) -> str | None:
    found = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    return None if found else NOT_INSTALLED.format(name)


@cache
def library(name: str) -> str | None:
    """Preloads the library, as the tests do. The linker's cache may not know one that was just installed."""
    environment = {**os.environ, "LD_PRELOAD": f"lib{name}.so"}
    done = subprocess.run(["true"], env=environment, capture_output=True, check=False)
    return NOT_INSTALLED.format(f"lib{name}") if done.stderr else None


def node() -> str | None:
    return None if shutil.which("node") and shutil.which("npm") else "Node.js with npm is not installed"


def ipv6() -> str | None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        return f"loopback has no IPv6 address: {error}"
    return None


@cache
def namespaces() -> str | None:
    """Tries what testing/devcluster/src/node asks of the kernel."""
    user = ["--map-user=0", "--map-group=0"] if os.geteuid() else []
    script = """mount -t tmpfs tmpfs /run; ip netns add pod; ip netns exec pod true
        ip link add pods type bridge; ip link add pod type veth"""
    command = ["unshare", *user, "--net", "--mount", "sh", "-ec", script]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        return f"it needs root or user namespaces: {' '.join(done.stderr.split())}"
    return None


NETWORK_NAMESPACES = r"^install::|^cloud_init::.*_denies_private_addresses"

# A regular expression for the names of tests, and what they need.
NEEDS: list[tuple[str, Callable[[], str | None]]] = [
    (r"^(cloud_init|proxy_servers)::.*squid", partial(program, "squid")),
    (r"^(cloud_init|proxy_servers)::.*tinyproxy", partial(program, "tinyproxy")),
    (r"^(cloud_init|proxy_servers)::.*dante", partial(program, "danted")),
    (r"^(cloud_init|proxy_servers)::.*dante", partial(library, "nss_wrapper")),
    (r"^proxy_servers::microsocks", partial(program, "microsocks")),
    (r"^paced_crawls::", partial(program, "nginx")),
    (r"::real_prometheus::|::closed_loop::.*prometheus|^autoscaler::queue::", partial(program, "prometheus")),
    (r"::closed_loop::.*victoria_metrics", partial(program, "victoria-metrics")),
    (r"^autoscaler::queue::", partial(program, "redis-server")),
    (r"^autoscaler::queue::", partial(program, "prometheus-redis-exporter")),
    (r"^monitoring::real_prometheus::", partial(program, "jq")),
    (r"::promtool_", partial(program, "promtool")),
    (r"^provider_contract::prism::", node),
    (NETWORK_NAMESPACES, partial(program, "ip")),
    (NETWORK_NAMESPACES, partial(program, "unshare")),
    (NETWORK_NAMESPACES, namespaces),
    (r"over_ipv6|^health::.*_may_be_an_ipv6_address", ipv6),
]


def reason_to_skip(test: str) -> str | None:
    reasons = (check() for pattern, check in NEEDS if re.search(pattern, test))
    return next(filter(None, reasons), None)
