"""Finds the exits through which pages take several times as long as through the others. No I/O and no clock.

A visit is the time that a lease spends on one exit. The forwarder has the same rule in `plan/speed.rs`.
"""

import math
from collections import deque
from dataclasses import dataclass

#: The number of the crawl's latest pages that an exit is compared with.
COMPARED_PAGES = 64
#: With fewer pages than this, no exit counts as slow.
FEWEST_PAGES = 16
#: A page is slow above max(TIMES_MEDIAN × median, TIMES_QUARTILE × upper quartile, SHORTEST_SLOW_PAGE seconds). The
#: quartile allows for sites that have many large pages.
TIMES_MEDIAN = 3.0
TIMES_QUARTILE = 2.0
SHORTEST_SLOW_PAGE = 0.5
#: Requests without a response make a visit slow once they have taken longer than LOST_PAGES slow pages, and longer
#: than SHORTEST_LOSS seconds.
LOST_PAGES = 10.0
SHORTEST_LOSS = 30.0


@dataclass
class VisitTimes:
    """What a lease has seen on its present exit, in seconds."""

    pages: int = 0
    fastest: float = math.inf
    #: The time of first attempts that got no response. A retry may hang because of its page.
    lost: float = 0.0
    is_slow: bool = False


class PageTimes:
    """How long the latest pages of a crawl have taken."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=COMPARED_PAGES)

    def add_page(self, visit: VisitTimes, seconds: float) -> None:
        visit.pages += 1
        visit.fastest = min(visit.fastest, seconds)
        visit.is_slow = self._is_slow(visit)
        self._seconds.append(seconds)

    def add_loss(self, visit: VisitTimes, seconds: float) -> None:
        visit.lost += seconds
        visit.is_slow = self._is_slow(visit)

    def _is_slow(self, visit: VisitTimes) -> bool:
        """Whether the exit is slow. One slow page may be a large one, so the fastest of several must be slow."""
        fastest = visit.fastest if visit.pages > 1 else 0.0
        may_be_slow = fastest > SHORTEST_SLOW_PAGE or visit.lost > SHORTEST_LOSS
        if not may_be_slow or len(self._seconds) < FEWEST_PAGES:
            return False
        times = sorted(self._seconds)
        median = times[len(times) // 2]
        quartile = times[len(times) * 3 // 4]
        slow_page = max(TIMES_MEDIAN * median, TIMES_QUARTILE * quartile, SHORTEST_SLOW_PAGE)
        return fastest > slow_page or visit.lost > max(SHORTEST_LOSS, LOST_PAGES * slow_page)
