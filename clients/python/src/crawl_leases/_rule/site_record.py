"""What a crawler without pacing has learned about one site. No I/O and no clock: the time is an argument.

A single page cannot show a ban. The site may refuse some requests at random, or it may refuse every exit, because it is
down or has banned a cookie. So a ban needs several witnesses: pages that this exit was refused, and that then came
through another one. A refusal was an accident if its exit works again.

A control request repeats a page that has worked, through the same exit. A section is a host with the first part of a
path. The caller, _page/unpaced.py, holds a lock.

The record keeps two things, and `succeed` ends both:

- The evidence against each exit. `refuse` returns the exit's streaks, which the refused page keeps and passes to
  `witness` if it comes later. If that proves a ban, the caller reports the exit and calls `close_case`. An exit with a
  witness that is neither cleared nor reported is an open case.
- A blackout, in which the site refuses every exit. It begins when `suspect` was called for two exits. `take_turn` then
  spaces all requests of the site.
"""

import math
from collections import OrderedDict, deque
from dataclasses import dataclass
from enum import Enum, auto

#: The consecutive refusals that indicate a ban, unless the site is known to refuse at random.
MIN_REFUSALS = 3
#: The pages that must have come through other exits, one after the other, to prove a ban.
MIN_WITNESSES = 2
#: The witnesses that prove a ban from only one section.
MIN_WITNESSES_FOR_SECTION = 5
#: The accepted chance of a false ban at a site that refuses at random, for each tripling of the crawl's requests.
ACCEPTED_CHANCE = 1e-4
#: The seconds for which pages keep their retries while a site refuses every exit.
PATIENCE = 30.0
#: Seconds between two requests to a site that refuses every exit.
PROBE_SECONDS = 1.0
#: The seconds without a request after which it is no longer known that the site refuses every exit.
MEMORY_SECONDS = 120.0
#: The refused exits that never worked after which no more are leased to find one that works.
MAX_FRESH_EXITS = 5
#: If the last sign of a ban is at most BAN_WAVE successes ago, the site is banning one exit after the other.
BAN_WAVE = 50
#: The number of streaks of refusals that are remembered.
MAX_STREAKS = 1000


class Blackout(Enum):
    """Whether the site refuses every exit, also for pages that have worked before."""

    NONE = auto()
    #: It may be a short outage.
    RECENT = auto()
    LASTING = auto()
    #: It lasts, and began while the site was banning one exit after the other.
    OF_BANS = auto()


@dataclass(eq=False)
class RefusalStreak:
    """The refusals of one exit since its last success, on the whole site or in one section."""

    min_witnesses: int = MIN_WITNESSES
    #: The number of refusals, including those of control requests.
    refusals: int = 0
    witnesses: int = 0
    #: How many of the refusals belong to the witnesses.
    proven_refusals: int = 0
    #: When the last witness came.
    witnessed_at: float = -math.inf
    #: Whether a success of its exit has ended it. Pages may still hold it then.
    is_cleared: bool = False
    #: Whether its exit has been reported. It then takes no more witnesses.
    is_closed: bool = False


