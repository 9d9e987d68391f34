"""What the attempts to fetch one page have shown so far. The rules for refusals read and change it."""

import logging
import math
from typing import Generic
from urllib.parse import urlsplit

from .._leases.lease_set import Use
from .._leases.wanted import Wanted
from .crawl import Crawl, FailedAttempt, GoodPage, R
from .outcome import Outcome, Verdict

log = logging.getLogger("crawl_leases")

#: A page waits for a `Retry-After` of up to so many seconds.
MAX_PAGE_PAUSE = 60


class Attempts(Generic[R]):
    def __init__(self, crawl: Crawl[R], wanted: Wanted, url: str, retries: int) -> None:
        parts = urlsplit(url)
        hostname, path = parts.hostname, parts.path or "/"
        self.crawl = crawl
        self.wanted = wanted
        #: Without a login, for messages.
        self.url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl() if "@" in parts.netloc else url
        self.hostname = hostname
        #: Pages with the same key can serve as control requests for each other.
        self.key = (wanted.pool, wanted.session, hostname)
        self.host_and_path = f"{hostname}{path}"
        self.section = f"{hostname}/{path[1:].partition('/')[0]}"
        self.is_robots_txt = path == "/robots.txt"
        #: Without those that only wait for the end of a rate limit or of an outage.
        self.retries = retries
        #: Whether the request could be sent again if it had a retry left.
        self.may_repeat = False
        #: Whether its retry should come before new pages, because an exit gets more requests until it has decided.
        self.is_urgent = False
        #: Whether its next attempt goes through the same exit, because the crawl may have logged in there.
        self.may_stay = False
        #: The seconds for which the program wants to wait for an exit that the site accepts.
        self.patience = math.inf
        with crawl.lock:
            self.site = crawl.site(wanted, hostname)
        self.failures: list[FailedAttempt] = []
        self.failed_at = 0.0
        #: Before these times, the page does not try the same exit again, or no exit at all.
        self.not_before = self.waits_until = 0.0
        #: Whether a fallback pool gets the page if a rule gives it up.
        self.has_fallback = False
        #: The page of the last control request.
        self.control: GoodPage[R] | None = None

    @property
    def has_good_page(self) -> bool:
        return self.crawl.most_similar(self.key, self.url) is not None

    def replace_exit(self, use: Use, outcome: Outcome) -> None:
        report = {"result": outcome.result, "httpStatus": outcome.status, "retryAfterSeconds": outcome.retry_after}
        given = {key: value for key, value in report.items() if value is not None}
        self.crawl.leases.replace_soon(use, given)

    def log(self, verdict: Verdict, use: Use, outcome: Outcome, reason: str, *, gives_up: bool = False) -> None:
        if gives_up and self.has_fallback:
            verdict, gives_up = Verdict.UNDECIDED if verdict == Verdict.BAD_PAGE else verdict, False
        self.crawl.on_verdict(verdict)
        is_routine = verdict in (Verdict.UNDECIDED, Verdict.PAUSED_EXIT)
        level = logging.WARNING if gives_up else logging.DEBUG if is_routine else logging.INFO
        response, ending = outcome.status or "no response", "; giving up" if gives_up else ""
        log.log(level, "%s: %s from %s through %s: %s%s", verdict, response, self.url, use.exit.name, reason, ending)
