"""Crawls that keep one exit, mostly for a login.

They should leave a bad exit, but stay if the trouble is the site's or passes soon.

Each function builds one scenario of the simulation with the random generator `chance`. It starts from `healthy_case`,
whose arguments are a description of the site and, optionally, the pool: a number of proxies, or the kind of a gateway.
The website's `override` may replace the answer to any request. Its `front` is the part that refuses requests and logs
them.
"""

from collections.abc import Callable
from contextlib import suppress
from random import Random
from urllib.parse import urljoin

from crawling.failures import answers
from crawling.failures.answers import Answer
from crawling.failures.cases import Outage
from crawling.failures.site import Site

from .. import programs
from ..scenario import Scenario
from ..world.messages import NoResponse, Request, Response
from ..world.sites import LOGIN_PATH, Accounts, OneTimeLinks, Orders, Website
from .drawing import healthy_case, refuse_first_exit, seeded

SESSION = {"session": "account"}
STICKY_POOLS = ("4", "sessions")
NOT_IN_YOUR_COUNTRY = Answer(451, "Unavailable For Legal Reasons")
#: The pages that an exit serves before it goes bad.
GOOD_START = 10


class Firewall(Accounts):
    """After its first pages, it rejects the connections of the exit that came first."""

    def connect_error(self, host: str, exit: str) -> Answer | None:
        return answers.NO_LISTENER if _has_gone_bad(self.front, exit) else None

    async def respond(self, request: Request, exit: str) -> Response:
        if _has_gone_bad(self.front, exit):
            raise NoResponse("the firewall has cut the connection")
        return await super().respond(request, exit)


def _has_gone_bad(front: Site, exit: str) -> bool:
    """Whether this is the exit of the first request, and the site has served more than GOOD_START pages."""
    return len(front.served) > GOOD_START and exit == front.log[0].exit


def _logged_in(chance: Random, story: str, website: Callable[[Site], Website] = Accounts) -> Scenario:
    """Returns a crawl that logs in. With a list of proxies, it may rely on its cookie instead of a session."""
    pool = chance.choice(STICKY_POOLS)
    options = chance.choice([SESSION, {}]) if pool != "sessions" else SESSION
    case = healthy_case(chance, f"{story}, {'with' if options else 'without'} a session", pool, pages=40)
    return Scenario.of(case, website, threads=1, program=programs.get_logged_in, options=options, keeps_proxy=True)


def _logs_in_once(scenario: Scenario) -> Scenario:
    """The program logs in before its first page, and never looks for the login form."""
    first = scenario.urls[0]

    async def program(session: programs.Session, url: str) -> Response:
        if url == first:
            with suppress(NoResponse):
                await programs.post(session, urljoin(url, LOGIN_PATH))
        return await programs.get(session, url)

    scenario.crawlers[0].program = program
    return scenario


def _dead_proxy(chance: Random) -> Scenario:
    scenario = _logged_in(chance, "the exit of a login dies")
    scenario.website.is_offline = lambda exit: _has_gone_bad(scenario.website.front, exit)
    return scenario


def _firewall(chance: Random) -> Scenario:
    return _logged_in(chance, "its firewall begins to reject the exit of a login", Firewall)


def _bad_first_exit(chance: Random) -> Scenario:
    answer = chance.choice([answers.CUT, answers.FORBIDDEN, answers.UNAVAILABLE, NOT_IN_YOUR_COUNTRY])
    return refuse_first_exit(_logged_in(chance, f"{answer} for the first exit"), answer)


def _refused_login(chance: Random) -> Scenario:
    return refuse_first_exit(_logs_in_once(_logged_in(chance, "403 for the first exit")), answers.FORBIDDEN)


def _first_link(chance: Random) -> Scenario:
    case = healthy_case(
        chance, "its links work once, and it bans the first exit", chance.choice(STICKY_POOLS), pages=20
    )
    scenario = Scenario.of(case, OneTimeLinks, threads=1, options=SESSION, keeps_proxy=True)
    return refuse_first_exit(scenario, answers.FORBIDDEN)


def _posts(chance: Random) -> Scenario:
    answer = chance.choice([answers.CUT, answers.UNAVAILABLE])
    after = chance.choice([0, 1, GOOD_START])
    options = chance.choice([{}, {"rotate": True}, SESSION])
    case = healthy_case(chance, f"{answer} for the first exit after {after} POSTs, with {options}", "4", pages=60)
    scenario = Scenario.of(case, Orders, threads=1, program=programs.post, options=options)
    return refuse_first_exit(scenario, answer, after)


def _wrong_country(chance: Random) -> Scenario:
    scenario = Scenario.of(healthy_case(chance, "451 for the first exit", "4"), threads=chance.choice([1, 4]))
    return refuse_first_exit(scenario, NOT_IN_YOUR_COUNTRY)


def _members_only(chance: Random) -> Scenario:
    count = chance.choice([1, 4])
    scenario = _logs_in_once(_logged_in(chance, f"forbids the first {count} pages after the login"))
    forbidden = scenario.urls[:count]
    scenario.website.override = lambda request, exit: answers.FORBIDDEN if request.url in forbidden else None
    scenario.good -= set(forbidden)
    return scenario


def _trouble_for_everybody(chance: Random) -> Scenario:
    answer = chance.choice([answers.TOO_MANY, answers.FORBIDDEN, answers.CUT])
    scenario = _logs_in_once(_logged_in(chance, f"{answer} for everybody for 17 seconds"))
    front = scenario.website.front
    outage = Outage(answer, after_pages=GOOD_START, seconds=17)
    scenario.website.override = lambda request, exit: answer if front.is_in(outage) else None
    return scenario


def _short_trouble(chance: Random) -> Scenario:
    """Only the exit of the login is affected, as when its proxy restarts, or the site limits its rate."""
    answer, seconds = chance.choice([(answers.CUT, 5), (answers.FORBIDDEN, 5), (answers.TOO_MANY, 50)])
    scenario = _logs_in_once(_logged_in(chance, f"{answer} for the exit of a login for {seconds} seconds"))
    front = scenario.website.front

    def override(request: Request, exit: str) -> Answer | None:
        # A page takes about half a second, so the trouble begins at about GOOD_START / 2 seconds.
        return answer if _has_gone_bad(front, exit) and front.now < GOOD_START / 2 + seconds else None

    scenario.website.override = override
    return scenario


KINDS = seeded(
    {
        "kept-exit/dead-proxy": _dead_proxy,
        "kept-exit/firewall": _firewall,
        "kept-exit/bad-first-exit": _bad_first_exit,
        "kept-exit/refused-login": _refused_login,
        "kept-exit/first-link": _first_link,
        "kept-exit/posts": _posts,
        "kept-exit/wrong-country": _wrong_country,
        "kept-exit/members-only": _members_only,
        "kept-exit/trouble-for-everybody": _trouble_for_everybody,
        "kept-exit/short-trouble": _short_trouble,
    }
)
