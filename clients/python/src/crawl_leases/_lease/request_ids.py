"""The request IDs of creates. Everything here runs in the background loop.

The server counts each denied ID as a crawler that wants a proxy, and an autoscaler buys machines for them. So the
next attempt to get the same kind of lease repeats the ID of a denied one. No lease has such an ID, so any caller may
use it.
"""

import os
import uuid
from contextlib import suppress
from urllib.parse import urlsplit

from .wanted import Wanted

#: The server counts no more denied leases than this for a pool.
MAX_DENIED = 5000

#: The kind of lease for each denied ID that nobody uses at the moment, the oldest first.
_denied: dict[str, tuple[object, ...]] = {}


def take(namespace: str, wanted: Wanted) -> str:
    """Returns an ID that no other create has at the moment."""
    kind = _kind(namespace, wanted)
    request_id = next((request_id for request_id in reversed(_denied) if _denied[request_id] == kind), None)
    if request_id is None:
        return str(uuid.uuid4())
    del _denied[request_id]
    return request_id


def put_back(request_id: str, namespace: str, wanted: Wanted) -> None:
    """Keeps the ID of a create that the server has denied, for the next create of the same kind."""
    _denied[request_id] = _kind(namespace, wanted)
    if len(_denied) > MAX_DENIED:
        del _denied[next(iter(_denied))]


def _kind(namespace: str, wanted: Wanted) -> tuple[object, ...]:
    """Returns a key that is equal for the creates that may use each other's IDs."""
    host = wanted.target
    with suppress(ValueError):
        host = urlsplit(str(host)).hostname or host
    pool = (wanted.pool or "").removeprefix(f"{namespace}/")
    # A forked process must not use the IDs of its parent, or both would get the same lease.
    return os.getpid(), namespace, pool, wanted.selector, host
