"""Makes the blocking transport of httpx end its waits by the deadline of the page."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ._page.deadline import running_deadline


class ShrinkingTimeouts(dict[str, Any]):
    """The extension `timeout`. Each step of a request looks its timeout up when it begins."""

    def get(self, step: str, default: Any = None) -> Any:
        return running_deadline.get().shorten(super().get(step, default))


@contextmanager
def reading_until_deadline(response: Any) -> Iterator[None]:
    """With HTTP/1, the whole body is one step, so a body that trickles in would never time out."""
    stream, deadline = response.extensions.get("network_stream"), running_deadline.get()
    if stream is None or not deadline.is_set or response.http_version == "HTTP/2":
        yield
        return
    # The connection may serve another page as soon as the body has ended, so each read looks up its own deadline.
    stream.read = lambda size, timeout=None: type(stream).read(stream, size, running_deadline.get().shorten(timeout))
    try:
        yield
    finally:
        vars(stream).pop("read", None)
