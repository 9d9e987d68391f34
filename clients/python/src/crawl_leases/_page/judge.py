"""A judge hands the attempts of one page to a rule, and carries out its decisions with the pool and the log.

A `Case` is one attempt, and a `Ruling` says what follows from it. Before it decides, a judge may ask for two tests. A
control CONNECT shows whether the proxy opens any tunnel, and a control request repeats a page that has worked.

There is one judge for a crawl with pacing, and one for a crawl without. The caller holds the lock of the crawl.
"""

from abc import ABC, abstractmethod
from time import monotonic
from typing import ClassVar, NamedTuple

from .._pool import Ticket
from .._responses.outcome import Outcome, Result
from .._rule.attempt import Attempt, Kind
from .._rule.backoff import NO_BACKOFF
from .._rule.retry import Retries
from .case import Case, Ruling
from .crawl import Crawl
from .host_memory import HostMemory
from .news import note_working_pool


class FallbackOffer(NamedTuple):
    """The page has a fallback pool that it could try."""

    #: Whether no page of the host has come through its own pool for two minutes.
    is_pool_silent: bool
    was_tried: bool


class Judge(ABC):
    #: Whether a page waits for a failing proxy without using its retries.
    waits_for_proxies: ClassVar[bool]
    #: The results of a control request after which its page is no longer used as one.
    distrusted: ClassVar[tuple[Result, ...]]

    def __init__(self, retries: Retries) -> None:
        self._retries = retries

    @abstractmethod
    def needs_control_connect(self, case: Case) -> bool:
        """Whether to test the proxy after this error."""

    @abstractmethod
    def observe(self, case: Case) -> bool:
        """Sees each attempt that may be a failure before `fail` does. Returns whether that needs a control request."""

    @abstractmethod
    def shows_state_of_page(self, case: Case) -> bool:
        """Whether the outcome says what a request that is redirected to this page will get."""

    @abstractmethod
    def read_control(self, case: Case, control: Outcome) -> Outcome:
        """Returns the outcome as which the control request counts."""

    @abstractmethod
    def counts_as_page(self, outcome: Outcome) -> bool:
        """Whether the log counts this response as a good one."""

    @abstractmethod
    def succeed(self, case: Case) -> Ruling:
        """Records a success, which may show that the exits of earlier attempts were at fault."""

    @abstractmethod
    def fail(self, case: Case, control: Outcome | None, fallback: FallbackOffer | None) -> Ruling:
        """Records a failure, and decides whether and when the page is retried."""

    @abstractmethod
    def blame(self, crawl: Crawl, memory: HostMemory, ticket: Ticket, refusal: Outcome) -> None:
        """This exit was redirected to a page with this refusal, and the page has come through another one."""

    def fallback_attempts(self, case: Case, *, is_pool_silent: bool) -> int:
        """Returns how many attempts the page gets in each fallback pool."""
        return case.memory.host.fallbacks.attempts(monotonic())

    def end_fallback(self, case: Case, *, has_come: bool) -> None:
        self._retries.end_fallback(case.memory.host, monotonic(), has_come=has_come)

    def _record_success(self, case: Case) -> list[Attempt]:
        """Returns the earlier attempts that this success shows to be the fault of their exits."""
        ticket = case.ticket
        if case.outcome.is_served:
            note_working_pool(case)
        case.crawl.pool.feedback.set_backoff(ticket, NO_BACKOFF)
        attempt = Attempt(ticket.exit.name, Kind.OK, ticket.started, monotonic())
        return self._retries.succeed(case.memory.host, attempt)
