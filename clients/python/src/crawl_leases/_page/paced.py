"""Hands the attempts at a page to the rule for failures, and carries out its decisions with leases, reports and logs.

The caller holds the lock of the crawl.
"""

import random
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Generic

from .._lease.pace import Refusal
from .._log.block_news import EVERY_EXIT, EVERY_EXIT_AFTER_PAGES, KEPT_EXIT, SOME_PAGES
from .._pool.pool import FEW_SITES
from .._pool.site import Use
from .._responses.outcome import Evidence, Outcome, Result, Verdict
from .._rule.attempt import Attempt, Kind
from .._rule.host import IN_A_ROW
from .._rule.retry import Decision, Owner, Retries
from .crawl import FailedAttempt, R
from .page_state import PageState

#: The server hears of a host that has failed so often in a row, and again after so many seconds.
REPORTED_FAILURES, REPORT_SECONDS = 16, 10.0
#: A retry that waits for up to so many seconds still comes before new pages.
URGENT_SECONDS = 3.0

_KINDS = {Result.OK: Kind.OK, Result.BANNED: Kind.FORBIDDEN, Result.RATE_LIMITED: Kind.RATE_LIMITED}
_VERDICTS = {
    Owner.PROXY: (Verdict.BROKEN_PROXY, "the proxy has failed"),
    Owner.HOST: (Verdict.FAILING_HOST, "no exit gets a page from this host"),
    Owner.EXIT: (Verdict.PAUSED_EXIT, "the site refuses this exit"),
    Owner.PAGE: (Verdict.BAD_PAGE, "it has failed again and again, while other pages work"),
    Owner.UNKNOWN: (Verdict.UNDECIDED, "the cause may be the page or the exit"),
}


def kind_of(use: Use, outcome: Outcome) -> Kind:
    if outcome.is_proxy_at_fault or outcome.status == 407:
        return Kind.PROXY_ERROR
    if outcome.no_tunnel:
        return Kind.NO_TUNNEL
    if outcome.may_be_outage:
        return Kind.BUSY
    if outcome.result != Result.ERROR:
        return _KINDS[outcome.result]
    if outcome.status is None:
        return Kind.NO_RESPONSE
    # Without TLS, an error page may be that of a broken proxy.
    may_be_proxy = outcome.status > 500 and not (outcome.is_overload or use.history.has_worked)
    return Kind.NO_TUNNEL if may_be_proxy else Kind.SERVER_ERROR


