"""What follows when a site refuses one page for the rate, and the exit can pause. No I/O and no clock.

Usually the site has a limit, and the page only has to wait. But some pages answer so to everybody. These must neither
teach the server a limit, nor be tried for ever.
"""

from dataclasses import dataclass

from ._pace import MAX_PAUSE
from ._site_record import PROBE_SECONDS, Pauses, SiteRecord

#: A page is given up after so many refusals. All requests to a site wait for its robots.txt, so that gets fewer.
MAX_TRIES, MAX_TRIES_OF_ROBOTS_TXT = 12, 4
#: The wait of a page doubles up to so many seconds. Its tries then last longer than a minute.
MAX_DELAY = 10
#: A page waits for a `Retry-After` of up to so many seconds.
MAX_PAGE_PAUSE = 60
#: After so many refusals of an exit in a row, a retry asks for another exit, even if that needs one more lease.
STUBBORN = 3


@dataclass(frozen=True)
class Step:
    #: Whether the exit pauses and the server learns from the refusal. Otherwise the page may be the cause.
    counts: bool
    tries_again: bool
    #: Seconds before the retry.
    delay: float
    needs_other_exit: bool
    #: Whether the retry should come before new pages.
    is_urgent: bool


class RateRefusals:
    """Those of one page."""

    def __init__(self, site: SiteRecord, *, is_account: bool, is_robots_txt: bool) -> None:
        self._site = site
        self._is_account = is_account
        self._max_tries = MAX_TRIES_OF_ROBOTS_TXT if is_robots_txt else MAX_TRIES
        self._refusals = self._tries = 0
        #: How often other pages have come between two of its refusals.
        self._overtaken = 0
        self._successes_of_site = 0
        self._exits: set[Pauses] = set()

    def add(self, exit: str, started: float, now: float, retry_after: int | None) -> Step:
        site, is_first = self._site, not self._refusals
        pauses = site.limit(exit, now, is_new_page=is_first)
        was_overtaken = not is_first and site.successes > self._successes_of_site
        self._refusals += 1
        self._overtaken += was_overtaken
        self._successes_of_site = site.successes
        self._exits.add(pauses)
        is_free = site.limits_everything(now) and not was_overtaken
        self._tries += not is_free
        counts = self._blames_rate(pauses, now, is_free=is_free) and self._may_report(exit, pauses, retry_after)
        pauses.add(started, now, retry_after, is_reported=counts)
        asked = min(retry_after or 0, MAX_PAGE_PAUSE)
        if is_free and not counts:
            site.slow_down(max(PROBE_SECONDS, asked))
        backoff = 1 if was_overtaken else min(2 ** max(0, self._tries - 2), MAX_DELAY)
        delay = 0 if is_first or is_free else max(backoff, asked)
        needs_other_exit = pauses.refusals >= STUBBORN and not self._is_account
        # Pages that are refused everywhere must not keep the others from showing that the site works.
        is_urgent = delay <= 1 and (not site.limits_many_pages or (is_first and needs_other_exit))
        return Step(counts, self._tries < self._max_tries, delay, needs_other_exit, is_urgent)

    def succeed(self, now: float) -> None:
        self._site.pass_limit(now)
        for pauses in self._exits:
            pauses.has_witness = True

    def _blames_rate(self, pauses: Pauses, now: float, *, is_free: bool) -> bool:
        if pauses.has_witness:
            return True
        if self._is_account:
            # No other exit can show more, and only a cooldown gets the account away from this one.
            return not self._overtaken
        if self._refusals == 1:
            # While no page has worked, the first pages may all be bad ones.
            return self._site.successes > 0 or pauses.refusals < STUBBORN
        return (is_free and self._overtaken < 2) or (self._refusals == 2 and self._site.has_limit(now))

    def _may_report(self, exit: str, pauses: Pauses, retry_after: int | None) -> bool:
        """A refusal that would start a cooldown needs a sign that the site still serves others."""
        if pauses.seconds_with(retry_after) <= MAX_PAUSE:
            return True
        is_alone = (pauses.has_witness or self._is_account) and not self._site.limits_many_pages
        return is_alone or self._site.may_report_without_proof(exit)
