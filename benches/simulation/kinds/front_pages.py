"""Sites whose front page says nothing about an exit, although the client tests exits with that page.

An open front page is served to banned exits too, as from a cache. A closed one is refused to everybody, as by many
APIs. A closed API refuses all unknown paths too. Each kind exists for a visitor, and for a login with a session.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import NamedTuple

from crawling.failures import answers
from crawling.failures.answers import Answer
from crawling.failures.cases import Case, Outage, RateLimit, Share

from .. import programs
from ..scenario import Scenario
from ..world.messages import Request
from ..world.sites import LOGIN_PATH, Accounts
from .drawing import healthy_case, seeded

#: The pages that the site serves before it bans an exit or goes down.
GOOD_START = 10
#: Builds the crawl of a case.
Crawl = Callable[[Case, Random], Scenario]


class FrontPage(NamedTuple):
    story: str
    answer: Answer
    covers_unknown_paths: bool = False


def _visitor(case: Case, chance: Random) -> Scenario:
    return Scenario.of(case, threads=chance.choice([1, 16]))


def _account(case: Case, _: Random) -> Scenario:
    options = {"session": "account"}
    return Scenario.of(case, Accounts, threads=1, program=programs.get_logged_in, options=options, keeps_proxy=True)


def _some_bans(case: Case, chance: Random) -> None:
    case.banned = Share(chance.choice([0.3, 0.5, 0.8]), answers.FORBIDDEN)
    case.site_traits.append(f"answers {case.banned} of the exits, and after {GOOD_START} pages to the first that works")


def _rate_limit(case: Case, chance: Random) -> None:
    case.pool = "4"
    case.page_seconds /= 4
    case.rate_limit = RateLimit(1, chance.choice([3, None]), chance.choice([answers.FORBIDDEN, answers.TOO_MANY]))
    case.site_traits.append(f"limits the rate with {case.rate_limit.answer}")


def _forbidden_pages(case: Case, _: Random) -> None:
    case.forbidden_share = 0.05
    case.site_traits.append("forbids some pages")


def _outage(case: Case, chance: Random) -> None:
    case.outage = Outage(chance.choice([answers.BAD_GATEWAY, answers.CUT, answers.FORBIDDEN]), GOOD_START, seconds=40)
    case.site_traits.append(f"answers {case.outage}")


def _draw(front_page: FrontPage, trouble: Callable[[Case, Random], None], crawl: Crawl, chance: Random) -> Scenario:
    case = healthy_case(chance, front_page.story, "20", pages=60)
    trouble(case, chance)
    scenario = crawl(case, chance)
    site = scenario.website.front

    def override(request: Request, exit: str) -> Answer | None:
        is_unknown = request.path != LOGIN_PATH and request.url not in site.urls
        is_like_front_page = request.path == "/" or (is_unknown and front_page.covers_unknown_paths)
        if is_like_front_page and not site.is_in(case.outage):
            return front_page.answer
        if case.banned and len(site.served) > GOOD_START:
            first_good_exit = next(entry.exit for entry in site.log if entry.answer == answers.OK)
            return answers.FORBIDDEN if exit == first_good_exit else None
        return None

    scenario.website.override = override
    return scenario


SITES = {
    "open-front": FrontPage("serves its front page to banned exits", answers.OK),
    "closed-front": FrontPage("refuses its front page", answers.FORBIDDEN),
    "closed-api": FrontPage("refuses its front page and unknown paths", answers.FORBIDDEN, covers_unknown_paths=True),
}
CRAWLS = {"": _visitor, "-session": _account}
TROUBLES = {"bans": _some_bans, "limits": _rate_limit, "forbidden-pages": _forbidden_pages, "outages": _outage}

KINDS = seeded(
    {
        f"{site}{usage}/{name}": partial(_draw, front_page, trouble, crawl)
        for site, front_page in SITES.items()
        for usage, crawl in CRAWLS.items()
        for name, trouble in TROUBLES.items()
    }
)
