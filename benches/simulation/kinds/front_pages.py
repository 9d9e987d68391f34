"""Sites whose front page says nothing about an exit, although the client tests exits with that page.

An open front page is served to banned exits too, as from a cache. A closed one is refused to everybody, as by many
APIs. Each kind exists for a visitor, and for a program that logs in with a session.
"""

from collections.abc import Callable
from functools import partial
from random import Random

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


def _visitor(case: Case, chance: Random) -> Scenario:
    return Scenario.of(case, threads=chance.choice([1, 16]))


def _account(case: Case, _: Random) -> Scenario:
    options = {"session": "account"}
    return Scenario.of(case, Accounts, threads=1, program=programs.get_logged_in, options=options, keeps_proxy=True)


def _some_bans(case: Case, chance: Random) -> None:
    case.banned = Share(chance.choice([0.3, 0.5, 0.8]), answers.FORBIDDEN)
    case.site_traits.append(f"answers {case.banned} of the exits")


def _rate_limit(case: Case, chance: Random) -> None:
    case.rate_limit = RateLimit(1, chance.choice([3, None]), chance.choice([answers.FORBIDDEN, answers.TOO_MANY]))
    case.site_traits.append(f"limits the rate with {case.rate_limit.answer}")


def _forbidden_pages(case: Case, _: Random) -> None:
    case.forbidden_share = 0.05
    case.site_traits.append("forbids some pages")


def _outage(case: Case, chance: Random) -> None:
    case.outage = Outage(chance.choice([answers.BAD_GATEWAY, answers.CUT, answers.FORBIDDEN]), GOOD_START, seconds=40)
    case.site_traits.append(f"answers {case.outage}")


def _late_ban(case: Case, _: Random) -> None:
    case.site_traits.append(f"bans the exits of its first {GOOD_START} pages")


def _draw(
    front_page: Callable[[Random], tuple[str, Answer, bool]],
    trouble: Callable[[Case, Random], None],
    crawl: Crawl,
    chance: Random,
) -> Scenario:
    story, answer, covers_unknown_paths = front_page(chance)
    case = healthy_case(chance, story, "20", pages=60)
    trouble(case, chance)
    scenario = crawl(case, chance)
    site = scenario.website.front
    known = {LOGIN_PATH, *(Request("GET", url, {}, 0).path for url in scenario.urls)}

    def override(request: Request, exit: str) -> Answer | None:
        is_down = site.is_in(case.outage)
        if not is_down and (request.path == "/" or (covers_unknown_paths and request.path not in known)):
            return answer
        is_banned = len(site.served) > GOOD_START and any(it.exit == exit for it in site.log[:GOOD_START])
        return answers.FORBIDDEN if trouble is _late_ban and is_banned else None

    scenario.website.override = override
    return scenario


def _open(_: Random) -> tuple[str, Answer, bool]:
    return "serves its front page to banned exits", answers.OK, False


def _closed(chance: Random) -> tuple[str, Answer, bool]:
    if chance.random() < 0.5:
        return "refuses its front page", answers.FORBIDDEN, False
    return "refuses its front page and all unknown paths", answers.FORBIDDEN, True


KINDS = seeded(
    {
        f"{site}-front{usage}/{name}": partial(_draw, front_page, trouble, crawl)
        for site, front_page in {"open": _open, "closed": _closed}.items()
        for usage, crawl in {"": _visitor, "-session": _account}.items()
        for name, trouble in {
            "bans": _some_bans,
            "late-ban": _late_ban,
            "limits": _rate_limit,
            "forbidden-pages": _forbidden_pages,
            "outages": _outage,
        }.items()
    }
)
