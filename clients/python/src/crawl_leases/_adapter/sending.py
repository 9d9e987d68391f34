"""The lowest layer of `Adapter`: sends one request with the HTTP library, and reads its response as an `Outcome`.

A `Ticket` allows one request through a lease. A route has the connections through one exit, and a rule is the user's
function that judges responses. Nothing here retries.
"""

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from typing import Any, Generic, TypeVar

from .. import _background
from .._lease.exit import hide_password
from .._page.crawl import Crawl
from .._page.deadline import running_deadline
from .._pool import Ticket
from .._responses.meter import Meter
from .._responses.outcome import Outcome, StatusCodes
from .._responses.tunnel import NetworkError
from .library import Library, Request, Response, Transport
from .routes import Routes

T = TypeVar("T")


class Sending(Generic[Request, Response, Transport]):
    """Its methods are coroutines even for a library that blocks. They then never suspend."""

    def __init__(
        self, library: Library[Request, Response, Transport], rule: Callable[[Response], Any] | None, codes: StatusCodes
    ) -> None:
        self._library = library
        self._rule = rule
        self.codes = codes
        self._routes = Routes(library)

    async def _send(
        self,
        crawl: Crawl,
        ticket: Ticket,
        request: Request,
        url: str,
        route_name: str,
        *,
        has_body: bool = True,
        is_control: bool = False,
    ) -> tuple[Response | Exception, Outcome]:
        """Sends one request through the ticket's exit. Returns the response or the error, and its outcome.

        Without `has_body`, the program streams the body, so neither we nor the rule read it. A network error after
        the page's deadline is raised as a `TimeoutError`.
        """
        route, unused = self._routes.enter(route_name, ticket, crawl.hosts)
        response: Response | Exception
        try:
            for transport in unused:
                await self._library.close(transport)
            crawl.pool.feedback.note_sent(ticket)
            meter = Meter(lambda size: crawl.pool.reports.count(ticket, bytes=size))
            response = await self._library.send(route.transport, request, meter)
            self._routes.add_response(route, response)
            body = await self._body(response) if has_body else None
            if self._library.is_streaming(response):
                crawl.pool.feedback.keep_for_download(ticket, self._library.download(response, meter))
        except self._library.network_errors as error:
            response = error
        except Exception as error:
            hide_password(error, ticket.exit)
            raise
        finally:
            self._routes.leave(route)
        if isinstance(response, Exception):
            if running_deadline.get().has_passed:
                raise TimeoutError
            return response, self.codes.read_error(NetworkError(response), ticket.exit)
        try:
            ruling = None
            # The user's rule may not expect the front page.
            with suppress(Exception) if is_control else nullcontext():
                ruling = await self._apply_rule(response) if has_body else None
            status, headers = self._library.head(response)
            final_url = self._library.final_url(response)
            outcome = self.codes.read_response(
                url, status, headers, ruling, ticket.exit, body=body, final_url=final_url
            )
            if not outcome.no_tunnel:
                route.note_tunnel()
            return response, outcome
        except BaseException:
            await self._discard(response)
            raise

    async def _body(self, response: Response) -> bytes | None:
        """Returns the body if it could show a block. If reading it fails, the response is discarded."""
        if not self.codes.wants_body(*self._library.head(response)):
            return None
        try:
            return await self._library.body(response)
        except BaseException:
            await self._discard(response)
            raise

    async def _apply_rule(self, response: Response) -> object:
        """Calls the user's rule, and returns what that says about the response."""
        if self._rule is None:
            return None
        shown = self._library.for_rule(response)
        ruling = self._rule(shown)
        if inspect.isawaitable(ruling) and not self._library.blocks:
            ruling = await ruling
        self._copy_changes_of_rule(shown, response)
        return ruling

    def _copy_changes_of_rule(self, shown: Response, response: Response) -> None:
        """Gives the program's response what the rule has set in `shown`, which may be a copy of it."""
        # A rule may leave a note for the program, such as the page that it has parsed.
        for name in vars(shown).keys() - vars(response).keys():
            if not name.startswith("_"):
                setattr(response, name, getattr(shown, name))
        if shown is response:
            return
        # It may also correct the encoding. A new copy shows what that was, without fixing it in the response.
        encoding = getattr(shown, "encoding", None)
        if encoding and encoding != getattr(self._library.for_rule(response), "encoding", None):
            response.encoding = encoding  # type: ignore[attr-defined]

    async def _discard(self, response: Response | Exception | None) -> None:
        if response is not None and not isinstance(response, Exception):
            await self._library.discard(response)

    async def _result(self, future: "Future[T]", blocking_timeout: float | None = None) -> T:
        """Waits for a future of the background loop. If the wait is interrupted, the future is cancelled."""
        if self._library.blocks or future.done():
            return _background.wait(future, blocking_timeout)
        return await asyncio.wrap_future(future)
