"""A session for requests. It sends each request through a leased proxy, reports bans and retries.

with LeaseSession("eu") as session:
    response = session.get("https://shop.example.com/")
"""

from collections.abc import Iterator, Mapping
from functools import partial
from http.client import HTTPResponse
from io import BytesIO
from typing import Any, NamedTuple, Unpack
from weakref import WeakKeyDictionary

from . import _versions

_versions.require("requests")

import urllib3
from requests import PreparedRequest, Response, Session, exceptions
from requests.adapters import BaseAdapter

from ._adapter import control
from ._adapter.adapter import Adapter, Options, run_blocking
from ._adapter.library import Library, twin_of
from ._adapter.uploads import position_in
from ._lease.downloads import Download
from ._lease.exit import Exit
from ._pool import Ticket
from ._requests_caller import Caller
from ._requests_connections import ArrivedBytes, ExitAdapter
from ._responses.meter import Meter
from .errors import ApiError, ConfigurationError, UnusableUrl

#: Seconds for a request without a timeout. Otherwise a proxy that never responds would stop the crawl.
TIMEOUT = 180


class _Request(NamedTuple):
    prepared: PreparedRequest
    #: The arguments of `send`.
    arguments: dict[str, Any]
    #: The session that has sent it, if that is known.
    caller: Caller | None
    #: Where the body begins in its file, to which each attempt rewinds it. It is None if there is no such file.
    position: int | None = None


class _Transport(NamedTuple):
    adapter: ExitAdapter
    exit: Exit


class _InvalidURL(UnusableUrl, exceptions.InvalidURL):
    pass


class _MeteredFile:
    """The file from which a response reads its body. The count of urllib3 leaves out chunked bodies."""

    def __init__(self, file: Any, meter: Meter) -> None:
        self._file = file
        self._meter = meter

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._file, name)
        if name in ("read", "read1", "readline"):
            return lambda *size: self._meter.chunk(found(*size))
        return found


class _SharedStream:
    """A streamed body as a rule sees it. If the rule reads it, the program gets the same bytes from memory."""

    def __init__(self, response: Response, original: HTTPResponse | None) -> None:
        self._response = response
        self._original = original

    def __getattr__(self, name: str) -> Any:
        return getattr(self._response.raw, name)

    def stream(self, *arguments: Any, **options: Any) -> Iterator[bytes]:
        """Is called when the rule reads the body. It loads all of it, and gives the program a copy."""
        raw = self._response.raw
        body = raw.read(decode_content=False)
        replay = partial(
            urllib3.HTTPResponse,
            headers=raw.headers,
            status=raw.status,
            version=raw.version,
            reason=raw.reason,
            preload_content=False,
            decode_content=False,
            enforce_content_length=False,
            original_response=self._original,
        )
        self._response.raw = replay(BytesIO(body))
        yield from replay(BytesIO(body)).stream(*arguments, **options)


def _read_body(response: Response) -> bool:
    """Reads the body now, so that one that breaks off is retried too.

    Returns false for a redirect with a broken body, because requests follows that anyway.
    """
    try:
        _ = response.content
    except (exceptions.ChunkedEncodingError, exceptions.ContentDecodingError):
        if response.is_redirect:
            return False
        raise
    return True


