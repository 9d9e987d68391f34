"""Serves the proxies and the site of a case of the benchmark `failures` on loopback. Each crawl has its own network.

This module does the I/O. proxies.py and site.py decide how each request fails.
"""

import asyncio
import itertools
import secrets
import socket
import ssl
import string
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from ipaddress import ip_address
from typing import Self

from ..web import PASSWORD, WORKER, _copy, _parse_target, _pop_login, _read, _write, self_signed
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
    """Serves the site and the proxies of a case, in a thread of its own. Use it in a `with` statement.

    Everything works until `start` is called, so that the pool can become ready. A proxy is named by its address. The
    base class decides what fails, with `listens`, `vendor_failure`, `refusal` and `cuts`.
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
        """The network's thread. It serves the site, and keeps the proxies' ports up to date until the network ends."""
        self._loop = asyncio.get_running_loop()
        self._ports_lock = asyncio.Lock()
        site_server = await self._start_site()
        self._site_address = site_server.sockets[0].getsockname()
        for address in self.addresses:
            port = self._reserve_port(address)
            self._ports[address] = port
            self.proxy_urls.append(f"http://me:{PASSWORD}@{address}:{port}")
        while not self._is_over.is_set():
            await self._open_and_close_ports()
            self._is_ready.set()
            await asyncio.sleep(TICK_SECONDS)
        for server in (site_server, *self._servers.values()):
            server.close()
        # Python complains about each connection that is cancelled before its first step.
        self._loop.set_exception_handler(lambda *_: None)

    async def _start_site(self) -> asyncio.Server:
        tls = None
        if self.case.scheme == "https":
            tls, _, _ = self_signed()
        return await _listen(self.site.serve, "127.0.0.1", 0, tls)

    def _reserve_port(self, address: str) -> int:
        """Binds a free port for a proxy. It stays bound while the proxy is down, so that nobody else gets it."""
        reservation = socket.socket()
        self._reservations.append(reservation)
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind((address, 0))
        return reservation.getsockname()[1]

    async def _open_and_close_ports(self) -> None:
        """Makes exactly the proxies listen that should do so now. A vendor that is down also closes its tunnels."""
        async with self._ports_lock:
            if self.vendor_failure():
                for writer in self._connections:
                    writer.transport.abort()
            for proxy, port in self._ports.items():
                should_listen = self.listens(proxy)
                is_listening = proxy in self._servers
                if should_listen and not is_listening:
                    self._servers[proxy] = await _listen(partial(self._serve, proxy), proxy, port)
                elif is_listening and not should_listen:
                    self._servers.pop(proxy).close()
                    self.log.append(Entry(self.site.now, proxy, "*", answers.NO_LISTENER))

    async def _serve(self, proxy: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serves a client's connection to a proxy. It ends with the first refusal, or with the end of its tunnel."""
        asyncio.current_task().add_done_callback(lambda _: self._connections.discard(writer))
        exit_by_user: dict[str, str] = {}
        while True:
            method, target, headers, body = await _read(reader)
            user, password = _pop_login(headers)
            url = _parse_target(method, target)

            refusal = self._refusal_of_request(proxy, password, writer)
            if refusal:
                self.log.append(Entry(self.site.now, proxy, url.hostname, refusal))
                await _refuse(writer, refusal)
                return
            self._connections.add(writer)

            if user not in exit_by_user:
                exit_by_user[user] = self.exit(proxy, user)
            exit = exit_by_user[user]
            address_or_error = self._route(url.hostname, url.port or 80, exit)
            if isinstance(address_or_error, Answer):
                await _refuse(writer, address_or_error)
                return
            await asyncio.sleep(CONNECT_SECONDS)
            from_site, to_site = await asyncio.open_connection(*address_or_error, local_addr=(exit, 0))

            # What comes from the site goes through this writer, so that a flaky proxy can cut it.
            flaky_writer = _FlakyWriter(writer, partial(self.cuts, proxy, url.hostname))
            with closing(to_site):
                if method == "CONNECT":
                    writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
                    await asyncio.gather(_copy(reader, to_site), _copy(from_site, flaky_writer))
                    return
                path = url._replace(scheme="", netloc="").geturl()
                _write(to_site, f"{method} {path} HTTP/1.1", headers, body)
                try:
                    _, status, response_headers, response_body = await _read(from_site)
                except (OSError, EOFError):
                    await _refuse(writer, self.case.software.no_response)
                    return
                _write(flaky_writer, f"HTTP/1.1 {status} Status", response_headers, response_body)

    def _refusal_of_request(self, proxy: str, password: str, connection: asyncio.StreamWriter) -> Answer | None:
        """Returns the proxy's answer if it refuses a request before it has tried to reach the site."""
        if password != PASSWORD:
            return answers.LOG_IN
        # The vendor's limit on connections does not apply to one that it has already accepted.
        is_accepted = connection in self._connections
        return self.refusal(proxy, other_connections=0 if is_accepted else len(self._connections))

    def _route(self, host: str, port: int, exit: str) -> tuple[str, int] | Answer:
        """Where the proxy connects to, or else its answer. Besides the site, it reaches only probe targets."""
        software = self.case.software
        if host not in self.site.hosts:
            return (host, port) if _is_loopback(host) else software.no_name
        error = self.site.connect_error(host, exit)
        if error:
            return software.no_name if error == answers.NO_NAME else software.no_connection
        return self._site_address


class _FlakyWriter:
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
    """Sends the proxy's answer after the usual delay. An answer without a status sends nothing."""
    await asyncio.sleep(CONNECT_SECONDS)
    challenge = {"Proxy-Authenticate": 'Basic realm="proxy"'} if answer.status == 407 else {}
    if answer.status:
        send(writer, answer, Connection="close", **challenge)


async def _listen(serve: Serve, host: str, port: int, tls: ssl.SSLContext | None = None) -> asyncio.Server:
    """Starts a server that calls `serve` for each connection, and closes the connection afterwards."""

    async def serve_and_close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # When a network ends, its connections are cancelled.
        with suppress(OSError, EOFError, asyncio.CancelledError):
            await serve(reader, writer)
        writer.close()

    return await asyncio.start_server(serve_and_close, host, port, ssl=tls, backlog=512)
