"""How many leases a site may have, and how many requests each of them takes at a time. A `Member` is one lease.

A lease's visit is the time that it spends on its present exit. The visit's standing says whether a request has worked
there, and whether the last one has failed.

A lease's pacer throttles it to the rate that the server has set, and pauses its exit after a refusal. The pacer's
`turns` decide when requests may start. They have a timekeeper for the lease and one for each host, which holds the pace
and the pause.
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
#: The most requests that share a lease with a rate. They overlap, so that a slow response does not keep it below that
#: rate. `Pool._new_site` applies this limit when it chooses `Capacity.requests_per_lease`.
MAX_PACED = 8
#: The seconds for which a lease avoids such overlaps after the site has refused one.
OVERLAP_SECONDS = 120.0


@dataclass(frozen=True)
class Capacity:
    max_leases: int
    #: The most requests that a lease takes at a time. Unless it is fixed, it is MAX_PACED, or the HTTP library's limit
    #: for one exit if that is lower.
    requests_per_lease: int
    #: Whether `requests_per_lease` always applies, because the user has set it or the requests belong to a session.
    #: Otherwise a lease takes only one request where that is enough.
    is_fixed: bool

    def has_room(self, member: Member, *, may_share: bool) -> bool:
        """Whether the lease can take another request. `may_share` says that the site cannot get another lease."""
        if member.visit.is_leaving:
            return False
        return not member.requests or member.requests < self._places(member, may_share)

    def _places(self, member: Member, may_share: bool) -> int:
        """Returns how many requests the lease takes at a time. The first case that applies decides:

        - A fixed `requests_per_lease` is used as it is.
        - A lease takes one request if it has no pacer, if its exit has not worked yet, or if its last request failed.
        - A lease with a rate takes `requests_per_lease`. After the site has refused overlapping requests, it takes only
          as many as its rate usually needs, for OVERLAP_SECONDS.
        - A lease without a rate takes one request if the site can get another lease, or if its exit is recovering from
          a pause. Otherwise it takes up to MAX_SHARED.
        """
        most = self.requests_per_lease
        now = monotonic()
        if self.is_fixed:
            return most
        if member.pacer is None:
            # Without a pacer, one request too many would cost the exit a cooldown.
            return 1
        if member.visit.standing is not Standing.WORKING:
            return 1
        if member.rate < math.inf:
            # A site that has refused overlapping requests seems to limit the connections of each address.
            limits_connections = now < member.visit.overlap_refused_at + OVERLAP_SECONDS
            return min(most, math.ceil(member.usual_overlap)) if limits_connections else most
        if not may_share:
            return 1
        timekeepers = member.pacer.turns.all
        is_recovering = any(now < timekeeper.paused_until + RECOVERY_SECONDS for timekeeper in timekeepers)
        return 1 if is_recovering else min(most, MAX_SHARED)
