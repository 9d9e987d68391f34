"""Creates pools with `kubectl px pool create`, and counts the bytes that their vendor would charge for."""

import asyncio
import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

from .system import POOL_LABEL, kubectl, objects, wait_for
from .web import Web, _copy

UNITS = {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9}
DAY_SECONDS = 86_400


class Meter:
    """Stands in front of a proxy, and counts what a vendor would charge for."""

    def __init__(self, web: Web, proxy: str) -> None:
        self.connections = 0
        #: While this is set, the meter answers 407, as a vendor does whose traffic is used up.
        self.is_down = False
        #: The bytes of each connection, by its number.
        self.counts: Counter[int] = Counter()
        self._behind = urlsplit(proxy)
        self._port = web._listen(self._serve, "127.0.0.1")

    @property
    def bytes(self) -> int:
        return self.counts.total()

    def lines(self, count: int) -> str:
        """Returns a vendor's list with `count` proxies, which all lead through this meter."""
        return "".join(f"127.0.0.1:{self._port}:line{number}:{self._behind.password}\n" for number in range(count))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        number = self.connections
        if self.is_down:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 407 TRAFFIC_EXHAUSTED\r\nContent-Length: 0\r\n\r\n")
            return
        from_proxy, to_proxy = await asyncio.open_connection(self._behind.hostname, self._behind.port)
        await asyncio.gather(
            _copy(reader, to_proxy, self.counts, number), _copy(from_proxy, writer, self.counts, number)
        )


def px(*arguments: str, lines: str | None = None) -> str:
    """Runs `kubectl px` with `lines` as its input, and returns its output and its errors."""
    return kubectl("px", *arguments, input=lines, stderr=subprocess.STDOUT)


def create_pool(name: str, lines: str, *flags: str) -> str:
    return px("pool", "create", name, "--from-file=/dev/stdin", *flags, lines=lines)


@contextmanager
def created_pool(name: str, lines: str, *flags: str) -> Iterator[str]:
    """Creates a pool for the block, and yields the output of the command."""
    try:
        yield create_pool(name, lines, *flags)
    finally:
        kubectl("delete", "proxypool,secret", name, "--wait=false", "--ignore-not-found")


def endpoints(pool: str) -> list[dict[str, object]]:
    """The status of each member, as the lease server knows it."""
    found = objects("proxyendpoints")
    return [item["status"] for item in found if item["metadata"].get("labels", {}).get(POOL_LABEL) == pool]


def wait_for_slots(pool: str, slots: int) -> None:
    wait_for("the members", lambda: sum(member["max"] for member in endpoints(pool) if member["accepting"]) == slots)


def estimated_bytes(output: str, pool: str) -> float:
    """Reads from a command's output how many bytes the probes of a pool are estimated to use in a day."""
    ((number, unit),) = re.findall(rf"probes of pool {pool} use about ([\d.]+)(\w+) a day", output)
    return float(number) * UNITS[unit]
