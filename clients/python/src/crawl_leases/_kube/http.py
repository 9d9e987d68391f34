"""HTTP/1.1 for asyncio: as much as an API server needs, without a library that could clash with the crawler's."""

import asyncio
import math
import re
import ssl
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, field
from time import monotonic
from urllib.parse import quote, urlsplit

from .cluster import Cluster

#: Limits for the headers of a response: their bytes and their number.
MAX_HEADERS = 1 << 20
MAX_HEADER_LINES = 100
#: Idle connections that are kept for the next request. A crawl of many hosts creates and releases in bursts.
MAX_IDLE = 64


@dataclass
class Response:
    status: int
    headers: dict[str, str]
    #: It may have the password of a proxy.
    body: bytes = field(repr=False)
    #: When the request got its credentials.
    authorized_at: float = math.inf


class WatchRefused(ConnectionError):
    """`Http.lines` has got another status than 200."""

    def __init__(self, response: Response) -> None:
        super().__init__(f"status {response.status}")
        self.response = response


def _number(pattern: bytes, text: bytes, base: int) -> int:
    """Parses the first group of the pattern. Unlike `int`, it does not quote the response in its error."""
    if found := re.match(pattern, text):
        return int(found[1], base)
    raise ConnectionError("the response is incomplete or not HTTP")


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tls: ssl.SSLContext | None) -> None:
        self.tls = tls
        self._reader = reader
        self._writer = writer
        self.reusable = False

    async def exchange(self, request: bytes) -> tuple[int, dict[str, str]]:
        """Sends a request. Returns status code and headers of the response."""
        self.reusable = False
        self._writer.write(request)
        await self._writer.drain()
        # Interim responses, such as 100 Continue, are skipped.
        status = 100
        while status < 200:
            head = await self._reader.readuntil(b"\r\n\r\n")
            status_line, *lines = head.splitlines()[:-1]
            status = _number(rb"HTTP/1\.[01] (\d{3})", status_line, 10)
        if len(lines) > MAX_HEADER_LINES:
            raise ConnectionError("the headers of the response are too large")
        # The parser of the standard library is slow, because it is made for e-mail.
        fields = (line.decode("latin-1").partition(":") for line in lines)
        headers = {name.title(): value.strip() for name, _, value in fields}
        # These have no body, whatever their headers say.
        if status in (204, 304):
            headers |= {"Content-Length": "0", "Transfer-Encoding": ""}
        return status, headers

    async def body(self, headers: dict[str, str]) -> AsyncGenerator[bytes, None]:
        """Yields the parts of the body as they arrive."""
        if headers.get("Transfer-Encoding", "").lower() == "chunked":
            while size := _number(rb"([0-9a-fA-F]+)[;\s]", await self._reader.readline(), 16):
                chunk_with_line_end = await self._reader.readexactly(size + 2)
                yield chunk_with_line_end[:-2]
            while (await self._reader.readline()).strip():
                pass  # Trailers.
        elif (length := headers.get("Content-Length")) is not None:
            yield await self._reader.readexactly(int(length))
        else:
            while part := await self._reader.read(1 << 16):
                yield part
            return
        self.reusable = headers.get("Connection", "").lower() != "close"

    def is_open(self) -> bool:
        return not (self._reader.at_eof() or self._writer.is_closing())

    def close(self) -> None:
        self._writer.close()


class Http:
    """Requests to one server. Use it in one event loop only."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._url = urlsplit(cluster.server)
        self._idle: list[Connection] = []

    async def request(self, method: str, path: str, body: bytes = b"", *, seconds: float | None = None) -> Response:
        """Sends a request, and reads the whole response.

        `seconds` limits the time of the server, and not that of a credential plugin, which may wait for a login.
        """
        request = await self._encode(method, path, body)
        authorized_at = monotonic()
        async with asyncio.timeout(seconds):
            connection = await self._connect()
            try:
                status, headers = await connection.exchange(request)
                content = b"".join([part async for part in connection.body(headers)])
            except BaseException:
                connection.close()
                raise
        if connection.reusable and len(self._idle) < MAX_IDLE:
            self._idle.append(connection)
        else:
            connection.close()
        return Response(status, headers, content, authorized_at)

    async def lines(self, path: str) -> AsyncGenerator[bytes, None]:
        """Yields the lines of a response as they arrive."""
        request = await self._encode("GET", path, b"")
        connection = await self._connect()
        try:
            status, headers = await connection.exchange(request)
            if status != 200:
                raise WatchRefused(Response(status, headers, b""))
            rest = b""
            async with aclosing(connection.body(headers)) as parts:
                async for part in parts:
                    *complete, rest = (rest + part).split(b"\n")
                    for line in complete:
                        yield line
        finally:
            connection.close()

    async def _connect(self) -> Connection:
        """Returns an idle or a new connection. Call `_encode` first, whose plugin may give the client certificate."""
        tls = self._cluster.current_tls()
        while self._idle:
            connection = self._idle.pop()
            if connection.is_open() and connection.tls is tls:
                return connection
            connection.close()
        host = self._url.hostname or ""
        name = (self._cluster.tls_server_name or host) if tls else None
        port = self._url.port or (443 if tls else 80)
        streams = await asyncio.open_connection(host, port, ssl=tls, server_hostname=name, limit=MAX_HEADERS)
        return Connection(*streams, tls)

    async def _encode(self, method: str, path: str, body: bytes) -> bytes:
        headers = {
            "Host": self._url.netloc,
            "Accept": "application/json",
            "User-Agent": "crawl-leases-python",
            "Content-Length": str(len(body)),
        }
        if body:
            headers["Content-Type"] = "application/json"
        if authorization := await self._cluster.credentials.authorization():
            headers["Authorization"] = authorization
        target = quote(self._url.path + path, safe="%/?&=:,@+")
        lines = [
            f"{method} {target} HTTP/1.1",
            *(f"{name}: {value}" for name, value in [*headers.items(), *self._cluster.headers]),
        ]
        return "\r\n".join([*lines, "", ""]).encode(errors="replace") + body
