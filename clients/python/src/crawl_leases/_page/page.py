"""A page is one URL with all attempts to fetch it. It neither sends nor waits, but yields steps to its driver.

The driver is the adapter of an HTTP library, or the middleware for Scrapy. Each attempt gets a `Ticket` for one request
through a lease. Its result becomes a `Case`, for which a `Judge` returns a `Ruling`. After a failure, a control request
may first test the exit with a page that has worked. A hop is a page to which a redirect has led.

A generator covers only one attempt. In Scrapy, a retry passes through the scheduler and may never come back, and a
refused redirect can reopen a page that has ended. So what lasts between attempts is a value, `Progress`.

The judge applies the rule for failures in `_rule`, which says who is at fault. A comparison sends the same request
through other exits, to see whether the crawl should move. `Wanted` describes the kind of lease that a page needs.
"""

import logging
from dataclasses import replace
from time import monotonic
from typing import NamedTuple

from .. import _background
from .._lease.holding import COUNTED_AS
from .._lease.wanted import Wanted
from .._log.crawl_log import LONG_WAIT
from .._pool import HANDOVER_SECONDS, Ticket
from .._responses.outcome import Outcome, Result
from .._responses.tunnel import CONTROL_SECONDS, control_connect
from .._rule.attempt import DEFAULT_RETRIES, is_odd_status
from .._rule.moves import needs_comparison
from .._rule.retry import Retries
from .._rule.table import Owner
from . import challenges, comparison, news
from .acquire import Acquire
from .case import IDEMPOTENT, SAFE_METHODS, Address, Case, Progress, Ruling, Sent, attempt_of
from .crawl import Crawl
from .deadline import Deadline
from .fallback import Fallback
from .judge import Judge
from .known_pages import GoodPage
from .paced import PacedJudge
from .steps import CloseIdleConnections, Confirm, Control, Done, Final, Send, Steps, Wait
from .unpaced import UnpacedJudge

log = logging.getLogger("crawl_leases")


class _Examined(NamedTuple):
    """An attempt after the tests that look for the cause of a failure."""

    case: Case
    #: The good page that was chosen for a control request, and the outcome of that request.
    control_page: GoodPage | None = None
    control: Outcome | None = None


