"""Decides where a retry begins after a redirect has failed: at the first URL, or at the hop that has failed.

A hop is one request in a chain of redirects. Retrying only the hop is often better, because the first URL may work only
once, or have an effect. A hop is retried through the exit that got the redirect. Its URL may be bound to that address,
and if it is a block page that refuses everybody, other exits would be blamed for it.
"""

from enum import Enum, auto
from http import HTTPStatus

from .._lease.pace import MAX_PAUSE
from .attempt import Attempt, Kind
from .backoff import backoff
from .table import Owner, Row

#: The retries of a hop before its chain may start again at the first URL. They use none of the page's retries.
HOP_RETRIES = 3


class Restart(Enum):
    FIRST_URL = auto()
    #: The hop is retried as the row in table.py says.
    HOP = auto()
    #: The hop gets one of its free retries, after a backoff. Its failures so far no longer count against it.
    FREE_HOP = auto()


class Hops:
    """Counts the free retries of one page's hop. `limit` is the user's number of retries."""

    def __init__(self, limit: int) -> None:
        self._limit = min(HOP_RETRIES, limit)
        self._retries = 0

    def choose(self, attempt: Attempt, control: Attempt | None, row: Row) -> Restart:
        """Returns where the retry begins. `control` is the control request through the same exit, if any."""
        if attempt.redirected_exit is None:
            return Restart.FIRST_URL
        is_control_redirected = control is not None and control.is_redirected_too
        if is_control_redirected or attempt.retry_after > MAX_PAUSE:
            self._retries = HOP_RETRIES  # The redirect itself is the refusal.
            return Restart.FIRST_URL
        if not attempt.is_block:
            # A server error is no ban, so nothing is gained by repeating the first URL. Only a 503 may be one.
            is_server_error = attempt.kind is Kind.SERVER_ERROR and attempt.status != HTTPStatus.SERVICE_UNAVAILABLE
            if row.pauses_exit or (is_server_error and self._retries >= self._limit):
                return Restart.HOP
            return self._take_retry(self._limit)
        # A session would only meet this block again, and a control request will show whether the redirect is at fault.
        may_be_page = row.owner is Owner.UNKNOWN and attempt.has_control_page and self._retries < HOP_RETRIES
        if attempt.has_session and may_be_page:
            return Restart.HOP
        if attempt.has_session or attempt.exit != attempt.redirected_exit:
            return self._take_retry(1)
        return Restart.FIRST_URL

    def free_delay(self, attempt: Attempt) -> float:
        """Returns the seconds before a free retry."""
        # `backoff` gives no delay for the first two failures. Adding 2 makes even the first retry wait.
        return max(backoff(self._retries + 2), attempt.asked_pause)

    def _take_retry(self, limit: int) -> Restart:
        """Uses one free retry of the hop. After `limit` of them, the chain starts again at its first URL."""
        if self._retries >= limit:
            return Restart.FIRST_URL
        self._retries += 1
        return Restart.FREE_HOP
