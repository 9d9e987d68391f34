"""Ordinary jobs, which go through healthy proxies to sites that do not defend themselves.

Each function builds one scenario of the simulation with the random generator `chance`. It starts from `healthy_case`,
whose arguments are a description of the site and, optionally, the pool: a number of proxies, or the kind of a gateway.
The website's `override` may replace the answer to any request. `scenario.good` has the pages that can be fetched.
"""

import itertools
from collections.abc import Sequence
from functools import partial
from random import Random

from crawling.failures import answers
from crawling.failures.answers import Answer

from .. import programs
from ..scenario import Scenario
from ..world.sites import ExpiringTokens, VisitorCookies, Website
from .drawing import healthy_case, seeded

TIMEOUT = 10
NOT_FOUND = Answer(404, "Not Found")
#: The bad hosts among a hundred domains of a list. This mix is an assumption.
BAD_HOSTS = [answers.NO_NAME] * 7 + [answers.FORBIDDEN] * 5
BAD_HOSTS += [answers.CRASH, answers.UNAVAILABLE, answers.TOO_MANY, answers.HANG]


def _one_site(chance: Random, *, pages: int, seconds: float, threads: int) -> Scenario:
    case = healthy_case(chance, f"{pages} pages, {threads} at a time", pages=pages, page_seconds=seconds)
    return Scenario.of(case, threads=threads, timeout=TIMEOUT)


def _bad_pages(chance: Random) -> Scenario:
    """Every twelfth page always fails."""
    scenario = _one_site(chance, pages=400, seconds=0.5, threads=16)
    errors = itertools.cycle([answers.CRASH, answers.FORBIDDEN, NOT_FOUND, answers.UNAVAILABLE])
    bad = {url: next(errors) for url in scenario.urls[11::12]}
    scenario.website.override = lambda request, exit: bad.get(request.url)
    scenario.good -= bad.keys()
    return scenario


def _hosts(
    chance: Random,
    *,
    count: int,
    seconds: float,
    threads: int,
    pages: int = 1,
    parent: str = "example",
    failures: Sequence[Answer] = (),
    website: type[Website] = Website,
) -> Scenario:
    """Returns a crawl of `count` hosts with `pages` pages each.

    Each of the `failures` is what one host always answers.
    """
    hosts = [f"host{number}.{parent}" for number in range(count)]
    bad = dict(zip(chance.sample(hosts, len(failures)), failures, strict=True))
    urls = {f"https://{host}/page/{page}": host for host in hosts for page in range(pages)}
    case = healthy_case(chance, f"{len(bad)} of {count} hosts fail", page_seconds=seconds)
    scenario = Scenario.of(case, website, threads=threads, timeout=TIMEOUT)
    scenario.crawlers[0].urls = chance.sample(list(urls), len(urls))
    scenario.good = {url for url, host in urls.items() if host not in bad}
    scenario.website.unknown_hosts = {host for host, answer in bad.items() if answer == answers.NO_NAME}
    scenario.website.override = lambda request, exit: bad.get(request.host)
    return scenario


_single_call = partial(_hosts, count=1, seconds=0.3, threads=1)
_mixed_domains = partial(_hosts, count=400, seconds=0.3, threads=8, failures=4 * BAD_HOSTS)


def _mixed_with_deadline(chance: Random) -> Scenario:
    scenario = _mixed_domains(chance)
    scenario.crawlers[0].options = {"deadline": 30}
    return scenario


def _domains_and_subdomains(chance: Random) -> Scenario:
    scenario = _hosts(chance, count=40, pages=6, seconds=0.4, threads=24, parent="shop.example")
    scenario.good |= {f"https://other{number}.example/page/0" for number in range(240)}
    scenario.crawlers[0].urls = chance.sample(sorted(scenario.good), len(scenario.good))
    return scenario


