"""Sites for which it matters what is sent again: a retry needs the refusal's cookie or a new signature, or a good page
advances a cursor.

Each function builds one scenario of the simulation with the random generator `chance`. It starts from `healthy_case`,
whose arguments are a description of the site and, optionally, the pool: a number of proxies, or the kind of a gateway.
The website's `override` may replace the answer to any request.
"""

from itertools import count
from random import Random

from crawling.failures import answers
from crawling.failures.answers import Answer

from .. import programs
from ..scenario import Scenario
from ..world.messages import NONCE, Request
from ..world.sites import Cursor
from .drawing import healthy_case, seeded

POOLS = ["4", "10", "rotating"]


def _cookie_of_refusal(chance: Random) -> Scenario:
    refusal = Answer(429, "Too Many Requests", {"Set-Cookie": "key=1", "Retry-After": "0"}, "with a cookie")
    case = healthy_case(chance, "answers 429 until a request has its cookie", chance.choice(POOLS), pages=40)
    scenario = Scenario.of(case, threads=chance.choice([1, 16]))
    scenario.website.override = lambda request, exit: None if request.headers.get("cookie") == "key=1" else refusal
    return scenario


def _cookie_of_ban(chance: Random) -> Scenario:
    case = healthy_case(chance, "bans two exits, with a new cookie each time", chance.choice(POOLS), pages=40)
    scenario = Scenario.of(case, threads=chance.choice([1, 16]))
    # The position of each exit, in the order of their first requests.
    exits: dict[str, int] = {}
    values = count()

    def override(request: Request, exit: str) -> Answer | None:
        exits.setdefault(exit, len(exits))
        is_among_first_two = exits[exit] < 2
        if not is_among_first_two:
            return None
        return Answer(403, "Forbidden", {"Set-Cookie": f"bot={next(values)}"})

    scenario.website.override = override
    return scenario


def _nonces(chance: Random) -> Scenario:
    case = healthy_case(
        chance, "accepts each signature once, and fails four pages once", chance.choice(POOLS), pages=40
    )
    scenario = Scenario.of(case, threads=chance.choice([1, 16]), program=programs.get_signed)
    crashing = set(chance.sample(scenario.urls, 4))
    used: set[str | None] = set()

    def override(request: Request, exit: str) -> Answer | None:
        nonce = request.headers.get(NONCE)
        if nonce in used:
            return answers.FORBIDDEN
        used.add(nonce)
        if request.url not in crashing:
            return None
        crashing.remove(request.url)
        return answers.CRASH

    scenario.website.override = override
    return scenario


def _cursor(chance: Random) -> Scenario:
    options = chance.choice([{}, {"session": "reader"}])
    case = healthy_case(chance, f"keeps a cursor, and fails up to five times in a row, with {options}", "10", pages=40)
    scenario = Scenario.of(case, Cursor, threads=1, options=options)
    failures = {url: chance.randint(1, 5) for url in scenario.urls[5::5]}

    def override(request: Request, exit: str) -> Answer | None:
        if not failures.get(request.url):
            return None
        failures[request.url] -= 1
        return answers.BAD_GATEWAY

    scenario.website.override = override
    return scenario


KINDS = seeded(
    {
        "repetitions/cookie-of-refusal": _cookie_of_refusal,
        "repetitions/cookie-of-ban": _cookie_of_ban,
        "repetitions/nonces": _nonces,
        "repetitions/cursor": _cursor,
    }
)
