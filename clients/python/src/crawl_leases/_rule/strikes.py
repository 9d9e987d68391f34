"""A strike is a failure that may be due to the page or to its exit. This module says how many of them a page gets.

A page is bad, and is given up, after its last strike. A strike stops counting if its exit turns out to be at fault.
`Retries` in retry.py keeps one `Strikes` for each page. A host is flaky if it has recently refused a good page to an
exit that had worked, or to a gateway.

There are three lists, each a part of the one before. `all` has every strike. `recent` has those since the last pardon,
which wipes the count. `_counted` leaves out the forgiven ones, whose exits have since been found at fault.
"""

from .attempt import Attempt
from .host import Host

#: The strikes with the same status that show a bad page.
STRIKES = 3
#: The strikes that show a bad page once another page has proved bad with that status.
BAD_STATUS_STRIKES = 2
#: The strikes of a page that is told to wait. They use none of its retries.
RATE_LIMITED_STRIKES = 11
#: The most strikes that are forgiven because their exits have since refused good pages too.
MAX_FORGIVEN = 10
#: Through a gateway with banned addresses, a page gets free strikes, which use no retry. Their number is SEARCH_FACTOR
#: times the most strikes after which another page has come, and at most MAX_FREE_STRIKES.
SEARCH_FACTOR = 4
MAX_FREE_STRIKES = 64


class Strikes:
    """The strikes of one page."""

    def __init__(self, limit: int, used: int) -> None:
        """`limit` is the user's number of retries, and `used` those that another process has spent."""
        self._limit = limit
        self._used = used
        self.all: list[Attempt] = []
        #: The strikes since the last call of `pardon`.
        self.recent: list[Attempt] = []

    def add(self, attempt: Attempt) -> None:
        self.all.append(attempt)
        self.recent.append(attempt)

    def pardon(self) -> None:
        """Starts the count anew, because the exit or a redirect has turned out to be the cause."""
        self.recent = []

    def used_retries(self, host: Host) -> int:
        """Returns how many of the user's retries are spent. A strike that tells the page to wait spends none."""
        return self._used + sum(not strike.asks_to_wait for strike in self._counted(host))

    def would_be_last(self, host: Host, attempt: Attempt) -> bool:
        """Whether this attempt would be the page's last strike. Call it before `add`, as it counts the attempt itself.

        A page that is told to wait has a limit of its own. Any other ends with its retries, or earlier if it keeps
        getting the same status.
        """
        if not attempt.may_repeat:
            return True
        free_strikes = self._free_strikes(host, attempt)
        if attempt.asks_to_wait:
            return len(self.recent) + 1 >= RATE_LIMITED_STRIKES + free_strikes
        if self.used_retries(host) >= self._limit + free_strikes:
            return True
        enough = self._enough_with_status(host, attempt)
        with_same_status = sum(strike.status == attempt.status for strike in self._counted(host)) + 1
        return enough is not None and with_same_status >= enough

    def have_others_worked(self, host: Host, attempt: Attempt) -> bool:
        """Whether the exit of the last strike has served another page since, which speaks against this page."""
        if not (strikes := self._counted(host)):
            return False
        if attempt.is_gateway:
            return host.worked_from > strikes[-1].ended
        exit = host.exit(attempt.exit)
        if exit.needs_control or not exit.has_worked:
            return False
        return host.exit(strikes[-1].exit).worked_from > strikes[-1].ended

    def _enough_with_status(self, host: Host, attempt: Attempt) -> int | None:
        """Returns how many strikes with this status show a bad page, or None if the page gets all its retries."""
        if attempt.status is None or attempt.status < 400:
            return None  # Errors without a response and captchas come and go.
        # Under a rate limit or at a flaky host, good pages are refused too, so a repeated status shows nothing.
        if attempt.has_rate or host.is_flaky(attempt.ended):
            return None
        if attempt.status == host.bad_status:
            return BAD_STATUS_STRIKES
        # If only the front page could speak against this page, its next exit may be the first that is not banned.
        # A crawl that keeps its exit asks for a missing page instead.
        gets_second_opinion = attempt.keeps_exit and attempt.is_refusal
        can_tell = gets_second_opinion or host.controls.clears_exit(attempt) or self.have_others_worked(host, attempt)
        return STRIKES if can_tell and not attempt.is_gateway else None

    def _counted(self, host: Host) -> list[Attempt]:
        """Returns the recent strikes without those whose exits have since been found at fault."""
        if len(self.recent) >= self._limit + MAX_FORGIVEN:
            return self.recent  # Nothing is forgiven any more, so that the page ends even if all exits are at fault.
        return [it for it in self.recent if it.is_gateway or it.ended > host.exit(it.exit).blamed_at]

    def _free_strikes(self, host: Host, attempt: Attempt) -> int:
        """Returns how many refusals use no retry, because the page may just have met banned addresses of a gateway."""
        if not (attempt.is_gateway and host.is_flaky(attempt.ended)):
            return 0
        refusals = sum(strike.is_refusal for strike in [*self.recent, attempt])
        return min(refusals, SEARCH_FACTOR * host.longest_search, MAX_FREE_STRIKES)
