"""Scenarios that combine each usage of the client with each trouble, such as `login/bans`.

A usage is a way to use the client: its function turns a case into a scenario with a certain program or certain options.
A trouble is a group of failures of the site or the proxies, taken from the benchmark `failures`. Pools are named by
their number of proxies, or by the kind of their gateway. `chance` is the random generator of one case.
"""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple

from crawling.failures import cases
from crawling.failures.cases import NOTHING, Behaviour, Case, Theme, draw_from

from .. import programs
from ..scenario import Scenario
from ..world.pools import Pool
from ..world.sites import Accounts, Cart, OneTimeLinks, Orders, VisitorCookies
from .drawing import PAGES, seeded

LISTS = ("4", "20")
#: A program can keep its address in these pools.
STICKY_POOLS = (*LISTS, "sessions")
ALL_POOLS = (*STICKY_POOLS, "rotating")
#: For each trouble: the behaviours of the site, and those of the proxies. A case draws one of each, and a behaviour
#: that is listed twice is twice as likely.
TROUBLES: dict[str, tuple[Sequence[Behaviour], Sequence[Behaviour]]] = {
    "bans": ([cases.banned_exits, cases.banned_exits, cases.block_page], NOTHING),
    "blocks": ([cases.blocked_exits, cases.blocked_exits, cases.challenge_after_ten], NOTHING),
    "limits": ([cases.rate_limit, cases.rate_limit, cases.overload], NOTHING),
    "errors": ([cases.forbidden_pages, cases.random_errors], NOTHING),
    "outages": ([cases.early_outage, cases.later_outage, cases.later_outage], NOTHING),
    "closed": ([cases.dead_host, cases.closed_host, cases.challenged_exits], NOTHING),
    "proxies": (NOTHING, [cases.flaky, cases.dead_proxies, cases.vendor_outage]),
}
#: With such pages, even a single thread exceeds a rate limit.
QUICK_PAGE_SECONDS = 0.1
DEADLINE = 5
OPTIONS: list[dict[str, Any]] = [
    {"retries": 0},
    {"retries": 2},
    {"wait": 20},
    {"max_leases": 2},
    {"requests_per_proxy": 1},
    {"rotate": True},
    {"rotate": False},
    {"raise_refused": False},
]


def _one_thread(case: Case, chance: Random) -> Scenario:
    return Scenario.of(case, threads=1)


def _cookies(case: Case, chance: Random) -> Scenario:
    return Scenario.of(case, VisitorCookies, threads=chance.choice([1, 4]))


def _login(case: Case, chance: Random) -> Scenario:
    return Scenario.of(case, Accounts, threads=1, program=programs.get_logged_in, keeps_proxy=True)


def _sessions(case: Case, chance: Random) -> Scenario:
    """Two accounts log in, each with a named session."""
    scenario = _login(case, chance)
    scenario.split(2)
    for number, crawler in enumerate(scenario.crawlers):
        crawler.options = {"session": f"account-{number}"}
    return scenario


def _posts(case: Case, chance: Random) -> Scenario:
    program = chance.choice([programs.post, programs.get_and_post])
    website = chance.choice([Orders, Cart]) if program is programs.post else Orders
    return Scenario.of(case, website, program=program)


def _links(case: Case, chance: Random) -> Scenario:
    return Scenario.of(case, OneTimeLinks, threads=chance.choice([1, 8]), hides_redirects=chance.random() < 0.3)


def _cart(case: Case, chance: Random) -> Scenario:
    hides_redirects = chance.random() < 0.3
    return Scenario.of(case, Cart, threads=1, options={"session": "cart"}, hides_redirects=hides_redirects)


def _robots(case: Case, chance: Random) -> Scenario:
    return Scenario.of(case, reads_robots_txt=True)


def _two_pools(case: Case, chance: Random) -> Scenario:
    scenario = Scenario.of(case)
    scenario.pools.append(Pool.expensive())
    return scenario


def _options(case: Case, chance: Random) -> Scenario:
    options = chance.choice(OPTIONS)
    case.client += f" with {options}"
    return Scenario.of(case, options=options)


def _deadline(case: Case, chance: Random) -> Scenario:
    """One of the other usages gets a deadline."""
    build = chance.choice([_one_thread, _sessions, _posts, _links, _two_pools])
    scenario = build(case, chance)
    for crawler in scenario.crawlers:
        crawler.options = crawler.options | {"deadline": DEADLINE}
    return scenario


class Usage(NamedTuple):
    build: Callable[[Case, Random], Scenario]
    pools: Sequence[str] = ALL_POOLS


USAGES = {
    "one-thread": Usage(_one_thread),
    "gateway": Usage(lambda case, _: Scenario.of(case), cases.GATEWAYS),
    "cookies": Usage(_cookies),
    "login": Usage(_login, STICKY_POOLS),
    "sessions": Usage(_sessions, STICKY_POOLS),
    "posts": Usage(_posts),
    "links": Usage(_links),
    "cart": Usage(_cart, STICKY_POOLS),
    "robots": Usage(_robots),
    "two-pools": Usage(_two_pools, LISTS),
    "options": Usage(_options),
    "deadline": Usage(_deadline, LISTS),
}


def _combine(usage: Usage, trouble: str, chance: Random) -> Scenario:
    site, proxies = TROUBLES[trouble]
    case = draw_from(Theme(site, NOTHING, proxies, usage.pools, may_be_long=True), chance.getrandbits(32), "adapter")
    case.pages = PAGES
    if case.rate_limit:
        case.page_seconds = QUICK_PAGE_SECONDS
    return usage.build(case, chance)


KINDS = seeded(
    {f"{name}/{trouble}": partial(_combine, usage, trouble) for name, usage in USAGES.items() for trouble in TROUBLES}
)
