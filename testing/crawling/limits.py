"""Rate limits and bans for the fake sites of web.py.

A test or benchmark applies one with `guarding`, and then finds each request that the site has seen in `hits`.
"""

import math
import random
import time
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from .web import FORBIDDEN, Site, Visit

Response = tuple[int, dict[str, str], str]


class Hit(NamedTuple):
    #: When the request arrived, in seconds since 1970.
    at: float
    path: str
    was_refused: bool


def most_within(seconds: float, hits: list[Hit]) -> int:
    """The greatest number of requests in any period of this length."""
    times = sorted(hit.at for hit in hits)
    return max(bisect_left(times, start + seconds) - number for number, start in enumerate(times))


def _too_many(retry_after: float | None) -> Response:
    headers = {} if retry_after is None else {"Retry-After": str(math.ceil(retry_after))}
    return 429, headers, "Slow down"


class Limit:
    """Refuses nothing. It is the base of the other limits."""

    def __init__(self) -> None:
        self._hits: list[Hit] = []

    @property
    def hits(self) -> list[Hit]:
        return self._hits.copy()

    def figures(self) -> list[tuple[str, float, float | None]]:
        """What else a benchmark shows for this site: names, values and upper limits."""
        return []

    def forbids(self, url: str) -> bool:
        """Whether no exit gets this page."""
        return False

    @contextmanager
    def guarding(self, site: Site) -> Iterator[str]:
        """Applies the limit to the site, and yields the URL for crawlers."""

        def policy(visit: Visit) -> Response | None:
            now = time.time()
            refusal = self.refusal_of(visit, now)
            self._hits.append(Hit(now, visit.path, refusal is not None))
            return refusal

        site.policy = policy
        yield site.http

    def refusal_of(self, visit: Visit, now: float) -> Response | None:
        """Returns the refusal for a visit, because of its address or its page, or None if the site serves it."""
        return self.refusal(visit.address, now) or (FORBIDDEN if self.forbids(visit.path) else None)

    def refusal(self, address: str, now: float) -> Response | None:
        return None


class Bucket(Limit):
    """A token bucket for each address, or with `shared` one for all of them. `rate` may be changed."""

    def __init__(self, rate: float, burst: int, *, retry_after: int | None = 1, shared: bool = False) -> None:
        super().__init__()
        self.rate = rate
        self._burst = burst
        self._retry_after = retry_after
        self._shared = shared
        #: For each key: its tokens, and when they were counted.
        self._buckets: dict[str, tuple[float, float]] = {}

    def refusal(self, address: str, now: float) -> Response | None:
        key = "" if self._shared else address
        tokens, then = self._buckets.get(key, (self._burst, now))
        tokens = min(self._burst, tokens + (now - then) * self.rate)
        if tokens >= 1:
            self._buckets[key] = (tokens - 1, now)
            return None
        self._buckets[key] = (tokens, now)
        return _too_many(self._retry_after)


class BanningBucket(Bucket):
    """Bans an address for good after its 20th refusal within 10 seconds."""

    def __init__(self, rate: float, burst: int) -> None:
        super().__init__(rate, burst)
        self._refusals: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=20))

    def refusal(self, address: str, now: float) -> Response | None:
        times = self._refusals[address]
        if len(times) == times.maxlen and times[-1] - times[0] < 10:
            return FORBIDDEN
        refusal = super().refusal(address, now)
        if refusal:
            times.append(now)
        return refusal


class Window(Limit):
    """Accepts `count` requests of an address in any `seconds`. After one more, it refuses for `penalty` seconds.

    With `says_when`, its refusals have the header Retry-After.
    """

    def __init__(self, count: int, seconds: float, *, penalty: float = 0, says_when: bool = True) -> None:
        super().__init__()
        self._seconds = seconds
        self._penalty = penalty
        self._says_when = says_when
        self._accepted: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=count))
        self._closed_until: dict[str, float] = defaultdict(float)

    def refusal(self, address: str, now: float) -> Response | None:
        times = self._accepted[address]
        if now >= self._closed_until[address]:
            is_window_full = len(times) == times.maxlen and now < times[0] + self._seconds
            if not is_window_full:
                times.append(now)
                return None
            self._closed_until[address] = max(times[0] + self._seconds, now + self._penalty)
        return _too_many(self._closed_until[address] - now if self._says_when else None)


class Lottery(Limit):
    """Refuses a share of all requests at random."""

    def __init__(self, share: float, status: int = 429) -> None:
        super().__init__()
        self._share = share
        self._status = status
        self._random = random.Random(1)

    def refusal(self, address: str, now: float) -> Response | None:
        return (self._status, {}, "No") if self._random.random() < self._share else None


class BanningWindow(Window):
    """Gives no warning, and bans an address for good with its first request too many."""

    def __init__(self, count: int, seconds: float) -> None:
        super().__init__(count, seconds, penalty=math.inf, says_when=False)

    def refusal(self, address: str, now: float) -> Response | None:
        refusal = super().refusal(address, now)
        return FORBIDDEN if refusal else None

    def figures(self) -> list[tuple[str, float, float | None]]:
        return [("exits banned", sum(map(bool, self._closed_until.values())), None)]


class Blocklist(Limit):
    """Bans `fifths` of any five addresses in a row. Each of them first gets `after` pages."""

    def __init__(self, fifths: int, after: int = 0) -> None:
        super().__init__()
        self._fifths = fifths
        self._after = after
        self._requests: Counter[str] = Counter()

    def refusal(self, address: str, now: float) -> Response | None:
        is_listed = int(address.rpartition(".")[2]) % 5 < self._fifths
        self._requests[address] += 1 if is_listed else 0
        return FORBIDDEN if self._requests[address] > self._after else None

    def figures(self) -> list[tuple[str, float, float | None]]:
        most_refused = max(self._requests.values()) - self._after
        upper_limit = 15
        return [("most requests to a banned exit", most_refused, upper_limit)]


class LimitedBlocklist(Blocklist):
    """The addresses that it does not ban may send one request in five seconds."""

    def __init__(self, fifths: int) -> None:
        super().__init__(fifths)
        self._bucket = Bucket(rate=0.2, burst=1, retry_after=5)

    def refusal(self, address: str, now: float) -> Response | None:
        return super().refusal(address, now) or self._bucket.refusal(address, now)


class Outage(Limit):
    """Answers 503 after the hundredth request, until `seconds` have passed."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._seconds = seconds

    def refusal(self, address: str, now: float) -> Response | None:
        if len(self._hits) < 100:
            return None
        hundredth_request = self._hits[99]
        return (503, {}, "Down") if now < hundredth_request.at + self._seconds else None


class ForbiddenPages(Limit):
    """Bans the first exit that it sees, and forbids every eighth page to all exits."""

    def __init__(self) -> None:
        super().__init__()
        self.banned: set[str] = set()

    def forbids(self, url: str) -> bool:
        number = url.rpartition("/")[2]
        return number.isdigit() and int(number) % 8 == 7

    def refusal(self, address: str, now: float) -> Response | None:
        self.banned = self.banned or {address}
        return FORBIDDEN if address in self.banned else None
