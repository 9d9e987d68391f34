"""Watches and closes the connections of Scrapy's default download handler.

"Pool" here is Twisted's pool of connections. It has a timer for each idle connection, and `reset(0)` on that timer
closes the connection.

`watch` must see a request before its download. It hooks into the pool, so that new connections pass `_connect`. That
counts the tunnels, whose handshakes cost bytes, and lets `receiving` tell which connection a response has come on.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from scrapy import Request
from scrapy.utils.httpobj import urlparse_cached

from .._private.twisted import idle_timeouts
from .._responses.tunnel import IDLE_SECONDS
from .handlers import Handlers
from .tunnels import ProxyConnection

#: Twisted keeps idle connections for minutes, so those of a large pool would use up the open files.
MAX_IDLE_CONNECTIONS = 200


class _Endpoint(NamedTuple):
    """A stand-in for an endpoint. Twisted's pool calls `connect` if it has no idle connection."""

    connect: Callable[[Any], Any]

    def __repr__(self) -> str:
        return "<endpoint of a proxy>"


class Connections:
    def __init__(self, handlers: Handlers) -> None:
        self._handlers = handlers
        #: Each instance of the handler has its own pool of connections.
        self._pools: set[Any] = set()
        #: The tunnels that no request has counted yet, by the site's host and by the host and port of the proxy.
        self._new_tunnels: Counter[tuple[object, ...]] = Counter()
        #: The connection whose data is being read at this moment, or None. Scrapy sends the signal `headers_received`
        #: during that read, so its handler finds the connection of the response here.
        self.receiving: Any = None

    def watch(self, request: Request) -> None:
        """Hooks into the handler's pool, because only that knows whether a request needs a new tunnel."""
        pool = self._handlers.connection_pool(request)
        if pool is None or pool in self._pools:
            return
        self._pools.add(pool)
        get = pool.getConnection
        pool.getConnection = lambda key, endpoint: get(key, _Endpoint(partial(self._connect, key, endpoint)))
        # All leases of a rotating gateway count as one host here, and a good connection may have been hard to find.
        pool.maxPersistentPerHost = max(pool.maxPersistentPerHost, MAX_IDLE_CONNECTIONS)

    def take_new_tunnels(self, request: Request) -> int:
        """Returns the number of tunnels to this request's site and proxy that were opened since the last call."""
        if self._handlers.uses_curl(request):
            return int(urlparse_cached(request).scheme == "https")  # It keeps no connection.
        proxy = urlsplit(request.meta.get("proxy") or "")
        return self._new_tunnels.pop((urlparse_cached(request).hostname, proxy.hostname, proxy.port), 0)

    def close(self, request: Request, connection: Any) -> bool:
        """Closes the connection of this response, unless another request has it by now.

        Returns whether the request's handler lets us close connections at all, not whether this one was closed.
        """
        # QUIESCENT is Twisted's name for a connection without a request.
        if connection is not None and connection.state == "QUIESCENT":
            connection.abort()
        return self._handlers.connection_pool(request) is not None

    def close_unused(self) -> None:
        """Closes the connections that have been idle for more than IDLE_SECONDS."""
        for pool in self._pools:
            for timeout in idle_timeouts(pool):
                seconds_left = timeout.getTime() - timeout.seconds()
                if seconds_left < pool.cachedConnectionTimeout - IDLE_SECONDS:
                    timeout.reset(0)

    def limit_idle(self) -> None:
        """Closes the oldest idle connections above MAX_IDLE_CONNECTIONS."""
        for pool in self._pools:
            for timeout in idle_timeouts(pool)[:-MAX_IDLE_CONNECTIONS]:
                timeout.reset(0)

    def _connect(self, key: tuple[Any, ...], endpoint: Any, factory: Any) -> Any:
        """Opens a connection, and watches it if it leads to a proxy.

        Scrapy's `key` for a tunnel has the scheme, the site's host and port, and then the proxy's host and port.
        """
        scheme = key[0]
        is_tunnel = scheme == b"https" and len(key) > 4
        if is_tunnel:
            _, host, _, proxy_host, proxy_port, *_ = key
            self._new_tunnels[host.decode().lower(), proxy_host, proxy_port] += 1
        elif scheme != b"http-proxy":
            return endpoint.connect(factory)
        return ProxyConnection(endpoint, is_tunnel=is_tunnel).open(factory).addCallback(self._watch_data)

    def _watch_data(self, connection: Any) -> Any:
        connection.dataReceived = partial(self._receive, connection)
        return connection

    def _receive(self, connection: Any, data: bytes) -> None:
        self.receiving = connection
        try:
            type(connection).dataReceived(connection, data)
        finally:
            self.receiving = None
