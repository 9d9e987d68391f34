"""Counts the bytes that one request causes on the wire, which is what vendors bill."""

from collections.abc import Callable, Iterable, Mapping, Sized
from typing import TypeVar
from weakref import WeakSet

Chunk = TypeVar("Chunk", bound=Sized)

#: An estimate for a CONNECT with its TLS handshake, which no library shows. Real ones take between 2 and 7 kB.
HANDSHAKE_BYTES = 3500
#: An estimate for the first lines of a request and its response, and for the headers that libraries add late.
FRAMING_BYTES = 100
#: The bytes of a body that arrive even if nobody reads them.
BUFFERED_BYTES = 128_000
#: A longer Content-Length is not believed. The server would refuse a renewal with an absurd number of bytes.
MAX_LENGTH_DIGITS = 11

#: The connections whose TLS handshake has been counted.
_known_connections: WeakSet[object] = WeakSet()


class Meter:
    """Passes the bytes of one request to `add` as they come, because a program may read a body much later."""

    def __init__(self, add: Callable[[int], None]) -> None:
        self.add = add
        #: The part of the body that was counted before it was read.
        self._advance = 0
        #: The bytes of bodies that have really passed.
        self.passed = 0

    def connection(self, url: object, connection: object | None) -> None:
        """Counts the TLS handshake, unless this connection has been counted before.

        `connection` is any object that lives as long as the connection, or None if that is not used again.
        """
        if str(url).startswith("https:") and connection not in _known_connections:
            self.add(HANDSHAKE_BYTES)
            if connection is not None:
                _known_connections.add(connection)

    def request(self, url: object, headers: Mapping[str, str]) -> None:
        """Counts the head of a request, and its body if the headers have the length."""
        self.add(FRAMING_BYTES + len(str(url)) + header_bytes(headers.items()) + content_length(headers))

    def response(self, method: str | None, status: int, headers: Mapping[str, str]) -> None:
        """Counts the head of a response, and the start of its body, which arrives even if nobody reads it."""
        self._advance = 0 if method == "HEAD" or status == 304 else min(content_length(headers), BUFFERED_BYTES)
        self.add(header_bytes(headers.items()) + self._advance)

    def body(self, size: int) -> None:
        """Counts a part of a body, in the size that it has before it is decompressed."""
        self.passed += size
        if size > self._advance:
            self.add(size - self._advance)
        self._advance = max(0, self._advance - size)

    def chunk(self, chunk: Chunk) -> Chunk:
        self.body(len(chunk))
        return chunk


def header_bytes(headers: Iterable[tuple[Sized, Sized]]) -> int:
    return sum(len(name) + len(value) + len(": \r\n") for name, value in headers)


def content_length(headers: Mapping[str, str]) -> int:
    """Returns the value of Content-Length, or 0 if that is missing or implausible."""
    length = headers.get("content-length") or ""
    return int(length) if length.isascii() and length.isdigit() and len(length) <= MAX_LENGTH_DIGITS else 0