class _Requests(Library[_Request, Response, _Transport]):
    """What `Adapter`, which does the leasing and the retries, needs of requests. `Library` describes each method."""

    blocks = True
    network_errors = (exceptions.ConnectionError, exceptions.Timeout, exceptions.ChunkedEncodingError)

    def __init__(self) -> None:
        #: The responses whose body we have not read, such as streams, each with the response of http.client inside it.
        self._unread: WeakKeyDictionary[Response, HTTPResponse | None] = WeakKeyDictionary()

    def open(self, ticket: Ticket) -> _Transport:
        return _Transport(ExitAdapter(), ticket.exit)

    async def close(self, transport: _Transport) -> None:
        transport.adapter.close()

    async def send(self, transport: _Transport, request: _Request, meter: Meter) -> Response:
        adapter, exit = transport
        prepared, arguments, _, position = request
        sent: Any = prepared
        arguments = arguments | {"proxies": exit.requests}
        if position is not None:
            sent.body.seek(position)
        # The size of a chunked upload is in no header, so its chunks are counted as they leave.
        if "Transfer-Encoding" in sent.headers and isinstance(sent.body, Iterator):
            sent = prepared.copy()
            sent.body = map(meter.chunk, sent.body)
        response, inner = adapter.send_watched(sent, **arguments)
        response.request = prepared
        meter.connection(sent.url, getattr(getattr(response.raw, "connection", None), "sock", None))
        meter.request(sent.url, sent.headers)
        meter.response(sent.method, *self.head(response))
        if inner is not None and inner.fp is not None:
            inner.fp = _MeteredFile(inner.fp, meter)  # type: ignore[assignment]
        was_read = False
        if not arguments["stream"]:
            was_read = _read_body(response)
        if not was_read:
            self._unread[response] = inner
        return response

    def request_headers(self, request: _Request) -> Mapping[str, str]:
        return request.prepared.headers

    def head(self, response: Response) -> tuple[int, Mapping[str, str]]:
        return response.status_code, response.headers

    async def body(self, response: Response) -> bytes | None:
        return None if response in self._unread else response.content

    def for_rule(self, response: Response) -> Response:
        """Returns what the user's rule gets. For a stream, that is a copy which the rule cannot use up."""
        if response not in self._unread:
            return response
        twin = twin_of(response)
        twin.raw = _SharedStream(response, self._unread[response])
        return twin

    async def discard(self, response: Response) -> None:
        response.close()

    def follows(self, request: _Request, first: _Request, redirect: Response) -> bool:
        """The requests of one call share their hooks. A session sets `next` only if it does not follow redirects."""
        return request.prepared.hooks is first.prepared.hooks and redirect.next is None

    def reaches_jar(self, request: _Request) -> bool:
        return request.caller is not None

    def keep_cookies(self, request: _Request, response: Response) -> None:
        if caller := request.caller:
            caller.keep_cookies(response)

    def renew(self, request: _Request) -> _Request:
        prepared, arguments, caller, position = request
        if position is not None:
            # `auth` may read the file, or note its position.
            prepared.body.seek(position)  # type: ignore[union-attr]
        return _Request(caller.renew(prepared), arguments, caller, position) if caller else request

    def control_request(self, request: _Request, method: str, url: str) -> _Request:
        headers = {name: value for name, value in request.prepared.headers.items() if control.keeps_header(name)}
        front = PreparedRequest()
        front.prepare(method, url, headers)
        return _Request(front, request.arguments | {"stream": False, "cert": None}, caller=None)

    def replace_request(self, hop: _Request, earlier: _Request, response: Response) -> None:
        """Turns `hop` into the earlier request, because the session takes its own object for the one it has sent."""
        vars(hop.prepared).update(vars(earlier.prepared.copy()))

    def is_streaming(self, response: Response) -> bool:
        return getattr(response.raw, "connection", None) is not None

    def download(self, response: Response, meter: Meter) -> Download[Any]:
        """It follows `raw`, because that may be all that the program keeps."""
        arrived = ArrivedBytes(self._unread.get(response))
        return Download(response.raw, lambda raw: None if raw.connection is None else arrived.count)

    def timeout_error(self, message: str, request: _Request) -> Exception:
        return exceptions.ReadTimeout(message, request=request.prepared)

    def url_error(self, refusal: ApiError, url: str) -> Exception:
        return _InvalidURL.of(refusal)

    def was_not_sent(self, error: Exception) -> bool:
        # ProxyError also stands for a proxy that closes the connection after it has got the request.
        signs = ("NewConnectionError", "NameResolutionError", "ConnectTimeoutError", "Tunnel connection failed")
        return any(sign in str(error).rpartition("(Caused by ")[2] for sign in signs)


class LeaseAdapter(BaseAdapter):
    """For a session of your own. Mount it for both `http://` and `https://`."""

    def __init__(self, pool: str | None = None, **options: Unpack[Options]) -> None:
        super().__init__()
        self._pool = pool
        self._options = options
        self._adapter = Adapter(_Requests(), pool, **options)

    def __getstate__(self) -> dict[str, Any]:
        """A copy takes its own leases."""
        return vars(self) | {"_adapter": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._adapter = Adapter(_Requests(), self._pool, **self._options)

    def send(
        self,
        request: PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: bool | str = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> Response:
        """The lease takes the place of `proxies`, which the session fills from the environment."""
        arguments = {"stream": stream, "timeout": timeout or TIMEOUT, "verify": verify, "cert": cert}
        request.headers.pop("Proxy-Authorization", None)
        method = request.method or "GET"
        url = request.url or ""
        position = position_in(request.body)
        can_resend = isinstance(request.body, bytes | bytearray | str | None) or position is not None
        sent = _Request(request, arguments, Caller.of(request), position)
        response = run_blocking(self._adapter.fetch(sent, method, url, can_resend=can_resend))
        # Digest authentication sends its second request here. The inner adapter would send it without a proxy.
        response.connection = self  # type: ignore[assignment]
        return response

    def close(self) -> None:
        run_blocking(self._adapter.close())


class LeaseSession(Session):
    def __init__(self, pool: str | None = None, **options: Unpack[Options]) -> None:
        super().__init__()
        adapter = LeaseAdapter(pool, **options)
        self.mount("http://", adapter)
        self.mount("https://", adapter)

    def get_adapter(self, url: str) -> BaseAdapter:
        adapter = super().get_adapter(url)
        # Libraries that mock requests replace this method of `Session`, and mount nothing.
        is_foreign = adapter in self.adapters.values() and not isinstance(adapter, LeaseAdapter)
        if is_foreign and url.lower().startswith(("http://", "https://")):
            kind = type(adapter).__name__
            raise ConfigurationError(f"the mounted {kind} might send requests without a proxy: mount a LeaseAdapter")
        return adapter
