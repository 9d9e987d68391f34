"""Tells from the exception of an HTTP library whether its request has passed the proxy.

An adapter that has watched its connection records the answer in the exception. Otherwise only the type and the public
attributes of the exception count. Scrapy's download handlers raise these exceptions too, so no library is imported.
"""

import errno
import re
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Self

#: The messages with which impit, Chromium and Firefox say that a proxy has failed. They have no types for that.
UNREACHABLE = re.compile(r'"(tcp connect|dns) error"|ERR_PROXY_CONNECTION_|UNKNOWN_PROXY_HOST')
NO_TUNNEL = re.compile(r"Proxy rejected|\bTunnel[A-Z]|ERR_TUNNEL_|ERR_PROXY_|ERROR_PROXY_")
NO_LOGIN = re.compile(r"Proxy authentication required|ERROR_PROXY_AUTHENTICATION_")
#: curl has the same error code for a refused CONNECT and an unreachable proxy, so only its message tells them apart.
CURL_REFUSAL = re.compile(r"CONNECT tunnel failed, response (\d+)")
#: curl's error codes for a broken answer.
CURL_BAD_ANSWERS = (8, 56)
NO_CONNECTION = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH)


class TunnelFailure(Exception):
    """A request has not passed its proxy. This is the cause of a library's exception, or is recorded in it."""

    def __init__(self, head: bytes | None) -> None:
        """`head` has the status line and the headers of the proxy's answer, as far as they have come.

        It is empty if the proxy has opened no tunnel and its answer is unknown, and None if it is unreachable.
        """
        super().__init__("the proxy is unreachable" if head is None else "the proxy has opened no tunnel")
        self.head = head

    @classmethod
    def refusal(cls, status: object, reason: str | bytes = "", headers: Iterable[tuple[Any, Any]] = ()) -> Self:
        return cls(build_head(status, reason, headers).encode(errors="replace"))


def build_head(status: object, reason: str | bytes = "", headers: Iterable[tuple[Any, Any]] = ()) -> str:
    return "\n".join([f"HTTP/1.1 {status} {_text(reason)}", *(f"{_text(name)}: {_text(it)}" for name, it in headers)])


def _text(value: str | bytes) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else value


def record_failure(error: BaseException, failure: TunnelFailure | None) -> None:
    """Stores the failure in the exception. Unlike `raise ... from`, this leaves the exception its own causes."""
    if failure is not None:
        vars(error)["lease_tunnel_failure"] = failure


def find_failure(causes: Sequence[BaseException]) -> TunnelFailure | None:
    """Returns the failure that an exception and its causes show, or None if the request has passed the proxy.

    A recorded failure is removed from the exception, because the proxy may have repeated its password.
    """
    recorded: TunnelFailure | None = vars(causes[0]).pop("lease_tunnel_failure", None)
    if recorded:
        return recorded
    # The innermost cause is read first.
    for depth, cause in reversed(list(enumerate(causes))):
        if isinstance(cause, TunnelFailure):
            return cause
        read = READERS.get(type(cause).__module__.partition(".")[0])
        if read and (failure := read(cause, causes[depth + 1 :])):
            return failure
    return None


def is_unsent_by_curl(error: Any) -> bool:
    """Whether curl_cffi has failed before it sent a byte of the request. A CONNECT does not count."""
    return getattr(getattr(error, "response", None), "request_size", None) == 0


def _read_aiohttp(error: Any, _: object) -> TunnelFailure | None:
    match type(error).__name__:
        case "ClientProxyConnectionError" | "ClientConnectorDNSError":
            return TunnelFailure(None)
        case "ClientHttpProxyError":
            return TunnelFailure.refusal(error.status, error.message, error.headers.items())
        case "ClientResponseError" if error.request_info.method == "CONNECT":
            return TunnelFailure(b"")
        case "ConnectionTimeoutError":
            return TunnelFailure(b"")
    return None


def _read_httpx(error: Any, causes: Sequence[Any]) -> TunnelFailure | None:
    match type(error).__name__:
        case "ProxyError":
            status, _, reason = str(error).partition(" ")
            return TunnelFailure.refusal(status, reason)
        case "ConnectError" if any(map(_is_failed_connection, causes)):
            return TunnelFailure(None)
    return None


def _is_failed_connection(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_failed_connection, error.exceptions))
    return isinstance(error, socket.gaierror) or (isinstance(error, OSError) and error.errno in NO_CONNECTION)


def _read_curl(error: Any, _: object) -> TunnelFailure | None:
    if not is_unsent_by_curl(error):
        return None
    response = error.response
    if refusal := CURL_REFUSAL.search(str(error)):
        return TunnelFailure.refusal(refusal[1], response.reason, response.headers.raw)
    if response.primary_port <= 0:
        return TunnelFailure(None)
    # The headers of a CONNECT have a size, too. If they were good, only TLS can have failed afterwards.
    return TunnelFailure(b"") if not response.header_size or error.code in CURL_BAD_ANSWERS else None


def _read_message(error: Any, _: object) -> TunnelFailure | None:
    # Playwright goes on with the URL, which may have any text.
    message = str(error).partition(" at ")[0].partition("\nCall log")[0]
    if UNREACHABLE.search(message):
        return TunnelFailure(None)
    if NO_LOGIN.search(message):
        return TunnelFailure.refusal(407)
    if NO_TUNNEL.search(message):
        _, _, from_status = message.partition("status code ")
        return TunnelFailure.refusal(from_status[:3])
    return None


#: The function that reads the exceptions of each package. It gets the exception and its causes.
READERS: dict[str, Callable[[Any, Sequence[Any]], TunnelFailure | None]] = {
    "aiohttp": _read_aiohttp,
    "curl_cffi": _read_curl,
    "httpx": _read_httpx,
    "httpx2": _read_httpx,
    "impit": _read_message,
    "playwright": _read_message,
}