class Page:
    def __init__(self, crawl: Crawl, wanted: Wanted, url: str, retries: int = 0, *, by_host: bool = False) -> None:
        """`by_host` says that the leases serve all hosts of a domain, each of which has its own pace."""
        self.crawl = crawl
        self.wanted = wanted
        self.address = Address.of(url)
        self.progress = Progress(retries)
        self.deadline = Deadline(monotonic(), crawl.deadline)
        self._has_told_of_wait = False
        self._memory = crawl.memory_of(wanted, self.address.origin)
        self._paced_host = self.address.hostname if by_host else None
        rule = Retries(crawl.retries, retries, is_robots_txt=self.address.is_robots_txt)
        self._paced = PacedJudge(rule)
        self._unpaced = UnpacedJudge(rule)
        self._fallback = Fallback(self.address.hostname)
        self._was_retried = retries > 0
        #: Whether its request follows a redirect, and the ticket that got the redirect.
        self._is_hop = False
        self._redirected: Ticket | None = None

    def attempt(self, *, can_retry: bool = True) -> Steps[Done]:
        """The steps of its next attempt. A driver that has got the ticket, and cannot go on, calls `abandon`."""
        ticket: Ticket = yield Acquire(
            self.crawl,
            self._memory,
            self.wanted,
            self._paced_host,
            self.progress,
            self._fallback,
            self._redirected,
            can_retry,
        )
        judge = self._judge_for(ticket)
        examined: _Examined | None = None

        sent: Sent | None = yield Send(ticket)
        if sent:
            examined = yield from self._examine(ticket, sent, judge)

        final: Final = yield Confirm(sent.outcome if sent else None)
        if final.changed is not None:
            examined = self._examine_changed(ticket, final.changed, judge, examined)
        assert examined is not None  # A driver answers either `Send` or `Confirm` with what it has sent.
        return self._decide(examined, judge, final)

    def abandon(self, ticket: Ticket, *, was_sent: bool = False) -> None:
        """Ends an attempt that says nothing about the exit."""
        if was_sent:
            self.crawl.pool.reports.count(ticket, errors=1)
        self.crawl.pool.finish(ticket)

    def move(self, wanted: Wanted) -> None:
        """Makes the page's next attempts use another kind of lease."""
        self.wanted = wanted
        self._memory = self.crawl.memory_of(wanted, self.address.origin)

    @property
    def is_in_fallback(self) -> bool:
        return bool(self._fallback.pools)

    def _judge_for(self, ticket: Ticket) -> Judge:
        """This is the one place that chooses the rule for `pace=False`."""
        return self._paced if ticket.is_paced else self._unpaced

    # --- The deadline --------------------------------------------------------------------------

    def share_deadline(self, first: "Page") -> None:
        """Gives this hop the deadline of `first`, the page at which its redirects began."""
        self.deadline = first.deadline

    @property
    def is_out_of_time(self) -> bool:
        """Whether its next attempt could not begin before the deadline."""
        return max(monotonic(), self.progress.waits_until) >= self.deadline.end

    def cut_off(self, ticket: Ticket) -> None:
        """Ends an attempt that the deadline has interrupted.

        If it took more than half of the allowed time, its proxy may hang, and no retry will find that out. So the
        crawl leaves that exit, unless it has a session or a login there.
        """
        was_slow = monotonic() > ticket.started + self.deadline.seconds / 2
        if was_slow:
            news.count_cut_off(self.crawl, self.address.hostname, ticket)
        if was_slow and self.wanted.session is None and not ticket.has_login:
            self.crawl.pool.reports.count(ticket, errors=1)
            self.crawl.pool.feedback.suspect(ticket)
            _background.submit(self._leave_slow_exit(ticket))
        else:
            self.abandon(ticket, was_sent=True)

    async def _leave_slow_exit(self, ticket: Ticket) -> None:
        """Tests the proxy, and reports it if it hangs. Otherwise the lease is only released.

        A reported exit is not leased for a while. That must not happen to all exits just because some pages are slow.
        """
        pool = self.crawl.pool
        target = ticket.exit.probe_target
        seconds = min(CONTROL_SECONDS, self.deadline.seconds)
        may_work = target is None or await control_connect(ticket.exit, target, seconds)
        if may_work:
            pool.release(ticket)
        elif not pool.is_closed:
            failure = {"owner": Owner.PROXY, "host": self.address.hostname, "answer": news.CUT_OFF}
            pool.reports.replace_exit(ticket, {"result": "OK", "failure": failure})
        pool.finish(ticket)

    def expire(self) -> str:
        """Counts the page as having missed its deadline, and returns the message of the error."""
        self.crawl.log.expire(self.address.hostname, self.deadline.began)
        seconds = self.deadline.seconds
        reason = self._reason_for_wait()
        message = f"{self.address.url} has not come within its deadline of {seconds:g} s"
        return f"{message}, because {reason}" if reason else message

    def tell_of_long_wait(self) -> None:
        """Logs once why the page has been waiting for LONG_WAIT seconds. Any thread may call this."""
        if self._has_told_of_wait or monotonic() < self.deadline.began + LONG_WAIT:
            return
        self._has_told_of_wait = True
        last = self.progress.failures[-1].outcome if self.progress.failures else None
        reason = self._reason_for_wait() or "other requests or the site's rate hold it back"
        news.tell_of_long_wait(self.crawl, self.address.hostname, reason, last)

    def _reason_for_wait(self) -> str | None:
        if self.progress.failures:
            return f'its last attempt has failed ("{self.progress.failures[-1].outcome.answer}")'
        if self._memory.host.has_tripped_breaker:
            return news.describe_outage(self.crawl, self.address.hostname)
        if self.crawl.pool.is_held_back(self.wanted):
            return None
        if self.crawl.pool.is_in_moving_line(self.wanted):
            return "many other hosts of this crawl are waiting for a lease too"
        obstacle = self.crawl.pool.obstacle(self.wanted)
        return f'no proxy is free ("{obstacle}")' if obstacle else None

    # --- Redirects -----------------------------------------------------------------------------

    def redirects_to_refusal(self, method: str, outcome: Outcome) -> bool:
        """Whether this response redirects to a page that was refused before.

        A POST does not count, because a login leads to a page that was forbidden until then.
        """
        return self.crawl.refused_paths.is_target_of(outcome) and method in SAFE_METHODS

    def follow_redirect(self, ticket: Ticket | None) -> None:
        """Marks this page as a hop. `ticket` got the redirect to it, and is None if a cache had the redirect."""
        self._is_hop = True
        self._redirected = ticket
        self.progress = self.progress._replace(repeats_hop=False)

    def note_own_redirect(self, ticket: Ticket | None) -> None:
        """Notes that the library itself has followed a redirect with `ticket`, or, for None, that it has not."""
        if ticket is not None or not self._is_hop:
            self._redirected = ticket

    def reopen(self, exit: str | None, refused: "Page | None") -> None:
        """Prepares a retry of this page, because its redirect has led to the page `refused`.

        The retry avoids `exit`, which got the redirect, but does not blame it.
        """
        log.debug("retrying %s, because it was redirected to a page that is refused", self.address.url)
        self.progress = self.progress._replace(
            retries=self.progress.retries + 1,
            failures=(),
            failed_at=monotonic(),
            avoided_exits=self.progress.avoided_exits | ({exit} if exit else set()),
        )
        self._was_retried = True
        self._fallback = Fallback(self.address.hostname)
        if refused is not None:
            self._fallback.take_over(refused._fallback)

    def blame(self, ticket: Ticket, refusal: Outcome) -> None:
        """Blames the exit of `ticket`: it was redirected to `refusal`, and a retry got the page without that detour."""
        with self.crawl.lock:
            self._judge_for(ticket).blame(self.crawl, self._memory, ticket, refusal)

    # --- Finding the cause ---------------------------------------------------------------------

    def _examine(self, ticket: Ticket, sent: Sent, judge: Judge) -> Steps[_Examined]:
        """Yields the tests that this response calls for. A good one usually needs none."""
        has_failed = sent.outcome.result != Result.OK
        case = self._open_case(ticket, sent)
        if has_failed:
            case = yield from self._check_failure(case, judge)
        case = self._note_response(case, judge)
        control_page = self._show_to_judge(case, judge)
        if has_failed or is_odd_status(sent.outcome.status):
            case = yield from self._compare_exits(case)
        if case.has_better_exit or control_page is None:
            return _Examined(case)
        control: Outcome | None = yield Control(ticket, control_page.request())
        return _Examined(case, control_page, control)

    def _examine_changed(self, ticket: Ticket, changed: Sent, judge: Judge, earlier: _Examined | None) -> _Examined:
        """Examines a response that has changed after `Send`. It is too late for tests, but `earlier` ones count."""
        case = self._open_case(ticket, changed)
        if earlier is not None:
            case = case._replace(
                retries_challenge=earlier.case.retries_challenge, has_better_exit=earlier.case.has_better_exit
            )
        case = self._note_response(case, judge)
        control_page = self._show_to_judge(case, judge)
        if control_page is None or case.outcome.status is None:
            return _Examined(case, control_page)
        if case.wanted.session is not None:
            # An account has no second exit that could show a ban either, so its refusal stands in for the control.
            return _Examined(case, control_page, control=case.outcome)
        return _Examined(case._replace(lacks_control=True), control_page)

    def _open_case(self, ticket: Ticket, sent: Sent) -> Case:
        may_be_ban = self.redirects_to_refusal(sent.method, sent.outcome)
        return Case(
            self.crawl,
            self.address,
            self.wanted,
            self._memory,
            self.progress,
            ticket,
            sent,
            sent.outcome,
            ended=monotonic(),
            is_hop=self._is_hop,
            redirected=self._redirected,
            redirects_to_refusal=may_be_ban,
        )

    def _check_failure(self, case: Case, judge: Judge) -> Steps[Case]:
        """Tests the proxy after an error, and other exits after a challenge."""
        ticket = case.ticket
        outcome = case.outcome
        retries_challenge = False
        with self.crawl.lock:
            may_be_proxy = outcome.result == Result.ERROR and judge.needs_control_connect(case)
        if may_be_proxy and ticket.exit.probe_target:
            test = control_connect(ticket.exit, ticket.exit.probe_target, self.deadline.shorten(CONTROL_SECONDS))
            opens_tunnels = yield Wait(_background.submit(test))
            outcome = replace(outcome, is_proxy_at_fault=not (opens_tunnels or self.deadline.has_passed))
        if outcome.is_proxy_at_fault or (outcome.no_tunnel and ticket.backoff.is_failing):
            yield CloseIdleConnections()
        if outcome.is_refusing_challenge and not self.is_in_fallback:
            retries_challenge = yield from challenges.is_retried(case, self._paced_host)
        return case._replace(outcome=outcome, ended=monotonic(), retries_challenge=retries_challenge)

    def _compare_exits(self, case: Case) -> Steps[Case]:
        with self.crawl.lock:
            is_due = not self.is_in_fallback and needs_comparison(case.memory.host, attempt_of(case, case.outcome))
        if not is_due:
            return case
        has_better_exit = yield from comparison.finds_better_exit(case, self._paced_host, self.deadline)
        return case._replace(has_better_exit=has_better_exit)

    def _note_response(self, case: Case, judge: Judge) -> Case:
        """Tells the pool of the response. In the returned case, a challenge that the program ignores is a block."""
        crawl = self.crawl
        sent = case.sent
        has_all_retries = judge.waits_for_proxies and crawl.retries >= DEFAULT_RETRIES
        can_retry = has_all_retries and sent.may_repeat and sent.method in IDEMPOTENT
        is_retry = bool(case.progress.failures)
        crawl.pool.feedback.note_response(
            case.ticket, case.outcome, sent.method, can_retry=can_retry, is_retry=is_retry
        )
        if case.outcome.is_challenge and challenges.is_ignored_by_program(case):
            return case._replace(outcome=replace(case.outcome, is_challenge=False))
        return case

    def _show_to_judge(self, case: Case, judge: Judge) -> GoodPage | None:
        """Lets the judge observe the response. Returns the page for a control request if one is needed."""
        crawl = self.crawl
        with crawl.lock:
            if judge.shows_state_of_page(case):
                crawl.refused_paths.note(self.address.host_and_path, case.outcome.result)
            may_be_failure = case.outcome.result != Result.OK or case.redirects_to_refusal
            if not may_be_failure or self.is_in_fallback:
                return None
            needs_control = judge.observe(case)
            if needs_control or (case.redirects_to_refusal and not self.address.is_robots_txt):
                return crawl.good_pages.most_similar(case.control_key, self.address.url)
        return None

    # --- The decision --------------------------------------------------------------------------

    def _decide(self, examined: _Examined, judge: Judge, final: Final) -> Done:
        """Gets the ruling, counts the attempt and its control request, and finishes the ticket."""
        pool = self.crawl.pool
        case = examined.case
        control = examined.control
        ticket = case.ticket
        with self.crawl.lock:
            if case.outcome.block:
                news.report_block(case, case.outcome.block)
            if control is not None and examined.control_page is not None:
                case, control = _read_control(case, judge, examined.control_page, control)
            counted_as = [outcome.counted_as for outcome in (case.outcome, control) if outcome]
            # Refusals are counted first, so that they go with the reports that they cause.
            if refusals := counted_as.count("refusals"):
                pool.reports.count(ticket, refusals=refusals)
            was_in_fallback = self.is_in_fallback  # The ruling may change that.
            if was_in_fallback:
                ruling = self._fallback.decide(case, judge)
            else:
                ruling = self._decide_in_own_pool(case, judge, final, control)
            self.progress = ruling.progress
            # A request that ends after the summary must not begin another one.
            if not pool.is_closed:
                _count_for_log(case, judge, ruling, control, is_fallback=was_in_fallback)
            pool.feedback.note_result(ticket, case.outcome, control)
            ends_retries = not ruling.tries_again and (was_in_fallback or self._may_release_extra_leases(ruling))
        self._count_other_results(ticket, counted_as, ruling)
        pool.finish(ticket, ruling.proxy_result, ends_retries=ends_retries)
        if ruling.tries_again:
            self._was_retried = True
        # The driver gets both outcomes as they were before `_read_control`.
        return Done(examined.case.outcome, examined.control, ruling.tries_again, ruling.returns_challenge)

    def _count_other_results(self, ticket: Ticket, counted_as: list[str], ruling: Ruling) -> None:
        """Counts the successes and errors of the attempt's requests, except for the one that `Pool.finish` counts."""
        for result, counter in COUNTED_AS.items():
            uncounted = counted_as.count(counter)
            if result == ruling.proxy_result:
                uncounted -= 1
            if uncounted:
                self.crawl.pool.reports.count(ticket, **{counter: uncounted})

    def _decide_in_own_pool(self, case: Case, judge: Judge, final: Final, control: Outcome | None) -> Ruling:
        """Returns the judge's ruling on an attempt outside the fallback pools, and moves or keeps leases for it."""
        if final.repeat is not None and _can_serve_as_control(case):
            self.crawl.good_pages.add(case.control_key, GoodPage(self.address.url, final.repeat))
        last = control or case.outcome  # The latest response through this exit.
        if case.retries_challenge and not case.progress.failures:
            last = replace(last, is_challenge=False)  # If further pages fail here too, the crawl leaves its exit.
        self.crawl.pool.feedback.update_login(case.ticket, last, final.sign, has_page=case.memory.host.has_served_page)
        if case.outcome.result == Result.OK:
            news.look_for_unknown_block(case)
            ruling = judge.succeed(case)
        else:
            if last.result == Result.OK:
                news.note_working_pool(case)
            fallback_offer = self._fallback.note_failure(case)
            ruling = judge.fail(case, control, fallback_offer)
            if ruling.falls_back:
                ruling = self._fallback.start(ruling)
        _move_on(case, ruling)
        self._keep_tried_leases(ruling)
        return ruling

    def _keep_tried_leases(self, ruling: Ruling) -> None:
        """Keeps the leases of the failed attempts until the retry, so that the server grants it another exit."""
        feedback = self.crawl.pool.feedback
        progress = ruling.progress
        for failure in progress.failures:
            feedback.keep_for_retry(failure.ticket, monotonic() + HANDOVER_SECONDS if ruling.tries_again else 0)
        if self._redirected and progress.repeats_hop:
            feedback.keep_for_retry(
                self._redirected, progress.waits_until + HANDOVER_SECONDS if ruling.tries_again else 0
            )

    def _may_release_extra_leases(self, ruling: Ruling) -> bool:
        """Whether the extra leases of retries may go. A suspected exit stays, so that the next pages can test it."""
        return (ruling.clears_suspect or self._was_retried) and not self._memory.record.has_open_case


