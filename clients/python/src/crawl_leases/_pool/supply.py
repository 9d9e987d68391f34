"""The leases that a site has, the one that it is asking for, and the server's reason if it gets no more.

Each lease is a `Member`, whose `Holding` keeps it alive. The server's reason is called a denial. Each `Site`
has one `Supply`.
"""

import math
from enum import Enum, auto
from time import monotonic

from .._kube.api import exceeds_quota, is_outage
from .._kube.reasons import ENDED_BY, EndedBy
from .._lease.holding import Holding
from .._lease.states import Bound, Lost, Unheld
from ..errors import LeaseError, NoProxyAvailable
from .member import Member

#: What ends a denial whose reason is that other leases have the proxies.
IN_USE = frozenset({EndedBy.RELEASE_IN_POOL, EndedBy.RELEASE_FOR_TARGET})
#: The seconds between a create that has got no proxy and the next one.
PAUSE_SECONDS = 1.0


class Line(Enum):
    """Why a site that wants another lease has to let the crawler's other sites ask first."""

    FOR_API = auto()
    FOR_SLOT = auto()
    #: The other hosts of its domain have all the leases that the pool gives to one domain.
    FOR_DOMAIN = auto()


class Supply:
    def __init__(self) -> None:
        self.members: list[Member] = []
        #: The lease that is being created. A site has at most one of these.
        self.incoming: Holding | None = None
        self.line: Line | None = None
        #: The lease that it has last removed. Other adapters may still share that one.
        self.last_left: Holding | None = None
        self._paused_until = -math.inf
        #: Why there are no more leases, and when the server has said so.
        self.denial: LeaseError | None = None
        self.denied_at = -math.inf
        #: The fallback pools that the server has named with the latest exit.
        self.fallback_pools: tuple[str, ...] = ()

    @property
    def ready(self) -> list[Member]:
        """The leases that have an exit."""
        return [member for member in self.members if isinstance(member.holding.state, Bound)]

    @property
    def size(self) -> int:
        """The number of its leases, including the one that it is asking for."""
        return len(self.members) + (1 if self.is_asking else 0)

    @property
    def is_asking(self) -> bool:
        """Whether a create is under way, or has just been denied."""
        return self.incoming is not None or self.is_paused

    @property
    def is_paused(self) -> bool:
        return monotonic() < self._paused_until

    @property
    def taken_slots(self) -> int:
        """The number of slots that its leases occupy or are about to get."""
        if self.denial is None or self.is_at_quota:
            return len(self.members) + (0 if self.incoming is None else 1)
        return len(self.ready)  # A lease that waits for the end of a cooldown takes no slot.

    @property
    def is_pending(self) -> bool:
        """Whether one of the leases waits in the server's queue."""
        if self.incoming is not None and self.incoming.is_pending:
            return True
        return any(member.holding.is_pending for member in self.members)

    @property
    def loads_api(self) -> bool:
        """Whether its create has had no answer yet, or waits in the server's queue for any slot of the pool."""
        if self.incoming is None:
            return False
        if not self.incoming.is_pending:
            return True
        return not self.members and (self.denial is None or self.lacks_first_slot)

    @property
    def is_in_line(self) -> bool:
        return self.line is not None

    def join_line(self, line: Line) -> None:
        self.line = line

    def expect(self, holding: Holding | None) -> None:
        """Sets the lease that is being created, or None. Either way, the site leaves the line."""
        self.incoming = holding
        self.line = None

    def add(self, member: Member) -> None:
        self.members.append(member)
        self.forget_denial()

    def remove(self, members: list[Member]) -> list[Member]:
        """Removes these leases, and returns them, because the caller has to release them."""
        if members:
            self.last_left = members[-1].holding
            self.members = [member for member in self.members if member not in members]
        return members

    def refresh(self) -> list[Member]:
        """Follows the changes of the holdings. Removes the leases that have ended, and returns them."""
        ended = []
        for member in self.members:
            state = member.holding.state
            if isinstance(state, Bound):
                member.follow(state)
                self.fallback_pools = state.exit.fallback_pools
                if member.holding.was_lent and not state.exit.allows(member.host):
                    ended.append(member)  # The server has chosen this exit for another host.
            elif isinstance(state, Lost | Unheld):
                if _blocks_site(state.failure):
                    self.deny(state.failure)
                    return self.remove(self.members)
                ended.append(member)
        return self.remove(ended)

    # --- Denials -------------------------------------------------------------------------------

    def deny(self, denial: LeaseError | None) -> None:
        """Stores the server's reason. An outage of the API does not count as a denial, and clears the last one."""
        self.denial = None if denial and is_outage(denial) else denial
        self.denied_at = monotonic()

    def pause(self) -> None:
        """Delays the next create by PAUSE_SECONDS."""
        self._paused_until = monotonic() + PAUSE_SECONDS

    def resume(self) -> None:
        self._paused_until = -math.inf

    def doubt_denial(self) -> None:
        """Marks the denial as old, so that the server is asked again."""
        self.denied_at = -math.inf

    def forget_denial(self) -> None:
        self.denial = None
        self.denied_at = -math.inf

    @property
    def denial_ends(self) -> set[EndedBy | None]:
        """What would end the reasons of the denial. None stands for a reason that only a newer server knows."""
        reasons = self.denial.causes if isinstance(self.denial, NoProxyAvailable) else ()
        return {ENDED_BY.get(reason) for reason in reasons}

    @property
    def _are_proxies_in_use(self) -> bool:
        return not IN_USE.isdisjoint(self.denial_ends)

    @property
    def is_site_blocked(self) -> bool:
        """Whether the owner of the fleet forbids this site."""
        return _blocks_site(self.denial)

    @property
    def is_at_quota(self) -> bool:
        return exceeds_quota(self.denial)

    @property
    def awaits_release(self) -> bool:
        """Whether a release would end its denial."""
        return self.is_at_quota or self._are_proxies_in_use

    @property
    def may_lack_slot(self) -> bool:
        """Whether the release of another site's lease may let it grow."""
        if self.is_in_line:
            return self.line is not Line.FOR_API
        if self.size == 0 or self.is_at_quota:
            return True
        return self.is_pending and (not self.denial_ends or self._are_proxies_in_use)

    @property
    def lacks_first_slot(self) -> bool:
        """Whether it is certain that only the release of another site's lease can give it an exit."""
        if self.ready:
            return False
        return self.size == 0 or self.is_at_quota or EndedBy.RELEASE_IN_POOL in self.denial_ends

    @property
    def waits_for_others(self) -> bool:
        """Whether it has no lease because the proxies are in use."""
        return not self.members and self._are_proxies_in_use


def _blocks_site(denial: LeaseError | None) -> bool:
    return isinstance(denial, NoProxyAvailable) and denial.causes.keys() == {"SiteBlocked"}
