"""Makes the blocking transport of httpx end its waits by the deadline of the page."""

from typing import Any
from weakref import proxy

from httpx import ReadTimeout

from ._page.deadline import running_deadline


class ShrinkingTimeouts(dict[str, Any]):
    """A value for a request's extension `timeout`, whose entries never reach beyond the deadline.

    That works because each step of a request, such as "connect" or "read", looks its timeout up when it begins.
    """

    def get(self, step: str, default: Any = None) -> Any:
        return running_deadline.get().shorten(super().get(step, default))


def read_until_deadline(stream: Any) -> None:
    """Makes each read check the deadline, because a response that trickles in would never reach a timeout."""
    read = type(stream).read
    weak_stream = proxy(stream)

    def read_in_time(max_bytes: int, timeout: float | None = None) -> Any:
        deadline = running_deadline.get()
        if deadline.has_passed:
            raise ReadTimeout("the deadline has passed")
        return read(weak_stream, max_bytes, deadline.shorten(timeout))

    stream.read = read_in_time