def _move_on(case: Case, ruling: Ruling) -> None:
    """Leaves the exit or the lease, if a comparison or the rule for failures has decided that."""
    pool = case.crawl.pool
    report = ruling.parting_report
    if case.has_better_exit:
        report = {"result": "OK"}
        if case.ticket.has_login:
            pool.feedback.give_up_login(case.ticket)
    if report is not None:
        pool.reports.replace_exit(case.ticket, report)
    if ruling.releases_lease:
        pool.release(case.ticket)


def _can_serve_as_control(case: Case) -> bool:
    if case.outcome.status != 200 or case.outcome.result != Result.OK:
        return False
    if case.sent.method not in SAFE_METHODS or case.address.is_robots_txt:
        return False
    # A page that was refused to the user who has logged in shows only the login form through another exit.
    return not any(failure.ticket.has_login for failure in case.progress.failures)


def _read_control(case: Case, judge: Judge, page: GoodPage, control: Outcome) -> tuple[Case, Outcome]:
    """Returns the case and the control request, each corrected by what the two show together."""
    if case.redirects_to_refusal and control.redirect == case.outcome.redirect:
        case.memory.warn(
            'the site refuses with a redirect to %s. If a rule returns "Banned" for this Location, no request '
            "follows it",
            control.redirect,
        )
        control = replace(case.outcome, result=Result.BANNED)
        case = case._replace(outcome=control)
    else:
        control = judge.read_control(case, control)
    if case.outcome.is_proxy_at_fault and control.result == Result.OK:
        status = case.outcome.status
        case = case._replace(outcome=Outcome(Result.ERROR, status, is_from_site=True, answer=f"status {status}"))
    if case.outcome.result != Result.OK and control.result in judge.distrusted:
        case.crawl.good_pages.distrust(case.control_key, page)
    return case, control


def _count_for_log(case: Case, judge: Judge, ruling: Ruling, control: Outcome | None, *, is_fallback: bool) -> None:
    if not judge.counts_as_page(case.outcome):
        # The program may answer a challenge, so that page is not lost.
        is_last = not (ruling.tries_again or ruling.returns_challenge)
        news.count_failure(case, case.outcome, is_retry=is_fallback or bool(case.progress.failures), is_last=is_last)
    elif not case.redirects_to_refusal:  # Only the end of such a redirect shows whether the site serves this exit.
        news.count_success(case, case.outcome, is_page=True)
    if control is not None and judge.counts_as_page(control):
        news.count_success(case, control, is_page=False)
    elif control is not None:
        news.count_failure(case, control)