def _hanging_pages(chance: Random) -> Scenario:
    case = healthy_case(chance, "every tenth page hangs", pool="3", pages=300)
    scenario = Scenario.of(case, threads=3, timeout=TIMEOUT, options={"deadline": 3})
    scenario.good -= set(scenario.urls[9::10])
    scenario.website.override = lambda request, exit: None if request.url in scenario.good else answers.HANG
    return scenario


def _busy_host_after_its_subdomains(chance: Random) -> Scenario:
    """Twelve subdomains set cookies, so that the client keeps an exit for each. Then one host has many pages."""
    scenario = _hosts(chance, count=12, seconds=0.4, threads=8, parent="shop.example", website=VisitorCookies)
    scenario.crawlers[0].urls += [f"https://www.shop.example/page/{page}" for page in range(300)]
    scenario.good = set(scenario.urls)
    return scenario


def _large_pool(chance: Random) -> Scenario:
    return Scenario.of(healthy_case(chance, "32 at a time", pool="100", pages=300), threads=32, timeout=TIMEOUT)


def _at_quota(chance: Random) -> Scenario:
    """The pool has many slots, so the quota for the leases of one pod is the limit."""
    scenario = _hosts(chance, count=300, seconds=3, threads=128)
    scenario.pools[0].slots = 20
    return scenario


def _slow_api(chance: Random) -> Scenario:
    scenario = _hosts(chance, count=300, seconds=3, threads=128)
    scenario.api_requests_per_second = 20
    return scenario


def _expiring_token(chance: Random) -> Scenario:
    case = healthy_case(chance, "answers 403 to an expired token", pages=80)
    return Scenario.of(case, ExpiringTokens, threads=1, program=programs.get_with_token, timeout=TIMEOUT)


def _session_per_thread(chance: Random) -> Scenario:
    case = healthy_case(chance, "gives ten sessions a visitor's cookie", pool="5", pages=400)
    scenario = Scenario.of(case, VisitorCookies, threads=1, timeout=TIMEOUT)
    scenario.split(10)
    return scenario


def _sessions_without_cookies(chance: Random) -> Scenario:
    scenario = Scenario.of(healthy_case(chance, "has ten sessions", pool="5", pages=400), threads=1, timeout=TIMEOUT)
    scenario.split(10)
    return scenario


KINDS = seeded(
    {
        "ordinary/one-site": partial(_one_site, pages=160, seconds=0.5, threads=16),
        "ordinary/many-tasks": partial(_one_site, pages=600, seconds=2, threads=200),
        "ordinary/bad-pages": _bad_pages,
        "ordinary/hundred-domains": partial(_hosts, count=100, pages=10, seconds=3, threads=128),
        "ordinary/thousand-domains": partial(_hosts, count=1000, seconds=3, threads=128),
        "ordinary/mixed-domains": _mixed_domains,
        "ordinary/mixed-with-deadline": _mixed_with_deadline,
        "ordinary/domains-and-subdomains": _domains_and_subdomains,
        "ordinary/hanging-pages": _hanging_pages,
        "ordinary/busy-host": _busy_host_after_its_subdomains,
        "ordinary/large-pool": _large_pool,
        "ordinary/at-quota": _at_quota,
        "ordinary/subdomains": partial(_hosts, count=40, pages=6, seconds=0.4, threads=16, parent="shop.example"),
        "ordinary/few-threads": partial(_hosts, count=40, pages=8, seconds=0.1, threads=4, parent="shop.example"),
        "ordinary/slow-api": _slow_api,
        "ordinary/call-unknown-host": partial(_single_call, failures=[answers.NO_NAME]),
        "ordinary/call-hangs": partial(_single_call, failures=[answers.HANG]),
        "ordinary/call-503": partial(_single_call, failures=[answers.UNAVAILABLE]),
        "ordinary/call-429": partial(_single_call, failures=[answers.TOO_MANY]),
        "ordinary/expiring-token": _expiring_token,
        "ordinary/session-per-thread": _session_per_thread,
        "ordinary/sessions-without-cookies": _sessions_without_cookies,
    }
)
