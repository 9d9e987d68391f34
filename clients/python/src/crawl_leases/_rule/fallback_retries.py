"""The attempts of one page in one fallback pool. The ordinary table decides when they begin."""

from dataclasses import replace

from .attempt import Attempt, Kind
from .host import Host
from .retry import Retries
from .table import Decision


class FallbackRetries:
    """They have their own record of the host, because the page's own pool shows nothing about this one."""

    def __init__(self, patience: float, cause: Kind) -> None:
        """`cause` says how the page has failed in its own pool."""
        self._host = Host(patience)
        self._retries = Retries()
        self._cause = cause
        self._paid_attempts = 0

    def fail(self, attempt: Attempt, ration: int) -> Decision:
        """`ration` is the number of attempts that the page is worth. Without a delay, the page leaves this pool."""
        decision = self._retries.fail(self._host, attempt)
        # A site that tells only this pool to wait will probably serve it later.
        is_promising = attempt.asks_to_wait and attempt.kind is not self._cause
        if not (is_promising or attempt.kind is Kind.PROXY_ERROR):
            self._paid_attempts += 1
        delay = decision.delay if self._paid_attempts < ration else None
        pauses_exit = is_promising and attempt.kind is Kind.RATE_LIMITED and not attempt.is_gateway
        return replace(decision, delay=delay, pauses_exit=pauses_exit)
