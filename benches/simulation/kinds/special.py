"""Rare situations for which the client has special handling, and which the other kinds seldom draw.

Each function builds one scenario of the simulation with the random generator `chance`. It starts from `healthy_case`,
whose arguments are a description of the site and, optionally, the pool: a number of proxies, or the kind of a gateway.
The website's `override` may replace the answer to any request. Its `front` is the part that refuses requests and logs
them. A hop is a request that follows a redirect.
"""

import asyncio
from contextlib import suppress
from random import Random

from crawling.failures import answers, cases
from crawling.failures.answers import Answer
from crawling.failures.cases import GATEWAYS, Outage, RateLimit, Share

from .. import programs
from ..scenario import Scenario
from ..world.messages import NoResponse, Request, Response
from ..world.pools import Pool
from ..world.sites import HOP_PREFIX, Cart, Challenges, OneTimeLinks, VisitorCookies
from .drawing import healthy_case, seeded

SESSION = {"session": "account"}
CAPTCHA = Answer(200, "OK", body="Which of these pictures show a bus?")
RETURN_SECONDS = 600
COME_BACK_IN_AN_HOUR = Answer(429, "Too Many Requests", {"Retry-After": "3600"}, "for an hour")


def _refuse(scenario: Scenario, urls: list[str], answer: Answer) -> Scenario:
    """Makes the site give every exit this answer for these pages."""
    scenario.website.override = lambda request, exit: answer if request.url in urls else None
    scenario.good -= set(urls)
    return scenario


def _first_pages_forbidden(chance: Random) -> Scenario:
    count = chance.randint(3, 20)
    scenario = Scenario.of(healthy_case(chance, f"forbids its first {count} pages"), threads=chance.choice([1, 16]))
    return _refuse(scenario, scenario.urls[:count], answers.FORBIDDEN)


def _broken_pages(chance: Random) -> Scenario:
    answer = chance.choice([answers.TOO_MANY, COME_BACK_IN_AN_HOUR, answers.UNAVAILABLE_FOR_NOW, answers.CUT])
    scenario = Scenario.of(healthy_case(chance, f"{answer} for five pages", chance.choice(["4", "10", "rotating"])))
    return _refuse(scenario, chance.sample(scenario.urls, 5), answer)


def _late_start(chance: Random) -> Scenario:
    answer = chance.choice([answers.NO_LISTENER, answers.BAD_GATEWAY, answers.CUT])
    outage = Outage(answer, after_pages=0, seconds=chance.randint(2, 14))
    case = healthy_case(chance, str(outage))
    case.outage = outage
    return Scenario.of(case, threads=chance.choice([1, 16]))


def _long_outage(chance: Random) -> Scenario:
    """The outage lasts longer than the client is willing to wait for one page."""
    outage = Outage(
        chance.choice([answers.UNAVAILABLE, answers.NO_LISTENER]), after_pages=30, seconds=chance.randint(320, 400)
    )
    case = healthy_case(chance, str(outage), "4")
    case.outage = outage
    return Scenario.of(case, threads=chance.choice([1, 16]))


def _mostly_banned(chance: Random) -> Scenario:
    case = healthy_case(chance, "bans 90 % of the exits", "100")
    case.banned = Share(0.9, answers.FORBIDDEN)
    return Scenario.of(case)


def _overloaded_gateway(chance: Random) -> Scenario:
    case = healthy_case(chance, "", chance.choice(GATEWAYS), pages=200)
    case.site_traits = [cases.overload(case, chance)]
    return Scenario.of(case, threads=chance.choice([16, 200]))


def _forbidden_through_gateway(chance: Random) -> Scenario:
    case = healthy_case(chance, "forbids 12 of 40 pages, and bans exits", chance.choice(GATEWAYS), pages=40)
    case.forbidden_share = 0.3
    case.banned = Share(chance.uniform(0.2, 0.8), answers.FORBIDDEN)
    return Scenario.of(case)


def _dead_exit(chance: Random) -> Scenario:
    """A session's exit goes offline. At a gateway, that is one device of many, so the probes still pass."""
    case = healthy_case(chance, "the exit of a session dies after 20 pages", chance.choice(["4", "sessions"]))
    scenario = Scenario.of(case, threads=1, options=SESSION, keeps_proxy=True)
    front = scenario.website.front
    scenario.website.is_offline = lambda exit: len(front.served) > 20 and exit == front.log[0].exit
    return scenario


