"""Keeps a crawl on one exit while the site may know it by that address.

A crawl has logged in once it has sent a POST and sends a cookie or an Authorization header. All its requests then use
the exit of that POST. With such a header alone it may have logged in, and only a request that runs alone does. A crawl
also stays if the program has just got a challenge, whose answer is valid only from the same exit.

This misses a login in an unusual header or in the URL, and, except in Scrapy, one on another host. A crawl with a login
never gives its exit to another crawler, so such crawls can occupy every exit.
"""

import logging
import math
from collections.abc import Mapping
from enum import Enum, auto
from time import monotonic
from typing import Any

from .._lease.exit import Exit
from .member import Member

log = logging.getLogger("crawl_leases")

#: The seconds that a program has to answer a challenge through the exit that got it.
ANSWER_SECONDS = 120.0
#: The challenges without a success after which we assume that a program which has sent no POST does not answer them.
IGNORED_CHALLENGES = 2
LOGIN_HEADERS = ("cookie", "authorization")


class LoginSign(Enum):
    """What one request shows about a login."""

    NONE = auto()
    #: The response has set a cookie, or has answered a POST. Only the next request shows whether that was a login.
    POSSIBLE = auto()
    #: The request has sent a cookie or an Authorization header.
    SENT = auto()

    @classmethod
    def of(cls, method: str, request_headers: Mapping[Any, Any], response_headers: Mapping[Any, Any]) -> "LoginSign":
        """Reads the sign from a request and its response. The names of the headers must ignore case."""
        if any(map(request_headers.get, LOGIN_HEADERS)):
            return cls.SENT
        if method == "POST" or response_headers.get("set-cookie"):
            return cls.POSSIBLE
        return cls.NONE


class Login:
    """What the requests to one site have shown about a login. A `Member` is one of the site's leases.

    `sign` is the state, and only a successful request or a POST with a login changes it:

    - NONE: the crawl keeps no exit, except for ANSWER_SECONDS after the program has got a challenge.
    - POSSIBLE: it keeps its exit until the next success. That leads to SENT if it has sent a login, and else to NONE.
    - SENT: it keeps its exit. This state never ends.
    """

    def __init__(self) -> None:
        self.sign = LoginSign.NONE
        #: Whether the state POSSIBLE has ended before. It comes only once, because a crawl that has not sent one
        #: cookie back will not send later ones either.
        self._was_possible_before = False
        #: Whether the crawl has sent a POST. Otherwise its cookies are probably just those that every visitor gets.
        self.has_posted = False
        self.has_logged_in = False
        #: The lease and the exit of the last POST that has worked.
        self._last_post: tuple[Member, Exit] | None = None
        #: The lease and the exit that the crawl stays on, whenever it has a reason to stay.
        self._lease_and_exit: tuple[Member, Exit] | None = None
        #: Until then, the crawl keeps its exit for the answer to a challenge.
        self._answer_deadline = -math.inf
        self._challenges_since_success = 0

    @property
    def member(self) -> Member | None:
        """The lease that the crawl stays on. It is None without a reason to stay, or if the lease has left the exit."""
        lease_and_exit = self._lease_and_exit
        if lease_and_exit is None or not self._has_reason_to_stay():
            return None
        member, exit = lease_and_exit
        return member if member.holding.has_exit(exit) else None

    @property
    def binds_parallel_requests(self) -> bool:
        """Whether the crawl has logged in, or its next request will show that."""
        return self.has_logged_in or (self._last_post is not None and self.sign is LoginSign.POSSIBLE)

    def _has_reason_to_stay(self) -> bool:
        """Whether the crawl may have logged in, or may still answer a challenge."""
        return self.sign is not LoginSign.NONE or monotonic() <= self._answer_deadline

    # --- Requests ------------------------------------------------------------------------------

    def note_start(self, member: Member) -> None:
        """A login that has lost its exit takes that of its next request, so that the site sees it from no others."""
        if self.has_logged_in and self.member is None:
            self._lease_and_exit = member, member.exit

    def succeed(self, member: Member, exit: Exit, sign: LoginSign, *, is_post: bool) -> None:
        """Records a successful request. Its exit becomes that of the login, unless another lease has the login."""
        kept = self.member  # This depends on the state, so it is read before that changes.
        if kept is None or kept is member:
            self._lease_and_exit = member, exit
            self._challenges_since_success = 0
        self._change_state(sign)
        if is_post:
            self._last_post = member, exit
        if sign is LoginSign.SENT:
            self.note_sending()

    def note_sending(self) -> None:
        """A request has a cookie or an Authorization header. After a POST, the crawl stays where that was sent."""
        if self._last_post is None or self.has_logged_in:
            return
        member, exit = self._last_post
        if member.holding.has_exit(exit):
            self.has_logged_in = True
            self.sign = LoginSign.SENT
            self._lease_and_exit = self._last_post

    def note_post_with_login(self) -> None:
        """Counts the crawl as logged in before the response, so that parallel requests use the same exit."""
        self.has_logged_in = True
        self.sign = LoginSign.SENT

    def _change_state(self, sign_of_request: LoginSign) -> None:
        """Moves to the state that follows a successful request with this sign."""
        if self.sign is LoginSign.SENT:
            return
        if self.sign is LoginSign.POSSIBLE:
            self._was_possible_before = True
        if sign_of_request is LoginSign.POSSIBLE and self._was_possible_before:
            self.sign = LoginSign.NONE
        else:
            self.sign = sign_of_request

    def note_post(self) -> None:
        self.has_posted = True

    # --- Challenges ----------------------------------------------------------------------------

    def count_challenge(self, *, is_raised: bool) -> bool:
        """Counts a challenge, and returns whether the crawl keeps its exit so that the program can answer it.

        `is_raised` says that the program gets an exception in place of the challenge.
        """
        self._challenges_since_success += 1
        if self.has_posted:
            return True  # It may have logged in, so it stays even if it does not answer.
        if is_raised:
            return False  # The program cannot answer an exception.
        return self._challenges_since_success <= IGNORED_CHALLENGES

    def await_answer(self, member: Member, exit: Exit) -> None:
        """Keeps this exit for ANSWER_SECONDS, so that the program can answer its challenge. It returns at once."""
        self._lease_and_exit = member, exit
        self._answer_deadline = monotonic() + ANSWER_SECONDS

    # --- Leaving the exit ----------------------------------------------------------------------

    def give_up(self) -> None:
        """Forgets the exit with a warning. The crawl keeps another one instead."""
        if self._lease_and_exit is not None and self.sign is not LoginSign.NONE:
            _, exit = self._lease_and_exit
            log.warning(
                "this crawl leaves %s, which keeps failing. If it has logged in, it may have to log in again",
                exit.label,
            )
        self.forget_exit()

    def forget_exit(self) -> None:
        self._lease_and_exit = None
        self._answer_deadline = -math.inf
