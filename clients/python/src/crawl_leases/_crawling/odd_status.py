"""Notices a ban with a status code that is not known to mean one. The caller holds a lock."""

from collections import Counter
from dataclasses import dataclass

#: So often in a row an exit must get a status, while other exits get as many pages.
IN_A_ROW = 5
MAX_EXITS = 1000


@dataclass
class _Run:
    status: int
    #: The number of the site's pages when it began.
    pages: int
    length: int = 0


class OddStatuses:
    """Those of one site."""

    def __init__(self) -> None:
        self._runs: dict[str, _Run] = {}
        self._pages = 0
        #: How often an exit has got a status, and then another one. Such a status is probably about the page.
        self._ended: Counter[int] = Counter()
        self._known: set[int] = set()

    def add(self, exit: str, status: int) -> bool:
        """Returns true, once for each status, if this exit keeps getting it and the others do not."""
        run = self._runs.get(exit)
        if run is not None and run.status != status:
            self._ended[self._runs.pop(exit).status] += 1
        if status < 400:
            self._pages += 1
            return False
        if len(self._runs) > MAX_EXITS:
            self._runs.clear()
        run = self._runs.setdefault(exit, _Run(status, self._pages))
        run.length += 1
        is_odd = run.length >= IN_A_ROW * (1 + self._ended[status]) and self._pages - run.pages >= IN_A_ROW
        if not is_odd or status in self._known:
            return False
        self._known.add(status)
        return True