def _kept_exit_refused(chance: Random) -> Scenario:
    answer = chance.choice([answers.FORBIDDEN, answers.CHALLENGE_403, answers.REDIRECT])
    case = healthy_case(chance, f"{answer} for the first exit after 20 pages", chance.choice(["4", "sessions"]))
    scenario = Scenario.of(case, VisitorCookies, threads=1, options=chance.choice([{}, SESSION]))
    front = scenario.website.front

    def override(request: Request, exit: str) -> Answer | None:
        is_refused = len(front.served) > 20 and exit == front.log[0].exit
        return answer if is_refused and request.url in scenario.good else None

    scenario.website.override = override
    return scenario


def _answered_challenge(chance: Random) -> Scenario:
    case = healthy_case(chance, "challenges everybody, and the program answers", chance.choice(["10", "sessions"]))
    program = programs.get_past_challenge
    options = SESSION | {"raise_refused": False}
    return Scenario.of(case, Challenges, threads=1, program=program, options=options, keeps_proxy=True)


def _challenged_hop(chance: Random) -> Scenario:
    case = healthy_case(chance, "challenges the page after every tenth action", pages=40)
    scenario = Scenario.of(case, Cart, threads=1, options=SESSION)
    actions = scenario.urls[5::10]
    scenario.good -= set(actions)
    return _refuse(scenario, [url.replace("/page", f"{HOP_PREFIX}/page") for url in actions], answers.CHALLENGE_403)


def _failing_hop(chance: Random) -> Scenario:
    answer = chance.choice([answers.UNAVAILABLE, answers.TOO_MANY_FOR_NOW, answers.FORBIDDEN, answers.CUT])
    case = healthy_case(chance, f"{answer} for a fifth of the requests after a link that works once")
    options = chance.choice([{}, SESSION])
    scenario = Scenario.of(case, OneTimeLinks, threads=4, options=options, hides_redirects=chance.random() < 0.3)
    scenario.website.override = lambda request, exit: answer if request.redirects and chance.random() < 0.2 else None
    return scenario


def _maintenance_page(chance: Random) -> Scenario:
    outage = Outage(
        Answer(302, "to a page with 503", {"Location": "/maintenance"}), after_pages=20, seconds=chance.randint(10, 90)
    )
    case = healthy_case(chance, str(outage))
    case.outage = outage
    scenario = Scenario.of(case, threads=chance.choice([1, 16]), hides_redirects=chance.random() < 0.3)
    return _refuse(scenario, [f"https://{scenario.website.front.hosts[0]}/maintenance"], answers.UNAVAILABLE)


def _refused_robots_txt(chance: Random) -> Scenario:
    answer = chance.choice([answers.FORBIDDEN, answers.TOO_MANY, answers.UNAVAILABLE])
    scenario = Scenario.of(healthy_case(chance, f"{answer} for robots.txt"), reads_robots_txt=True)
    return _refuse(scenario, [f"https://{scenario.website.front.hosts[0]}/robots.txt"], answer)


def _only_robots_txt(chance: Random) -> Scenario:
    scenario = Scenario.of(healthy_case(chance, "challenges all but robots.txt"), reads_robots_txt=True)
    return _refuse(scenario, scenario.urls, answers.CHALLENGE_403)


def _blocked_in_both_pools(chance: Random) -> Scenario:
    scenario = Scenario.of(healthy_case(chance, "challenges a fifth of its pages, also in the fallback pool"))
    scenario.pools.append(Pool.expensive())
    return _refuse(scenario, scenario.urls[4::5], answers.CHALLENGE_403)


def _second_crawler_falls_back(chance: Random) -> Scenario:
    """The server tells the second crawler that the host works, although it has worked only in the fallback pool."""
    answer = chance.choice([answers.FORBIDDEN, answers.CHALLENGE_403, answers.REDIRECT])
    case = healthy_case(chance, f"{answer} for the first pool, and 403 for 30 % of the second")
    case.banned = Share(1, answer)
    scenario = Scenario.of(case)
    scenario.pools.append(Pool.expensive())
    scenario.split(2)
    scenario.crawlers[1].starts_at = chance.uniform(10, 40)

    def override(request: Request, exit: str) -> Answer | None:
        is_paid = exit not in scenario.pools[0].proxies.addresses
        return answers.FORBIDDEN if is_paid and Random(f"{case.seed} {exit}").random() < 0.3 else None

    scenario.website.override = override
    return scenario


