"""The private names of Twisted that we use, and those of the endpoints that Scrapy builds on it.

Each `Feature` checks that such names exist, and its text says what the user loses if they do not.
"""

from collections.abc import Callable
from typing import Any

from . import Feature

CLOSING_IDLE = Feature("twisted", "idle connections to proxies stay open until their timeout")
READING_TUNNELS = Feature(
    "scrapy", "the headers of a refused tunnel are unknown, and one that hangs looks like a slow site"
)
TIMING_TUNNELS = Feature("twisted", "a proxy that does not answer cannot be told from a site that does not answer")


def idle_timeouts(pool: Any) -> list[Any]:
    """Returns the delayed calls that will close the pool's idle connections, the oldest first."""
    return list(pool._timeouts.values()) if CLOSING_IDLE.check(pool, "_timeouts") else []


def close_idle_tunnels(pool: Any, authorization: str) -> None:
    """Closes the idle tunnels that were opened with this value of Proxy-Authorization."""
    if not CLOSING_IDLE.check(pool, "_timeouts", "_connections"):
        return
    for key, connections in list(pool._connections.items()):
        if not connections:
            # Twisted would keep the key of each login for ever.
            del pool._connections[key]
        # The place and the type of the header in the key depend on the version of Scrapy.
        elif authorization in str(key):
            for connection in connections:
                pool._timeouts[connection].reset(0)


def connect_timeout(endpoint: Any) -> float | None:
    while hasattr(endpoint, "_wrappedEndpoint"):
        endpoint = endpoint._wrappedEndpoint
    return endpoint._timeout if TIMING_TUNNELS.check(endpoint, "_timeout") else None


def on_tunnel_request(endpoint: Any, watch: Callable[[Any], Any]) -> bool:
    """Passes the protocol that has sent CONNECT through `watch`. Returns false if that is not possible."""
    if request_tunnel := getattr(endpoint, "requestTunnel", None):
        endpoint.requestTunnel = lambda protocol: watch(request_tunnel(protocol))
        return True
    # Since Scrapy 2.20, the site's TLS wraps the tunnel, which wraps the connection to the proxy.
    if not READING_TUNNELS.check(endpoint, "_wrappedEndpoint._wrappedEndpoint.connect"):
        return False
    to_proxy = endpoint._wrappedEndpoint._wrappedEndpoint
    connect = to_proxy.connect
    to_proxy.connect = lambda factory: connect(factory).addCallback(watch)
    return True
