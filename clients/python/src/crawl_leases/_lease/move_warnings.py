"""Tells the user that the server has moved a session to another exit, which may have cost its login."""

import logging
from functools import lru_cache
from time import monotonic

log = logging.getLogger("crawl_leases")

#: The seconds before the same warning is repeated. A program may take a new lease for each page of a moved session.
REPEAT_WARNING_SECONDS = 300


class MoveWarnings:
    """Decides which moves of one lease are worth a warning."""

    def __init__(self, target: str | None) -> None:
        self._target = target
        self._warns_of_next_move = True
        #: What the last request has got if it has failed, and otherwise an empty string.
        self._last_failure = ""

    def note_success(self) -> None:
        self._warns_of_next_move = True

    def note_last_failure(self, answer: str) -> None:
        """The next warning quotes this answer. It is empty if the last request has worked."""
        self._last_failure = answer

    def expect_move(self) -> None:
        """Logs the next move only at the level DEBUG, unless a request works before it."""
        self._warns_of_next_move = False

    def tell_of_move(self, message: str) -> None:
        """Logs a move. While a page's retries search for an exit that works, only the first move is a warning."""
        cause = f". Its last request had failed: {self._last_failure}" if self._last_failure else ""
        text = f"SessionMoved: {message} ({self._target or 'no site'}){cause}"
        if self._warns_of_next_move:
            _warn_once(text, monotonic() // REPEAT_WARNING_SECONDS)
        else:
            log.debug("%s", text)
        self._warns_of_next_move = not self._last_failure


@lru_cache
def _warn_once(text: str, _period: float) -> None:
    """The cache swallows a second call with the same text in the same period."""
    log.warning("%s", text)
