"""Helpers for the modules of this folder, which build the scenarios of the simulation at random.

A kind is a function that returns a scenario for a seed. `chance` is always the random generator of one scenario.
"""

from collections.abc import Callable, Mapping
from random import Random

from crawling.failures import answers
from crawling.failures.answers import Answer
from crawling.failures.cases import Case

from ..scenario import Scenario
from ..world.messages import Request

Kinds = dict[str, Callable[[int], Scenario]]
Draw = Callable[[Random], Scenario]
#: The number of pages, unless a kind needs another one. It is enough for the latest outage of a case to begin.
PAGES = 100


def seeded(draws: Mapping[str, Draw]) -> Kinds:
    """Turns functions that take a random generator into kinds, which take a seed.

    The generator is seeded with the name too, so that each kind has random numbers of its own.
    """

    def kind(name: str) -> Callable[[int], Scenario]:
        return lambda seed: draws[name](Random(f"{name} {seed}"))

    return {name: kind(name) for name in draws}


def healthy_case(chance: Random, site: str, pool: str = "10", pages: int = PAGES, page_seconds: float = 0.4) -> Case:
    """Returns a case in which neither the site nor the proxies refuse anything.

    `site` describes what the caller is going to add. `pool` is a number of proxies, or the kind of a gateway.
    """
    seconds = page_seconds * chance.uniform(0.95, 1.05)
    software = chance.choice(answers.SOFTWARE)
    seed = chance.getrandbits(32)
    return Case(seed, "adapter", pool, "https", seconds, software, may_be_long=False, pages=pages, site_traits=[site])


def refuse_first_exit(scenario: Scenario, answer: Answer, after: int = 0) -> Scenario:
    """Makes the site give this answer to the exit of the first request, once it has had `after` requests."""
    exits: list[str] = []

    def override(request: Request, exit: str) -> Answer | None:
        exits.append(exit)
        return answer if len(exits) > after and exit == exits[0] else None

    scenario.website.override = override
    return scenario
