"""Decides when the leases of a crawl change their exits, which is called rotation. It runs in the background loop.

A visit is the time that a lease (a `Member`) spends on one exit. It ends with an offer: a report that lets the server
exchange the exit, give it to a waiting crawler, or leave it where it is. A lease can leave its exit only between two
requests. So it first asks in a dry run, and stops taking requests only if the real offer would change something. Leases
that offer their exits together form a round.

A throttled crawl takes extra leases before it rotates faster. Keeping a lease costs nothing, whereas each exchange
costs a write, a line in the binding log and a new TLS connection.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import NamedTuple

from .. import _background
from .._lease.exit import Exit
from .._lease.offers import OfferAnswer
from .._lease.sender import ROUTINE, SOON
from .member import Member
from .visit import SHORTEST_VISIT, Visit

log = logging.getLogger("crawl_leases")

#: A lease wants another exit after VISIT_REQUESTS requests, or after LONGEST_VISIT seconds.
VISIT_REQUESTS = 10
LONGEST_VISIT = 60.0
#: It also wants another one if requests wait, and its next turn is more than LONG_WAIT seconds away.
LONG_WAIT = 0.5
#: Seconds between two dry runs of a crawl that lead nowhere, and between two rounds of exchanges.
ASK_SECONDS = 2.0
#: The seconds that the leases of a round wait for each other, so that their offers share a batch.
GATHER_SECONDS = 0.15
#: The leases that offer their exits for each waiting request while exchanges succeed. Otherwise only one does.
MAX_OFFERS = 4
#: If more leases skip their waits together, their exits become ready in bursts, and stand idle in between.
MAX_OFFERS_IN_BATCH = 8
#: The seconds that a leaving lease waits for the program to read a body. Then it stays.
STREAM_SECONDS = 1.0
#: The most leases that a crawl has with its extra ones. Each needs open files.
MAX_WITH_EXTRAS = 128
#: The seconds after its exit went to another crawler in which requests wait for the next one, whatever their patience.
GIVE_WAY_SECONDS = 300.0


@dataclass(frozen=True)
class Policy:
    """What the settings of a crawler allow."""

    #: Whether a crawl rotates although it has needed only one exit, through which it may have logged in.
    from_start: bool = False
    #: Whether a crawl that waits for a rate may leave an exit early, and whether it may take extra leases.
    skips_waits: bool = True
    takes_extras: bool = True


class _Offer(NamedTuple):
    """One offer, with the exit and the visit that its lease had when it began."""

    member: Member
    exit: Exit
    visit: Visit
    is_dry_run: bool
    #: Whether the lease asks for an exchange. Otherwise it leaves its exit only if the server needs that.
    wants_other: bool


class Rotation:
    """The offers of one crawl. Each of its leases is in one of three states:

    - Staying: it takes requests, even during a dry run. It leaves when it joins a round, when it would wait long for
      its turn, or when a dry run shows that a real offer would change something.
    - Leaving (`visit.is_leaving`): it takes no more requests. Once it is idle, it sends its offer.
    - Offering: it waits for the answer. Then it has another exit, has given way to another crawler, or stays again.
    """

    def __init__(
        self, policy: Policy, max_leases: int, on_change: Callable[[], None], on_move: Callable[[], None]
    ) -> None:
        """`on_change` asks the pool for an update. `on_move` is called when a crawl with one exit has to leave it."""
        self._policy = policy
        self._max_leases = max_leases
        self._on_change = on_change
        self._on_move = on_move
        #: The leases that wait for the answer to an offer or to a dry run.
        self._awaiting_answer: set[Member] = set()
        #: The earliest times for a dry run, for an offer that asks for an exchange, and for a round.
        self._next_dry_run = -math.inf
        self._next_exchange = -math.inf
        self._next_round = -math.inf
        #: Whether the last wish for another exit was met, so that the next one needs no dry run.
        self._finds_exits = False
        #: Whether the last dry run has shown that a real offer would change something.
        self._dry_run_found_change = False
        #: The leases that end their visits together.
        self._round: list[Member] = []
        #: How many leases the crawl may have, with the extra ones.
        self.most_leases = max_leases
        #: When an exit last went to another crawler.
        self._gave_way_at = -math.inf
        #: Whether the crawl spreads its requests over several exits.
        self._spreads = False

    @property
    def needed_leases(self) -> int | None:
        """The number beyond which leases are extra ones, or None if the crawl takes none of those."""
        return self._max_leases if self._policy.takes_extras and self._max_leases > 1 else None

    @property
    def is_from_start(self) -> bool:
        return self._policy.from_start

    @property
    def has_given_way(self) -> bool:
        return monotonic() < self._gave_way_at + GIVE_WAY_SECONDS

    def note_new_lease(self) -> None:
        self._gave_way_at = -math.inf

    def update(
        self,
        ready: list[Member],
        waits_for: Callable[[Member], float] | None,
        waiting: int,
        *,
        spreads: bool,
        kept: Member | None,
    ) -> None:
        """Starts the offers that are due. `ready` has the leases with an exit, and `waiting` counts the waiting
        requests.

        If the crawl can get no more leases, `waits_for` returns when a lease could start the first of those requests.
        Only a crawl that `spreads` over several exits asks for other ones. The lease `kept` has a login, and never
        offers its exit.
        """
        now = monotonic()
        self._spreads = spreads
        if kept is not None and kept not in self._awaiting_answer:
            # The login may have come after a dry run.
            kept.visit.stay()
        may_exchange = spreads and now >= self._next_exchange
        movable = [it for it in ready if it.can_rotate and it is not kept and it not in self._awaiting_answer]
        done = [member for member in movable if may_exchange and _has_finished_visit(member, now)]
        if done and self._may_begin_round(now):
            self._begin_round(ready, done, now)
        self._offer_exits_of_leaving(ready, done, now)
        # The two steps above change which leases are leaving.
        staying = [it for it in movable if not it.visit.is_leaving]
        if may_exchange and self._policy.skips_waits and waits_for:
            self._offer_to_skip_waits(ready, staying, waits_for, waiting, now)
        self._ask_in_dry_run(ready, staying, done, now)

    def end_trial(self, member: Member, ready: list[Member], kept: Member | None) -> None:
        """Asks for a good exit in place of a bad one. If the lease has to keep its exit, any request may use that."""
        if member in self._awaiting_answer:
            return
        member.visit.note_request_without_retries()
        must_keep_exit = member is kept or member.is_shared or member.is_downloading
        if not must_keep_exit:
            member.visit.leave()
            self._start_offer(member, ready, wants_other=True)

    # --- Rounds --------------------------------------------------------------------------------

    def _may_begin_round(self, now: float) -> bool:
        return self._finds_exits and now >= self._next_round and not self._real_offers

    def _begin_round(self, ready: list[Member], done: list[Member], now: float) -> None:
        """Lets the leases with the oldest finished visits leave. The others go on with the crawl meanwhile."""
        size = max(MAX_OFFERS, len(ready) // 2)
        self._round = sorted(done, key=lambda it: it.visit.began)[:size]
        self._next_round = now + ASK_SECONDS
        for member in self._round:
            member.visit.leave()

    def _offer_exits_of_leaving(self, ready: list[Member], done: list[Member], now: float) -> None:
        """Offers the exits of the leaving leases that are idle. Those of a round first wait for each other."""
        idle = [it for it in ready if it.visit.is_leaving and not it.requests and it not in self._awaiting_answer]
        busy_in_round = [it for it in self._round if it.requests and it.visit.is_leaving]
        idle_in_round = [it for it in idle if it in self._round]
        if not busy_in_round:
            self._round = []
        elif idle_in_round:
            gather_until = min(it.last_used for it in idle_in_round) + GATHER_SECONDS
            if now < gather_until:
                asyncio.get_running_loop().call_at(gather_until, self._on_change)
                return
            self._end_round_without(busy_in_round, now)
        for member in idle:
            if member.is_downloading:
                if now > member.last_used + STREAM_SECONDS:
                    member.visit.restart(now)
            elif self._finds_exits or not self._real_offers:
                self._start_offer(member, ready, wants_other=member in done)

    def _end_round_without(self, late: list[Member], now: float) -> None:
        """Ends the round. Its `late` leases stay until the next one, unless they are slow or have stayed long."""
        for member in late:
            visit = member.visit
            if not visit.times.is_slow and now < visit.began + 2 * SHORTEST_VISIT:
                visit.stay()
        self._round = []

    # --- Offers outside a round ----------------------------------------------------------------

    def _offer_to_skip_waits(
        self, ready: list[Member], staying: list[Member], waits_for: Callable[[Member], float], waiting: int, now: float
    ) -> None:
        """Offers the exits whose rate makes requests wait longest, because another exit may be usable at once."""
        most_offers = min(MAX_OFFERS * waiting, MAX_OFFERS_IN_BATCH) if self._finds_exits else 1
        room = most_offers - self._real_offers
        if room <= 0:
            return
        throttled = [it for it in staying if not it.requests and it.works and waits_for(it) > now + LONG_WAIT]
        for member in sorted(throttled, key=waits_for, reverse=True)[:room]:
            if member.has_own_rate and not member.is_downloading:
                member.visit.leave()
                self._start_offer(member, ready, wants_other=True)

    def _ask_in_dry_run(self, ready: list[Member], staying: list[Member], done: list[Member], now: float) -> None:
        """Lets the lease whose last offer is the oldest ask whether a real one would change anything."""
        if not staying or now < self._next_dry_run or self._awaiting_answer:
            return
        expects_round = self._finds_exits and any(not it.visit.is_leaving for it in done)
        if expects_round:
            return  # That round will show whether other crawlers wait.
        oldest = min(staying, key=lambda it: it.visit.offered_at)
        if _is_offer_due(oldest, now):
            self._start_offer(oldest, ready, wants_other=oldest in done)

    # --- One offer and its answer --------------------------------------------------------------

    @property
    def _real_offers(self) -> int:
        """The number of offers that wait for an answer, without the dry runs."""
        return sum(member.visit.is_leaving for member in self._awaiting_answer)

    def _start_offer(self, member: Member, ready: list[Member], *, wants_other: bool) -> None:
        """Sends an offer in the background, or a dry run if the lease is not leaving."""
        visit = member.visit
        offer = _Offer(member, member.exit, visit, is_dry_run=not visit.is_leaving, wants_other=wants_other)
        self._awaiting_answer.add(member)
        _background.keep_running(self._run_offer(offer, ready))

    async def _run_offer(self, offer: _Offer, ready: list[Member]) -> None:
        """Sends the offer, and acts on its answer. Without an answer, the lease keeps its exit."""
        can_retry = all(it.visit.can_retry for it in ready)
        request = {"onlyIfNeeded": not offer.wants_other, "slow": offer.visit.times.is_slow, "canRetry": can_retry}
        gap = self._gap_before(offer)
        answer = await offer.member.holding.offer_exit(offer.exit, request, dry_run=offer.is_dry_run, gap=gap)
        self._awaiting_answer.discard(offer.member)
        if answer is None:
            answer = OfferAnswer("Kept", retry_after=ASK_SECONDS)
        else:
            self._allow_extra_leases(ready, answer.free_exits)
        self._follow_answer(offer, answer)
        if offer.wants_other and not self._finds_exits:
            self._call_off_leaving(ready)
        self._on_change()

    def _gap_before(self, offer: _Offer) -> float:
        """Returns the seconds after the previous batch of reports before this offer may cause the next one."""
        if not offer.is_dry_run or self._dry_run_found_change:
            return SOON
        # While the crawl finds exits, a dry run waits for the batch of the next round.
        return ASK_SECONDS + ROUTINE if self._finds_exits else ROUTINE

    def _allow_extra_leases(self, ready: list[Member], free_exits: int) -> None:
        """Sets `most_leases`. A crawl that a limit for each exit holds back may take the free exits too."""
        wants_extras = self.needed_leases is not None and any(it.has_own_rate for it in ready)
        with_extras = len(ready) + free_exits if wants_extras else 0
        self.most_leases = max(self._max_leases, min(with_extras, MAX_WITH_EXTRAS))

    def _follow_answer(self, offer: _Offer, answer: OfferAnswer) -> None:
        """Lets the lease stay or leave, and sets the times of the next offers."""
        now = monotonic()
        visit = offer.visit
        visit.note_offer(now)
        if offer.is_dry_run:
            self._dry_run_found_change = answer.outcome != "Kept"
        if offer.wants_other:
            self._finds_exits = answer.retry_after < LONG_WAIT
            self._next_exchange = now + answer.retry_after
            asyncio.get_running_loop().call_later(answer.retry_after, self._on_change)

        if answer.outcome == "Kept":
            self._next_dry_run = now + ASK_SECONDS
            visit.stay()
            if offer.wants_other and not answer.retry_after:
                # The exit is trying a higher rate.
                visit.restart(now)
        elif offer.is_dry_run:
            self._next_dry_run = now + LONG_WAIT
            visit.leave()  # The real offer follows once the lease is idle.
        else:
            if answer.outcome == "GaveWay":
                self._gave_way_at = now
            if not self._spreads:
                self._on_move()

    def _call_off_leaving(self, ready: list[Member]) -> None:
        """Lets the leases stay that have not sent their offers yet, because the server has no exits for them."""
        for member in ready:
            if member not in self._awaiting_answer:
                member.visit.stay()


def warn_of_move() -> None:
    log.warning(
        "this crawl moves to another exit, because crawls share the pool or a proxy is being removed. No page is lost. "
        "If the site ties a login to the address, give the crawl a session (in Scrapy, lease_account)"
    )


def _is_offer_due(member: Member, now: float) -> bool:
    """Whether it is time to offer the exit to other crawlers.

    Under a ceiling, the next holder waits a whole interval. So a busy lease offers its exit just after a request.
    """
    due = member.visit.offered_at + SHORTEST_VISIT
    if (pacer := member.pacer) and pacer.keeper.pace and pacer.keeper.pace.under_ceiling:
        return pacer.keeper.last_start > due or now > due + SHORTEST_VISIT
    return now > due


def _has_finished_visit(member: Member, now: float) -> bool:
    """Whether its exit has had its part of the requests. One that is refused stays, until the server has judged it."""
    if member.visit.times.is_slow and not (member.visit.was_refused or member.has_paused):
        return now >= member.visit.began + SHORTEST_VISIT
    visit_seconds = SHORTEST_VISIT if member.visit.requests >= VISIT_REQUESTS else LONGEST_VISIT
    return now >= member.visit.began + visit_seconds and member.works