def _troubled_fallback_pool(chance: Random) -> Scenario:
    """At first, either the vendor of the fallback pool is down, or the site asks its exits to slow down."""
    is_down = chance.random() < 0.5
    seconds = chance.randint(10, 40)
    case = healthy_case(chance, f"403 for the first pool; the second {'is down' if is_down else 'gets 429'} at first")
    case.banned = Share(1, answers.FORBIDDEN)
    scenario = Scenario.of(case)
    scenario.pools.append(Pool.expensive())
    website = scenario.website

    def is_troubled(exit: str) -> bool:
        return exit not in scenario.pools[0].proxies.addresses and website.front.now < seconds

    if is_down:
        website.is_offline = is_troubled
    else:
        website.override = lambda request, exit: answers.TOO_MANY_FOR_NOW if is_troubled(exit) else None
    return scenario


def _impatient(chance: Random) -> Scenario:
    case = healthy_case(chance, "it or the vendor is down for longer than the program waits", "4", pages=60)
    outage = Outage(answers.UNAVAILABLE, after_pages=20, seconds=chance.randint(40, 150))
    hits_the_site = chance.random() < 0.5
    case.outage = outage if hits_the_site else None
    case.vendor_outage = None if hits_the_site else outage
    return Scenario.of(case, options={"wait": 20})


def _own_rule(chance: Random) -> Scenario:
    case = healthy_case(chance, "shows 30 % of the exits a captcha that only the program's rule knows")
    case.banned = Share(0.3, CAPTCHA)
    options = {"rule": lambda response: "Banned" if response.text == CAPTCHA.body else None}
    return Scenario.of(case, options=options)


def _returning_visitor(chance: Random) -> Scenario:
    """The program comes back after ten minutes. By then, the failures of its first visit should not count."""
    case = healthy_case(chance, "is down for a first visit, and for the start of one ten minutes later", pages=32)
    case.outage = Outage(answers.NO_LISTENER, after_pages=0, seconds=RETURN_SECONDS + chance.randint(2, 10))

    async def visit_twice(session: programs.Session, url: str) -> Response:
        with suppress(NoResponse):
            return await programs.get(session, url)
        await asyncio.sleep(RETURN_SECONDS - scenario.website.front.now)
        return await programs.get(session, url)

    scenario = Scenario.of(case, program=visit_twice)
    return scenario


def _cookie_under_rate(chance: Random) -> Scenario:
    case = healthy_case(chance, "sets a cookie, and limits the rate", page_seconds=0.1)
    case.rate_limit = RateLimit(rate=1, burst=5, answer=answers.TOO_MANY)
    return Scenario.of(case, VisitorCookies, threads=1)


def _limited_neighbour(chance: Random) -> Scenario:
    """The second crawler starts when the first one has ended, because all crawlers of a simulation share one log."""
    case = healthy_case(chance, "limits only the paths of the first crawler", pages=400, page_seconds=0.1)
    case.rate_limit = RateLimit(rate=1, burst=5, answer=answers.TOO_MANY)
    scenario = Scenario.of(case)
    scenario.split(2)
    second = scenario.crawlers[1]
    second.starts_at = 40
    scenario.website.override = lambda request, exit: answers.OK if request.url in second.urls else None
    return scenario


def _hops_without_turns(chance: Random) -> Scenario:
    """The library follows each redirect at once, which is too soon for a limiter without a burst."""
    case = healthy_case(chance, "redirects every page, and allows no burst", pool="4", pages=20, page_seconds=0.05)
    case.rate_limit = RateLimit(rate=2, burst=1, answer=answers.TOO_MANY)
    return Scenario.of(case, Cart, threads=chance.choice([1, 4]), hides_redirects=True)


KINDS = seeded(
    {
        "special/first-pages-forbidden": _first_pages_forbidden,
        "special/broken-pages": _broken_pages,
        "special/late-start": _late_start,
        "special/long-outage": _long_outage,
        "special/mostly-banned": _mostly_banned,
        "special/overloaded-gateway": _overloaded_gateway,
        "special/forbidden-through-gateway": _forbidden_through_gateway,
        "special/dead-exit": _dead_exit,
        "special/kept-exit-refused": _kept_exit_refused,
        "special/answered-challenge": _answered_challenge,
        "special/challenged-hop": _challenged_hop,
        "special/failing-hop": _failing_hop,
        "special/maintenance-page": _maintenance_page,
        "special/refused-robots-txt": _refused_robots_txt,
        "special/only-robots-txt": _only_robots_txt,
        "special/blocked-in-both-pools": _blocked_in_both_pools,
        "special/second-crawler-falls-back": _second_crawler_falls_back,
        "special/troubled-fallback-pool": _troubled_fallback_pool,
        "special/impatient": _impatient,
        "special/own-rule": _own_rule,
        "special/returning-visitor": _returning_visitor,
        "special/cookie-under-rate": _cookie_under_rate,
        "special/limited-neighbour": _limited_neighbour,
        "special/hops-without-turns": _hops_without_turns,
    }
)
