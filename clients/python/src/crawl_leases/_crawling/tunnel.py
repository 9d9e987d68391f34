"""Tells whether a proxy opens tunnels."""

import asyncio
import ssl
from contextlib import closing
from functools import cache
from urllib.parse import urlsplit

from .._leases.exit import Exit

CONTROL_SECONDS = 10
#: To load the CAs takes long.
_tls = cache(ssl.create_default_context)


async def control_connect(exit: Exit, target: str) -> bool:
    """Whether the proxy opens a tunnel to `target`, which is "host:port". It runs in the background loop."""
    proxy = urlsplit(exit.url)
    tls, port = (_tls(), 443) if proxy.scheme == "https" else (None, 80)
    login = f"Proxy-Authorization: {exit.authorization}\r\n" if exit.authorization else ""
    try:
        async with asyncio.timeout(CONTROL_SECONDS):
            reader, writer = await asyncio.open_connection(proxy.hostname, proxy.port or port, ssl=tls)
            with closing(writer):
                writer.write(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n".encode())
                return (await reader.readline()).partition(b" ")[2].startswith(b"2")
    except (OSError, ValueError):
        return False
