"""A download is a body that the program reads after its request has ended. It keeps its lease on the exit.

That is necessary because a proxy with a login for each lease closes the tunnels of a lease that has left it. An open
response alone does not keep a lease, because the program may never read it. Its bytes have to keep arriving.
"""

import math
import weakref
from collections.abc import Callable
from time import monotonic
from typing import Any, Generic, TypeVar

Source = TypeVar("Source")

#: The seconds without a byte after which a download no longer keeps its lease.
SILENT_SECONDS = 300.0


class Download(Generic[Source]):
    def __init__(self, source: Source, progress: Callable[[Source], int | None]) -> None:
        """`source` is the object from which the program reads. If the program drops it, the download has ended.

        `progress` returns a number that grows whenever bytes arrive, or None once the body has ended or was closed.
        """
        self._source = weakref.ref(source)
        self._progress = progress
        self._seen = 0
        self.last_byte_at = monotonic()

    def poll(self) -> bool:
        """Updates `last_byte_at`, and returns whether the download is still open."""
        source = self._source()
        progress = None if source is None else self._progress(source)
        if progress is None:
            return False
        if progress != self._seen:
            self._seen = progress
            self.last_byte_at = monotonic()
        return True


class Downloads:
    """The open downloads through the present exit of one lease. Any thread may use it."""

    def __init__(self) -> None:
        self._open: set[Download[Any]] = set()
        #: When one of them, which may have ended since, was last seen to get a byte.
        self.last_byte_at = -math.inf

    def add(self, download: Download[Any]) -> None:
        self._poll()
        self._open.add(download)

    def are_arriving(self) -> bool:
        """Whether one of them has had a byte within SILENT_SECONDS."""
        return monotonic() < self._poll() + SILENT_SECONDS

    def _poll(self) -> float:
        """Forgets the downloads that have ended. Returns when the others last had a byte."""
        last_byte_at = -math.inf
        for download in self._open.copy():
            if download.poll():
                last_byte_at = max(last_byte_at, download.last_byte_at)
            else:
                self._open.discard(download)
        self.last_byte_at = max(self.last_byte_at, last_byte_at)
        return last_byte_at