class SiteRecord:
    def __init__(self) -> None:
        self.successes = 0
        #: The refusal that `swap_left` keeps, or None. Only the caller knows its type.
        self._left: object = None
        #: The streak of each exit and section. The section None stands for the whole site.
        self._streaks: OrderedDict[tuple[str, str | None], RefusalStreak] = OrderedDict()
        #: The value of `successes` at the last refusals that turned out to be accidents. The latest comes first.
        self._accidents: deque[int] = deque(maxlen=8)
        #: The value of `successes` at the last witness against an exit that was not cleared.
        self._successes_at_witness = -math.inf
        #: The one exit that may be reported without proof.
        self._doubtful_exit: str | None = None
        #: The exits whose control request was refused since the site's last success, and whether they had ever worked.
        self.suspects: dict[str, bool] = {}
        self._blackout_since: float | None = None
        #: When the site last refused any request.
        self._refused_at = -math.inf
        #: Seconds between two requests until the next success, or 0 if they are not spaced.
        self._interval = 0.0
        #: When the next of those requests may start.
        self._next_probe = 0.0

    def succeed(self, exit: str, section: str) -> bool:
        """Records a success, which ends the exit's streaks. Returns whether it was suspected of a ban until now."""
        self.successes += 1
        self._end_blackout()
        if not self._streaks:
            return False
        of_section = self._streaks.pop((exit, section), None)
        if of_section is not None:
            of_section.is_cleared = True
        of_site = self._streaks.pop((exit, None), None)
        if of_site is None:
            return False
        of_site.is_cleared = True
        was_suspected = of_site.witnesses > 0
        if was_suspected:
            self._accidents.appendleft(self.successes)
        return was_suspected

    # --- Bans ----------------------------------------------------------------------------------

    def refuse(self, exit: str, section: str, now: float, *, with_control: bool) -> tuple[RefusalStreak, RefusalStreak]:
        """Records a refusal. Returns the exit's streaks for the site and for the section.

        `with_control` adds the refusal of a control request.
        """
        self._note_refusal(now)
        streaks = (
            self._streaks.setdefault((exit, None), RefusalStreak()),
            self._streaks.setdefault((exit, section), RefusalStreak(MIN_WITNESSES_FOR_SECTION)),
        )
        self._streaks.move_to_end((exit, None))
        while len(self._streaks) > MAX_STREAKS:
            self._streaks.popitem(last=False)
        for streak in streaks:
            streak.refusals += 2 if with_control else 1
        return streaks

    def suspect(self, exit: str, now: float, *, has_worked: bool) -> None:
        """Records that the site has refused a control request through this exit.

        Call `refuse` first, because that forgets the suspects if the last refusal was long ago.
        """
        self.suspects.setdefault(exit, has_worked)
        if len(self.suspects) > 1 and self._blackout_since is None:
            self._blackout_since = now
            self.slow_down(PROBE_SECONDS)

    def witness(
        self, streaks: tuple[RefusalStreak, RefusalStreak], refused_at: float, refusals: int, now: float
    ) -> bool:
        """A refused page has come after all. Returns whether that proves a ban of the exit that had these streaks.

        `refused_at` is when the page was refused. `refusals` is 2 if its control request was refused too, and else 1.
        The end of an outage is a witness against every exit. So only a refusal after the last witness counts.
        """
        of_site, _ = streaks
        if of_site.is_cleared:
            self._accidents.appendleft(self.successes)
        else:
            self._successes_at_witness = self.successes
        for streak in streaks:
            is_open = not (streak.is_cleared or streak.is_closed)
            if is_open and refused_at > streak.witnessed_at:
                streak.witnesses += 1
                streak.proven_refusals += refusals
                streak.witnessed_at = now
                if streak.witnesses >= streak.min_witnesses and streak.proven_refusals >= self.refusals_needed:
                    return True
        return False

    @property
    def refusals_needed(self) -> int:
        """The consecutive refusals that indicate a ban. They grow with the crawl, so that errors do not add up."""
        share = self._share_of_random_refusals()
        if not share:
            return MIN_REFUSALS
        # The shortest streak that random refusals are unlikely to cause: share ** length <= chance.
        chance = ACCEPTED_CHANCE / (self.successes + 1)
        return max(MIN_REFUSALS, math.ceil(math.log(chance, share)))

    def _share_of_random_refusals(self) -> float:
        """Estimates which share of all requests the site refuses at random. The result is at most one half."""
        highest = 0.0
        # Each accident yields an estimate for the time since then.
        for accidents_since, successes_then in enumerate(self._accidents, start=1):
            # The 5 extra requests keep a very recent accident from yielding a share near 1.
            requests_since = self.successes - successes_then + 5
            highest = max(highest, accidents_since / requests_since)
        return min(0.5, highest)

    @property
    def _has_recent_witness(self) -> bool:
        return self.successes - self._successes_at_witness <= BAN_WAVE

    @property
    def has_open_case(self) -> bool:
        """Whether an exit needs more requests, so that it is either cleared or reported."""
        if not self._has_recent_witness:
            return False
        return any(streak.witnesses for (_, section), streak in self._streaks.items() if section is None)

    def may_report_without_proof(self, exit: str) -> bool:
        """Whether this exit may be reported although no other can confirm its ban. Only the first to ask may be."""
        if not self._doubtful_exit:
            self._doubtful_exit = exit
        return self._doubtful_exit == exit

    def swap_left(self, refusal: object) -> object:
        """Keeps this refusal, or None, and returns the one that it has kept until now.

        A page without retries cannot be a witness. If the crawl leaves its exit, the caller stores the refusal
        here. The next success of any page then serves as its witness.
        """
        earlier = self._left
        self._left = refusal
        return earlier

    def close_case(self, exit: str) -> None:
        """Forgets the streaks of an exit that is being reported, so that late responses cannot report it again."""
        self.suspects.pop(exit, None)
        sections = [section for name, section in self._streaks if name == exit]
        for section in sections:
            streak = self._streaks.pop((exit, section))
            streak.is_closed = True

    # --- A site that refuses every exit --------------------------------------------------------

    def blackout(self, now: float) -> Blackout:
        if self._blackout_since is None or now > self._refused_at + MEMORY_SECONDS:
            return Blackout.NONE
        if now < self._blackout_since + PATIENCE:
            return Blackout.RECENT
        # At a site that refuses at random, `refusals_needed` is higher, and a recent witness may be an accident.
        is_wave = self._has_recent_witness and self.refusals_needed == MIN_REFUSALS
        return Blackout.OF_BANS if is_wave else Blackout.LASTING

    @property
    def wants_fresh_exit(self) -> bool:
        """Whether the site may have banned only the exits that this crawler has used."""
        never_worked = sum(not has_worked for has_worked in self.suspects.values())
        return never_worked < MAX_FRESH_EXITS

    def exits_to_avoid(self, now: float) -> set[str]:
        """Returns the suspects during a blackout, as long as a fresh exit might work."""
        return set(self.suspects) if self.blackout(now) != Blackout.NONE and self.wants_fresh_exit else set()

    def slow_down(self, interval: float) -> None:
        """Spaces the requests of all exits together, until one succeeds."""
        self._interval = interval

    @property
    def is_slowed_down(self) -> bool:
        return self._interval > 0

    def take_turn(self, now: float) -> float:
        """Returns 0 if a request may start now, and otherwise the seconds until it should ask again."""
        if not self._interval:
            return 0
        if now < self._next_probe:
            return self._next_probe - now
        self._next_probe = now + self._interval
        return 0

    def _note_refusal(self, now: float) -> None:
        if now > self._refused_at + MEMORY_SECONDS:
            self._end_blackout()
        self._refused_at = now

    def _end_blackout(self) -> None:
        """Forgets the suspects, and stops spacing the requests. The streaks stay."""
        self.suspects.clear()
        self._blackout_since = None
        self._interval = 0
        self._next_probe = 0
