"""Finds out why a download handler of Scrapy has not got through a proxy.

The result is a `TunnelFailure`, which is attached to Scrapy's exception. Its argument is the head of the proxy's
answer: empty if the proxy has opened no tunnel and its answer is unknown, and None if the proxy is unreachable.

With Scrapy's default handler, `ProxyConnection` watches the connection to the proxy, and so knows its whole answer.
If it cannot hook in, or with another handler, the connection is unwatched, and only the exception can tell us.
"""

import re
from typing import Any, NoReturn

from twisted.internet import error

from .._private.scrapy import is_from_aiohttp_connector
from .._private.twisted import connect_timeout, on_tunnel_request
from .._responses.proxy_errors import TunnelFailure, record_failure

#: How Scrapy's TunnelError quotes the proxy's status line.
STATUS = re.compile(r"""'status': (?P<code>\d{3}), 'reason': (?:bytearray\()?b(['"])(?P<reason>.*)\2""")


class ProxyConnection:
    """One attempt to connect. If it fails, its error gets a TunnelFailure as the cause.

    Scrapy drops the headers of a refused CONNECT, and leaves its connection open. Before version 2.20, it also keeps
    waiting if the proxy closes that.
    """

    def __init__(self, endpoint: Any, *, is_tunnel: bool) -> None:
        self._endpoint = endpoint
        #: It is false if we cannot hook into the CONNECT. Without a tunnel, there is none, so nothing is missed.
        self._is_watched = not is_tunnel or on_tunnel_request(endpoint, self._watch)
        #: It is set once the proxy has accepted the connection for a tunnel.
        self._transport: Any = None
        self._answer = bytearray()

    def open(self, factory: Any) -> Any:
        """Connects, and returns a Deferred. Its `called` says that the tunnel stands or has failed."""
        from twisted.internet import reactor

        self._opening = self._endpoint.connect(factory)
        if self._is_watched and (seconds := connect_timeout(self._endpoint)):
            # This ends just before Scrapy's own timeout, whose error would not say that no tunnel was opened.
            self._opening.addTimeout(seconds, reactor, _time_out)
        return self._opening.addErrback(self._explain)

    def _watch(self, protocol: Any) -> Any:
        """Hooks into the connection to the proxy, to record its answer to the CONNECT and to notice if it closes."""
        data_received = protocol.dataReceived
        connection_lost = protocol.connectionLost

        def receive(data: bytes) -> None:
            if not self._opening.called:
                self._answer += data
            data_received(data)

        def lose(reason: object) -> None:
            connection_lost(reason)
            if not self._opening.called:
                self._opening.errback(reason)

        protocol.dataReceived = receive
        protocol.connectionLost = lose
        self._transport = protocol.transport
        return protocol

    def _explain(self, failure: Any) -> NoReturn:
        """Raises the error of a failed attempt, with how far it has got as its cause."""
        # Twisted shares one such error between all connections, so it must not get a cause.
        exception = failure.type(*failure.value.args) if failure.check(error.ConnectionClosed) else failure.value
        if not self._is_watched:
            raise exception from _failure_shown_by(exception) or TunnelFailure(b"")
        if self._transport is None:
            raise exception from TunnelFailure(None)
        self._transport.abortConnection()
        raise exception from TunnelFailure(bytes(self._answer).partition(b"\r\n\r\n")[0])


def explain_unwatched(exception: BaseException) -> None:
    """Gives a TunnelFailure to the error of a connection that we could not watch, if the error itself shows one."""
    # Scrapy wraps some errors of Twisted in its own.
    original = exception.__cause__ or exception
    if original.__cause__ is None and (failure := _failure_shown_by(original)):
        original.__cause__ = failure
    elif _was_aiohttp_connecting(original):
        record_failure(exception, TunnelFailure(b""))


def _was_aiohttp_connecting(exception: BaseException) -> bool:
    """Whether aiohttp has failed before it had a tunnel. Its errors are the same for a proxy and for a site."""
    if type(exception).__name__ not in ("ServerDisconnectedError", "ClientOSError", "TimeoutError"):
        return False
    return is_from_aiohttp_connector(exception)


def _failure_shown_by(exception: BaseException) -> TunnelFailure | None:
    """Returns the failure of the proxy that this exception shows by itself, if any."""
    if type(exception).__name__ == "TunnelError":
        line = STATUS.search(str(exception))
        return TunnelFailure(f"HTTP/1.1 {line['code']} {line['reason']}".encode() if line else b"")
    # Twisted's TimeoutError is a ConnectError, but Scrapy 2.14 raises it for a slow site, too.
    if isinstance(exception, error.ConnectError | error.DNSLookupError) and not isinstance(exception, error.UserError):
        return TunnelFailure(None)
    return None


def _time_out(_: object, seconds: float) -> NoReturn:
    raise error.TimeoutError(string=f"connecting took longer than {seconds} seconds")  # type: ignore[no-untyped-call]
