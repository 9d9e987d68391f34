"""Serves the proxies and the site of a case of the benchmark `failures` on loopback. Each crawl has its own network.

This module does the I/O. proxies.py and site.py decide how each request fails.
"""

import asyncio
import itertools
import secrets
import socket
import string
import threading
import time
from base64 import b64decode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Self
from urllib.parse import urlsplit

from ..web import PASSWORD, WORKER, _copy, _read, _write, self_signed
from . import answers
from .answers import Answer
from .cases import Case
from .proxies import CONNECT_SECONDS, Proxies
from .site import Entry, send

#: The interval at which the vendor looks whether it is down.
TICK_SECONDS = 0.05
Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
_numbers = itertools.count()


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return False


class Network(Proxies):
    """Serves the site and the proxies of a case. Everything works until `start` is called, so that the pool can become
    ready.
    """

    def __init__(self, case: Case) -> None:
        subnet = next(_numbers) % 256
        addresses = [f"127.{64 + WORKER}.{subnet}.{1 + number}" for number in range(case.exits)]
        # Each crawl has new names, so that the server knows nothing about them.
        site_name = "".join(secrets.choice(string.ascii_lowercase) for _ in range(8))
        super().__init__(case, addresses, f"127.{96 + WORKER}.0.1", site_name)
        self.proxy_urls: list[str] = []
        self._ports: dict[str, int] = {}
        self._servers: dict[str, asyncio.Server] = {}
        self._reservations: list[socket.socket] = []
        #: The connections that the vendor has accepted, and that count towards its limit.
        self._connections: set[asyncio.StreamWriter] = set()
        self._is_ready = threading.Event()
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        assert self._is_ready.wait(60), "the site and the proxies have not started"
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join(10)
        for reservation in self._reservations:
            reservation.close()

    def start(self) -> None:
        """Starts the clock of the crawl, and with it the failures."""
        self.site.started = time.monotonic()
        asyncio.run_coroutine_threadsafe(self._open_and_close_ports(), self._loop).result()

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._ports_lock = asyncio.Lock()
        tls = self_signed()[0] if self.case.scheme == "https" else None
        site = await asyncio.start_server(partial(_connection, self.site.serve), "127.0.0.1", 0, ssl=tls, backlog=512)
        self._site_address = site.sockets[0].getsockname()
        for address in self.addresses:
            # The port stays bound while the proxy is down, so that nobody else gets it.
            reservation = socket.socket()
            self._reservations.append(reservation)
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind((address, 0))
            self._ports[address] = reservation.getsockname()[1]
            self.proxy_urls.append(f"http://me:{PASSWORD}@{address}:{self._ports[address]}")
        while not self._is_over.is_set():
            await self._open_and_close_ports()
            self._is_ready.set()
            await asyncio.sleep(TICK_SECONDS)
        for server in (site, *self._servers.values()):
            server.close()
        # Python complains about each connection that is cancelled before its first step.
        self._loop.set_exception_handler(lambda *_: None)

    async def _open_and_close_ports(self) -> None:
        """Makes exactly the proxies listen that should do so now. A vendor that is down also closes its tunnels."""
        async with self._ports_lock:
            if self.vendor_failure():
                for writer in self._connections:
                    writer.transport.abort()
            for proxy, port in self._ports.items():
                listens = self.listens(proxy)
                if listens and proxy not in self._servers:
                    serve = partial(_connection, partial(self._serve, proxy))
                    self._servers[proxy] = await asyncio.start_server(serve, proxy, port, backlog=512)
                elif not listens and proxy in self._servers:
                    self._servers.pop(proxy).close()
                    self.log.append(Entry(self.site.now, proxy, "*", answers.NO_LISTENER))

    async def _serve(self, proxy: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asyncio.current_task().add_done_callback(lambda _: self._connections.discard(writer))
        # The exit of each user name on this connection.
        exits: dict[str, str] = {}
        while True:
            method, target, headers, body = await _read(reader)
            login = headers.pop("proxy-authorization", "")[len("Basic ") :]
            user, _, password = b64decode(login).decode().partition(":")
            url = urlsplit(f"//{target}" if method == "CONNECT" else target)
            other_connections = 0 if writer in self._connections else len(self._connections)
            refusal = self.refusal(proxy, other_connections) if password == PASSWORD else answers.LOG_IN
            if refusal:
                self.log.append(Entry(self.site.now, proxy, url.hostname, refusal))
                return await _refuse(writer, refusal)
            self._connections.add(writer)
            if user not in exits:
                exits[user] = self.exit(proxy, user)
            exit = exits[user]
            route = self._route(url.hostname, url.port or 80, exit)
            if isinstance(route, Answer):
                return await _refuse(writer, route)
            await asyncio.sleep(CONNECT_SECONDS)
            from_site, to_site = await asyncio.open_connection(*route, local_addr=(exit, 0))
            to_client = _ToClient(writer, partial(self.cuts, proxy, url.hostname))
            try:
                if method == "CONNECT":
                    writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
                    await asyncio.gather(_copy(reader, to_site), _copy(from_site, to_client))
                    return None
                path = url._replace(scheme="", netloc="").geturl()
                _write(to_site, f"{method} {path} HTTP/1.1", headers, body)
                try:
                    _, status, fields, body = await _read(from_site)
                except (OSError, EOFError):
                    return await _refuse(writer, self.case.software.no_response)
                _write(to_client, f"HTTP/1.1 {status} Status", fields, body)
            finally:
                to_site.close()

    def _route(self, host: str, port: int, exit: str) -> tuple[str, int] | Answer:
        """Where the proxy connects to, or else its answer. Besides the site, it reaches only probe targets."""
        software = self.case.software
        if host not in self.site.hosts:
            return (host, port) if _is_loopback(host) else software.no_name
        error = self.site.connect_error(host, exit)
        if error:
            return software.no_name if error == answers.NO_NAME else software.no_connection
        return self._site_address


class _ToClient:
    """Passes on what the site sends, but may cut the connection in the middle of it."""

    def __init__(self, writer: asyncio.StreamWriter, cuts: Callable[[], bool]) -> None:
        self._writer = writer
        self._cuts = cuts
        self.close = writer.close

    def write(self, data: bytes) -> None:
        if self._writer.is_closing():
            raise ConnectionResetError
        if self._cuts():
            # The last quarter of the data never arrives.
            self._writer.write(data[: -len(data) // 4])
            raise ConnectionResetError
        self._writer.write(data)


async def _refuse(writer: asyncio.StreamWriter, answer: Answer) -> None:
    await asyncio.sleep(CONNECT_SECONDS)
    challenge = {"Proxy-Authenticate": 'Basic realm="proxy"'} if answer.status == 407 else {}
    if answer.status:
        send(writer, answer, Connection="close", **challenge)


async def _connection(serve: Serve, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # When a network ends, its connections are cancelled.
    with suppress(OSError, EOFError, asyncio.CancelledError):
        await serve(reader, writer)
    writer.close()
