"""The table of the rule for failures: what a failed attempt can show, and what follows from it.

`Retries._examine` in retry.py chooses the first finding that applies, in the order below.

A strike is a failure that may be due to the page or to its exit. A control request tells those apart: it asks for the
front page through the same exit. A cut is a request without a response. An exit that pauses sends nothing for
some seconds.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from .backoff import LeaseBackoff


class Owner(StrEnum):
    """Who is at fault for a failure."""

    PROXY = "Proxy"
    HOST = "Host"
    EXIT = "Exit"
    PAGE = "Page"
    #: The attempt is a strike. It belongs to the exit if the page comes later.
    UNKNOWN = "Unknown"


class Finding(Enum):
    #: A test has shown that another exit works, so the crawl moves and the page begins anew. moves.py has that rule.
    WORSE_EXIT = auto()
    #: The site's certificate is not accepted. The first time, a proxy may have replaced it. The host counts neither.
    DOUBTFUL_CERTIFICATE = auto()
    BAD_CERTIFICATE = auto()
    #: The proxy is unreachable or says 402, 407 or 429. Or it opens no tunnel to a host that has worked, or cuts a
    #: control request too while most exits have no cuts.
    BROKEN_PROXY = auto()

    # The site refuses the exit. That is shown by a refused control request, by a 429 at a page's first attempt, or by a
    # further refusal of an exit that is already blamed. At a gateway, only the control request counts. A 429
    # does not count behind a redirect, or if it asks for a pause of over two minutes.

    #: The exit has a fixed address.
    REFUSED_EXIT = auto()
    #: It is a gateway, whose next connection has another address.
    REFUSED_ADDRESS = auto()
    #: It is a gateway at which a session or a login keeps its address.
    REFUSED_KEPT_ADDRESS = auto()

    # Nothing can tell the exit from the page. Either no tunnel to the host opens, or it has failed at least twice in a
    # row and has served no page, or its control requests prove nothing.

    #: It has never worked, an exit that opened no tunnel to it has since served another host, and retries are left.
    UNREACHABLE_HOST = auto()
    #: It answers 429 or a 503 that is worth a wait, or has worked before and has now tripped its circuit breaker.
    BUSY_HOST = auto()
    #: It answers 403, the page has not had this address before, and fewer than 64 attempts have failed.
    SEARCH_FOR_EXIT = auto()
    #: The page has retries left, or the host has been failing for less than its 15 seconds to start.
    STARTING_HOST = auto()
    DEAD_HOST = auto()

    # The failure is a strike. strikes.py says how many of them a page gets.

    #: It is the last strike, but also the only one, because the request must not be repeated.
    ONLY_STRIKE = auto()
    #: It is the last strike, and other pages or a control request have worked meanwhile.
    BAD_PAGE = auto()
    #: A gateway's address is refused, and the host is flaky. Up to 64 of these strikes use no retry.
    BAD_LUCK = auto()
    #: The page gets a 429, or a 503 with Retry-After, and it has failed before or keeps its exit.
    TOLD_TO_WAIT = auto()
    FURTHER_STRIKE = auto()
    #: It is the first strike, another page has proved bad with this status, and the crawl has parallel requests.
    LIKE_BAD_PAGE = auto()
    FIRST_STRIKE = auto()


class Retry(Enum):
    """When the next attempt begins. The pause that a site asks for counts up to two minutes."""

    NEVER = auto()
    AT_ONCE = auto()
    #: Meanwhile the exit serves other pages, which saves a control request.
    AFTER_ONE_SECOND = auto()
    #: After one to three seconds.
    AFTER_RANDOM_PAUSE = auto()
    #: At once after the first two failures, and then after 1, 2, 4, 8 and 16 seconds.
    AFTER_BACKOFF = auto()
    #: After the delay of AFTER_BACKOFF, or after Retry-After if that is longer.
    AFTER_BACKOFF_OR_AS_ASKED = auto()
    #: At once after the first failure, and then after 1, 2, 4, 8 and 16 seconds, or after Retry-After.
    AFTER_HOST_BACKOFF = auto()
    #: After the delay of AFTER_HOST_BACKOFF, but no later than the end of the host's time to start.
    WITHIN_START = auto()
    #: After the longest of a random pause, 1, 2, 4, 8 and 16 seconds from the second strike on, and Retry-After.
    AFTER_LONG_PAUSE = auto()


class Row(NamedTuple):
    owner: Owner
    retry: Retry
    #: Whether the server hears of the refusal, so that the exit pauses.
    pauses_exit: bool = False


TABLE = {
    Finding.WORSE_EXIT: Row(Owner.EXIT, Retry.AT_ONCE),
    Finding.DOUBTFUL_CERTIFICATE: Row(Owner.UNKNOWN, Retry.AT_ONCE),
    Finding.BAD_CERTIFICATE: Row(Owner.PAGE, Retry.NEVER),
    Finding.BROKEN_PROXY: Row(Owner.PROXY, Retry.AFTER_BACKOFF),
    Finding.REFUSED_EXIT: Row(Owner.EXIT, Retry.AT_ONCE, pauses_exit=True),
    Finding.REFUSED_ADDRESS: Row(Owner.EXIT, Retry.AT_ONCE),
    Finding.REFUSED_KEPT_ADDRESS: Row(Owner.EXIT, Retry.AFTER_BACKOFF_OR_AS_ASKED),
    Finding.UNREACHABLE_HOST: Row(Owner.HOST, Retry.AT_ONCE),
    Finding.BUSY_HOST: Row(Owner.HOST, Retry.AFTER_HOST_BACKOFF),
    Finding.SEARCH_FOR_EXIT: Row(Owner.HOST, Retry.AT_ONCE),
    Finding.STARTING_HOST: Row(Owner.HOST, Retry.WITHIN_START),
    Finding.DEAD_HOST: Row(Owner.HOST, Retry.NEVER),
    Finding.ONLY_STRIKE: Row(Owner.UNKNOWN, Retry.NEVER),
    Finding.BAD_PAGE: Row(Owner.PAGE, Retry.NEVER),
    Finding.BAD_LUCK: Row(Owner.UNKNOWN, Retry.AT_ONCE),
    Finding.TOLD_TO_WAIT: Row(Owner.UNKNOWN, Retry.AFTER_LONG_PAUSE),
    Finding.FURTHER_STRIKE: Row(Owner.UNKNOWN, Retry.AFTER_RANDOM_PAUSE),
    Finding.LIKE_BAD_PAGE: Row(Owner.UNKNOWN, Retry.AFTER_ONE_SECOND),
    Finding.FIRST_STRIKE: Row(Owner.UNKNOWN, Retry.AT_ONCE),
}


@dataclass(frozen=True)
class Decision:
    """What follows from a failed attempt. The caller only carries it out."""

    owner: Owner
    #: Seconds until the next attempt, or None if the page is given up.
    delay: float | None
    #: The backoff of the lease from now on.
    backoff: LeaseBackoff
    pauses_exit: bool = False
    #: Whether the lease takes another exit, without a cooldown.
    leaves_exit: bool = False
    #: Whether the page tries the fallback pools before its next attempt, or before it is given up.
    falls_back: bool = False
    #: Whether the next attempt repeats only the hop of a redirect, through the exit that got the redirect.
    repeats_hop: bool = False
    #: Whether the program gets this exit's challenge, so that its next requests must go there.
    awaits_answer: bool = False
