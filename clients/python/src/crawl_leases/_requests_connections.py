"""`ExitAdapter`, which has the connections of the library requests through one exit.

Its connections keep the page's deadline, and note how far each request has got. So an error can be given a
`TunnelFailure`, which says that the request has not passed the proxy. Its argument is the head of the proxy's answer:
empty if none has come, and None if the proxy is unreachable.
"""

from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from http.client import HTTPConnection, HTTPResponse
from typing import Any
from weakref import WeakSet, proxy

from requests import PreparedRequest, Response
from requests.adapters import HTTPAdapter

from ._page.deadline import running_deadline
from ._responses.proxy_errors import TunnelFailure, record_failure


@dataclass
class _Progress:
    #: What an error would mean at this moment. It is None once the request has passed the proxy.
    failure: TunnelFailure | None = None
    response: HTTPResponse | None = None


_progress: ContextVar[_Progress] = ContextVar("progress")


def _timeout_of(socket: Any) -> Any:
    """Returns the timeout of a socket. It looks inside urllib3's wrapper for pyOpenSSL, which can only set one."""
    return getattr(socket, "socket", socket).gettimeout()


def _read_until_deadline(socket: Any, file: Any) -> None:
    """Makes each read check the deadline, because a response that trickles in would never reach a timeout."""
    timeout = _timeout_of(socket)
    readinto = type(file).readinto
    weak_file = proxy(file)

    def read_in_time(buffer: Any) -> Any:
        deadline = running_deadline.get()
        if deadline.has_passed:
            raise TimeoutError
        socket.settimeout(deadline.shorten(timeout))
        return readinto(weak_file, buffer)

    file.readinto = read_in_time


class ArrivedBytes:
    """Counts what arrives on the socket of a response. One read of the program may last for a whole download."""

    def __init__(self, response: HTTPResponse | None) -> None:
        self.count = 0
        if response is not None and response.fp is not None:
            file: Any = response.fp.raw
            # Without a weak reference, the socket of a dropped response would stay open until the next collection.
            self._readinto = vars(file).get("readinto") or partial(type(file).readinto, proxy(file))
            file.readinto = self._read_and_count

    def _read_and_count(self, buffer: Any) -> Any:
        size = self._readinto(buffer)
        self.count += size or 0
        return size


class _WatchedResponse(HTTPResponse):
    def __init__(self, socket: Any, *arguments: Any, **options: Any) -> None:
        super().__init__(socket, *arguments, **options)
        if running_deadline.get().is_set:
            _read_until_deadline(socket, self.fp.raw)
        progress = _progress.get()
        if progress.failure is None:
            progress.response = self
            return
        # This answers a CONNECT. http.client drops the headers of a refusal, which often have the vendor's reason.
        progress.failure = TunnelFailure(b"")
        try:
            head = self.fp.peek().partition(b"\r\n\r\n")[0]
        except BaseException:
            self.close()
            raise
        has_tunnel = head.split()[1:2] == [b"200"]  # The second word is the status, if there is one.
        progress.failure = None if has_tunnel else TunnelFailure(head)


@cache
def _watched(kind: type[HTTPConnection]) -> type:
    """Returns a subclass of this connection that notes its progress and keeps the deadline."""

    def connect(self: HTTPConnection) -> None:
        progress = _progress.get()
        progress.failure = TunnelFailure(None)
        self.timeout = running_deadline.get().shorten(self.timeout)
        kind.connect(self)
        progress.failure = None

    def send(self: HTTPConnection, data: Any) -> None:
        if self.sock is not None and (deadline := running_deadline.get()).is_set:
            if deadline.has_passed:
                raise TimeoutError
            self.sock.settimeout(deadline.shorten(_timeout_of(self.sock)))
        kind.send(self, data)

    # The name appears in urllib3's messages.
    return type(kind.__name__, (kind,), {"connect": connect, "send": send, "response_class": _WatchedResponse})


class ExitAdapter(HTTPAdapter):
    def __init__(self) -> None:
        super().__init__()
        self._pools: WeakSet[Any] = WeakSet()

    def send_watched(self, request: PreparedRequest, **arguments: Any) -> tuple[Response, HTTPResponse | None]:
        """Sends the request. Returns its response, and that of http.client unless a mock has answered."""
        progress = _Progress()
        token = _progress.set(progress)
        try:
            return self.send(request, **arguments), progress.response
        except OSError as error:
            record_failure(error, progress.failure)
            raise
        finally:
            _progress.reset(token)

    def get_connection_with_tls_context(self, *arguments: Any, **options: Any) -> Any:
        pool: Any = super().get_connection_with_tls_context(*arguments, **options)
        self._pools.add(pool)
        pool.ConnectionCls = _watched(type(pool).ConnectionCls)
        return pool

    def close(self) -> None:
        """Closes the pools too, which urllib3 leaves open as long as the caller keeps one of their responses."""
        super().close()
        for pool in list(self._pools):
            pool.close()
