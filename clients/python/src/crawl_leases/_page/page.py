"""A page is one URL with all attempts to fetch it. It neither sends nor waits, but yields steps to its driver.

The driver is the adapter of an HTTP library, or the middleware for Scrapy. Each attempt gets a `Ticket` for one request
through a lease. Its result becomes a `Case`, for which a `Judge` returns a `Ruling`. After a failure, a control request
may first test the exit. A hop is a page to which a redirect has led.

A generator covers only one attempt. In Scrapy, a retry passes through the scheduler and may never come back, and a
refused redirect can reopen a page that has ended. So what lasts between attempts is a value, `Progress`.

The judge applies the rule for failures in `_rule`, which says who is at fault. A comparison sends control requests
through other exits, to see whether the crawl should move. `Wanted` describes the kind of lease that a page needs.

`Page` has the order of the steps, and what lasts between attempts. The work within a step is in examination.py (before
the ruling), conclusion.py (the ruling and its effects) and overdue.py (a page that takes too long).
"""

import logging
from dataclasses import replace
from time import monotonic

from .. import _background
from .._lease.wanted import Wanted
from .._log.crawl_log import LONG_WAIT
from .._pool import HANDOVER_SECONDS, Ticket
from .._responses.outcome import Outcome, Result
from .._responses.tunnel import CONTROL_SECONDS, control_connect
from .._rule.attempt import is_odd_status
from .._rule.moves import needs_comparison
from .._rule.retry import Retries
from . import comparison, conclusion, control, examination, news, overdue
from .acquire import Acquire
from .case import SAFE_METHODS, Address, Case, Progress, Ruling, Sent, attempt_of
from .challenges import ChallengeTest
from .crawl import Crawl
from .deadline import Deadline
from .examination import Examined
from .fallback import Fallback
from .judge import Judge
from .steps import CloseIdleConnections, Confirm, Done, Final, Send, Steps, Wait

