"""A proxy on loopback that passes a browser's connections on to a leased exit. It runs in the background loop.

A context cannot change its proxy or that proxy's login, and Playwright turns the cache off if there is one. The relay
also sees the bytes on the wire, and what the proxy answers to a CONNECT. A `Ticket` names a lease and its exit.
"""

import asyncio
import logging
import re
from asyncio import StreamReader, StreamWriter
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

from .._lease.wanted import Wanted
from .._page.acquire import Acquire
from .._page.crawl import Crawl
from .._page.page import Page
from .._page.steps import Cursor
from .._pool import Ticket
from .._responses.proxy_errors import TunnelFailure
from .._responses.tunnel import connect_to_proxy
from ..errors import LeaseError

log = logging.getLogger("crawl_leases")

CHUNK_BYTES = 65_536
#: Chromium accepts headers of up to this size.
MAX_HEAD_BYTES = 256 * 1024
#: The largest body that is held in memory, so that its request can be repeated with another login.
MAX_REPEATED_BYTES = 16 * 2**20
END_OF_HEAD = b"\r\n\r\n"
REQUEST_LINE = re.compile(rb"CONNECT (?P<tunnel>\S+) |[A-Z]+ (?:http|ws)://(?P<server>[^/\s]+)")
CONTENT_LENGTH = re.compile(rb"(?im)^content-length: *(\d+)")
LOGIN_REFUSED = re.compile(rb"HTTP/\S+ 407")
#: After a request with one of these headers, the connection is no longer read as HTTP.
OPEN_ENDED = re.compile(rb"(?im)^(upgrade|transfer-encoding):")
#: The errors that mean that a connection has broken, or has sent something that is not HTTP.
BROKEN = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)


@dataclass
class Connection:
    """One connection of the browser, with its first request."""

    from_browser: StreamReader
    browser: StreamWriter
    host: str
    is_tunnel: bool
    head: bytes
    #: This is None if the body is too large to keep, or has no known length. The request then cannot be repeated.
    body: bytes | None
    #: Whether a further request has left over plain HTTP, and no byte of its answer has come.
    awaits_answer: bool = False


