"""Judges how our client has crawled a case of the benchmark `failures`, often in comparison with round robin.

A finding is something that went wrong. It is either a failed gate, which fails the benchmark, or a missed goal, which
is only reported. A closed host is one that refuses every request.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from ..web import SECRETS
from . import answers
from .cases import ENGINE_CLIENTS, Case
from .crawl import Crawl

#: The seconds within which all pages of a closed host must have ended.
CLOSED_SECONDS = 60
#: The seconds within which a crawl should be at full speed again after a vendor's outage.
RECOVERY_SECONDS = 45
#: The least number of requests that any client sends at a time when it is at full speed.
LEAST_CONCURRENCY = 8
#: Our crawl should reach this share of the speed of the crawl that it is compared with.
LEAST_RELATIVE_SPEED = 0.9
#: The most attempts for a page that the site refuses, on average.
MOST_ATTEMPTS = 2
#: The most requests that one engine should send for each request of the other.
MOST_RELATIVE_REQUESTS = 1.5
#: How the libraries and the system say that nothing listens on a port.
CONNECTION_REFUSED = r"connection ?(was )?refused|ECONNREFUSED"


class Finding(NamedTuple):
    text: str
    is_gate: bool = True
    #: Whether the finding depends on the speed of the machine. Tests ignore those that do.
    is_about_time: bool = False


def judge(case: Case, crawls: dict[str, Crawl], round_robin: Crawl, unblocked: Crawl | None = None) -> list[Finding]:
    """Returns the findings for our crawls, which are listed by client. Most gates concern the case's own client.

    `unblocked` is that client's crawl through only the exits that are not blocked. The benchmark compares with the
    last release separately, because that needs another system.
    """
    ours = crawls[case.client]
    findings = [*_every_case(case, ours, round_robin), *_every_client(crawls)]
    if crawls.keys() >= set(ENGINE_CLIENTS):
        findings += _both_engines(crawls)
    if not case.site_traits:
        findings += _site_that_refuses_nothing(case, ours, round_robin)
    if case.vendor_outage:
        findings += _quotes_of_vendor(case, ours)
        findings += _recovery_from_vendor_outage(case, ours)
    if case.closed:
        findings += _closed_host(case, ours)
    if case.block:
        findings += _known_block(case, ours, unblocked)
    if case.is_broad and not case.vendor_outage:
        findings += _broad_crawl(ours, round_robin)
    if case.forbidden_share and len(case.site_traits) == 1:
        findings += _only_forbidden_pages(ours)
    return findings


def differ_in_requests(first: int, second: int) -> bool:
    """Whether one of two engines has sent clearly more requests than the other."""
    return max(first, second) > MOST_RELATIVE_REQUESTS * min(first, second)


def _missed_time_goal(text: str) -> Finding:
    return Finding(text, is_gate=False, is_about_time=True)


def _attempts_per_page(crawl: Crawl) -> float:
    """Only the site's log counts, because a request that a proxy has failed to deliver does not burden the host."""
    site = crawl.network.site
    return len(site.log) / len(site.urls)


def _working_exits_in_cooldown(crawl: Crawl) -> set[str]:
    return crawl.cooldowns - crawl.network.dead


def _every_case(case: Case, ours: Crawl, round_robin: Crawl) -> Iterator[Finding]:
    """Checks that no page is lost, that round robin ends well, and that no password is shown."""
    if ours.lost > round_robin.lost:
        yield Finding(f"pages lost: {ours.lost}, more than with round robin")
    elif ours.lost:
        must_lose_no_page = bool(case.vendor_outage or case.outage or case.is_broad or case.block)
        yield Finding(f"pages lost: {ours.lost}", is_gate=must_lose_no_page)
    if ours.was_stopped and not case.closed:
        yield _missed_time_goal("stopped at the time limit")
    if round_robin.exit_status:
        yield Finding(f"round robin ended with status {round_robin.exit_status}")
    if any(secret in text for secret in SECRETS for text in (ours.log, str(ours.results))):
        yield Finding("the proxy's password is in the log or in an error")


def _every_client(crawls: dict[str, Crawl]) -> Iterator[Finding]:
    """Checks that each crawler ends well, and sends no request again after it has worked."""
    for client, crawl in crawls.items():
        if crawl.exit_status:
            yield Finding(f"{client} ended with status {crawl.exit_status}")
        if crawl.repeats:
            yield Finding(f"requests that {client} sent again after they had worked: {len(crawl.repeats)}")


def _both_engines(crawls: dict[str, Crawl]) -> Iterator[Finding]:
    """Checks that the engine in Python and that in the forwarder lose the same pages."""
    python, forwarder = (crawls[client] for client in ENGINE_CLIENTS)
    if python.lost_pages != forwarder.lost_pages:
        counts = " and ".join(f"{crawls[client].lost} with {client}" for client in ENGINE_CLIENTS)
        yield Finding(f"the engines lost different pages: {counts}")


