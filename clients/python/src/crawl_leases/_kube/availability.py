"""Recognises the answers that say that the lease API is unavailable, and knows when it has returned.

The server ends no lease while those answers come. docs/reference/protocol.md lists them, and testing/outage-cases.json
has the cases that this client and the one in Rust must pass.
"""

import logging
from typing import Protocol
from weakref import WeakSet

from ..errors import ApiError, LeaseError

log = logging.getLogger("crawl_leases")

#: The start of an error's message if the response was a 503 with a text instead of a `Status` object.
_TEXT_503 = "status 503 from the API server: "
#: kube-apiserver's whole answer for an APIService that is not available. Load balancers write it in capitals.
_MARKED_UNAVAILABLE = _TEXT_503 + "service unavailable"
#: How its answer begins if the APIService counts as available, but its server does not answer.
_NOT_REACHED = _TEXT_503 + "error trying to reach service: "


def is_unavailable(error: object) -> bool:
    """Whether kube-apiserver says that lease-apiserver cannot serve, or lease-apiserver says so of itself."""
    if not isinstance(error, ApiError):
        return False
    if error.reason == "ServiceUnavailable":
        return error.status == 503 and not error.object_name
    return is_store_failure(error) or str(error) == _MARKED_UNAVAILABLE or str(error).startswith(_NOT_REACHED)


def is_store_failure(error: ApiError) -> bool:
    return (error.status, error.reason) in ((500, "ServerTimeout"), (507, "InsufficientStorage"))


def was_not_passed_on(error: ApiError) -> bool:
    """Whether kube-apiserver has certainly not passed the request on to lease-apiserver."""
    return str(error) == _MARKED_UNAVAILABLE or str(error).startswith(_NOT_REACHED + "dial ")


class Listener(Protocol):
    def api_returned(self) -> None: ...


class Availability:
    """Whether the lease API is unavailable, as far as the answers to one `Api` show.

    A store that takes no writes still serves other requests. So only renewals show that it fails, and only renewals and
    creates show that it works again.
    """

    def __init__(self) -> None:
        #: The latest answer that has said so. It is None while the API is available.
        self.error: ApiError | None = None
        self.listeners: WeakSet[Listener] = WeakSet()
        self._has_warned = False

    def note_failure(self, error: object, *, is_renewal: bool) -> None:
        if not isinstance(error, ApiError) or not is_unavailable(error):
            return
        # lease-apiserver's own 503 to another request may concern only that one, as when a Secret is slow to read.
        is_from_server = error.reason == "ServiceUnavailable" or is_store_failure(error)
        if is_renewal or not is_from_server:
            self.error = error

    def note_success(self, *, has_written: bool) -> None:
        if self.error is None or (is_store_failure(self.error) and not has_written):
            return
        self.error = None
        if self._has_warned:
            self._has_warned = False
            log.info("the lease API is available again")
        for listener in list(self.listeners):
            listener.api_returned()

    def warn_once(self, error: LeaseError) -> None:
        """Tells the log that leases outlast this outage."""
        if not self._has_warned:
            self._has_warned = True
            log.warning("the lease API is not available, so requests go on with the leases that they have: %s", error)
