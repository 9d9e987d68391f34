"""How this process marks its leases, and how it tells whether the process of another lease is still alive.

The containers of a pod share a network namespace. Each process binds an abstract Unix socket there, which the kernel
closes when the process ends. A forked child keeps that socket open, because it may still use its parent's proxies.

docs/reference/protocol.md has the format, which the forwarder uses too.
"""

import logging
import os
import re
import socket
import uuid
from collections import Counter
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any

from .. import _gevent

log = logging.getLogger("crawl_leases")

#: The label that names this process on its leases. It tells the server that a lease's last counts precede its delete.
CLIENT_LABEL = "crawl.example.com/client"
#: The label of a lease that ends with its process. It names the network namespace that has the socket of that process.
NETWORK_LABEL = "crawl.example.com/network"
CLIENT_NAME = re.compile(r"[a-z0-9-]{1,63}")


class Process:
    def __init__(self) -> None:
        self.name = uuid.uuid4().hex[:12]
        #: The value of NETWORK_LABEL. Without a socket it is the name, so that no other process judges our leases.
        self.network = self.name
        #: The number of creates with each request ID whose lease is still wanted, or is yet to be deleted.
        self._claims: Counter[str] = Counter()
        try:
            boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            inode = Path("/proc/self/ns/net").stat().st_ino
            with closing(_new_socket()) as proof:
                proof.bind(_address(self.name))
                # It has to stay open until the process has ended, so nothing may own it.
                proof.detach()
        except OSError as error:
            log.debug("if this process is killed, its leases will stay until they expire: %s", error)
        else:
            self.network = f"{boot}.{inode}"

    def claim(self, request_id: str) -> None:
        """Call it before a create leaves."""
        self._claims[request_id] += 1

    def drop_claim(self, request_id: str) -> None:
        """Call it once for each `claim`, when the lease of that create has been deleted or has ended."""
        self._claims[request_id] -= 1
        if self._claims[request_id] <= 0:
            del self._claims[request_id]

    def has_claim(self, request_id: str) -> bool:
        return request_id in self._claims

    def sees_end_of(self, name: str) -> bool:
        """Whether it is certain that the process with this name, which ran in our network namespace, has ended."""
        if self.network == self.name or not CLIENT_NAME.fullmatch(name):
            return False
        # Our own socket shows that this thread is still in that namespace, and that it may connect at all.
        return isinstance(_try_connect(name), ConnectionRefusedError) and _try_connect(self.name) is None


@cache
def this_process() -> Process:
    return Process()


def _address(name: str) -> str:
    return f"\0{CLIENT_LABEL}={name}"


def _new_socket() -> Any:
    return _gevent.original("socket", "socket")(socket.AF_UNIX, socket.SOCK_DGRAM)


def _try_connect(name: str) -> OSError | None:
    """Returns the error, if there is one. Nothing is sent, so the other process need not be running at the moment."""
    try:
        with closing(_new_socket()) as probe:
            probe.connect(_address(name))
    except OSError as error:
        return error
    return None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=this_process.cache_clear)
