"""Decides which page a control request asks for, and what its answer proves.

A control request tests an exit without any login. It never repeats a request of the program, which might advance a
cursor. So it asks for the front page, although that can mislead: a cache may serve it to banned exits, many APIs refuse
it to everybody, and a ban may cover only a part of the site. If a page depends on such an answer, a path that does not
exist gives a second opinion. A crawl that cannot retry through other exits finally tests the section of its page.
"""

import math
from enum import Enum, auto

from .._lease.pace import MAX_PAUSE
from .attempt import PATIENCE, Attempt, Kind


class ControlPage(Enum):
    FRONT = auto()
    #: A random path. Any answer that is no failure, usually a 404, counts as served.
    MISSING = auto()
    #: The path of the page that has failed, with the method OPTIONS, which does not fetch it.
    SECTION = auto()


class Access(Enum):
    """What is known about anonymous access to the control page."""

    UNKNOWN = auto()
    #: It has never been served, and a page has waited long because of that.
    DOUBTFUL = auto()
    #: That page was given up, but the next one has come, so the control page seems to be refused to everybody.
    CLOSED = auto()
    SERVED = auto()


class Opinion(Enum):
    """What follows from the answer for the missing page."""

    #: It adds nothing, so the answer for the front page stands.
    AGREES = auto()
    #: It is forbidden. That overrules the front page only if another exit is served.
    NEEDS_OTHER_EXIT = auto()
    OVERRULES = auto()


class Pause:
    """Makes a test ever rarer while it finds nothing."""

    def __init__(self) -> None:
        self.until = -math.inf
        self._seconds = PATIENCE

    def begin(self, now: float) -> None:
        self.until = now + self._seconds
        self._seconds = min(2 * self._seconds, MAX_PAUSE)


class Controls:
    """What the control requests to one host have shown."""

    def __init__(self) -> None:
        self.page = ControlPage.FRONT
        self.access = Access.UNKNOWN
        #: The ways in which the front page has failed.
        self._front_failures: set[Kind] = set()
        self._opinion_pause = Pause()
        self.section_pause = Pause()

    def note(self, control: Attempt) -> None:
        """Records the answer for `page`."""
        if control.kind is Kind.OK:
            self.access = Access.SERVED
        else:
            self._front_failures.add(control.kind)

    def clears_exit(self, attempt: Attempt) -> bool:
        """Whether a served control page shows that the exit was not the cause of this failure."""
        return self.page is ControlPage.MISSING or attempt.kind in self._front_failures

    def proves_nothing(self, attempt: Attempt, control: Attempt) -> bool:
        """Whether the control request may have failed only because its page does so for everybody."""
        if self.access is Access.SERVED or not control.has_response:
            return False
        return control.kind is not attempt.kind or (self.access is Access.CLOSED and control.kind is Kind.FORBIDDEN)

    # --- A control page that is refused to everybody -------------------------------------------

    def note_long_wait(self) -> None:
        """A page has been retried for long, because its control requests fail too."""
        if self.access is Access.UNKNOWN:
            self.access = Access.DOUBTFUL

    def note_page(self, *, has_waited_long: bool) -> None:
        """The page that has waited has come, so its control requests were right, or the crawl goes on without it."""
        if self.access in (Access.DOUBTFUL, Access.CLOSED):
            self.access = Access.UNKNOWN if has_waited_long else Access.CLOSED

    # --- The second opinion --------------------------------------------------------------------

    def may_ask_missing_page(self, now: float) -> bool:
        return self.page is ControlPage.FRONT and now >= self._opinion_pause.until

    def weigh(self, attempt: Attempt, front: Attempt, missing: Attempt) -> Opinion:
        """Compares the two answers through the exit of the attempt. Each failure postpones the next such test."""
        if missing.kind is Kind.OK:
            return Opinion.AGREES if front.kind is Kind.OK else Opinion.OVERRULES
        self._opinion_pause.begin(missing.ended)
        if missing.kind is not attempt.kind or missing.kind is front.kind:
            return Opinion.AGREES
        return Opinion.NEEDS_OTHER_EXIT if missing.kind is Kind.FORBIDDEN else Opinion.OVERRULES

    def use_missing_page(self, *, was_served: bool) -> None:
        self.page = ControlPage.MISSING
        self.access = Access.SERVED if was_served else Access.UNKNOWN
