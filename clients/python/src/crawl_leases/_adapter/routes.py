"""A route has the connections of an adapter through one exit. This module decides which routes stay open.

Each request has a `Ticket`, which names its exit. At a gateway that gives each connection another address, a route
serves one request at a time, and is used again only if that has worked.
"""

import uuid
import weakref
from collections import OrderedDict
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Generic

from .. import _background
from .._lease.wanted import Wanted
from .._pool import Ticket
from .._responses.tunnel import IDLE_SECONDS
from .library import Library, Response, Transport

#: The routes that stay open besides those of the leases for one site.
MAX_ROUTES = 32
#: A crawl of up to FEW_HOSTS hosts returns to its exits, so it keeps more connections and saves their TLS handshakes.
FEW_HOSTS = 2
#: The routes that such a crawl keeps for each lease, and the most that it keeps for this reason.
ROUTES_PER_LEASE = 8
MAX_ROUTES_OF_FEW_HOSTS = 128


@dataclass
class Route(Generic[Response, Transport]):
    transport: Transport
    #: The requests between `enter` and `leave`. A streamed body outlasts that, so `responses` keeps the route open too.
    requests: int = 0
    #: When a request last passed its proxy.
    last_used: float = 0
    responses: "weakref.WeakSet[Response]" = field(default_factory=weakref.WeakSet)
    #: The proxy URL and the kind of lease whose next request may take this route. It is set only at a gateway.
    free_for: tuple[str, Wanted] | None = field(default=None, repr=False)
    #: Whether its last request through a gateway has failed.
    has_failed: bool = False
    #: The ticket that opened the route, if its login is valid only while the lease keeps this exit.
    bound_ticket: Ticket | None = field(default=None, repr=False)

    @property
    def is_spent(self) -> bool:
        """Whether no request can take this route again. A lease that returns to its exit has another login."""
        has_lost_login = self.bound_ticket is not None and self.bound_ticket.present_exit is None
        return self.has_failed or has_lost_login

    def note_tunnel(self) -> None:
        """Records that a request has passed the proxy."""
        self.last_used = monotonic()


class Routes(Generic[Response, Transport]):
    """The open routes by name, the latest one last. A request calls these methods, in this order:

    1. `choose` names its route. At a gateway, that reserves the route.
    2. `enter` opens the route if necessary. The caller must close the transports that it returns.
    3. `add_response` comes before `leave`, so that a route with a streamed body never looks idle.
    4. `give_back` ends the reservation, once it is known whether the request has worked. Without that call, the route
       is never used again, and is closed like any other idle one.
    """

    def __init__(self, library: Library[Any, Response, Transport]) -> None:
        self._library = library
        self._lock = _background.lock()
        self._routes: OrderedDict[str, Route[Response, Transport]] = OrderedDict()

    def choose(self, ticket: Ticket) -> str:
        """Returns the name of the route for this request. The leases of a gateway share the routes that have worked."""
        if not _has_own_route(ticket):
            return ticket.route
        with self._lock:
            for name, route in reversed(self._routes.items()):
                if route.free_for == (ticket.exit.url, ticket.wanted) and not self.is_streaming(route):
                    route.free_for = None
                    return name
        return uuid.uuid4().hex

    def give_back(self, name: str, ticket: Ticket, *, has_worked: bool) -> None:
        """Lets the next request take the route of a gateway, if it has worked."""
        if not _has_own_route(ticket):
            return
        with self._lock:
            if route := self._routes.get(name):
                route.free_for = (ticket.exit.url, ticket.wanted) if has_worked else None
                route.has_failed = not has_worked

    def enter(self, name: str, ticket: Ticket, hosts: int) -> tuple[Route[Response, Transport], list[Transport]]:
        """Counts a request on this route. Returns the route, and the transports that are no longer kept."""
        most_routes = _routes_to_keep(ticket, hosts)
        with self._lock:
            route = self._routes.get(name) or self._open(ticket)
            self._routes[name] = route
            self._routes.move_to_end(name)
            route.requests += 1
            return route, self._remove_surplus(most_routes)

    def _remove_surplus(self, most_routes: int) -> list[Transport]:
        """Removes the idle routes that are spent or beyond the limit, and returns their transports. Hold the lock."""
        unused = []
        latest_first = reversed(list(self._routes.items()))
        for rank, (name, route) in enumerate(latest_first):
            if (rank >= most_routes or route.is_spent) and self._is_idle(route):
                del self._routes[name]
                unused.append(route.transport)
        return unused

    def leave(self, route: Route[Response, Transport]) -> None:
        with self._lock:
            route.requests -= 1

    def add_response(self, route: Route[Response, Transport], response: Response) -> None:
        with self._lock:
            route.responses.add(response)

    def is_streaming(self, route: Route[Response, Transport]) -> bool:
        with self._lock:
            return any(map(self._library.is_streaming, route.responses))

    async def close_idle(self) -> None:
        """Closes the routes that have been unused for IDLE_SECONDS."""
        with self._lock:
            idle = []
            for name, route in list(self._routes.items()):
                if monotonic() > route.last_used + IDLE_SECONDS and self._is_idle(route):
                    del self._routes[name]
                    idle.append(route)
        for route in idle:
            await self._library.close(route.transport)

    async def close(self) -> None:
        while self._routes:
            _, route = self._routes.popitem()
            await self._library.close(route.transport)

    def forget(self) -> None:
        """Drops all routes without closing them, because after a fork they belong to the parent process."""
        with self._lock:
            self._routes.clear()

    def _open(self, ticket: Ticket) -> Route[Response, Transport]:
        return Route(self._library.open(ticket), bound_ticket=ticket if ticket.exit.has_own_login else None)

    def _is_idle(self, route: Route[Response, Transport]) -> bool:
        return not route.requests and not self.is_streaming(route)


def _has_own_route(ticket: Ticket) -> bool:
    """Whether the request needs a route to itself, because each connection of its gateway may have another exit."""
    return not ticket.exit.is_fixed and ticket.wanted.session is None


def _routes_to_keep(ticket: Ticket, hosts: int) -> int:
    """Returns how many routes stay open in a crawl that has visited this number of hosts."""
    if _has_own_route(ticket):
        return MAX_ROUTES + ticket.places_of_site
    leases = ticket.leases_of_site
    if hosts <= FEW_HOSTS and ticket.exit.is_fixed:
        return max(MAX_ROUTES + leases, min(ROUTES_PER_LEASE * leases, MAX_ROUTES_OF_FEW_HOSTS))
    return MAX_ROUTES + leases
