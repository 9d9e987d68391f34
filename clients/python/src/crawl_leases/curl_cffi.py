"""Sessions for curl_cffi. They send each request through a leased proxy, report bans and retry.

with LeaseSession("eu") as session:
    response = session.get("https://shop.example.com/")
"""

import asyncio
from contextlib import nullcontext
from typing import Any, NoReturn

from . import _versions

_versions.require("curl_cffi")

from curl_cffi import AsyncSession, Response, Session
from curl_cffi.requests.exceptions import SessionClosed
from curl_cffi.requests.session import BaseSession

from ._adapter.adapter import Adapter, Options, run_blocking
from ._curl.library import Async, Blocking, CurlLibrary
from ._curl.request import Request, check_arguments
from .errors import ConfigurationError


class _Leases:
    """What both sessions share. It follows redirects, and `Adapter` gets the lease and the retries for each request."""

    def __init__(self, library: CurlLibrary[Any], pool: str | None, arguments: dict[str, Any]) -> None:
        """Takes the options of all adapters out of `arguments`."""
        options = {name: arguments.pop(name) for name in Options.__annotations__ if name in arguments}
        check_arguments(arguments)
        self._library = library
        self._is_closed = False
        self._adapter = Adapter(library, pool, **options)

    async def close(self) -> None:
        self._is_closed = True
        await self._adapter.close()

    async def fetch(self, session: BaseSession[Any], method: str, url: str, arguments: dict[str, Any]) -> Response:
        if self._is_closed:
            raise SessionClosed("Session is closed, cannot send request.")
        request = Request.of(session, method, url, arguments)
        is_stream = bool(arguments.get("stream"))
        while True:
            response: Any = await self._adapter.fetch(
                request, request.method, request.url, can_resend=request.can_resend, is_stream=is_stream
            )
            request.keep_cookies(response)
            if not request.target_of(response):
                break
            await self._library.discard(response)
            request = request.follow(response)
        request.complete(response)
        if session.raise_for_status and not response.ok:
            await self._library.discard(response)
            response.raise_for_status()
        return response  # type: ignore[no-any-return]


def _refuse(*_: object, **__: object) -> NoReturn:
    """Replaces the methods of a session that would send without a proxy."""
    raise ConfigurationError(
        "the session's own curl handle has no proxy: use curl_options for options, and lease() for a WebSocket"
    )


class LeaseSession(Session[Response]):
    def __init__(self, pool: str | None = None, **arguments: Any) -> None:
        """Takes the options of all adapters, and the arguments of curl_cffi's `Session`."""
        self._leases = _Leases(Blocking(arguments.get("thread")), pool, arguments)
        super().__init__(**arguments)

    def request(  # type: ignore[override]
        self, method: str, url: str, params: Any = None, data: Any = None, **arguments: Any
    ) -> Response:
        return run_blocking(self._leases.fetch(self, method, url, arguments | {"params": params, "data": data}))

    def close(self) -> None:
        run_blocking(self._leases.close())

    def upkeep(self) -> int:
        """The session has no connections of its own to keep alive."""
        return 0

    curl = property(_refuse)
    ws_connect = _refuse


class AsyncLeaseSession(AsyncSession[Response]):
    def __init__(self, pool: str | None = None, **arguments: Any) -> None:
        """Takes the options of all adapters, and the arguments of curl_cffi's `AsyncSession`."""
        self._leases = _Leases(Async(), pool, arguments)
        super().__init__(**arguments)
        #: Unless the user sets a limit, the leases decide how many requests run at a time.
        self._places = asyncio.Semaphore(self.max_clients) if arguments.get("max_clients") else nullcontext()

    async def request(  # type: ignore[override]
        self, method: str, url: str, params: Any = None, data: Any = None, **arguments: Any
    ) -> Response:
        async with self._places:
            return await self._leases.fetch(self, method, url, arguments | {"params": params, "data": data})

    async def close(self) -> None:
        await self._leases.close()

    pop_curl = ws_connect = _refuse
