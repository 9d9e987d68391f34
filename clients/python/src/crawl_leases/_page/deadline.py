"""The time by which a page ends, with all its waits, retries and redirects."""

import math
import sys
from collections.abc import Callable
from contextvars import ContextVar
from time import monotonic
from typing import NamedTuple

from ..errors import ConfigurationError

#: A timeout ends this number of seconds after the deadline, so that a timer's rounding cannot hide its cause.
MARGIN = 0.02
#: The longest timeout in seconds. Sockets, curl and browsers count milliseconds in 32 bits.
LONGEST_TIMEOUT = 2_000_000.0


class Deadline(NamedTuple):
    began: float
    seconds: float
    #: A library calls this if it ends a body after the program has got the response.
    on_late_body: Callable[[], object] = lambda: None

    @property
    def is_set(self) -> bool:
        return self.seconds < math.inf

    @property
    def end(self) -> float:
        return self.began + self.seconds

    @property
    def has_passed(self) -> bool:
        return monotonic() >= self.end

    def shorten(self, timeout: float | None = None) -> float | None:
        """Returns a timeout that ends by the deadline. None stands for no limit."""
        if not self.is_set:
            return timeout
        left = min(max(0.0, self.end - monotonic()) + MARGIN, LONGEST_TIMEOUT)
        return left if timeout is None else min(timeout, left)


NO_DEADLINE = Deadline(0, math.inf)
#: The deadline of the request that this thread or task is sending. A library that blocks shortens its timeouts by it.
running_deadline: ContextVar[Deadline] = ContextVar("running_deadline", default=NO_DEADLINE)


def deadline_seconds(name: str, seconds: object) -> float:
    """Checks the user's setting `name`, and returns its seconds. They are infinite if there is no limit."""
    if seconds is None:
        return math.inf
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds > 0:
        raise ConfigurationError(f"{name} must be a number of seconds above 0, or None for no limit, not {seconds!r}")
    # A larger integer may not fit into a float.
    return seconds if seconds <= sys.maxsize else math.inf
