"""How many leases a site may have, and how many requests each of them takes at a time. A `Member` is one lease.

A lease's pacer throttles it to the rate that the server has set, and pauses its exit after a refusal.
"""

import math
from dataclasses import dataclass
from time import monotonic

from .member import Member
from .visit import Standing

#: Unless the user sets a number, these are the requests that share a lease when no more leases can be had.
MAX_SHARED = 4
#: A refused exit pauses. These are the seconds after that in which its lease takes only one request at a time, because
#: the server may be about to learn a rate.
RECOVERY_SECONDS = 1.0
#: The requests that share a lease with a rate. They overlap, so that a slow response does not keep it below that rate.
MAX_PACED = 8
#: The seconds for which a lease avoids such overlaps after the site has refused one.
OVERLAP_SECONDS = 120.0


@dataclass(frozen=True)
class Capacity:
    max_leases: int
    requests_per_lease: int
    #: Whether the user has set `requests_per_lease`. Otherwise a lease takes only one request where that is enough.
    is_fixed: bool

    def has_room(self, member: Member, *, may_share: bool) -> bool:
        """Whether the lease can take another request. `may_share` says that the site cannot get another lease."""
        if member.visit.is_leaving:
            return False
        return not member.requests or member.requests < self._places(member, may_share)

    def _places(self, member: Member, may_share: bool) -> int:
        """Returns how many requests the lease takes at a time."""
        most = self.requests_per_lease
        now = monotonic()
        if self.is_fixed:
            return most
        # Without a pacer, one request too many would cost the exit a cooldown.
        if member.pacer is None or member.visit.standing is not Standing.WORKING:
            return 1
        if member.rate < math.inf:
            # A site that has refused overlapping requests seems to limit the connections of each address.
            limits_connections = now < member.visit.overlap_refused_at + OVERLAP_SECONDS
            return min(most, math.ceil(member.usual_overlap)) if limits_connections else most
        if not may_share:
            return 1
        is_recovering = any(now < keeper.paused_until + RECOVERY_SECONDS for keeper in member.pacer.turns.all)
        return 1 if is_recovering else min(most, MAX_SHARED)
