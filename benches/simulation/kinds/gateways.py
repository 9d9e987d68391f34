"""Crawls that meet short refusals, mostly through a gateway, where waiting does not help because the address changes.

Each function builds one scenario of the simulation with the random generator `chance`. It starts from `healthy_case`,
whose arguments are a description of the site and, optionally, the pool: a number of proxies, or the kind of a gateway.
The website's `override` may replace the answer to any request. Its `front.now` is the time since the start of the
crawl.
"""

from random import Random

from crawling.failures import answers
from crawling.failures.answers import Answer
from crawling.failures.cases import GATEWAYS, RateLimit, Share

from ..scenario import Scenario
from ..world.messages import Request
from ..world.pools import Pool
from ..world.sites import OneTimeLinks
from .drawing import healthy_case, seeded


def _limited_fallback_pool(chance: Random) -> Scenario:
    answer = chance.choice([answers.TOO_MANY, answers.TOO_MANY_FOR_NOW, answers.UNAVAILABLE_FOR_NOW])
    seconds = chance.randint(35, 100)
    case = healthy_case(chance, f"403 for the first pool, and {answer} for the second for {seconds} s", "4")
    case.banned = Share(1, answers.FORBIDDEN)
    scenario = Scenario.of(case)
    scenario.pools.append(Pool.expensive())

    def override(request: Request, exit: str) -> Answer | None:
        is_paid = exit not in scenario.pools[0].proxies.addresses
        return answer if is_paid and scenario.website.front.now < seconds else None

    scenario.website.override = override
    return scenario


def _links_under_limit(chance: Random) -> Scenario:
    site = "its links work once, and its rate limit answers 403"
    case = healthy_case(chance, site, chance.choice(["10", *GATEWAYS]), page_seconds=0.1)
    case.rate_limit = RateLimit(rate=2, burst=3, answer=answers.FORBIDDEN)
    return Scenario.of(case, OneTimeLinks, threads=chance.choice([1, 8, 8]), hides_redirects=chance.random() < 0.3)


def _ban_page(chance: Random) -> Scenario:
    """Banned exits are redirected to a page with 403. This shows the cost of retrying that page, which never works."""
    redirect = Answer(302, "to a page with 403", {"Location": "/banned"})
    case = healthy_case(chance, f"{redirect} for 30 % of the exits", chance.choice(["10", *GATEWAYS]))
    case.banned = Share(0.3, redirect)
    scenario = Scenario.of(case, threads=chance.choice([1, 16]))
    scenario.website.override = lambda request, exit: answers.FORBIDDEN if request.path == "/banned" else None
    return scenario


KINDS = seeded(
    {
        "gateways/limited-fallback-pool": _limited_fallback_pool,
        "gateways/links-under-limit": _links_under_limit,
        "gateways/ban-page": _ban_page,
    }
)
