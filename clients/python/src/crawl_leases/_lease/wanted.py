"""`Wanted`, which describes the lease that a caller asks for, and the checks of the user's settings that go into it."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple
from uuid import UUID

from ..errors import ApiError, ConfigurationError

#: The largest count or wait that we work with. Programs pass larger ones, such as `sys.maxsize`, to say "no limit".
LARGEST_NUMBER = 2**31 - 1

#: The keys and values of a selector, sorted.
Labels = tuple[tuple[str, str], ...]


class Selected(NamedTuple):
    """The proxies with some labels, in a pool or else in the namespace."""

    pool: str | None
    labels: Labels


#: Where proxies come from: a whole pool, the proxies with some labels, or all proxies of the namespace.
Source = str | Selected | None


@dataclass(frozen=True)
class Wanted:
    """The settings of a lease. It is hashable, so that requests with equal settings can share their leases."""

    pool: str | None
    target: str | None
    selector: Labels | None
    schemes: tuple[str, ...]
    ttl: int
    wait: int
    name: str | None
    session: str | None = None
    #: Whether the server may set the rate of the requests.
    pace: bool = False
    #: An ID that all leases of one crawler for one site share. The server exchanges the exits of leases that have one.
    crawl: str | None = None
    #: How many leases with that ID the crawler needs. Further ones only make it faster.
    needed_leases: int | None = None
    #: Whether the leases only test other exits for a challenge. This keeps them apart from those of the crawl.
    is_for_test: bool = False

    @property
    def source(self) -> Source:
        return join_source(self.pool, self.selector)

    @property
    def host(self) -> str:
        return (self.target or "").strip("[]")

    @property
    def pool_name(self) -> str:
        """The name of the pool without its namespace."""
        return (self.pool or "").rpartition("/")[2]

    def in_pool(self, name: str) -> "Wanted":
        """Returns the same wish for another pool of the same namespace."""
        namespace, slash, _ = (self.pool or "").rpartition("/")
        return replace(self, pool=namespace + slash + name)

    def may_share_proxies(self, other: "Wanted") -> bool:
        """Whether the two leases could get the same proxies, as far as their pools and labels show."""
        if self.pool and other.pool and self.pool_name != other.pool_name:
            return False
        return self.may_share_labels(other)

    def may_share_labels(self, other: "Wanted") -> bool:
        """Whether one proxy could match the selectors of both leases."""
        labels = dict(self.selector or ())
        return all(labels.get(key, value) == value for key, value in other.selector or ())

    def spec(self) -> dict[str, Any]:
        spec: dict[str, Any] = {
            "ttlSeconds": self.ttl,
            "waitSeconds": self.wait,
            "schemes": list(self.schemes),
        }
        if self.pool:
            namespace, _, name = self.pool.rpartition("/")
            spec["poolRef"] = {"name": name, **({"namespace": namespace} if namespace else {})}
        if self.selector:
            spec["selector"] = {"matchLabels": dict(self.selector)}
        if self.target:
            spec["target"] = self.target
            if self.pace:
                spec["keepsPace"] = True
        if self.session:
            spec["session"] = self.session
        if self.crawl:
            spec["crawl"] = {"id": self.crawl} | ({"neededLeases": self.needed_leases} if self.needed_leases else {})
        return spec


def source_of(pool: str | None, selector: object, names: tuple[str, str] = ("pool", "selector")) -> Source:
    """Checks the pool and the selector, and returns what they choose. Errors call them by `names`."""
    pool_option, selector_option = names
    if pool and not isinstance(pool, str):
        raise ConfigurationError(
            f"{pool_option} must be the name of a pool, not {pool!r}. For labels, use {selector_option}"
        )
    if selector is None:
        return pool or None
    if not isinstance(selector, Mapping) or not all(isinstance(it, str) for pair in selector.items() for it in pair):
        raise ConfigurationError(
            f'{selector_option} must map labels to strings, such as {{"geo": "eu"}}, not {selector!r}'
        )
    return join_source(pool, tuple(sorted(selector.items())))


def join_source(pool: str | None, labels: Labels | None) -> Source:
    return Selected(pool or None, labels) if labels else pool or None


def split_source(source: Source) -> tuple[str | None, Labels | None]:
    """Returns the pool and the selector."""
    return source if isinstance(source, Selected) else (source, None)


def session_name(session: object) -> str | None:
    """Turns the user's session into a string. Only strings, integers and UUIDs have the same text in the next run."""
    if session is None or isinstance(session, str):
        return session or None
    if isinstance(session, bool) or not isinstance(session, int | UUID):
        raise ConfigurationError(f"a session must be a string, an integer or a UUID, not {type(session).__name__}")
    return str(session)


def switch(name: str, value: object) -> bool:
    """Checks that a setting is a boolean. The text "false" would count as true, and a number may be meant as a rate."""
    if not isinstance(value, bool):
        raise ConfigurationError(f"{name} must be True or False, not {value!r}")
    return value


def whole_seconds(name: str, seconds: float) -> int:
    """Checks a time, and rounds it up, because the API has no fractions of a second."""
    if not isinstance(seconds, int | float) or not 0 <= seconds < math.inf:
        raise ConfigurationError(f"{name} must be a finite number of seconds, 0 or more, not {seconds!r}")
    return math.ceil(seconds)


@lru_cache(1000)
def wanted_for(source: Source, site: str, session: str | None, ttl: int) -> Wanted:
    """Returns the lease that an adapter needs for a request to this host or domain."""
    if not site:
        message = "spec.target needs the host of the URL, which has none: begin it like https://example.com/"
        raise ApiError(422, "Invalid", message, fields={"spec.target"})
    pool, labels = split_source(source)
    target = f"[{site}]" if ":" in site else site  # An IPv6 address needs brackets.
    return Wanted(pool, target, labels, ("http", "https"), ttl, wait=60, name=None, session=session, pace=True)


def at_least(minimum: int, name: str, value: int) -> int:
    if not isinstance(value, int) or value < minimum:
        raise ConfigurationError(f"{name} must be an integer of at least {minimum}, not {value!r}")
    return min(value, LARGEST_NUMBER)
