"""Recognises a crawl that may have logged in, and remembers its exit. Many sites tie a login to the address.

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
        return cls.POSSIBLE if method == "POST" or response_headers.get("set-cookie") else cls.NONE


class Login:
    """What the requests to one site have shown about a login. A `Member` is one of the site's leases."""

    def __init__(self) -> None:
        self.sign = LoginSign.NONE
        #: Whether the crawl has received a cookie and not sent it back. Later cookies then no longer suggest a login.
        self._was_ignored = False
        #: Whether it has sent a POST. Otherwise its cookies are probably just those that every visitor gets.
        self.has_posted = False
        self._lease_and_exit: tuple[Member, Exit] | None = None
        #: Until then, the crawl keeps its exit for the answer to a challenge.
        self._answers_until = -math.inf
        #: The challenges since the last success.
        self._challenges = 0

    @property
    def member(self) -> Member | None:
        """The lease that has the exit of the login."""
        lease_and_exit = self._lease_and_exit
        if lease_and_exit is None or (self.sign is LoginSign.NONE and monotonic() > self._answers_until):
            return None
        member, exit = lease_and_exit
        return member if member.holding.has_exit(exit) else None

    def succeed(self, member: Member, exit: Exit, sign: LoginSign) -> None:
        """Records a successful request. Its exit becomes that of the login, unless another lease has the login."""
        if self.member in (None, member):
            self._lease_and_exit = member, exit
            self._challenges = 0
        if self.sign is not LoginSign.SENT:
            self._was_ignored |= self.sign is LoginSign.POSSIBLE
            self.sign = LoginSign.NONE if sign is LoginSign.POSSIBLE and self._was_ignored else sign

    def note_post(self) -> None:
        self.has_posted = True

    def count_challenge(self, *, is_raised: bool) -> bool:
        """Counts a challenge, and returns whether the crawl keeps its exit so that the program can answer it.

        `is_raised` says that the program gets an exception in place of the challenge, and so cannot answer it. A crawl
        that has sent a POST always keeps its exit.
        """
        self._challenges += 1
        return self.has_posted or not (is_raised or self._challenges > IGNORED_CHALLENGES)

    def await_answer(self, member: Member, exit: Exit) -> None:
        """The program gets the challenge of this exit. The crawl stays there for a while, so that it can answer."""
        self._lease_and_exit = member, exit
        self._answers_until = monotonic() + ANSWER_SECONDS

    def give_up(self) -> None:
        """Forgets the exit with a warning. The crawl keeps the exit of its next good page instead."""
        if self._lease_and_exit is not None and self.sign is not LoginSign.NONE:
            _, exit = self._lease_and_exit
            name = exit.label
            log.warning(
                "this crawl leaves %s, which keeps failing. If it has logged in, it may have to log in again", name
            )
        self.forget_exit()

    def forget_exit(self) -> None:
        self._lease_and_exit = None
        self._answers_until = -math.inf