class PacedRule(Generic[R]):
    def __init__(self, page: PageState[R]) -> None:
        self._page = page
        self._retries = Retries(page.crawl.retries, page.retries, is_robots_txt=page.is_robots_txt)
        self._failures: dict[Attempt, FailedAttempt] = {}
        #: When the last attempt ended, which is before its control request.
        self._ended = 0.0

    def needs_control_connect(self, use: Use, outcome: Outcome) -> bool:
        return self._retries.needs_control_connect(self._page.site.host, self._attempt(use, outcome))

    def needs_control(self, use: Use, evidence: Evidence) -> bool:
        self._ended = monotonic()
        self._retries.was_redirected = self._page.was_redirected
        self._retries.is_idempotent = self._page.is_idempotent
        return self._retries.needs_control(self._page.site.host, self._attempt(use, evidence.outcome))

    def succeed(self, use: Use, outcome: Outcome) -> None:
        attempt = Attempt(use.exit.name, Kind.OK, use.started, monotonic(), dead_hosts=self._page.crawl.dead_hosts)
        use.leases.is_failing = False
        for strike in self._retries.succeed(self._page.site.host, use.member.backoff, attempt):
            self._pause(self._failures[strike])

    def blame(self, use: Use, outcome: Outcome) -> None:
        """This exit was redirected to a page with this refusal, and the page has come through another one."""
        now = monotonic()
        self._page.site.host.blame(Attempt(use.exit.name, kind_of(use, outcome), use.started, now), now)
        use.history.has_failed = True
        if use.keeps_pace:
            self._pause(FailedAttempt(use, Evidence(outcome), None, now))

    def fail(self, failure: FailedAttempt, control: Outcome | None) -> Decision:
        page, use, outcome, host = self._page, failure.use, failure.evidence.outcome, self._page.site.host
        attempt, tested = self._attempt(use, outcome), None
        if control is not None:
            # The control request began after the attempt had ended.
            tested = replace(self._attempt(use, control), started=self._ended + 1e-6, ended=failure.at)
            tested = replace(tested, is_redirected_too=control.redirect is not None)
            if control.result != Result.OK and page.control is not None:
                page.crawl.distrust(page.key, page.control)
        self._failures[attempt] = failure
        decision = self._retries.fail(host, use.member.backoff, attempt, tested)
        use.leases.is_failing = host.streak.failures >= IN_A_ROW
        page.returns_challenge = attempt.returns_challenge
        if not page.returns_challenge:
            decision = self._await_answer(use, outcome, self._keep_login(use, outcome, decision))
        elif use.has_login and outcome.is_refusing_challenge:
            use.leases.login.await_answer(use.member, use.exit)
        page.repeats_hop = decision.repeats_hop
        if decision.pauses_exit:
            self._pause(failure)
        self._tell(use, control if control and decision.owner is Owner.PROXY else outcome, decision)
        page.failures.append(failure)
        # In a full pool, dead hosts would keep their leases while they wait for each other's exits.
        may_be_dead = decision.owner is Owner.HOST and not (host.streak.has_responded or host.is_open)
        has_tried_enough = len({it.use.exit.name for it in page.failures}) >= IN_A_ROW
        page.takes_any_exit = may_be_dead and has_tried_enough and page.crawl.hosts > FEW_SITES
        if page.takes_any_exit and page.wanted.session is None:
            page.crawl.leases.release_soon(use)
        page.failed_at, page.waits_until = failure.at, failure.at + (decision.delay or 0)
        page.retries = self._retries.used_retries(host)
        # While all pages fail, new ones must get through, in case those that wait are bad ones.
        is_open_case = decision.owner is Owner.UNKNOWN or len(page.failures) == 1 or not host.has_worked
        page.is_urgent = is_open_case and (decision.delay or 0) <= URGENT_SECONDS
        return decision

    def end_fallback(self, *, has_come: bool) -> None:
        self._retries.end_fallback(self._page.site.host, monotonic(), has_come=has_come)

    def _attempt(self, use: Use, outcome: Outcome) -> Attempt:
        page, pace = self._page, use.pacer.turns.of(use.host).pace if use.pacer else None
        has_rate = pace is not None and pace.limited_by in ("SitePerExit", "SiteTotal")
        page.site.host.has_worked |= has_rate or (use.exit.host_has_worked and page.hostname == page.wanted.target)
        redirected = page.redirected_use if outcome.status is not None and not outcome.no_tunnel else None
        return Attempt(
            use.exit.name,
            kind_of(use, outcome),
            use.started,
            max(self._ended, use.started),
            outcome.status,
            outcome.retry_after or 0,
            is_block=outcome.block is not None,
            is_challenge=outcome.is_challenge and not page.retries_challenge,
            redirected_exit=redirected.exit.name if redirected else None,
            is_gateway=not use.exit.is_fixed,
            has_session=page.wanted.session is not None,
            has_login=use.has_login,
            is_pausing=use.is_pausing,
            has_rate=has_rate,
            has_control_page=page.has_control_page,
            has_fallback=page.has_fallback,
            may_repeat=page.may_repeat,
            dead_hosts=page.crawl.dead_hosts,
            jitter=random.random(),
        )

    def _keep_login(self, use: Use, outcome: Outcome, decision: Decision) -> Decision:
        """Another exit would get the login form. So a crawl that has logged in stays, unless it may be banned."""
        page = self._page
        may_be_page = decision.owner is Owner.UNKNOWN and outcome.status is not None and bool(page.failures)
        may_recover = outcome.result == Result.ERROR and not may_be_page
        has_stayed, page.may_stay = page.may_stay, use.has_login and (outcome.is_overload or may_recover)
        if decision.delay is not None or decision.owner is Owner.PAGE or not (has_stayed and page.may_repeat):
            return decision
        # The page is not given up before it has tried another exit.
        use.leases.login.give_up()
        page.may_stay = False
        return replace(decision, delay=0.0, falls_back=False)

    def _await_answer(self, use: Use, outcome: Outcome, decision: Decision) -> Decision:
        """If the program gets a challenge as its last response, its next requests use that exit."""
        page = self._page
        gets_response = page.crawl.raise_option and decision.delay is None and not decision.falls_back
        if not (outcome.is_challenge and gets_response) or page.is_robots_txt:
            return decision
        if use.leases.kept is not None and not use.has_login:
            if page.is_back_for_challenge or not (outcome.is_refusing_challenge and page.may_repeat):
                return decision
            # The program's answer will go through the kept exit, so it needs the challenge of that one.
            page.is_back_for_challenge = page.may_stay = True
            return replace(decision, owner=Owner.UNKNOWN, delay=0.0, leaves_exit=False)
        use.leases.login.await_answer(use.member, use.exit)
        return replace(decision, leaves_exit=False)

    def _pause(self, failure: FailedAttempt) -> None:
        page, outcome = self._page, failure.evidence.outcome
        refusal = Refusal(
            failure.use.started,
            failure.at,
            outcome.status,
            outcome.retry_after,
            is_unexplained=not outcome.is_rate_limit,
            worked_from=page.site.host.worked_from,
            on_cooldown=partial(page.crawl.on_verdict, Verdict.BANNED_EXIT),
            may_move=not failure.use.has_login,
            block=outcome.block,
        )
        page.crawl.leases.pause_soon(failure.use, refusal)

    def _tell(self, use: Use, outcome: Outcome, decision: Decision) -> None:
        """Tells the user and the server what has happened, and leaves the exit if that is the decision."""
        page, site, now = self._page, self._page.site, monotonic()
        verdict, reason = _VERDICTS[decision.owner]
        reason = reason if page.may_repeat else "this request may not be repeated"
        reason = "the crawl keeps this exit" if page.returns_challenge else reason
        page.has_fallback = decision.falls_back
        page.log(verdict, use, outcome, reason, gives_up=decision.delay is None)
        is_reported = is_blocked = False
        if decision.owner is Owner.PROXY:
            # In a crawl with one thread, the page fails long before any lease does.
            is_reported = use.member.backoff.is_failing or len(page.failures) + 1 >= IN_A_ROW
        elif outcome.block:
            is_blocked = self._warn_of_block(outcome.block, outcome, decision)
        if decision.owner is Owner.HOST and decision.delay is None and not site.host.has_worked:
            page.crawl.count_dead_host(site)
        has_failed_often = site.host.is_open and site.host.streak.failures >= REPORTED_FAILURES
        fails = is_blocked if outcome.block else decision.owner is Owner.HOST and has_failed_often
        if fails and now >= site.reported_at + REPORT_SECONDS:
            is_reported, site.reported_at = True, now
        failure: dict[str, object] = {"owner": decision.owner, "host": page.hostname, "answer": outcome.answer}
        if is_blocked:
            failure |= {"owner": Owner.HOST, "block": outcome.block}
        report = {"result": "OK"} | ({"failure": failure} if is_reported and use.exit.has_full_counts else {})
        if decision.leaves_exit:
            # This starts no cooldown.
            page.crawl.leases.replace_soon(use, report)
        elif "failure" in report:
            page.crawl.leases.report_soon(use, report)

    def _warn_of_block(self, name: str, outcome: Outcome, decision: Decision) -> bool:
        """Returns whether every exit is blocked."""
        page, host = self._page, self._page.site.host
        is_lost = decision.owner is Owner.HOST and decision.delay is None
        has_lasted = decision.owner in (Owner.HOST, Owner.EXIT) and page.site.blocks.extend_row(host.worked_from)
        if page.retries_challenge or (page.returns_challenge and outcome.is_refusing_challenge and not page.in_browser):
            page.site.blocks.warn_of_retries(page.hostname, name, outcome.status, page.crawl.banned_status_option)
        if page.returns_challenge:
            situation = KEPT_EXIT
        elif page.retries_challenge and decision.owner is Owner.EXIT:
            return False  # Only this exit is known to be challenged.
        elif decision.owner is Owner.PAGE and not page.is_robots_txt:
            situation = SOME_PAGES
        elif is_lost or has_lasted:
            situation = EVERY_EXIT_AFTER_PAGES if host.has_served_page else EVERY_EXIT
        else:
            return False
        page.site.blocks.warn(page.hostname, name, situation, page.crawl.raise_option, in_browser=page.in_browser)
        return situation not in (KEPT_EXIT, SOME_PAGES)
