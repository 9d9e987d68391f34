"""The simulated sites for the cases of the benchmarks `rate-limit` and `fallback`.

Those benchmarks run real rate limiters such as nginx, which cannot run in virtual time. So this file has a model of
each. A model's `refusal` returns the status, headers and text of a refusal, or None if the request may pass.
"""

import asyncio
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import partial

from crawling import limiters, web
from crawling.failures import answers
from crawling.failures.answers import Answer
from crawling.failures.site import Site
from crawling.limits import Bucket, Limit, Window
from crawling.limits import Response as Refusal
from crawls.rate_limit_kinds import SLOW_PAGE_SECONDS, Kind

from .messages import NoResponse, Request, Response
from .sites import Website

MINUTE = 60


class Nginx(Limit):
    def __init__(self, rate: int = 1, burst: int = 0, *, status: int = 503, connections: int | None = None) -> None:
        super().__init__()
        # A request occupies its connection for as long as a page takes.
        self._limit = Window(connections, SLOW_PAGE_SECONDS) if connections else Bucket(rate, 1 + burst)
        self._status = status

    def refusal(self, address: str, now: float) -> Refusal | None:
        return (self._status, {}, "Refused") if self._limit.refusal(address, now) else None


class Haproxy(Limit):
    """A model of HAProxy, whose window also counts the requests that it refuses."""

    #: The status and the delay of each action. A status of 0 cuts the connection.
    ACTIONS = {"deny": (403, 0), "tarpit": (500, 5), "reject": (0, 0)}

    def __init__(self, count: int, seconds: int, action: str = "deny") -> None:
        super().__init__()
        self._seconds = seconds
        self._status, self.refusal_seconds = self.ACTIONS[action]
        self._times: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=count))

    def refusal(self, address: str, now: float) -> Refusal | None:
        times = self._times[address]
        is_full = len(times) == times.maxlen and now < times[0] + self._seconds
        times.append(now)
        return (self._status, {}, "Refused") if is_full else None


class FixedWindow(Limit):
    """Counts the requests of an address for a minute from the first one, and then starts again."""

    def __init__(self, count: int, *, says_when: bool) -> None:
        super().__init__()
        self._count = count
        self._says_when = says_when
        self._ends: dict[str, float] = defaultdict(float)
        self._requests: Counter[str] = Counter()

    def refusal(self, address: str, now: float) -> Refusal | None:
        if now >= self._ends[address]:
            self._ends[address] = now + MINUTE
            self._requests[address] = 0
        self._requests[address] += 1
        if self._requests[address] <= self._count:
            return None
        headers = {"Retry-After": str(math.ceil(self._ends[address] - now))} if self._says_when else {}
        return 429, headers, "Slow down"


#: Each model takes the arguments of its real limiter.
MODELS: dict[object, Callable[..., Limit]] = {
    limiters.Nginx: Nginx,
    limiters.Haproxy: Haproxy,
    limiters.FlaskLimiter: lambda limit: FixedWindow(int(limit.removesuffix("/minute")), says_when=False),
    limiters.ExpressRateLimit: partial(FixedWindow, says_when=True),
}


def scheme_of(kind: Kind) -> str:
    """Returns "http" or "https" for this kind of site. A real limiter has its own scheme."""
    limit = kind.limit()
    if isinstance(limit, limiters.Limiter):
        return limit.scheme
    return "https" if kind.has_tls else "http"


class LimitedWebsite(Website):
    """A website with the rate limit or the bans of a `Kind`, which describes a site of the real benchmarks."""

    def __init__(self, front: Site, kind: Kind, seconds: float, refusal_seconds: float) -> None:
        """If the rate of this kind changes, it does so after half of the `seconds`.

        A refusal takes `refusal_seconds`, unless a model stands in for a real limiter, which has its own delay.
        """
        super().__init__(front)
        #: Flask-Limiter counts each route by itself, so the pages do not use up the front page's limit.
        self._spares_front_page = isinstance(kind.limit, partial) and kind.limit.func is limiters.FlaskLimiter
        # The kind names a real limiter as a `partial` of its class. The model gets the same arguments.
        if isinstance(kind.limit, partial) and kind.limit.func in MODELS:
            self.limit = MODELS[kind.limit.func](*kind.limit.args, **kind.limit.keywords)
            refusal_seconds = self.limit.refusal_seconds if isinstance(self.limit, Haproxy) else 0
        else:
            self.limit = kind.limit()
        self.tunnel_seconds = kind.tunnel_seconds
        self._refusal_seconds = refusal_seconds
        self._later_rate = kind.later_rate
        self._change_at = seconds / 2
        # A limit works by setting hooks, such as `policy`, in a site of the real benchmarks. They stay after the block,
        # so `respond` can call them.
        site = web.Site(front.hosts[0], delay=kind.page_seconds)
        with self.limit.guarding(site):
            self._hooks = site

    def connect_error(self, host: str, exit: str) -> Answer | None:
        return answers.NO_LISTENER if self._hooks.proxy_error(exit) else None

    async def respond(self, request: Request, exit: str) -> Response:
        if self._later_rate and self.front.now > self._change_at:
            assert isinstance(self.limit, Bucket)
            self.limit.rate = self._later_rate
        try:
            await asyncio.sleep(self._hooks.latency(exit))
        except ConnectionResetError:
            raise NoResponse("the exit has cut the connection") from None
        visit = web.Visit(exit, request.method, request.path, request.headers, b"")
        refusal = None if self._spares_front_page and request.path == "/" else self._hooks.policy(visit)
        if refusal is None:
            return await super().respond(request, exit)
        await asyncio.sleep(self._refusal_seconds)
        status, headers, text = refusal
        if not status:
            raise NoResponse("the limiter has cut the connection")
        return Response(request, status, text, headers)