class Relay:
    def __init__(
        self, wanted_for: Callable[[str], Wanted], crawl: Callable[[], Crawl], is_navigating: Callable[[], bool]
    ) -> None:
        """`wanted_for` describes the lease for a host, in case the browser connects while the relay has none.

        `is_navigating` says whether an attempt of a `Page` is using the relay.
        """
        self._is_navigating = is_navigating
        self._wanted_for = wanted_for
        self._crawl = crawl
        self._ticket: Ticket | None = None
        self._connections: dict[StreamWriter, asyncio.Task[None]] = {}
        #: The ticket with which each connection has reached its proxy.
        self._tickets: dict[StreamWriter, Ticket] = {}
        #: By host: how far the last connection has got, unless it has passed the proxy. Each step is noted as a failure
        #: before it begins, so that the entry is right whenever the connection breaks or the browser gives up.
        self.failures: dict[str | None, TunnelFailure] = {}
        self.passed_bytes = 0

    async def start(self) -> str:
        """Starts to listen, and returns the proxy URL for the browser."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, limit=MAX_HEAD_BYTES)
        _, port = self._server.sockets[0].getsockname()
        return f"http://127.0.0.1:{port}"

    async def switch(self, ticket: Ticket) -> None:
        """Uses this ticket from now on, and ends the connections through an earlier exit or with an ended login."""
        if self._ticket is not None and self._ticket.visitor != ticket.visitor:
            outdated = list(self._connections)
        else:
            outdated = [browser for browser, used in self._tickets.items() if used.present_exit is None]
        self._hold(ticket)
        await self._disconnect(outdated)
        self.failures.clear()

    def let_go(self) -> None:
        """Allows the release of the present lease, because the next attempt may need its slot for another host."""
        if self._ticket is not None:
            self._keep(self._ticket, is_held=False)

    async def close(self) -> None:
        self._server.close()
        await self._disconnect(list(self._connections))

    async def _disconnect(self, browsers: list[StreamWriter]) -> None:
        tasks = [self._connections[browser] for browser in browsers]
        for browser in browsers:
            browser.transport.abort()
            self._connections[browser].cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _accept(self, reader: StreamReader, browser: StreamWriter) -> None:
        async def serve() -> None:
            # The browser learns of an error from the end of its connection.
            with closing(browser), suppress(*BROKEN):
                await self._serve(reader, browser)

        def forget(_: object) -> None:
            del self._connections[browser]
            self._tickets.pop(browser, None)

        task = asyncio.create_task(serve())
        self._connections[browser] = task
        task.add_done_callback(forget)

    async def _serve(self, from_browser: StreamReader, browser: StreamWriter) -> None:
        """Serves one connection of the browser. It starts again if its lease turns out to have ended."""
        connection = await _read_first_request(from_browser, browser)
        if connection is None:
            return
        while ticket := await self._exit_for(connection.host):
            self._tickets[browser] = ticket
            needs_new_login = await self._connect(connection, ticket)
            if not needs_new_login:
                return
            del self._tickets[browser]

    async def _connect(self, connection: Connection, ticket: Ticket) -> bool:
        """Connects the browser to the exit, and keeps `failures` up to date at each step.

        Returns True if the lease has ended before the first request could pass, and that can be sent again.
        """
        host = connection.host
        self.failures[host] = TunnelFailure(None)  # The proxy has not been reached yet.
        exit = ticket.present_exit or ticket.exit  # Its password may be newer.
        from_proxy, proxy = await connect_to_proxy(exit, limit=MAX_HEAD_BYTES)
        if connection.is_tunnel:
            self.failures[host] = TunnelFailure(b"")  # The proxy has not answered the CONNECT yet.
        else:
            self.failures.pop(host, None)
        with closing(proxy):
            if ticket.present_exit is None:
                return not self._is_navigating()
            self._write(ticket, _with_login(connection.head, exit.authorization) + (connection.body or b""), proxy)
            upload = asyncio.create_task(self._upload(ticket, exit.authorization, connection, proxy))
            try:
                answer = await from_proxy.readuntil(END_OF_HEAD)
                if not _is_refusal_of_proxy(answer, is_tunnel=connection.is_tunnel):
                    self.failures.pop(host, None)
                    await self._send(ticket, answer, connection.browser)
                    await self._pass_on_answers(ticket, connection, from_proxy)
                    return False
            finally:
                upload.cancel()
        self.failures[host] = TunnelFailure(answer)
        if await self._has_login_ended(ticket, answer) and connection.body is not None:
            return True
        # The browser does not get the proxy's refusal, because after a 407 it would ask for a password.
        if connection.is_tunnel:
            connection.browser.write(b"HTTP/1.1 503 No Tunnel" + END_OF_HEAD)
        return False

    async def _has_login_ended(self, ticket: Ticket, refusal: bytes) -> bool:
        """Whether the proxy has refused a request because its lease has ended.

        A navigation finds that out by itself. It must give up its place on the lease before the relay could get one.
        """
        if self._is_navigating() or not (ticket.exit.has_own_login and LOGIN_REFUSED.match(refusal)):
            return False
        return await asyncio.wrap_future(self._crawl().pool.has_lost_exit(ticket))

    async def _exit_for(self, host: str) -> Ticket | None:
        """Returns the present ticket, or a new one if its lease has left the exit, or None without a proxy."""
        while True:
            ticket = self._ticket
            if ticket is not None and ticket.present_exit is not None:
                return ticket
            earlier_target = ticket.wanted.target if ticket else None
            try:
                new_ticket = await self._lease_for(earlier_target or host)
            except LeaseError as error:
                log.warning("the browser cannot connect to %s: %s", host, error)
                return None
            # During that wait, `switch` or another connection may have set a ticket, which then stays.
            if self._ticket is ticket:
                self._hold(new_ticket)

    async def _lease_for(self, host: str) -> Ticket:
        """Gets an exit for a connection that a page opens by itself."""
        wanted = self._wanted_for(host.strip("[]"))
        page = Page(self._crawl(), wanted, f"https://{wanted.target}/")
        step = Cursor(page.attempt()).expect(Acquire)
        taken = step.start(gives_up=lambda: False)
        try:
            ticket = await asyncio.wrap_future(taken)
        except BaseException:
            page.crawl.pool.cancel(taken)
            raise
        assert ticket is not None
        page.abandon(ticket)
        return ticket

    def _hold(self, ticket: Ticket) -> None:
        """Makes this the present ticket, and keeps its lease from being released."""
        self.let_go()
        self._ticket = ticket
        self._keep(ticket, is_held=True)

    def _keep(self, ticket: Ticket, *, is_held: bool) -> None:
        self._crawl().pool.feedback.keep_for_browser(ticket, is_held)

    async def _upload(
        self, ticket: Ticket, authorization: str | None, connection: Connection, proxy: StreamWriter
    ) -> None:
        """Passes on what follows the connection's `head` and `body`. It adds the password to each further request."""
        from_browser = connection.from_browser
        head = connection.head
        has_sent_body = connection.body is not None
        with closing(proxy), suppress(*BROKEN):
            while not (connection.is_tunnel or OPEN_ENDED.search(head)):
                if not has_sent_body:
                    await self._pass_on_body(ticket, head, from_browser, proxy)
                head = await from_browser.readuntil(END_OF_HEAD)
                if not REQUEST_LINE.match(head):
                    return
                has_sent_body = False
                connection.awaits_answer = True
                await self._send(ticket, _with_login(head, authorization), proxy)
            await self._pass_on_all(ticket, from_browser, proxy)

    async def _pass_on_answers(self, ticket: Ticket, connection: Connection, from_proxy: StreamReader) -> None:
        """Passes the proxy's data on to the browser, until it ends or a further request gets a 407.

        If a connection that has worked ends without an answer, the browser repeats the request on a new one.
        """
        while chunk := await from_proxy.read(CHUNK_BYTES):
            if connection.awaits_answer and LOGIN_REFUSED.match(chunk):
                return
            connection.awaits_answer = False
            await self._send(ticket, chunk, connection.browser)

    async def _pass_on_all(self, ticket: Ticket, reader: StreamReader, writer: StreamWriter) -> None:
        """Copies data until the reader's side ends."""
        while chunk := await reader.read(CHUNK_BYTES):
            await self._send(ticket, chunk, writer)

    async def _pass_on_body(self, ticket: Ticket, head: bytes, reader: StreamReader, writer: StreamWriter) -> None:
        """Copies as many bytes as the Content-Length in this head announces."""
        length = _content_length(head)
        for sent in range(0, length, CHUNK_BYTES):
            chunk = await reader.readexactly(min(CHUNK_BYTES, length - sent))
            await self._send(ticket, chunk, writer)

    async def _send(self, ticket: Ticket, data: bytes, writer: StreamWriter) -> None:
        self._write(ticket, data, writer)
        await writer.drain()

    def _write(self, ticket: Ticket, data: bytes, writer: StreamWriter) -> None:
        """Writes the data, and counts it for the ticket's lease."""
        if ticket.present_exit is None:
            raise ConnectionAbortedError("the lease has left this exit")
        self._crawl().pool.reports.count(ticket, bytes=len(data))
        self.passed_bytes += len(data)
        writer.write(data)


