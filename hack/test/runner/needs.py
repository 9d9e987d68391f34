"""The needs that a test can declare: software or features that the machine has to have.

Each need is a function that installs its software if it can. It returns None if the need is met, and otherwise the
reason why not.
"""

import importlib.util
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from functools import cache

from . import REPOSITORY, TARGET

Need = Callable[[], str | None]
#: Every run needs these programs. CONTRIBUTING.md names them too.
TOOLS = ["cargo", "cc", "curl", "flock", "git", "go", "openssl", "setsid", "tar"]


def missing_tools() -> list[str]:
    missing = [tool for tool in TOOLS if not shutil.which(tool)]
    # Debian installs Python without the module that venv needs.
    if sys.version_info < (3, 11) or not importlib.util.find_spec("ensurepip"):
        missing.append("Python 3.11 or newer with venv")
    return missing


def set_up(*command: str) -> str | None:
    """Runs a command that installs something, and returns a message if it fails."""
    status = subprocess.call(command, cwd=REPOSITORY, stdout=subprocess.DEVNULL)
    return f"{' '.join(command)} has failed" if status else None


def program(name: str) -> Need:
    """A program that the user has to install."""

    def check() -> str | None:
        if shutil.which(name) or shutil.which(name, path="/usr/sbin"):
            return None
        return f"{name} is not installed"

    return check


def debian(package: str, check: Need | None = None) -> Need:
    """A Debian package, which only root and CI install. By default, it has a program of the same name."""
    reason_why_missing = check or program(package)

    def install() -> str | None:
        if reason_why_missing():
            set_up("hack/proxy-servers.sh", "--optional", package)
        if reason_why_missing():
            return f"{package} is not installed (run hack/proxy-servers.sh {package})"
        return None

    return install


def first_unmet(*needs: Need) -> str | None:
    """Tries the needs in order, and returns the reason of the first that is not met. The later ones are not tried."""
    for need in needs:
        reason = need()
        if reason:
            return reason
    return None


def pinned(*programs: str) -> Need:
    """Programs in the versions of testing/devcluster/pinned. They are compiled if they cannot be downloaded."""
    return lambda: set_up(str(TARGET / "debug/devcluster"), "build", *programs)


def nss_wrapper() -> str | None:
    """Preloads the library, as the tests do. The linker's cache may not know one that was just installed."""
    environment = {**os.environ, "LD_PRELOAD": "libnss_wrapper.so"}
    return subprocess.run(["true"], env=environment, capture_output=True, text=True, check=False).stderr or None


def npm_packages() -> str | None:
    script = "hack/setup/node-modules.sh"
    missing = first_unmet(program("node"), program("npm"))
    if missing:
        return missing
    failure = set_up(script)
    if failure:
        return failure
    return set_up(script, "clients/js")


def newest_node() -> str | None:
    missing = first_unmet(program("micromamba"))
    if missing:
        return missing
    return set_up("hack/setup/node-newest.sh")


def fabric8() -> str | None:
    missing = first_unmet(debian("maven", program("mvn")))
    if missing:
        return missing
    return set_up("hack/setup/fabric8.sh")


def oldest_scrapy() -> str | None:
    return set_up("hack/setup/python.sh", "requirements-oldest-scrapy.txt")


def last_release() -> str | None:
    return set_up("hack/setup/last-release.sh")


def ipv6() -> str | None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        return f"loopback has no IPv6 address: {error}"
    return None


def namespaces() -> str | None:
    """Tries what testing/devcluster/src/node asks of the kernel."""
    missing = first_unmet(debian("iproute2", program("ip")), program("unshare"))
    if missing:
        return missing
    user = ["--map-user=0", "--map-group=0"] if os.geteuid() else []
    script = """mount -t tmpfs tmpfs /run; ip netns add pod; ip netns exec pod true
        ip link add pods type bridge; ip link add pod type veth"""
    command = ["unshare", *user, "--net", "--mount", "sh", "-ec", script]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        return f"it needs root or user namespaces: {' '.join(done.stderr.split())}"
    return None


#: A test names its needs with these words.
NEEDS: dict[str, Need] = {
    "chromium": debian("chromium"),
    "dante": debian("dante-server", program("danted")),
    "fabric8": fabric8,
    "gallery-dl": debian("gallery-dl"),
    "go": program("go"),
    "haproxy": debian("haproxy"),
    "ipv6": ipv6,
    "java": debian("default-jdk-headless", program("javac")),
    "jq": debian("jq"),
    "last-release": last_release,
    "lua": debian("lua5.1"),
    "micromamba": program("micromamba"),
    "microsocks": debian("microsocks"),
    "namespaces": namespaces,
    "newest-node": newest_node,
    "nftables": debian("nftables", program("nft")),
    "nginx": debian("nginx"),
    "npm": npm_packages,
    "nss-wrapper": debian("libnss-wrapper", nss_wrapper),
    "older-kubectl": pinned("kubectl-1.32"),
    "oldest-scrapy": oldest_scrapy,
    "pinned-clients": pinned("kubectl", "helm"),
    "pinned-kubernetes": pinned("kube-apiserver", "kube-controller-manager", "kubectl", "helm"),
    "prometheus": debian("prometheus"),
    "redis": debian("redis-server"),
    "redis-exporter": debian("prometheus-redis-exporter"),
    "sample-apiserver": pinned("sample-apiserver"),
    "squid": debian("squid"),
    "tinyproxy": debian("tinyproxy"),
    "victoria-metrics": debian("victoria-metrics"),
    "wget": debian("wget"),
}


@cache
def why_missing(need: str) -> str | None:
    return NEEDS[need]()
