"""The steps that a page asks its driver to carry out. The drivers are `Adapter` and the middleware for Scrapy.

A page is a generator. It yields a step, and the driver sends back the answer that the step's class describes. A
`Ticket` is the right to send one request through a lease. `Acquire`, the first step, has its own module.
"""

from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import Future
from typing import Any, NamedTuple, TypeVar

from .._pool import LoginSign, Ticket
from .._responses.outcome import Outcome
from .acquire import Acquire
from .case import Sent

T = TypeVar("T")


class Send(NamedTuple):
    """Send the page's request. Answer with `Sent`, or with None if no further request can follow it."""

    ticket: Ticket


class Wait(NamedTuple):
    """Wait for work of the background loop, and answer with its result."""

    future: "Future[Any]"


class CloseIdleConnections(NamedTuple):
    """Close the idle connections. Proxies fail, perhaps because their vendor limits their number."""


class Control(NamedTuple):
    """Send a request to the page's origin that has no login, stores no cookie and follows no redirect.

    Answer with its `Outcome`, or with None if it was not sent.
    """

    ticket: Ticket
    method: str
    path: str
    #: Whether it has to wait for the lease's pace, because the ticket's own turn is used.
    waits_for_turn: bool = False


class Confirm(NamedTuple):
    """Answer with `Final`. In Scrapy, other middlewares may change the response before that."""

    outcome: Outcome | None


class Final(NamedTuple):
    """The driver's answer to `Confirm`: what it knows once nothing can change the response any more."""

    #: What the request and its response show about a login.
    sign: LoginSign
    #: The attempt, if its outcome differs from that in `Confirm`.
    changed: Sent | None = None


class Done(NamedTuple):
    """The attempt is over, and its ticket is finished."""

    outcome: Outcome
    tries_again: bool
    #: Whether the program gets a challenge without a retry, because the crawl keeps the exit.
    returns_challenge: bool = False


#: The steps between `Send` and `Confirm`, which find the cause of a failure.
Check = Wait | CloseIdleConnections | Control
Steps = Generator[Acquire | Send | Check | Confirm, Any, T]


class Cursor:
    """A driver's position in the steps of one attempt."""

    def __init__(self, steps: Steps[Done]) -> None:
        self._steps = steps
        self.step: object = next(steps)

    def expect(self, kind: type[T]) -> T:
        assert isinstance(self.step, kind), f"the attempt is at {type(self.step).__name__}"
        return self.step

    def answer(self, value: object) -> None:
        try:
            self.step = self._steps.send(value)
        except StopIteration as end:
            self.step = end.value

    async def run_checks(self, carry_out: Callable[[Check], Awaitable[object]]) -> None:
        """Carries out all checks. The page gets their exceptions too, so that it can finish its tests' tickets."""
        while isinstance(self.step, Check):
            try:
                result = await carry_out(self.step)
            except BaseException as error:
                self.step = self._steps.throw(error)
            else:
                self.answer(result)
