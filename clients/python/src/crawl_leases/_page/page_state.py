"""What the attempts to fetch one page have shown so far. The rules for failures read and change it."""

import logging
from typing import Generic
from urllib.parse import urlsplit

from .._lease.wanted import Wanted
from .._pool.site import Use
from .._responses.outcome import Outcome, Verdict
from .crawl import Crawl, FailedAttempt, GoodPage, R

log = logging.getLogger("crawl_leases")


class PageState(Generic[R]):
    def __init__(self, crawl: Crawl[R], wanted: Wanted, url: str, retries: int) -> None:
        parts = urlsplit(url)
        hostname, path = parts.hostname or "", parts.path or "/"
        self.crawl = crawl
        self.wanted = wanted
        #: Without a login, for messages.
        self.url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl() if "@" in parts.netloc else url
        self.hostname = hostname
        #: Each port of a host has its own circuit breaker, because a host may serve HTTP but not HTTPS.
        self.origin = f"{parts.scheme}://{parts.netloc.rpartition('@')[2].lower()}"
        #: Pages with the same key can serve as control requests for each other.
        self.key = (wanted.source, wanted.session, hostname)
        self.host_and_path = f"{hostname}{path}"
        self.section = f"{hostname}/{path[1:].partition('/')[0]}"
        self.is_robots_txt = path == "/robots.txt"
        #: Whether its request follows a redirect, and whether its method is safe to repeat.
        self.was_redirected, self.is_idempotent = False, True
        #: The lease that got that redirect, and whether the next attempt repeats only this hop, through that exit.
        self.redirected_use: Use | None = None
        self.repeats_hop = False
        #: If one attempt includes the redirects, as with Crawlee: the hop at which the next attempt begins.
        self.next_hop: R | None = None
        #: Without those after a failure of a proxy, of the host or of an exit.
        self.retries = retries
        #: Whether the request could be sent again if it had a retry left.
        self.may_repeat = False
        #: Whether its retry should come before new pages, because an exit gets more requests until it has decided.
        self.is_urgent = False
        #: Whether its next attempt goes through the same exit, because the crawl may have logged in there.
        self.may_stay = False
        #: Whether its next attempt does not wait for an exit that it has not tried.
        self.takes_any_exit = False
        with crawl.lock:
            self.site = crawl.site(wanted, self.origin)
        self.failures: list[FailedAttempt] = []
        self.failed_at = 0.0
        #: Before these times, the page does not try the same exit again, or no exit at all.
        self.not_before = self.waits_until = 0.0
        #: Whether a fallback pool gets the page if a rule gives it up.
        self.has_fallback = False
        #: Whether its last attempt has needed a control request that the library cannot send.
        self.lacks_control = False
        #: Whether the program gets its challenge without a retry, because the crawl keeps the exit.
        self.returns_challenge = False
        #: Whether its challenge is retried although the crawl keeps the exit.
        self.retries_challenge = False
        #: Whether other exits were challenged too, so that it fetches the challenge of the kept exit for the program.
        self.is_back_for_challenge = False
        self.in_browser = crawl.dialect == "playwright"
        #: The page of the last control request.
        self.control: GoodPage[R] | None = None

    @property
    def has_good_page(self) -> bool:
        return self.crawl.has_good_page(self.key)

    @property
    def has_control_page(self) -> bool:
        """Whether a control request can follow this attempt."""
        return self.has_good_page and not self.lacks_control

    def log(self, verdict: Verdict, use: Use, outcome: Outcome, reason: str, *, gives_up: bool = False) -> None:
        if gives_up and self.has_fallback:
            verdict, gives_up = Verdict.UNDECIDED if verdict == Verdict.BAD_PAGE else verdict, False
        self.crawl.on_verdict(verdict)
        is_routine = verdict is Verdict.UNDECIDED or use.pacer is not None
        level = self.level_of_loss(verdict) if gives_up else logging.DEBUG if is_routine else logging.INFO
        if outcome.status is None or outcome.no_tunnel or outcome.block:
            reason = f"{outcome.answer}; {reason}"
        response, ending = outcome.status or "no response", "; giving up" if gives_up else ""
        log.log(level, "%s: %s from %s through %s: %s%s", verdict, response, self.url, use.exit.label, reason, ending)

    def level_of_loss(self, verdict: Verdict) -> int:
        """If a page fails for the same reason as all others, the line of its site speaks for them."""
        is_common = (
            verdict is Verdict.FAILING_HOST or self.returns_challenge or self.crawl.log.is_failing(self.hostname)
        )
        return logging.DEBUG if is_common else logging.WARNING
