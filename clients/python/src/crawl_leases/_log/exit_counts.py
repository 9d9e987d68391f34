"""Keeps track of the exits behind a count, so that the log says no more than they have shown. No I/O and no clock.

An exit is None at a gateway whose address may change with each request, so it stands for several exits.
The npm package does the same in `exit-counts.ts`.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from .._rule.host import MAX_EXITS


class ExitsSeen(NamedTuple):
    """The exits through which some requests went. It only tells one exit from several."""

    first: str | None = None
    are_several: bool = False

    def with_exit(self, exit: str | None) -> "ExitsSeen":
        is_other = exit is None or self.first not in (None, exit)
        return ExitsSeen(self.first or exit, self.are_several or is_other)

    @property
    def is_one(self) -> bool:
        return self.first is not None and not self.are_several


@dataclass
class ExitPages:
    """The pages that have come through one exit."""

    proxy: str
    pages: int = 0
    #: How many of them had each error status.
    errors: dict[int, int] = field(default_factory=dict)


class LoneStatus(NamedTuple):
    """An error status that only one exit has got."""

    status: int
    proxy: str
    #: The pages with that status, all pages of that exit, and the pages of the other exits.
    errors: int
    pages: int
    other_pages: int


class PagesByExit:
    def __init__(self) -> None:
        self._exits: dict[str, ExitPages] = {}

    def add(self, exit: str, proxy: str, status: int) -> None:
        """Counts a page. If there are too many exits, it forgets the one that has been unused for longest."""
        record = self._exits.pop(exit) if exit in self._exits else ExitPages(proxy)
        self._exits[exit] = record
        record.pages += 1
        if status >= 400:
            record.errors[status] = record.errors.get(status, 0) + 1
        if len(self._exits) > MAX_EXITS:
            del self._exits[next(iter(self._exits))]

    def exit_with(self, status: int, count: int) -> ExitPages | None:
        """Returns the exit that has got this status `count` times."""
        return next((it for it in self._exits.values() if it.errors.get(status) == count), None)
