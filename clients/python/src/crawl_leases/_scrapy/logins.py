"""Closes the connections that Scrapy's download handlers keep for logins that have ended.

Each handler keeps its connections apart by the proxy's login. With `auth.perLease`, that login never comes back once
its lease has left the exit, so a spider that rotates would have one more open file after each rotation.
"""

from collections.abc import Collection
from typing import Any

from scrapy import Request

from .._lease.exit import Exit
from .._pool import Ticket
from .._private import scrapy as private
from .._private.twisted import close_idle_tunnels
from .handlers import AIOHTTP, DEFAULT, HTTPX, Handlers, inherits


class Logins:
    def __init__(self, handlers: Handlers) -> None:
        self._handlers = handlers
        #: A ticket with each login that a handler has used, by that handler and the exit.
        self._tickets: dict[tuple[Any, Exit], Ticket] = {}

    def note(self, request: Request, ticket: Ticket) -> bool:
        """Records that the request's handler uses this ticket's login. Returns whether that is new."""
        if not ticket.exit.has_own_login:
            return False
        handler = self._handlers.find(request)
        if (handler, ticket.exit) in self._tickets:
            return False
        self._tickets[handler, ticket.exit] = ticket
        return True

    def close_ended(self, in_use: Collection[Exit]) -> None:
        """Closes the connections of ended logins. Those that still have a download, `in_use`, wait for a later call."""
        for (handler, exit), ticket in list(self._tickets.items()):
            if ticket.present_exit is None and exit not in in_use:
                del self._tickets[handler, exit]
                _close(handler, exit)


def _close(handler: Any, exit: Exit) -> None:
    kind = type(handler)
    user = exit.playwright["username"]
    if inherits(kind, HTTPX):
        private.close_httpx_clients(handler, user)
    elif inherits(kind, AIOHTTP):
        private.close_aiohttp_connections(handler, user)
    elif inherits(kind, DEFAULT) and (pool := private.connection_pool(handler)) is not None:
        close_idle_tunnels(pool, str(exit.authorization))
