"""Says until when a lease may be used without another renewal. No I/O: the time is an argument.

The server keeps a lease through an outage, and afterwards leaves it at least the time that it had left. So the time
between two renewals in a row that have found the API unavailable does not count. testing/outage-cases.json has the
cases that this client and the one in Rust must pass.
"""

from collections.abc import Mapping
from typing import Any

from .._kube.availability import is_unavailable
from ..errors import ApiError, LeaseError

#: The cause in the refusal of a suspended lease.
SUSPENDED = "AccessLost"


class Term:
    """The time that one grant or renewal gives a lease."""

    def __init__(self, end: float, status: Mapping[str, Any]) -> None:
        """`status` is that of the grant or the renewal."""
        self.end = end
        self._latest_end: float = end + status.get("outageSeconds", 0)
        #: When the last renewal has failed, if the API was unavailable.
        self._unavailable_at: float | None = None

    @property
    def outlasts_outage(self) -> bool:
        """Whether the last renewal has found the API unavailable, and the lease can still get more time for that."""
        return self._unavailable_at is not None and self.end < self._latest_end

    def note_failure(self, error: LeaseError, now: float) -> None:
        """A renewal has failed."""
        if isinstance(error, ApiError) and SUSPENDED in error.causes:
            self._latest_end = self.end
        if not is_unavailable(error) or now >= self.end:
            self._unavailable_at = None
            return
        if self._unavailable_at is not None:
            self.end = min(self.end + now - self._unavailable_at, self._latest_end)
        self._unavailable_at = now
