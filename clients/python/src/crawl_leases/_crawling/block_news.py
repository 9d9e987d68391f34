"""Tells the user and the server which known block a site answers with. The caller holds the lock of the crawl."""

import logging
import math
from time import monotonic

from .blocks import BLOCKS, Helps
from .rule.host import MAX_EXITS, MEMORY

log = logging.getLogger("crawl_leases")

_ADVICE = {
    Helps.EXIT: "Exits with other addresses may help",
    Helps.BROWSER: "Only a browser can help, and other exits will not",
    Helps.EITHER: "Other exits or a browser may help",
    Helps.NEITHER: "Neither other exits nor a browser will help",
}
#: What the warning can be about.
EVERY_EXIT = "through every exit that was tried"
EVERY_EXIT_AFTER_PAGES = (
    f"{EVERY_EXIT}. It has served pages before, so a slower crawl may avoid that. Pages wait for up to five minutes"
)
SOME_PAGES = f"for some pages, {EVERY_EXIT}"
KEPT_EXIT = "through the exit that this crawl keeps. It stays there, because a pass is bound to the address"


class BlockNews:
    """What has been said about the blocks of one site."""

    def __init__(self) -> None:
        self._warnings: set[tuple[str, str]] = set()
        self._reported_at: dict[tuple[str, str], float] = {}

    def warn(self, host: str | None, name: str, situation: str, raise_option: str | None) -> None:
        """Logs each warning only once. `raise_option` is the setting that would keep block pages from the program."""
        if (name, situation) in self._warnings:
            return
        self._warnings.add((name, situation))
        block = BLOCKS[name]
        hint = f". To get PageRefused instead of the block page, set {raise_option}" if raise_option else ""
        log.warning("%s answers with %s (%s) %s. %s%s", host, block.title, name, situation, _ADVICE[block.helps], hint)

    def take_report(self, exit: str, name: str) -> bool:
        """Whether the server should now hear that this exit gets this block."""
        now = monotonic()
        if now < self._reported_at.get((exit, name), -math.inf) + MEMORY:
            return False
        if len(self._reported_at) > MAX_EXITS:
            self._reported_at = {key: at for key, at in self._reported_at.items() if now < at + MEMORY}
        self._reported_at[exit, name] = now
        return True