def _site_that_refuses_nothing(case: Case, ours: Crawl, round_robin: Crawl) -> Iterator[Finding]:
    """Checks that the failures of the proxies are not blamed on the site, and do not slow the crawl down."""
    # A single exit cannot tell its own cuts from those of the site.
    is_clear_case = case.pool != "1" and not case.vendor_outage
    if ours.learned_rate:
        yield Finding(f"learned a rate of {ours.learned_rate:.2f}", is_gate=is_clear_case)
    cooldowns = _working_exits_in_cooldown(ours)
    if cooldowns:
        yield Finding(f"{len(cooldowns)} working exits in cooldown", is_gate=is_clear_case)
    if is_clear_case:
        speed = round_robin.seconds / ours.seconds
        if speed < LEAST_RELATIVE_SPEED:
            yield _missed_time_goal(f"{speed:.0%} of the speed of round robin")


def _expected_quotes(answer: answers.Answer, scheme: str) -> dict[str, str]:
    """Returns the parts of a vendor's answer that the log must have: a name for each, and a pattern that finds it."""
    if answer == answers.NO_LISTENER:
        return {"refused connection": CONNECTION_REFUSED}
    # Over plain HTTP, Scrapy shows no reason phrase to a middleware.
    status = f"{answer.status} {answer.reason}" if scheme == "https" else str(answer.status)
    return {f'"{text}"': rf"\b{re.escape(text)}\b" for text in (status, answer.code) if text}


def _quotes_of_vendor(case: Case, ours: Crawl) -> Iterator[Finding]:
    """Checks that the log quotes the vendor's answer, if the crawl has met the outage at all."""
    answer = case.vendor_outage.answer
    # The target "*" means that a proxy has closed its port, which affects all hosts.
    targets = ("*", *ours.network.site.hosts)
    was_met = any(entry.answer == answer and entry.target in targets for entry in ours.network.log)
    if not was_met:
        return
    for name, pattern in _expected_quotes(answer, case.scheme).items():
        if not re.search(pattern, ours.log, re.IGNORECASE):
            yield Finding(f"the vendor's {name} is not in the log")


def _recovery_from_vendor_outage(case: Case, ours: Crawl) -> Iterator[Finding]:
    """Checks that the crawl regains full speed soon after the outage, unless the site slows it down too."""
    site = ours.network.site
    outage_end = site.end_of(case.vendor_outage)
    if case.site_traits or ours.seconds <= outage_end:
        return
    pages_left = len(site.good) - sum(at < outage_end for at in site.served.values())
    seconds_at_full_speed = pages_left * case.page_seconds / LEAST_CONCURRENCY
    delay = ours.seconds - outage_end - seconds_at_full_speed
    if delay > RECOVERY_SECONDS:
        yield _missed_time_goal(f"full speed only {delay:.0f} s after the outage")


def _known_block(case: Case, ours: Crawl, unblocked: Crawl | None) -> Iterator[Finding]:
    """Checks that the log names the block page, that the program does not get it as data, and that it costs little."""
    block = case.block
    was_met = any(entry.answer == block for entry in ours.network.site.log)
    is_named = block.code in ours.log or block.title in ours.log
    if was_met and not is_named:
        yield Finding(f"the log does not name {block.code}")
    if ours.false_pages:
        yield Finding(f"block pages as data: {ours.false_pages}")
    if unblocked:
        speed = unblocked.seconds / ours.seconds
        if speed < LEAST_RELATIVE_SPEED:
            yield _missed_time_goal(f"{speed:.0%} of the speed through the other exits")
    if case.rate_limit and case.rate_limit.answer == block:
        attempts = _attempts_per_page(ours)
        if attempts > MOST_ATTEMPTS:
            yield Finding(f"{attempts:.2f} attempts a page", is_gate=False)


def _closed_host(case: Case, ours: Crawl) -> Iterator[Finding]:
    """Checks that the pages fail soon and with few attempts, and cause neither cooldowns nor new machines."""
    if ours.was_stopped or ours.seconds > CLOSED_SECONDS:
        text = f"{len(ours.results)} of {len(ours.network.site.urls)} pages ended in {ours.seconds:.0f} s"
        yield Finding(text, is_about_time=True)
    attempts = _attempts_per_page(ours)
    goal_for_attempts = 1.2
    if attempts > goal_for_attempts:
        yield Finding(f"{attempts:.2f} attempts a page", is_gate=attempts > MOST_ATTEMPTS)
    cooldowns = _working_exits_in_cooldown(ours)
    if cooldowns:
        yield Finding(f"{len(cooldowns)} exits in cooldown")
    times = ours.demand_times
    if times:
        # An AutoScaler may rightly replace dead proxies.
        text = f"demand for a machine between {times[0]:.0f} and {times[-1]:.0f} s"
        yield Finding(text, is_gate=not case.dead_proxies)


def _broad_crawl(ours: Crawl, round_robin: Crawl) -> Iterator[Finding]:
    """Checks that a crawl of many hosts takes at most half as long again as with round robin."""
    if ours.seconds > 1.5 * round_robin.seconds:
        yield _missed_time_goal(f"{ours.seconds / round_robin.seconds:.1f} times the time of round robin")


def _only_forbidden_pages(ours: Crawl) -> Iterator[Finding]:
    """Checks that a forbidden page costs few requests, including those that test an exit."""
    site = ours.network.site
    cost = (len(site.log) - len(site.served)) / len(site.forbidden)
    goal_for_cost = 2.5
    if cost > goal_for_cost:
        yield Finding(f"{cost:.1f} requests for each forbidden page", is_gate=False)
