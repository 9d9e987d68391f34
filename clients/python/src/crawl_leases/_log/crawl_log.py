"""Decides when a crawl's log gets which lines: once a minute, when a site begins to fail, and at the end.

The npm package does the same in `crawl-log.ts`. Any thread may call it.
"""

import asyncio
import atexit
import logging
import math
import os
import re
from collections import OrderedDict
from time import monotonic

from .. import _background
from .._lease.pace import Limit
from .._rule.attempt import Kind
from .counts import FEW_REQUESTS, Counts, Failure
from .site_log import Problem, SiteLog, state_of
from .verdicts import NO_PAGES, State

log = logging.getLogger("crawl_leases")

#: The interval between the routine lines. The code calls it a minute.
LINE_SECONDS = 60.0
#: The seconds after which a page that still waits says why.
LONG_WAIT = 10
#: With more than FEW_LINES busy sites, the log has their total and the FEW_LINES worst ones. It is also the most
#: problems that are announced within a minute.
FEW_LINES = 5
#: The number of sites that are remembered. The total also counts those that were forgotten.
MAX_SITES = 1000

#: The logs whose summary is due when their process ends, each with the ID of that process.
_unfinished: dict["CrawlLog", int] = {}
#: The log that the adapters of a process share, by process ID.
_shared: dict[int, "CrawlLog"] = {}


