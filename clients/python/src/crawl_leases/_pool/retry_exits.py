"""Which of a crawl's exits are the best ones for a retry.

Each `Member` is a lease. After a refusal, its exit may pause, which means that it sends nothing for some seconds.

In a throttled crawl, a retry prefers an exit that has just been refused, unless it is pausing. If the rate is too high,
a limiter without a burst refuses every second request, so an exit that has just worked is sure to fail next. Retries of
the first page wait for the exits that have not failed yet, even if those hang until the program's timeout.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import Enum, auto
from time import monotonic

from .member import Member
from .visit import Standing

#: Seconds that a retry waits for the pause of an untried exit, if exits that work have refused its page.
LONGEST_WAIT = 5.0
#: Seconds that a retry waits for an exit that this crawler uses for another site.
HANDOVER_SECONDS = 2.0


class Outlook(Enum):
    """What a retry can expect if it has tried all exits that its site has."""

    NEW_EXIT_SOON = auto()
    NEW_EXIT_LATER = auto()
    NO_NEW_EXIT = auto()


@dataclass(frozen=True)
class Tried:
    """The exits through which a page has failed, by name."""

    exits: Collection[str]
    #: Those of them that may be broken.
    with_error: Collection[str]
    #: When the last attempt ended.
    at: float
    #: Whether the request never takes one of them again.
    needs_new_exit: bool = False
    #: Whether a crawl that may have logged in tries its own exit again.
    may_stay: bool = False
    #: The retry waits for this exit, as long as the crawl has a lease of it.
    preferred_exit: str | None = None

    def is_new(self, member: Member) -> bool:
        """Whether the page has not tried this lease's exit. One that has recovered from an error counts as untried."""
        if member.exit.name not in self.exits or member.exit.name == self.preferred_exit:
            return True
        has_recovered = member.visit.standing is Standing.WORKING
        return member.exit.name in self.with_error and has_recovered


def choose_for_retry(
    tried: Tried, host: str | None, ready: list[Member], outlook: Callable[[], Outlook]
) -> list[Member]:
    """Returns the leases that a retry may take. If there is none, it waits."""
    if preferred := [member for member in ready if member.exit.name == tried.preferred_exit]:
        return preferred
    return _best(_allowed(tried, ready, outlook), tried, host, ready)


def _allowed(tried: Tried, ready: list[Member], outlook: Callable[[], Outlook]) -> list[Member]:
    """Returns the leases that a retry may take at all. It takes an untried exit if one can be had."""
    if untried := [member for member in ready if tried.is_new(member)]:
        # Dead proxies must not keep a page from the only ones that work.
        return ready if all(member.backoff.is_failing for member in untried) else untried
    if tried.needs_new_exit:
        return []
    match outlook():
        case Outlook.NEW_EXIT_SOON:
            return []
        case Outlook.NEW_EXIT_LATER:
            # Until it comes, a broken one must not use up the retries.
            return [it for it in ready if it.visit.standing.has_worked or it.exit.name not in tried.with_error]
        case Outlook.NO_NEW_EXIT:
            return ready


def _best(allowed: list[Member], tried: Tried, host: str | None, ready: list[Member]) -> list[Member]:
    """Narrows the allowed exits down, one preference after the other."""
    longest_wait_until = max(tried.at + LONGEST_WAIT, monotonic())
    members = _prefer(allowed, lambda it: not it.backoff.is_failing)
    if members and all(member.paused_until(host) > longest_wait_until for member in members):
        members = _working_refusers(tried, ready) or members
    members = _prefer(members, lambda it: it.paused_until(host) <= monotonic())
    if not tried.with_error and not any(it.exit.is_fixed for it in members):
        # A new address of a gateway is as likely to work as one that has had its requests.
        return members
    # Above its rate, a limiter without a burst accepts only the requests that follow a refusal.
    if after_refusal := [member for member in members if member.follows_refusal]:
        return after_refusal
    # At a slow rate, leases leave their exits after each page, so all retries would queue for the few that stay.
    if not any(member.has_own_rate for member in ready):
        members = _prefer(members, lambda it: it.visit.standing.has_worked)
    # Refusals come sooner than pages, so the exits that are free first are often the banned ones.
    return _prefer(members, lambda it: not it.visit.standing.has_failed)


def _prefer(members: list[Member], is_better: Callable[[Member], bool]) -> list[Member]:
    """Returns the better members, or all of them if none is better."""
    return [member for member in members if is_better(member)] or members


def _working_refusers(tried: Tried, ready: list[Member]) -> list[Member]:
    """The working exits that have refused the page. A single one does not count: it may be banned from that page."""
    refusing = [it for it in ready if it.exit.name in tried.exits and it.exit.name not in tried.with_error]
    working = [it for it in refusing if it.visit.standing.has_worked and not (it.has_paused or it.backoff.is_failing)]
    return working if len(working) > 1 and not tried.needs_new_exit else []