log = logging.getLogger("crawl_leases")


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
        #: The host that its requests name to the pacer. It is None if the leases serve only one host.
        self._paced_host = self.address.hostname if by_host else None
        self._judge = Judge(Retries(crawl.retries, retries, is_robots_txt=self.address.is_robots_txt))
        self._fallback = Fallback(self.address.hostname)
        self._challenge_test = ChallengeTest()
        self._was_retried = retries > 0
        #: Whether a redirect has led to this page.
        self._is_hop = False
        #: The ticket that got that redirect, or one that the library has followed within the page's last request.
        self._redirected: Ticket | None = None

    def attempt(self, *, can_retry: bool = True, sends_login: bool = False, is_post: bool = False) -> Steps[Done]:
        """The steps of its next attempt. A driver that has got the ticket, and cannot go on, calls `abandon`."""
        if sends_login:
            self.crawl.pool.note_login(self.wanted)
        ticket: Ticket = yield Acquire(
            self.crawl,
            self._memory,
            self.wanted,
            self._paced_host,
            self.progress,
            self._fallback,
            self._redirected,
            can_retry,
            sends_login and is_post,
        )
        examined: Examined | None = None

        # A driver that can send no test after this request answers None, and gives the response at `Confirm`.
        sent: Sent | None = yield Send(ticket)
        has_login_ended = False
        if sent and sent.outcome.is_login_refused and ticket.exit.has_own_login:
            has_login_ended = yield Wait(self.crawl.pool.has_lost_exit(ticket))
        if sent and not has_login_ended:
            examined = yield from self._examine(ticket, sent)

        final: Final = yield Confirm(sent.outcome if sent else None)
        if sent and has_login_ended:
            return self._end_without_blame(ticket, final.changed or sent)
        if final.changed is not None:
            case = self._open_case(ticket, final.changed)
            examined = examination.examine_changed(case, self._judge, examined, is_in_fallback=self.is_in_fallback)
        assert examined is not None  # A driver answers either `Send` or `Confirm` with what it has sent.
        return self._decide(examined, final)

    def _end_without_blame(self, ticket: Ticket, sent: Sent) -> Done:
        """Ends an attempt whose lease had ended unnoticed. The proxy was right to refuse it, so nothing is counted."""
        self.abandon(ticket)
        tries_again = sent.may_repeat and sent.outcome.result != Result.OK
        level = logging.DEBUG if tries_again else logging.WARNING
        log.log(level, "the request for %s has got 407, because its lease had ended", self.address.url)
        return Done(sent.outcome, tries_again=tries_again)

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
            news.count_cut_off(self.crawl, self.address, ticket)
        if was_slow and self.wanted.session is None and not ticket.has_login:
            self.crawl.pool.reports.count(ticket, errors=1)
            self.crawl.pool.feedback.suspect(ticket)
            _background.submit(overdue.leave_slow_exit(self.crawl, self.address.hostname, ticket, self.deadline))
        else:
            self.abandon(ticket, was_sent=True)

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
        return overdue.reason_for_wait(self.crawl, self.wanted, self.address, self._memory, self.progress)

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

    def note_own_redirect(self, ticket: Ticket) -> None:
        """Notes that the library itself has followed a redirect with `ticket`."""
        self._redirected = ticket

    def note_no_redirect(self) -> None:
        """Forgets the redirect of an earlier attempt. A hop keeps the ticket from `follow_redirect`."""
        if not self._is_hop:
            self._redirected = None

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
            self._judge.blame(self.crawl, self._memory, ticket, refusal)

    # --- Finding the cause ---------------------------------------------------------------------

    def _examine(self, ticket: Ticket, sent: Sent) -> Steps[Examined]:
        """Yields the tests that this response calls for. A good one usually needs none.

        `_check_failure` may correct the outcome, so it comes before the pool and the judge see that. A comparison that
        finds a better exit makes the control request needless, so that comes last.
        """
        has_failed = sent.outcome.result != Result.OK
        case = self._open_case(ticket, sent)
        if has_failed:
            case = yield from self._check_failure(case)
        case = examination.note_response(case)
        needs_control = examination.needs_control(case, self._judge, is_in_fallback=self.is_in_fallback)
        if has_failed or is_odd_status(sent.outcome.status):
            case = yield from self._compare_exits(case)
        if case.has_better_exit or not needs_control:
            return Examined(case)
        answer = yield from control.test_exit(case, self._judge, self._paced_host)
        if answer is None:
            return Examined(case._replace(lacks_control=True))
        if answer.result != Result.OK:
            case = yield from self._compare_before_giving_up(case)
        elif (yield from control.is_banned_from_section(case, self._judge, self._paced_host)):
            return Examined(case._replace(has_better_exit=True))
        return Examined(case, answer)

    def _open_case(self, ticket: Ticket, sent: Sent) -> Case:
        redirects_to_refusal = self.redirects_to_refusal(sent.method, sent.outcome)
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
            deadline=self.deadline,
            is_hop=self._is_hop,
            redirected=self._redirected,
            redirects_to_refusal=redirects_to_refusal,
        )

    def _check_failure(self, case: Case) -> Steps[Case]:
        """Tests the proxy after an error, and other exits after a challenge."""
        ticket = case.ticket
        outcome = case.outcome
        retries_challenge = False
        with self.crawl.lock:
            may_be_proxy = outcome.result == Result.ERROR and self._judge.needs_control_connect(case)
        if may_be_proxy and ticket.exit.probe_target:
            test = control_connect(ticket.exit, ticket.exit.probe_target, self.deadline.shorten(CONTROL_SECONDS))
            opens_tunnels = yield Wait(_background.submit(test))
            # A test that the deadline has cut short shows nothing against the proxy.
            outcome = replace(outcome, is_proxy_at_fault=not (opens_tunnels or self.deadline.has_passed))
        if outcome.is_proxy_at_fault or (outcome.no_tunnel and ticket.backoff.is_failing):
            yield CloseIdleConnections()
        if outcome.is_refusing_challenge and not self.is_in_fallback:
            retries_challenge = yield from self._challenge_test.is_retried(case, self._paced_host)
        return case._replace(outcome=outcome, ended=monotonic(), retries_challenge=retries_challenge)

    def _compare_exits(self, case: Case) -> Steps[Case]:
        """Sends control requests through other exits, if the rule for failures asks for a comparison."""
        with self.crawl.lock:
            is_due = not self.is_in_fallback and needs_comparison(case.memory.host, attempt_of(case, case.outcome))
        if not is_due:
            return case
        has_better_exit = yield from comparison.finds_better_exit(case, self._paced_host)
        return case._replace(has_better_exit=has_better_exit)

    def _compare_before_giving_up(self, case: Case) -> Steps[Case]:
        """Compares exits if the user's patience has ended during the control request, because no retry would follow."""
        now = monotonic()
        if now < case.ticket.streak.since + self.crawl.patience:
            return case
        compared = yield from self._compare_exits(case._replace(ended=now))
        return case._replace(has_better_exit=compared.has_better_exit)

    # --- The decision --------------------------------------------------------------------------

    def _decide(self, examined: Examined, final: Final) -> Done:
        """Gets the ruling, counts the attempt and its control request, and finishes the ticket."""
        pool = self.crawl.pool
        ticket = examined.case.ticket
        with self.crawl.lock:
            case, tested = conclusion.read_outcomes(examined)
            conclusion.count_refusals(case, tested)
            was_in_fallback = self.is_in_fallback  # The ruling may change that.
            if was_in_fallback:
                ruling = self._fallback.decide(case, self._judge)
            else:
                ruling = conclusion.rule_in_own_pool(case, self._judge, final, tested, self._fallback)
                self._keep_tried_leases(ruling)
            self.progress = ruling.progress
            # A request that ends after the summary must not begin another one.
            if not pool.is_closed:
                conclusion.count_for_log(case, ruling, tested, is_fallback=was_in_fallback)
            # This follows the ruling, which reads how the exit stood before this attempt.
            pool.feedback.note_result(ticket, case.outcome, tested)
            ends_retries = not ruling.tries_again and (was_in_fallback or self._was_retried)
        conclusion.count_other_results(case, tested, ruling)
        pool.finish(ticket, ruling.proxy_result, ends_retries=ends_retries)
        if ruling.tries_again:
            self._was_retried = True
        # The driver gets the outcome as it was before `read_outcomes`.
        return Done(examined.case.outcome, ruling.tries_again, ruling.returns_challenge)

    def _keep_tried_leases(self, ruling: Ruling) -> None:
        """Keeps the leases of the failed attempts until the retry, so that the server grants it another exit.

        If no retry follows, the time 0 ends what the earlier attempts have kept.
        """
        feedback = self.crawl.pool.feedback
        progress = ruling.progress
        for failure in progress.failures:
            feedback.keep_for_retry(failure.ticket, monotonic() + HANDOVER_SECONDS if ruling.tries_again else 0)
        if self._redirected and progress.repeats_hop:
            feedback.keep_for_retry(
                self._redirected, progress.waits_until + HANDOVER_SECONDS if ruling.tries_again else 0
            )
