"""Sends one request of curl_cffi through one exit, and counts its bytes.

Each attempt has a session and a handle of its own. They borrow the connections of the exit, and the user's settings.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self, TypeVar
from weakref import WeakSet, proxy

from curl_cffi import AsyncCurl, AsyncSession, Curl, CurlECode, CurlInfo, CurlOpt, CurlShare, Response, Session
from curl_cffi.requests import exceptions

from .._adapter.library import Library, twin_of
from .._lease.downloads import Download
from .._lease.exit import Exit
from .._page.deadline import running_deadline
from .._pool import Ticket
from .._responses.meter import FRAMING_BYTES, HANDSHAKE_BYTES, Meter
from .._responses.proxy_errors import is_unsent_by_curl
from ..errors import ApiError, UnusableUrl
from .request import Request

T = TypeVar("T")
#: What curl has to tell us about each response, besides what the user has asked for.
INFOS = (CurlInfo.COOKIECHANGES, CurlInfo.NUM_CONNECTS, CurlInfo.OS_ERRNO)


class _InvalidURL(UnusableUrl, exceptions.InvalidURL):
    pass


class _Handle(Curl):
    """A handle that counts a streamed body when curl_cffi resets or closes it, because only then is the size known."""

    #: It gets the size of the body in the end. It is set only while a body is streamed.
    count_body: Callable[[int], None] | None = None
    after_close: Callable[[], None] | None = None
    #: How often curl has had a part of the body for a stream. Another thread must not ask curl itself for the size.
    writes = 0

    def setopt(self, option: CurlOpt, value: Any) -> int:
        if option != CurlOpt.WRITEFUNCTION:
            return super().setopt(option, value)
        handle = proxy(self)

        def write(chunk: bytes) -> Any:
            handle.writes += 1
            return value(chunk)

        return super().setopt(option, write)

    def duphandle(self) -> Self:
        """Returns this very handle. curl_cffi would otherwise stream through a copy, which lacks these methods."""
        return self

    def reset(self) -> None:
        self._end_stream()
        super().reset()

    def close(self) -> None:
        self._end_stream()
        super().close()
        after_close = vars(self).pop("after_close", None)
        if after_close:
            after_close()

    def _end_stream(self) -> None:
        count_body = vars(self).pop("count_body", None)
        if count_body:
            count_body(self.getinfo(CurlInfo.SIZE_DOWNLOAD_T))


def _shortened(timeout: Any) -> Any:
    """Returns a timeout that ends by the deadline. curl_cffi adds the parts of a pair up, and takes 0 for no limit."""
    shorten = running_deadline.get().shorten
    if not isinstance(timeout, tuple):
        return shorten(timeout or None)
    total = shorten(sum(timeout) or None) or 0
    connect = min(timeout[0], total)  # The pair has the timeouts for connecting and for reading.
    return connect, total - connect


class CurlLibrary(Library[Request, Response, T]):
    dialect = "curl_cffi"
    #: HTTPError stands for a broken response here, because an attempt raises nothing for its status.
    network_errors = (exceptions.ConnectionError, exceptions.Timeout, exceptions.ProxyError, exceptions.HTTPError)

    async def _send(self, session: Any, handle: _Handle, exit: Exit, request: Request, meter: Meter) -> Response:
        """Sends the request with the attempt's own `session`, which first gets the user's settings and the proxy."""
        vars(session).update(request.settings, discard_cookies=True, raise_for_status=False)
        session.cookies = request.settings["cookies"].jar
        # Without NOPROXY, the variable no_proxy could make the request leave directly.
        session.curl_options = session.curl_options | {CurlOpt.PROXY: exit.requests["https"], CurlOpt.NOPROXY: ""}
        session.curl_infos = [*session.curl_infos, *INFOS]
        request.rewind()
        try:
            response = await self._perform(session, request)
        except self.network_errors as error:
            meter.body(getattr(error.response, "download_size", 0))
            handle.close()
            # curl's message does not say why it could not connect.
            if number := getattr(error.response, "infos", {}).get(CurlInfo.OS_ERRNO):
                raise error from OSError(number, os.strerror(number))
            raise
        handshakes = response.infos[CurlInfo.NUM_CONNECTS] if request.url.startswith("https:") else 0
        meter.add(FRAMING_BYTES + response.request_size + handshakes * HANDSHAKE_BYTES)
        meter.response(request.method, *self.head(response))
        if request.arguments.get("stream"):
            handle.count_body = meter.body
        else:
            meter.body(response.download_size)
            handle.close()
        return response  # type: ignore[no-any-return]

    async def _perform(self, session: Any, request: Request) -> Any:
        arguments = request.arguments | {"allow_redirects": False}
        if self.blocks and running_deadline.get().is_set:
            arguments["timeout"] = _shortened(request.arguments.get("timeout", session.timeout))
        try:
            sent = session.request(request.method, request.url, **arguments)
            return sent if self.blocks else await sent
        except exceptions.HTTPError as error:
            # curl does not decode the body of a redirect that it follows.
            if error.code == CurlECode.BAD_CONTENT_ENCODING and request.target_of(error.response):
                return error.response
            raise

    def request_headers(self, request: Request) -> Mapping[str, str]:
        return request.headers  # type: ignore[return-value]

    def head(self, response: Any) -> tuple[int, Mapping[str, str]]:
        return response.status_code, response.headers

    async def body(self, response: Response) -> bytes:
        return response.content

    def follows(self, request: Request, first: Request, redirect: Response) -> bool:
        return bool(request.history)

    def keep_cookies(self, request: Request, response: Response) -> None:
        request.keep_cookies(response)

    def renew(self, request: Request) -> Request:
        return request.renew()

    def control_request(self, request: Request, method: str, url: str) -> Request:
        return request.control_request(method, url)

    def replace_request(self, hop: Request, earlier: Request, response: Response) -> None:
        vars(hop).update(vars(earlier))

    def for_rule(self, response: Response) -> Response:
        """Returns a copy, because after a rule has read `text`, the program could no longer set the encoding."""
        return twin_of(response)

    def is_streaming(self, response: Any) -> bool:
        return response.curl.count_body is not None

    def download(self, response: Any, meter: Meter) -> Download[Any]:
        return Download(response, lambda it: it.curl.writes if self.is_streaming(it) else None)

    def timeout_error(self, message: str, request: Request) -> Exception:
        return exceptions.Timeout(message, CurlECode.OPERATION_TIMEDOUT)

    def url_error(self, refusal: ApiError, url: str) -> Exception:
        error = _InvalidURL.of(refusal)
        error.code = CurlECode.URL_MALFORMAT
        return error

    def was_not_sent(self, error: Exception) -> bool:
        return is_unsent_by_curl(error)


@dataclass
class _Caches:
    """The connections of one exit. curl lets only one thread at a time use a cache, so each request borrows one."""

    exit: Exit
    idle: list[CurlShare] = field(default_factory=list)
    is_closed: bool = False

    def take(self) -> CurlShare:
        with suppress(IndexError):
            return self.idle.pop()
        return CurlShare(connect=True)

    def give_back(self, cache: CurlShare) -> None:
        self.idle.append(cache)
        if self.is_closed:
            self.close()

    def close(self) -> None:
        """Closes the idle caches. A borrowed one is closed when its request ends."""
        self.is_closed = True
        with suppress(IndexError):
            while True:
                self.idle.pop().close()


class Blocking(CurlLibrary[_Caches]):
    blocks = True

    def __init__(self, thread: Any) -> None:
        """`thread` is the argument with which curl_cffi lets other greenlets run."""
        self._thread = thread

    def open(self, ticket: Ticket) -> _Caches:
        return _Caches(ticket.exit)

    async def close(self, transport: _Caches) -> None:
        transport.close()

    async def send(self, transport: _Caches, request: Request, meter: Meter) -> Response:
        handle = _Handle(debug=request.settings["debug"])
        cache = transport.take()
        handle.after_close = lambda: transport.give_back(cache)
        session: Session[Response] = Session(handle, self._thread, use_thread_local_curl=False, curl_share=cache)
        return await self._send(session, handle, transport.exit, request, meter)

    async def discard(self, response: Any) -> None:
        response.close()
        response.curl.count_body = None


class _Connections(NamedTuple):
    exit: Exit
    curl: AsyncCurl
    #: The sessions of the attempts. Those that are running must be closed before `curl`.
    sessions: WeakSet[AsyncSession[Response]]


class Async(CurlLibrary[_Connections]):
    def open(self, ticket: Ticket) -> _Connections:
        return _Connections(ticket.exit, AsyncCurl(), WeakSet())

    async def close(self, transport: Any) -> None:
        for session in list(transport.sessions):
            transport.sessions.discard(session)
            await session.close()
        await transport.curl.close()

    async def send(self, transport: _Connections, request: Request, meter: Meter) -> Response:
        session: AsyncSession[Response] = AsyncSession(async_curl=transport.curl, max_clients=1)
        # Our handle takes the session's only place.
        session.pool.get_nowait()
        handle = _Handle(debug=request.settings["debug"])
        session.push_curl(handle)
        transport.sessions.add(session)
        response = await self._send(session, handle, transport.exit, request, meter)
        # If the session is closed meanwhile, curl_cffi returns what has come so far as if it were the whole response.
        if session not in transport.sessions:
            raise exceptions.SessionClosed("the session was closed during the request")
        return response

    async def discard(self, response: Any) -> None:
        await response.aclose()
        response.curl.count_body = None
