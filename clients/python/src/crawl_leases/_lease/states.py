"""The states of a `Holding`, which keeps one lease. holding.py has the transitions between them."""

import math
from dataclasses import dataclass, field
from typing import Protocol

from ..errors import LeaseError
from .downloads import Downloads
from .exit import Exit
from .pacer import Holder, Pacer
from .sender import Sender
from .term import Term

#: The errors in a row after which the lease gets another exit.
MAX_ERRORS = 3


@dataclass
class Unheld:
    """The lease has not been acquired yet, or was released."""

    failure: LeaseError


@dataclass
class Changing:
    """The lease is getting its first exit, or another one. The task of this state does that."""

    #: The exit that is being replaced. It is None before the first one, and if the server has taken the exit away.
    previous: Exit | None
    #: Whether the lease is in the server's queue.
    is_pending: bool = False

    def set_pending(self, is_pending: bool) -> None:
        self.is_pending = is_pending


@dataclass
class Bound:
    """The lease has an exit. The task of this state renews it."""

    #: Its URL and its fallback pools may be updated. It still equals the `Exit` that earlier requests have got.
    exit: Exit
    sender: Sender
    term: Term
    #: None if the requests keep no pace, or if the server sets none.
    pacer: Pacer | None = None
    #: "OK" or "Error" for the last request. It is None if the next result has to be reported, whatever it is.
    last_result: str | None = None
    #: Errors since the last response.
    errors: int = 0
    #: Whether it has got the exit at a rotation, so that nobody waits for the news of its first page.
    has_rotated: bool = False
    downloads: Downloads = field(default_factory=Downloads)

    def start_pacing(self, pacer: Pacer) -> None:
        self.pacer = pacer

    def follow_exchange(self, previous: "Bound") -> None:
        """Notes that the server has given this exit in exchange for that of `previous`, whose pace it continues."""
        self.has_rotated = True
        if self.pacer and previous.pacer:
            self.pacer.keeper.take_over(previous.pacer.keeper)
            # The first success needs no report of its own if this process has had the exit before.
            self.last_result = "OK" if self.pacer.keeper.last_start > -math.inf else None

    def update_exit(self, exit: Exit) -> None:
        """Takes a newer description of the same exit."""
        self.exit = exit

    def begin_term(self, term: Term) -> None:
        self.term = term

    def note_result(self, result: str) -> None:
        self.last_result = result

    def forget_result(self) -> None:
        self.last_result = None

    def update_error_streak(self, result: str, host: str | None, *, has_backoff: bool) -> bool:
        """Counts the errors in a row. Returns whether they have reached MAX_ERRORS, and then starts again at 0."""
        # If the exit pauses because of its errors, the server decides when the lease gets another one.
        is_paused = self.pacer is not None and self.pacer.is_pausing(host)
        if result != "Error" or is_paused or has_backoff:
            self.errors = 0
            return False
        self.errors += 1
        if self.errors < MAX_ERRORS:
            return False
        self.errors = 0
        return True


@dataclass
class Lost:
    """The lease has got no exit. The task of this state waits, and then tries to get another lease."""

    failure: LeaseError


LeaseState = Unheld | Changing | Bound | Lost


class StateMachine(Holder, Protocol):
    """What the parts of a `Holding` need of it. Only the `Holding` itself enters another state."""

    @property
    def state(self) -> LeaseState: ...
    def notify_users(self) -> None: ...
