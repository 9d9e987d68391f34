"""Decides about the retries of one page within one fallback pool, which a page tries when its own pool has failed.

The ordinary rule says when each retry begins. This module only limits their number, because such a pool costs more.
"""

from dataclasses import replace

from .attempt import Attempt, Kind
from .host import Host
from .retry import Retries
from .table import Decision


class FallbackRetries:
    """The attempts of one page. They have their own record of the host, as other pools say nothing about this one."""

    def __init__(self, patience: float, cause: Kind) -> None:
        """`cause` says how the page has failed in its own pool."""
        self._host = Host(patience)
        self._retries = Retries()
        self._cause = cause
        self._counted_attempts = 0

    def fail(self, attempt: Attempt, max_attempts: int) -> Decision:
        """Decides what follows a failed attempt. If the decision has no delay, the page leaves this pool.

        `max_attempts` does not include failures of the proxy, or refusals that promise the page after a wait.
        """
        decision = self._retries.fail(self._host, attempt)
        # A site that tells only this pool to wait will probably serve it later.
        is_promising = attempt.asks_to_wait and attempt.kind is not self._cause
        if not (is_promising or attempt.kind is Kind.PROXY_ERROR):
            self._counted_attempts += 1
        delay = decision.delay if self._counted_attempts < max_attempts else None
        pauses_exit = is_promising and attempt.kind is Kind.RATE_LIMITED and not attempt.is_gateway
        return replace(decision, delay=delay, pauses_exit=pauses_exit)