class CrawlLog:
    """Counts each request for its site and for the whole crawl, both for the present minute and in total.

    - It begins idle, and the first request starts the timer of a minute.
    - At the end of a minute, it writes a line for each busy site. If there was none, it is idle again.
    - `end` writes the summary and forgets the counts, so that it is idle too.
    """

    def __init__(self) -> None:
        self._lock = _background.lock()
        #: The open adapters, and the number of requests before the first of them.
        self._users = 0
        self._earlier_requests = 0
        self._needs_summary = True
        self._has_warned_of_logins = False
        #: By host, the setting of Scrapy that holds it back.
        self._settings: dict[str | None, str] = {}
        self._reset()

    def _reset(self) -> None:
        self._sites: OrderedDict[str, SiteLog] = OrderedDict()
        self._total = Counts(math.inf)
        self._minute = Counts(math.inf)
        #: Whether a failing proxy has been named in this minute, and how many problems have been announced in it.
        self._has_named_proxy = False
        self._announcements = 0
        #: The hosts for which a long wait was explained, each with whether that page had failed.
        self._long_waits: set[tuple[str, bool]] = set()
        #: When the next lines are written. It is infinite while the crawl is idle.
        self._due = math.inf

    @classmethod
    def open_shared(cls, *, was_closed: bool = False) -> "CrawlLog":
        """Returns the log that all adapters of a process share, because a program may have one for each page.

        A late request, such as a redirect, opens an adapter that `was_closed` again. That alone causes no second
        summary.
        """
        shared = _shared.setdefault(os.getpid(), cls())
        with shared._lock:
            if not shared._users:
                shared._earlier_requests = shared._total.requests
            shared._users += 1
            if not was_closed:
                shared._needs_summary = True
        return shared

    def close_shared(self) -> None:
        """Writes the summary when the last adapter closes. One with few requests counts as part of a longer crawl."""
        with self._lock:
            self._users -= 1
            if not self._users and self._total.requests >= self._earlier_requests + FEW_REQUESTS:
                self.end()

    def succeed(
        self,
        host: str,
        started: float,
        exit: str | None,
        limit: Limit | None,
        *,
        is_page: bool,
        status: int = 200,
        proxy: str = "",
        origin: str | None = None,
    ) -> None:
        """Counts a good response. `exit` is None if the address may change, and `origin` if it is not known.

        `is_page` is false for redirects, robots.txt and requests that only test an exit.
        """
        with self._lock:
            site, minute = self._site(host, started)
            site.succeed(exit, origin, started, monotonic())
            for counts in (minute, site.total, self._minute, self._total):
                counts.succeed(exit, proxy, limit, is_page, status)

    def fail(self, host: str, started: float, exit: str | None, failure: Failure) -> None:
        with self._lock:
            site, minute = self._site(host, started)
            site.fail(exit, failure, started, monotonic())
            for counts in (minute, site.total, self._minute, self._total):
                counts.fail(exit, failure)
            if site.outage():
                self._announce(site, minute)
            elif failure.kind is Kind.PROXY_ERROR and not self._has_named_proxy:
                self._has_named_proxy = True
                log.warning("requests for %s fail at a proxy, such as %s: %s", site.host, failure.proxy, failure.answer)

    def suspect(self, host: str, started: float) -> None:
        """A response that counts as good may be an unknown block. The line of this minute and the summary say so."""
        with self._lock:
            site, minute = self._site(host, started)
            minute.suspect()
            site.total.suspect()

    def tell_of_moved_login(self, host: str) -> None:
        """Warns that the host sees a login from another address. All its later lines say so too."""
        with self._lock:
            site, _ = self._site(host, monotonic())
            site.note_moved_login()
            self._write(f"{site.host}: {State.LOGIN_MOVED.value}", is_problem=True)

    def drop(self, host: str) -> None:
        """A request is lost, because the crawl stops before it has got its page."""
        with self._lock:
            site, minute = self._site(host, monotonic())
            for counts in (minute, site.total, self._minute, self._total):
                counts.drop()

    def expire(self, host: str, started: float) -> None:
        """A page has reached its deadline."""
        with self._lock:
            site, minute = self._site(host, started)
            site.wait(None, monotonic())
            for counts in (minute, site.total, self._minute, self._total):
                counts.expire()

    def tell_of_long_wait(self, host: str, reason: str, advice: str, *, has_failed: bool) -> None:
        """Says why a page waits, once for each host. While other pages arrive, a mere wait is no warning."""
        with self._lock:
            if len(self._long_waits) >= FEW_LINES or (host, has_failed) in self._long_waits:
                return
            self._long_waits.add((host, has_failed))
            site, _ = self._site(host, monotonic())
            line = f"a request for {site.host} has waited for {LONG_WAIT} seconds, because {reason}. {advice}"
            is_mere_wait = not has_failed and self._total.pages > 0
            has_own_warning = site.total.blocked > 0
            self._write(line, is_problem=not (is_mere_wait or has_own_warning))

    def wait(self, host: str, reason: str | None) -> None:
        """Notes why the host's requests get no proxy. A `reason` of None says only that they have been stalled."""
        with self._lock:
            site, minute = self._site(host, monotonic())
            site.wait(reason, monotonic())
            if reason:
                self._announce(site, minute)

    def limit(self, host: str | None, limit: str) -> None:
        """One of our own limits has held this host back for a second. None stands for the whole crawl."""
        with self._lock:
            if host is None:
                self._minute.hold_back(limit)
                self._total.hold_back(limit)
            else:
                site, minute = self._site(host, monotonic())
                minute.hold_back(limit)
                site.total.hold_back(limit)

    def name_setting(self, host: str | None, setting: str) -> None:
        """This setting of Scrapy holds back the host. None stands for all hosts that were not named."""
        self._settings[host] = setting

    def is_failing(self, host: str) -> bool:
        with self._lock:
            return host in self._sites and self._sites[host].outage() is not None

    def note_failed_test(self, host: str, exit: str | None) -> None:
        """A test of another exit has failed. It does not count as a request, but that exit has been tried."""
        with self._lock:
            if site := self._sites.get(host):
                site.note_attempt(exit)

    def has_failed_elsewhere(self, host: str, exit: str) -> bool:
        """Whether a request through another exit has failed since the last successful one."""
        with self._lock:
            return host in self._sites and self._sites[host].tried.with_exit(exit).are_several

    def only_failing_proxy(self, host: str) -> str | None:
        """Returns the proxy if all requests since the last successful one went through its exit."""
        with self._lock:
            site = self._sites.get(host)
            return site.last_proxy if site and site.tried.is_one else None

    def warn_of_shared_logins(self, host: str, proxy: str, remedy: str) -> None:
        """This warning comes once, however many adapters the program opens."""
        with self._lock:
            if not self._has_warned_of_logins:
                self._has_warned_of_logins = True
                log.warning(
                    "two crawls of %s that may have logged in share the exit of %s, because no other one was free. "
                    "The site may link their accounts. To keep them apart, %s",
                    host,
                    proxy,
                    remedy,
                )

    def end_minute(self) -> None:
        with self._lock:
            now = monotonic()
            if now < self._due - 1:
                return  # This timer is from before a summary.
            busy = {site: site.minute for site in self._sites.values() if site.minute}
            for site, state in self._write_sites(busy, self._minute).items():
                site.end_minute(_problem(site, state))
            self._minute = Counts(now)
            self._due = math.inf
            self._announcements = 0
            self._has_named_proxy = False
            if busy:
                self._begin_minute(now)

    def end(self) -> None:
        """Writes the summary. Later requests belong to a new crawl."""
        with self._lock:
            if self._needs_summary or self._total.requests >= FEW_REQUESTS:
                self._write_sites({site: site.total for site in self._sites.values()}, self._total)
            self._needs_summary = False
            self._reset()
            _unfinished.pop(self, None)

    def _site(self, host: str, started: float) -> tuple[SiteLog, Counts]:
        """Returns the log of this host, and its counts for the present minute. It begins either if needed."""
        if self._due == math.inf:
            self._total.begin(min(self._total.since, started))
            self._minute.begin(started)
            self._begin_minute(monotonic())
        if (site := self._sites.get(host)) is None:
            site = self._sites[host] = SiteLog(host, started)
            if len(self._sites) > MAX_SITES:
                self._sites.popitem(last=False)
        self._sites.move_to_end(host)
        return site, site.minute or site.begin_minute(self._minute.since)

    def _begin_minute(self, now: float) -> None:
        self._due = now + LINE_SECONDS
        self._start_timer()

    def _start_timer(self) -> None:
        _unfinished[self] = os.getpid()
        _background.call(lambda: asyncio.get_running_loop().call_later(LINE_SECONDS, self.end_minute))

    def _announce(self, site: SiteLog, minute: Counts) -> None:
        """Writes a line about a new problem at once. It leaves out blocks, which have a warning of their own."""
        outage = site.outage()
        state = state_of(outage.last) if outage else State.NO_PROXY
        problem = _problem(site, state)
        if self._announcements < FEW_LINES and state is not State.BLOCK_PAGES and problem not in site.announced:
            site.announce(problem)
            self._announcements += 1
            _, line = site.describe(minute, monotonic())
            self._write(line, is_problem=True)

    def _write_sites(self, sites: dict[SiteLog, Counts], total: Counts) -> dict[SiteLog, State]:
        """Writes a line for each site, or the total and the worst sites if there are many. Returns their states."""
        now = monotonic()
        common_setting = self._settings.get(None, "")
        states: dict[SiteLog, State] = {}
        lines: dict[SiteLog, str] = {}
        for site, counts in sites.items():
            states[site], lines[site] = site.describe(counts, now, self._settings.get(site.host, common_setting))
        ranks = {state: rank for rank, state in enumerate(State)}
        # The worst state comes first, and then the busiest site.
        shown = sorted(sites, key=lambda it: (ranks[states[it]], -sites[it].requests, it.host))
        if len(sites) > FEW_LINES:
            self._write_total(total, states, now, common_setting)
            shown = [site for site in shown[:FEW_LINES] if states[site] is not State.HEALTHY]
        for site in shown:
            self._write(lines[site], is_problem=states[site].is_problem)
        return states

    def _write_total(self, total: Counts, states: dict[SiteLog, State], now: float, setting: str) -> None:
        """Writes one line for all sites together. `setting` names a setting of Scrapy that holds them back."""
        is_summary = total is self._total
        until = max(site.ended for site in states) if is_summary else now
        heading = "Summary of " if is_summary else ""
        if len(states) == MAX_SITES:
            heading += "at least "
        figures = ", ".join(total.figures(until, is_summary=is_summary))

        problems = sum(state.is_problem for state in states.values())
        # Each host alone may have too few pages to show that its error pages are a problem.
        _, status_verdict = total.judge_statuses(self._total) or (None, "")
        if status_verdict:
            verdict = status_verdict
        elif not (total.pages or problems):
            verdict = NO_PAGES
        else:
            verdict = f"{problems or 'None'} of them {'have' if problems > 1 else 'has'} a problem."
            limit = total.own_limit(until) or setting
            if limit:
                verdict += f" The speed is limited by {limit}."
        self._write(f"{heading}{len(states)} hosts: {figures}. {verdict}", is_problem=bool(problems or status_verdict))

    def _write(self, line: str, *, is_problem: bool) -> None:
        """Logs a line. Without a setup for logging, a crawl of FEW_REQUESTS or more still writes it to stderr."""
        if is_problem:
            log.warning("%s", line)
        elif _is_logging_set_up() or self._total.requests < FEW_REQUESTS:
            log.info("%s", line)
        elif logging.lastResort:
            # Python would drop a line of this level, so we pass it to the handler that prints warnings by default.
            record = log.makeRecord(log.name, logging.INFO, __file__, 0, "%s", (line,), None)
            if log.filter(record):
                logging.lastResort.handle(record)


def _is_logging_set_up() -> bool:
    """Whether the program has given our logger a handler, or has chosen which of its lines it wants."""
    has_level = log.level or log.manager.disable or not log.isEnabledFor(logging.WARNING)
    return log.hasHandlers() or bool(has_level)


def _problem(site: SiteLog, state: State) -> Problem:
    """Returns a key for the site's problem. It has no digits, because a reason with other numbers is no news."""
    outage = site.outage()
    return Problem(state, re.sub(r"\d", "", site.waits_for or ""), outage is not None and outage.exits.is_one)


@atexit.register
def end_all() -> None:
    """Writes the summaries of programs that do not close their adapter, and of a spider that was interrupted twice."""
    for unfinished, process in list(_unfinished.items()):
        if process == os.getpid():
            unfinished.end()
