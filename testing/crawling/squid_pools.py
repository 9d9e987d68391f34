"""Starts real squid servers, and adds them to the running system as external proxies, alone or as a pool.

Each squid either checks a login for each lease, or has one password for all crawlers.
"""

import json
import secrets
import subprocess
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from . import REPOSITORY
from .logins import Squid, binding_login
from .system import API_VERSION, administer, kubectl, members, objects, reserve_port, wait_for
from .web import WORKER

#: The spec of each proxy. Every crawler can have all exits at once, and the end of a test does not wait for leases.
MEMBER = {"mode": "External", "maxLeases": 32, "drainTimeoutSeconds": 1}
USER = "crawler"


class PasswordSquid(Squid):
    """A squid with the configuration of squid.yaml, whose one password is the key. Its log has the same columns."""

    def install(self, key: str) -> None:
        template = (REPOSITORY / "config/cloud-init/squid.yaml").read_text()

        def embedded_file(marker: str) -> str:
            _, _, after_start = template.partition(f"<<'{marker}'\n")
            here_document, _, _ = after_start.partition(f"    {marker}\n")
            text = textwrap.dedent(here_document)
            return text.replace("/etc/squid", str(self.root))

        settings = embedded_file("CONFIG")
        log = "logformat logins %tg %tr %>a - - %>rd %>Hs %>st %<st\nacl has_login req_header Proxy-Authorization .\n"
        replacements = {
            "{{proxy.port}}": "{}:{}".format(*self.address),
            "{{proxy.allowedCIDRs}}": "all",
            " 127.0.0.0/8 ": " ",
            "access_log none": f"{log}access_log stdio:{self.log_file} logformat=logins has_login",
        }
        for old, new in replacements.items():
            assert old in settings, f"squid.yaml no longer contains {old}"
            settings = settings.replace(old, new)
        # The further settings of `Squid` name the ACL `lists`.
        further = ["acl lists dstdomain -n logins.invalid", *self._settings]
        hashed = subprocess.check_output(["openssl", "passwd", "-6", "-stdin"], input=key, text=True)
        files = {
            "test.conf": settings + "\n".join(further) + "\n",
            "check-password": embedded_file("PROGRAM"),
            "passwd": f"{USER}:{hashed}",
        }
        for name, text in files.items():
            (self.root / name).write_text(text)
            (self.root / name).chmod(0o755)
        self.log_file.parent.mkdir(parents=True, exist_ok=True)
        self.log_file.parent.chmod(0o777)
        self.restart_squid()


@dataclass(frozen=True)
class Machine:
    """A running squid and its Secret. Sites see the address on which it listens."""

    squid: Squid
    key: str
    #: The fields with which a Proxy uses this machine.
    spec: dict[str, Any]

    @property
    def address(self) -> str:
        return self.squid.address[0]

    def urls_used_for(self, hosts: set[str]) -> set[str]:
        """Returns the proxy URL of each login that the machine's log shows with one of these hosts."""
        bindings = {(uid, token) for _, _, _, uid, token, host, *_ in self.squid.log() if host in hosts}
        logins = (binding_login(self.key, uid, int(token)) for uid, token in bindings)
        return {f"http://{login.user}:{login.password}@{self.address}:{self.squid.address[1]}" for login in logins}

    def refusals_for(self, host: str) -> int:
        """Returns how many requests for this host have got 407, although they had a login."""
        # The host and the status are the sixth and the seventh column of the log.
        hosts_and_statuses = [fields[5:7] for fields in self.squid.log()]
        return hosts_and_statuses.count([host, "407"])


@contextmanager
def machine(number: int = 1, *, per_lease: bool = True) -> Iterator[Machine]:
    """Starts a squid, and creates its Secret."""
    address = f"127.{100 + WORKER}.{int(per_lease)}.{number}"
    key = secrets.token_hex(32)
    name = f"squid-{secrets.token_hex(4)}"
    secret = {
        "metadata": {"name": name, "annotations": {"crawl.example.com/allowed-hosts": address}},
        "stringData": {"leaseKey": key} if per_lease else {"username": USER, "password": key},
    }
    kind = Squid if per_lease else PasswordSquid
    with kind(key, address, outgoing_address=address) as squid:
        administer("POST", "secrets", secret, "v1")
        endpoint = {"host": address, "port": squid.address[1]}
        try:
            yield Machine(
                squid, key, {"endpoint": endpoint, "auth": {"secretRef": {"name": name}, "perLease": per_lease}}
            )
        finally:
            kubectl("delete", "secret", name, "--ignore-not-found")


def wait_until_leasable(names: set[str]) -> None:
    def accepting() -> set[str]:
        return {item["metadata"]["name"] for item in objects("proxyendpoints") if item["status"].get("accepting")}

    wait_for("the proxies", lambda: names <= accepting())


def create_proxy(name: str, spec: dict[str, Any]) -> None:
    """Creates a Proxy that belongs to no pool, and has its own name as the label `machine`."""
    metadata = {"name": name, "labels": {"machine": name}}
    proxy = {"apiVersion": API_VERSION, "kind": "Proxy", "metadata": metadata, "spec": MEMBER | spec}
    administer("POST", "proxies", proxy, API_VERSION)
    wait_until_leasable({name})


@contextmanager
def squid_pool(name: str, size: int = 3, *, per_lease: bool = True) -> Iterator[list[Machine]]:
    """Creates a pool of squids, and yields its machines.

    A list of proxies cannot contain keys. So the template names a port on which nothing listens, and each member is
    then given its machine. A pool keeps such changes.
    """
    with ExitStack() as stack:
        machines = [stack.enter_context(machine(1 + number, per_lease=per_lease)) for number in range(size)]
        template = {"spec": MEMBER | {"endpoint": {"host": "127.0.0.1", "port": reserve_port()}}}
        spec = {"replicas": size, "template": template}
        pool = {"apiVersion": API_VERSION, "kind": "ProxyPool", "metadata": {"name": name}, "spec": spec}
        administer("POST", "proxypools", pool, API_VERSION)
        stack.callback(
            kubectl, "delete", "proxypool", name, "--cascade=foreground", "--timeout=2m", "--ignore-not-found"
        )
        wait_for("the members", lambda: len(members(name)) == size)
        names = [member["metadata"]["name"] for member in members(name)]
        for member, each in zip(names, machines, strict=True):
            kubectl("patch", "proxy", member, "--type=merge", "--patch", json.dumps({"spec": each.spec}))
        wait_until_leasable(set(names))
        yield machines
