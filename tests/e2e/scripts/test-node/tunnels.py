#!/usr/bin/env python3
"""Keeps tunnels open through a proxy, as crawlers do between their pages: tunnels.py PROXY_URL USER PASSWORD COUNT

It also plays the site, and fetches one page through each new tunnel, because a proxy's buffers take memory only once
they are used. It prints how many tunnels are open. After a line on its standard input, it prints how many still work.
"""

import asyncio
import os
import resource
import socket
import sys
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

SITE_HOST = "shop.example.com"
SITE_PORT = 8080
PAGE_BYTES = int(os.environ.get("PAGE_BYTES", "10000"))
#: The number of tunnels that are opened at the same time.
BATCH = 20
TIMEOUT_SECONDS = 120
FAILURES = (OSError, EOFError, asyncio.TimeoutError)


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answers each line, which is a number, with that many bytes."""
    with suppress(ConnectionError, asyncio.CancelledError):
        async for line in reader:
            writer.write(bytes(int(line)))
    writer.close()


@dataclass
class Tunnel:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def exchange(self, request: bytes, answer_bytes: int) -> bytes:
        self.writer.write(request)
        return await self.reader.readexactly(answer_bytes)

    async def fetch(self, size: int) -> None:
        await self.exchange(b"%d\n" % size, size)

    async def connect_with_http(self, user: bytes, password: bytes) -> None:
        login = b64encode(user + b":" + password).decode()
        target = f"{SITE_HOST}:{SITE_PORT}"
        request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nProxy-Authorization: Basic {login}\r\n\r\n"
        self.writer.write(request.encode())
        status = (await self.reader.readuntil(b"\r\n\r\n")).split()[1]
        if status != b"200":
            raise ConnectionError(f"the proxy answers with {status.decode()}")

    async def connect_with_socks5(self, user: bytes, password: bytes) -> None:
        """Offers a password (RFC 1929), sends it, and asks for the site by its name (RFC 1928)."""
        await self.exchange(b"\5\1\2", 2)
        await self.exchange(b"\1" + with_length(user) + with_length(password), 2)
        request = b"\5\1\0\3" + with_length(SITE_HOST.encode()) + SITE_PORT.to_bytes(2, "big")
        _, code, _, address_type = await self.exchange(request, 4)
        if code:
            raise ConnectionError(f"the proxy answers with the code {code}")
        address_bytes = 4 if address_type == 1 else 16
        await self.reader.readexactly(address_bytes + 2)


def with_length(text: bytes) -> bytes:
    return bytes([len(text)]) + text


async def open_tunnel(url: str, user: str, password: str) -> Tunnel:
    proxy = urlsplit(url)
    tunnel = Tunnel(*await asyncio.open_connection(proxy.hostname, proxy.port))
    connect = tunnel.connect_with_http if proxy.scheme == "http" else tunnel.connect_with_socks5
    await connect(user.encode(), password.encode())
    await tunnel.fetch(PAGE_BYTES)
    return tunnel


async def main(url: str, user: str, password: str, count: str) -> None:
    listener = socket.create_server(("::", SITE_PORT), family=socket.AF_INET6, dualstack_ipv6=True)
    await asyncio.start_server(serve, sock=listener)
    tunnels: list[Tunnel] = []
    try:
        while missing := int(count) - len(tunnels):
            batch = asyncio.gather(*(open_tunnel(url, user, password) for _ in range(min(BATCH, missing))))
            tunnels += await asyncio.wait_for(batch, TIMEOUT_SECONDS)
    except FAILURES as error:
        print(f"The proxy takes no more tunnels: {error!r}", file=sys.stderr)
    print(len(tunnels), flush=True)

    await asyncio.to_thread(sys.stdin.readline)
    working = 0
    with suppress(*FAILURES):
        for tunnel in tunnels:
            await asyncio.wait_for(tunnel.fetch(1), TIMEOUT_SECONDS)
            working += 1
    print(working, flush=True)


if __name__ == "__main__":
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    asyncio.run(main(*sys.argv[1:]))
