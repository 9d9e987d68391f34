"""Whether a crawl stays on one exit, through which it may have logged in, or spreads its requests over several.

Each `Site` has one `Spread`, which chooses the lease for its next request. A `Member` is one of the site's leases.
"""

import logging
from enum import Enum, auto

from .._lease.exit import Exit
from .._lease.wanted import Wanted
from .login import Login, LoginSign
from .member import Member

log = logging.getLogger("crawl_leases")


class Mode(Enum):
    #: The server keeps the exit of a session.
    SESSION = auto()
    #: The crawl has needed only one exit so far, so a second one serves only retries.
    ONE_EXIT = auto()
    #: It uses several exits, but a request that is alone goes through that of the login.
    SEVERAL_EXITS = auto()
    #: Its cookie has been sent through several exits at a time, so no exit is special until it logs in.
    ANY_EXIT = auto()
    #: The user wants rotation in any case.
    ROTATING = auto()


class Spread:
    def __init__(self, wanted: Wanted, max_leases: int, *, rotates_from_start: bool) -> None:
        self._target = wanted.target
        self._max_leases = max_leases
        if wanted.session:
            self._mode = Mode.SESSION
        elif rotates_from_start:
            self._mode = Mode.ROTATING
        else:
            self._mode = Mode.ONE_EXIT
        self.login = Login()
        self._has_warned = False
        #: The address at which the site has last served the session or the login.
        self._known_address: str | None = None

    @property
    def uses_several_exits(self) -> bool:
        return self._mode is not Mode.SESSION and self._mode is not Mode.ONE_EXIT

    def kept(self, members: list[Member], waiting: int) -> Member | None:
        """Returns the lease that has the login, if all running and `waiting` requests have to use that one."""
        member = self.login.member
        if member not in members or self._mode in (Mode.SESSION, Mode.ROTATING):
            return None
        if self.login.binds_parallel_requests:
            return member
        return None if self._mode is Mode.ANY_EXIT or self._is_parallel(members, waiting) else member

    def choose(self, free: list[Member]) -> Member:
        """Returns the lease for the next request. A crawl with one exit takes its first lease whenever that is idle."""
        return min(free, key=_load) if self.uses_several_exits or free[0].requests else free[0]

    def note_request(self, members: list[Member], waiting: int) -> None:
        """Changes the mode if the next request makes the crawl a parallel one. Call it just before that starts."""
        if self._mode is Mode.ONE_EXIT and self._needs_several(members, waiting):
            self._mode = Mode.SEVERAL_EXITS
        sends_login = self.login.sign is LoginSign.SENT
        if self._mode is Mode.SEVERAL_EXITS and sends_login and self._is_parallel(members, waiting=1):
            self._mode = Mode.ANY_EXIT

    def note_wait(self, kept: Member, members: list[Member], waiting: int, now: float) -> None:
        """Requests wait for the lease of the login. Says once if other exits would make the crawl faster."""
        if self._has_warned or self._max_leases == 1 or self.login.sign is not LoginSign.SENT:
            return
        waits_for_rate = kept.has_own_rate and kept.turn > now
        if (waits_for_rate or self._is_parallel(members, waiting)) and not kept.has_paused:
            self._has_warned = True
            log.warning(
                "the requests to %s wait for a single exit, because they send a cookie or an Authorization header, "
                "and the crawl may have logged in. If it has not, or the site accepts its login from any address, "
                "pass rotate=True (in Scrapy, CRAWL_LEASES_ROTATE) to use more exits",
                self._target,
            )

    def note_exit(self, member: Member, exit: Exit, *, has_worked: bool) -> bool:
        """Records the exit of a request that has ended. Returns whether the session or the login has moved to it."""
        if self._mode is Mode.SESSION:
            # At a gateway, the user name selects the address.
            address = exit.name if exit.is_fixed else exit.lasting_url
        elif self._mode is not Mode.ROTATING and self.login.has_logged_in and self.login.member is member:
            address = exit.name if exit.is_fixed else exit.server
        else:
            return False
        if address == self._known_address or not member.holding.has_exit(exit):
            return False
        has_moved = self._known_address is not None
        self._known_address = address if has_worked else None
        return has_moved

    def _needs_several(self, members: list[Member], waiting: int) -> bool:
        if min(len(members), self._max_leases) <= 1 or self.kept(members, waiting):
            return False
        return any(member.requests or member.has_own_rate for member in members)

    def _is_parallel(self, members: list[Member], waiting: int) -> bool:
        """Whether more than one request is running or waiting, and the crawl may have several leases."""
        return self._max_leases > 1 and waiting + sum(it.requests - it.ended_requests for it in members) > 1


def _load(member: Member) -> tuple[int, float]:
    """A sort key: the fewest requests come first, and among idle leases the one that has been unused for longest.

    Among busy leases, the one that has had no response for the longest time comes last, because it may hang.
    """
    return member.requests, -member.last_used if member.requests else member.last_used
