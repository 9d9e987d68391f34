"""Warns the user of the known block page that a site answers with, and says when the server should hear of it.

A block's `name` is its key in `BLOCKS`. The callers are in `_page/news.py`, and hold the lock of the crawl.
"""

import logging
import math
from time import monotonic

from .._blocks.known import BLOCKS
from .._blocks.table import ADVICE
from .._responses.outcome import BANNED_STATUS
from .._rule.attempt import LONGEST_GAP, SUSPECT_STREAK
from .._rule.host import MAX_EXITS, MEMORY

log = logging.getLogger("crawl_leases")

#: The seconds of nothing but block pages after which every exit counts as blocked. A shorter time proves nothing,
#: because block pages arrive faster than good ones.
BLOCKED_SECONDS = 10.0

#: The situations that a warning can describe.
EVERY_EXIT = "through every exit that was tried"
EVERY_EXIT_AFTER_PAGES = (
    f"{EVERY_EXIT}. It has served pages before, so the crawl may have been too fast, and pages wait for up to five "
    "minutes"
)
SOME_PAGES = f"for some pages, {EVERY_EXIT}"
KEPT_EXIT = "through the exit that this crawl keeps. It stays there, because a pass is bound to the address"
#: The advice for a crawl that already uses a browser, in place of the usual advice to take one.
BROWSER_ADVICE = {
    "browser": "Your browser has not passed it, so ask the site for access or for an API.",
    "either": ADVICE["exit"],
}


def advice_for(name: str, *, in_browser: bool) -> str:
    advice = ADVICE | BROWSER_ADVICE if in_browser else ADVICE
    return advice[BLOCKS[name].helps]


class BlockNews:
    """What has been said about the blocks of one site."""

    def __init__(self) -> None:
        #: The warnings so far: the block, the situation, and whether only one exit had been tried.
        self._warnings: set[tuple[str, str, bool]] = set()
        self._retried_challenges: set[str] = set()
        self._reported_at: dict[tuple[str, str], float] = {}
        #: When the first block page of the present streak came, and when its last one came.
        self._since = -math.inf
        self._last = -math.inf
        self._streak_length = 0
        #: The start of the last good request before that streak.
        self._worked_from = -math.inf

    def extend_streak(self, worked_from: float) -> bool:
        """Counts a block page, and returns whether only block pages have come for BLOCKED_SECONDS.

        `worked_from` is the start of the host's last good request. A new value or a long gap begins a new streak.
        """
        now = monotonic()
        if worked_from != self._worked_from or now > self._last + LONGEST_GAP:
            self._since = now
            self._streak_length = 0
            self._worked_from = worked_from
        self._last = now
        self._streak_length += 1
        return self._streak_length >= SUSPECT_STREAK and now >= self._since + BLOCKED_SECONDS

    def warn(
        self,
        host: str | None,
        name: str,
        situation: str,
        *,
        in_browser: bool,
        only_proxy: str | None = None,
    ) -> None:
        """Logs each warning only once.

        `only_proxy` is set if no other exit was tried. The warning then comes again when others have the block too.
        """
        key = name, situation, only_proxy is not None
        key_for_several_exits = name, situation, False
        if key in self._warnings or key_for_several_exits in self._warnings:
            return
        self._warnings.add(key)
        title = BLOCKS[name].title
        advice = advice_for(name, in_browser=in_browser)
        if situation == EVERY_EXIT_AFTER_PAGES:
            advice = f"If the block stays, {advice[0].lower()}{advice[1:]}"
        if only_proxy:
            situation = situation.replace(EVERY_EXIT, f"through {only_proxy}, the only exit that was tried")
        log.warning("%s answers with %s (%s) %s. %s", host, title, name, situation, advice)

    def warn_of_retries(self, host: str, name: str, status: int | None, banned_status_option: str) -> None:
        """Says once how a crawl that keeps its exit can get this challenge without any further request."""
        if name in self._retried_challenges:
            return
        self._retried_challenges.add(name)
        remedy = f"set {banned_status_option}=[]" if status == BANNED_STATUS else 'let a rule return "OK" for them'
        log.warning(
            "%s challenges the exit that this crawl keeps with status %s (%s). Unless other exits are challenged too, "
            "the crawl retries, and may lose a login by moving. If your program answers challenges, %s.",
            host,
            status,
            name,
            remedy,
        )

    def claim_report(self, exit: str, name: str) -> bool:
        """Returns whether to tell the server that this exit gets this block. It says yes only once a minute."""
        now = monotonic()
        if now < self._reported_at.get((exit, name), -math.inf) + MEMORY:
            return False
        if len(self._reported_at) > MAX_EXITS:
            self._reported_at = {key: at for key, at in self._reported_at.items() if now < at + MEMORY}
        self._reported_at[exit, name] = now
        return True
