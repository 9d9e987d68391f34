"""The exponential backoff of pages, and of leases whose proxy fails. No I/O and no clock."""

import math
from dataclasses import dataclass

MAX_BACKOFF = 16.0


def backoff(failures: int) -> float:
    """The seconds to wait after the last of the `failures`: none after the first two, and then 1, 2, 4, 8 and 16."""
    if failures < 3:
        return 0.0
    doublings = min(failures - 3, 10)  # The bound keeps the power from overflowing.
    return min(2.0**doublings, MAX_BACKOFF)


@dataclass(frozen=True)
class LeaseBackoff:
    """Counts a lease's proxy failures in a row. A new exit does not reset it, because a vendor may refuse all."""

    failures: int = 0
    failed_at: float = math.inf

    @property
    def until(self) -> float:
        """Before this time, the lease takes no request."""
        return self.failed_at + backoff(self.failures) if self.failures else -math.inf

    @property
    def is_failing(self) -> bool:
        """Whether it has failed often enough to wait before its next request."""
        return backoff(self.failures) > 0

    def after_failure(self, now: float) -> "LeaseBackoff":
        return LeaseBackoff(self.failures + 1, now)


NO_BACKOFF = LeaseBackoff()
