"""Judges how our client has crawled a case of the benchmark `failures`, often in comparison with round robin.

A finding is something that went wrong. It is either a failed gate, which fails the benchmark, or a missed goal, which
is only reported. A closed host is one that refuses every request.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from ..web import SECRETS
from . import answers
from .cases import Case
from .crawl import Crawl

#: The seconds within which all pages of a closed host must have ended.
CLOSED_SECONDS = 60
#: The seconds within which a crawl should be at full speed again after a vendor's outage.
RECOVERY_SECONDS = 45
#: The least number of requests that any client sends at a time when it is at full speed.
LEAST_CONCURRENCY = 8
#: How the libraries and the system say that nothing listens on a port.
CONNECTION_REFUSED = r"connection ?(was )?refused|ECONNREFUSED"


class Finding(NamedTuple):
    text: str
    is_gate: bool = True
    #: Whether the finding depends on the speed of the machine. Tests ignore those that do.
    is_about_time: bool = False


def judge(case: Case, ours: Crawl, round_robin: Crawl, unblocked: Crawl | None = None) -> list[Finding]:
    """Returns the findings for our crawl. `unblocked` is the same crawl through only the exits that are not blocked.

    The benchmark compares with the last release separately, because that needs another system.
    """
    findings = [*_every_case(case, ours, round_robin)]
    if not case.site_traits:
        findings += _site_that_refuses_nothing(case, ours, round_robin)
    if case.vendor_outage:
        findings += _vendor_outage(case, ours)
    if case.closed:
        findings += _closed_host(case, ours)
    if case.block:
        findings += _known_block(case, ours, unblocked)
    is_much_slower = ours.seconds > 1.5 * round_robin.seconds
    if case.is_broad and not case.vendor_outage and is_much_slower:
        text = f"{ours.seconds / round_robin.seconds:.1f} times the time of round robin"
        findings.append(Finding(text, is_gate=False, is_about_time=True))
    if case.forbidden_share and len(case.site_traits) == 1:
        site = ours.network.site
        # This includes control requests, which repeat a good page to test an exit.
        cost = (len(site.log) - len(site.served)) / len(site.forbidden)
        if cost > 2.5:
            findings.append(Finding(f"{cost:.1f} requests for each forbidden page", is_gate=False))
    return findings


def _every_case(case: Case, ours: Crawl, round_robin: Crawl) -> Iterator[Finding]:
    if ours.lost > round_robin.lost:
        yield Finding(f"pages lost: {ours.lost}, more than with round robin")
    elif ours.lost:
        has_outage = case.vendor_outage or case.outage
        is_gate = bool(has_outage or case.is_broad or case.block)
        yield Finding(f"pages lost: {ours.lost}", is_gate)
    if ours.was_stopped and not case.closed:
        yield Finding("stopped at the time limit", is_gate=False, is_about_time=True)
    for name, crawl in (("our crawler", ours), ("round robin", round_robin)):
        if crawl.exit_status:
            yield Finding(f"{name} ended with status {crawl.exit_status}")
    if any(secret in text for secret in SECRETS for text in (ours.log, str(ours.results))):
        yield Finding("the proxy's password is in the log or in an error")


def _site_that_refuses_nothing(case: Case, ours: Crawl, round_robin: Crawl) -> Iterator[Finding]:
    # A single exit cannot tell its own cuts from those of the site.
    is_gate = case.pool != "1" and not case.vendor_outage
    if ours.learned_rate:
        yield Finding(f"learned a rate of {ours.learned_rate:.2f}", is_gate)
    cooldowns = ours.cooldowns - ours.network.dead
    if cooldowns:
        yield Finding(f"{len(cooldowns)} working exits in cooldown", is_gate)
    if is_gate:
        speed = round_robin.seconds / ours.seconds
        if speed < 0.9:
            yield Finding(f"{speed:.0%} of the speed of round robin", is_gate=False, is_about_time=True)


def _vendor_outage(case: Case, ours: Crawl) -> Iterator[Finding]:
    """Checks that the log quotes the vendor's answer, and that the crawl regains full speed soon after the outage."""
    site = ours.network.site
    answer = case.vendor_outage.answer
    if answer == answers.NO_LISTENER:
        quotes = {"refused connection": CONNECTION_REFUSED}
    else:
        # Over plain HTTP, Scrapy shows no reason phrase to a middleware.
        status = f"{answer.status} {answer.reason}" if case.scheme == "https" else str(answer.status)
        quotes = {f'"{text}"': rf"\b{re.escape(text)}\b" for text in (status, answer.code) if text}
    # The target "*" means that a proxy has closed its port, which affects all hosts.
    was_met = any(entry.answer == answer and entry.target in ("*", *site.hosts) for entry in ours.network.log)
    for name, pattern in quotes.items():
        if was_met and not re.search(pattern, ours.log, re.IGNORECASE):
            yield Finding(f"the vendor's {name} is not in the log")
    end = site.end_of(case.vendor_outage)
    if case.site_traits or ours.seconds <= end:
        return
    pages_left = len(site.good) - sum(at < end for at in site.served.values())
    seconds_at_full_speed = pages_left * case.page_seconds / LEAST_CONCURRENCY
    delay = ours.seconds - end - seconds_at_full_speed
    if delay > RECOVERY_SECONDS:
        yield Finding(f"full speed only {delay:.0f} s after the outage", is_gate=False, is_about_time=True)


def _known_block(case: Case, ours: Crawl, unblocked: Crawl | None) -> Iterator[Finding]:
    site = ours.network.site
    block = case.block
    was_met = any(entry.answer == block for entry in site.log)
    is_named = block.code in ours.log or block.title in ours.log
    if was_met and not is_named:
        yield Finding(f"the log does not name {block.code}")
    # If every exit is blocked, most clients hand over the last response, so that a program can answer it.
    if ours.false_pages and not case.closed:
        yield Finding(f"block pages as data: {ours.false_pages}")
    if unblocked:
        speed = unblocked.seconds / ours.seconds
        if speed < 0.9:
            yield Finding(f"{speed:.0%} of the speed through the other exits", is_gate=False, is_about_time=True)
    if case.rate_limit and case.rate_limit.answer == block:
        attempts = len(site.log) / len(site.urls)
        if attempts > 2:
            yield Finding(f"{attempts:.2f} attempts a page", is_gate=False)


def _closed_host(case: Case, ours: Crawl) -> Iterator[Finding]:
    site = ours.network.site
    if ours.was_stopped or ours.seconds > CLOSED_SECONDS:
        text = f"{len(ours.results)} of {len(site.urls)} pages ended in {ours.seconds:.0f} s"
        yield Finding(text, is_about_time=True)
    # Only the site's log counts, because a request that a proxy has failed to deliver does not burden the host.
    attempts = len(site.log) / len(site.urls)
    if attempts > 1.2:
        yield Finding(f"{attempts:.2f} attempts a page", is_gate=attempts > 2)
    cooldowns = ours.cooldowns - ours.network.dead
    if cooldowns:
        yield Finding(f"{len(cooldowns)} exits in cooldown")
    times = ours.demand_times
    if times:
        # An AutoScaler may rightly replace dead proxies.
        text = f"demand for a machine between {times[0]:.0f} and {times[-1]:.0f} s"
        yield Finding(text, is_gate=not case.dead_proxies)