async def _read_first_request(from_browser: StreamReader, browser: StreamWriter) -> Connection | None:
    """Returns None if the browser has sent something that is not meant for a proxy."""
    head = await from_browser.readuntil(END_OF_HEAD)
    line = REQUEST_LINE.match(head)
    if line is None:
        return None
    authority = (line["tunnel"] or line["server"]).decode()
    host = urlsplit(f"//{authority}").hostname or ""
    length = _content_length(head)
    can_keep_body = length <= MAX_REPEATED_BYTES and not OPEN_ENDED.search(head)
    body = await from_browser.readexactly(length) if can_keep_body else None
    return Connection(from_browser, browser, host, line["tunnel"] is not None, head, body)


def _content_length(head: bytes) -> int:
    found = CONTENT_LENGTH.search(head)
    return int(found[1]) if found else 0


def _with_login(head: bytes, authorization: str | None) -> bytes:
    login = f"\r\nProxy-Authorization: {authorization}".encode() if authorization else b""
    return head.removesuffix(END_OF_HEAD) + login + END_OF_HEAD


def _is_refusal_of_proxy(answer: bytes, *, is_tunnel: bool) -> bool:
    """Whether this head of a response is the proxy's refusal. Without a tunnel, only a 407 is certain to be one."""
    _, _, from_status = answer.partition(b" ")
    if is_tunnel:
        return not from_status.startswith(b"2")
    return from_status.startswith(b"407")
