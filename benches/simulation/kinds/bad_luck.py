"""Crawls in which a good page can fail several times in a row, through no fault of its own.

Each function builds one scenario of the simulation with the random generator `chance`. It starts from `healthy_case`,
whose arguments are a description of the site and, optionally, the pool: a number of proxies, or the kind of a gateway.
The website's `override` may replace the answer to any request.
"""

from collections import Counter
from random import Random

from crawling.failures import answers
from crawling.failures.answers import Answer
from crawling.failures.cases import GATEWAYS, Share

from ..scenario import Scenario
from ..world.messages import Request
from ..world.sites import VisitorCookies
from .drawing import healthy_case, refuse_first_exit, seeded


def _random_refusals(chance: Random) -> Scenario:
    answer = chance.choice([answers.FORBIDDEN, answers.UNAVAILABLE])
    share = chance.uniform(0.1, 0.4)
    case = healthy_case(chance, f"{answer} for {share:.0%} of the requests", chance.choice(["4", "10"]), pages=200)
    scenario = Scenario.of(case)
    scenario.website.override = lambda request, exit: answer if chance.random() < share else None
    return scenario


def _banned_gateway(chance: Random) -> Scenario:
    share = chance.uniform(0.6, 0.9)
    case = healthy_case(chance, f"bans {share:.0%} of the addresses", chance.choice(GATEWAYS), pages=200)
    case.banned = Share(share, answers.FORBIDDEN)
    return Scenario.of(case)


def _start_url(chance: Random) -> Scenario:
    case = healthy_case(chance, "has one page, and bans 90 % of the exits", chance.choice(["100", "rotating"]), pages=1)
    case.banned = Share(0.9, answers.FORBIDDEN)
    return Scenario.of(case)


def _wave_of_bans(chance: Random) -> Scenario:
    allowed = chance.randint(4, 10)
    case = healthy_case(chance, f"bans an exit after {allowed} requests", chance.choice(["100", *GATEWAYS]), pages=200)
    scenario = Scenario.of(case)
    requests = Counter[str]()

    def override(request: Request, exit: str) -> Answer | None:
        requests[exit] += 1
        return answers.FORBIDDEN if requests[exit] > allowed else None

    scenario.website.override = override
    return scenario


def _no_retries(chance: Random) -> Scenario:
    case = healthy_case(chance, "bans the first exit of a crawl without retries", pages=30)
    return refuse_first_exit(Scenario.of(case, threads=1, options={"retries": 0}), answers.FORBIDDEN, after=0)


def _impatient_visitor(chance: Random) -> Scenario:
    answer = chance.choice([answers.UNAVAILABLE, answers.CUT])
    case = healthy_case(chance, f"{answer} for the exit of a visitor who waits for 20 seconds", pages=30)
    return refuse_first_exit(Scenario.of(case, VisitorCookies, threads=1, options={"wait": 20}), answer, after=10)


def _refusing_neighbours(chance: Random) -> Scenario:
    """The crawl is stopped after a minute, which is enough for the pages of the good host."""
    answer = chance.choice([answers.FORBIDDEN, answers.TOO_MANY])
    case = healthy_case(chance, f"{answer} from five hosts that share four slots with a good one", "4", pages=60)
    scenario = Scenario.of(case, threads=24)
    refused = [f"https://host{number % 5}.example/page/{number}" for number in range(20)]
    scenario.crawlers[0].urls = refused + scenario.urls
    scenario.pools[0].slots = 1
    scenario.time_limit = 60
    scenario.website.override = lambda request, exit: answer if request.url in refused else None
    return scenario


KINDS = seeded(
    {
        "bad-luck/random-refusals": _random_refusals,
        "bad-luck/banned-gateway": _banned_gateway,
        "bad-luck/start-url": _start_url,
        "bad-luck/wave-of-bans": _wave_of_bans,
        "bad-luck/no-retries": _no_retries,
        "bad-luck/impatient-visitor": _impatient_visitor,
        "bad-luck/refusing-neighbours": _refusing_neighbours,
    }
)
