"""The simulated pools of proxies. A `Case` of the benchmark `failures` says how their proxies fail."""

from dataclasses import dataclass, field

from crawling.failures import answers
from crawling.failures.cases import Case
from crawling.failures.crawl import SESSIONS
from crawling.failures.proxies import Proxies
from crawls.rate_limit_kinds import EXITS

PROXY_PORT = 3128
PROBE_TARGET = "probe.example:443"
#: The leases that a proxy of a list allows by default.
LIST_SLOTS = 5
#: The leases that the real benchmarks allow a gateway.
GATEWAY_SLOTS = 100


@dataclass(eq=False)
class Pool:
    name: str
    proxies: Proxies
    #: The leases that each proxy allows.
    slots: int
    unhealthy_at_start: set[str] = field(default_factory=set)

    @classmethod
    def of(cls, case: Case) -> "Pool":
        proxies = Proxies(case, EXITS[: case.exits], "127.96.0.1", "shop")
        return cls("main", proxies, GATEWAY_SLOTS if case.is_gateway else LIST_SLOTS)

    @classmethod
    def expensive(cls) -> "Pool":
        """Returns a rotating gateway that never fails, to which another pool can fall back."""
        case = Case(
            seed=0,
            client="",
            pool="rotating",
            scheme="https",
            page_seconds=0,
            software=answers.SOFTWARE[0],
            may_be_long=False,
        )
        return cls("expensive", Proxies(case, ["127.2.0.1"], "127.97.0.1", "shop"), GATEWAY_SLOTS)

    @property
    def urls(self) -> list[str]:
        """The proxies that a program without leases goes through."""
        users = [f"me-{number}" for number in range(SESSIONS)] if self.proxies.case.pool == "sessions" else ["me"]
        return [f"http://{user}@{address}:{PROXY_PORT}" for address in self.proxies.addresses for user in users]
