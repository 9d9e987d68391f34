"""The attempts to fetch one page: takes a lease for each, and hands its result to the rule for failures.

All adapters use it, in the threads of the crawler.
"""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from time import monotonic

from .. import _background
from .._blocks.known import BLOCKS
from .._lease.holding import COUNTED_AS
from .._lease.wanted import Wanted
from .._log.block_news import advice_for
from .._log.site_log import Failure
from .._pool.dead_peer import watch_peer
from .._pool.login import LoginSign
from .._pool.retry_exits import Tried
from .._pool.site import HANDOVER_SECONDS, Use
from .._responses.outcome import REFUSALS, Evidence, Outcome, Result, Verdict, is_ban_by_redirect
from .._responses.tunnel import control_connect
from .._rule.attempt import DEFAULT_RETRIES, Kind
from .._rule.retry import Owner
from .._rule.site_record import Blackout
from .crawl import IDEMPOTENT, SAFE_METHODS, Crawl, FailedAttempt, GoodPage, R
from .fallback import Fallback
from .paced import PacedRule, kind_of
from .page_state import PageState
from .unpaced import UnpacedRule, needs_control

log = logging.getLogger("crawl_leases")

#: A page that waits before it asks for a lease checks after so many seconds whether it still has to.
POLL_SECONDS = 0.1


class Page(PageState[R]):
    """The attempts to fetch one URL. Each is `take`, then `check_proxy`, `observe` and `decide`, or `abandon`."""

    def __init__(self, crawl: Crawl[R], wanted: Wanted, url: str, retries: int = 0, *, by_host: bool = False) -> None:
        """`by_host` says that the leases serve all hosts of a domain, each of which has its own pace."""
        super().__init__(crawl, wanted, url, retries)
        self._paced_host = self.hostname if by_host else None
        self._paced, self._unpaced = PacedRule(self), UnpacedRule(self)
        self.fallback = Fallback(self, self._paced.end_fallback)
        #: Exits that the next attempts avoid without blaming them.
        self._avoided_exits: set[str] = set()
        self._was_retried = retries > 0
        self._is_delayed = False

    @property
    def is_held_back(self) -> bool:
        """Whether `take` waits for a backoff or because the site refuses every exit, and not for a lease."""
        return self._is_delayed or self.site.record.is_slowed_down

    def move(self, wanted: Wanted) -> None:
        """Its next attempts need another kind of lease."""
        self.wanted = wanted
        with self.crawl.lock:
            self.site = self.crawl.site(wanted, self.origin)

    # --- Before an attempt ---------------------------------------------------------------------

    def take(self, gives_up: Callable[[], bool]) -> "Future[Use | None]":
        """Waits for a lease, if possible with an exit that was not tried. The future may be cancelled at any time."""
        host = self.site.host
        if host.has_worked and not (self.fallback.pools or host.is_open or self._delay()):
            return self.crawl.leases.take_soon(self.wanted, self._tried(), gives_up, self._paced_host)
        taken: Future[Use | None] = _background.Future()
        has_given_up = is_probe = False

        def deliver(taking: "Future[Use | None]") -> None:
            if self.fallback.pools and (taking.exception() or not (taking.result() or has_given_up)):
                self.fallback.end_wait(taking.exception())
                _background.call(poll)
            elif not (is_probe or self.fallback.pools or taking.exception()) and host.holds_pages(monotonic()):
                # The circuit breaker has opened during the wait.
                _background.call(self._abandon_result, taking)
                _background.call(poll)
            elif not taken.set_running_or_notify_cancel():
                self._abandon_result(taking)
            elif error := taking.exception():
                taken.set_exception(error)
            else:
                taken.set_result(taking.result())

        def is_over() -> bool:
            nonlocal has_given_up
            has_given_up = taken.cancelled() or gives_up()
            return has_given_up

        def ends_wait() -> bool:
            return is_over() or self.fallback.has_waited_enough()

        def poll() -> None:
            nonlocal is_probe
            if is_over():
                if taken.set_running_or_notify_cancel():
                    taken.set_result(None)
            elif not self.crawl.leases.is_closed and (delay := self._delay()):
                asyncio.get_running_loop().call_later(min(delay, POLL_SECONDS), poll)
            else:
                is_probe = host.is_open
                taking = self.crawl.leases.take_soon(self.fallback.wanted, self._tried(), ends_wait, self._paced_host)
                taking.add_done_callback(deliver)

        _background.call(poll)
        return taken

    def cancel(self, taken: "Future[Use | None]") -> None:
        """The caller of `take` was interrupted, perhaps just when its lease came."""
        if not taken.cancel():
            taken.add_done_callback(self._abandon_result)

    def abandon(self, use: Use, *, was_sent: bool = False) -> None:
        """The attempt says nothing about the exit."""
        if was_sent:
            self.crawl.leases.count_soon(use, errors=1)
        self.crawl.leases.put_back_soon(use)

    def reopen(self, exit: str | None) -> None:
        """The redirect that this exit got has led to a refusal. The retry avoids the exit, but does not blame it."""
        log.debug("retrying %s, because it was redirected to a page that is refused", self.url)
        self.failures, self.failed_at = [], monotonic()
        self._avoided_exits |= {exit} if exit else set()
        self._was_retried, self.may_stay, self.fallback = True, False, Fallback(self, self._paced.end_fallback)
        self.retries += 1

    def blame(self, use: Use, outcome: Outcome) -> None:
        """The page has come without the redirect that this exit got, and that has led to this refusal."""
        if use.pacer is not None:
            with self.crawl.lock:
                self._paced.blame(use, outcome)

    def _delay(self) -> float:
        now = monotonic()
        delay = max(0.0, self.waits_until - now)
        if not (delay or self.fallback.pools):
            with self.crawl.lock:
                delay = self.site.host.take_turn(now) or self.site.record.take_turn(now)
        self._is_delayed = delay > 0
        return delay

    def _tried(self) -> Tried | None:
        if self.fallback.pools:
            return self.fallback.tried
        record = self.site.record
        if self.takes_any_exit or not (self.failures or self._avoided_exits or record.suspects):
            return None
        with self.crawl.lock:
            latest = {failure.use.exit.name: failure for failure in self.failures}
            # An exit whose control request has just worked is as good as a new one, and needs no further lease.
            exits = {name for name, failure in latest.items() if not _clears_exit(failure)}
            if record.blackout(monotonic()) != Blackout.NONE and record.wants_fresh_exit:
                exits |= record.suspects.keys()
        exits |= self._avoided_exits
        with_error = {
            failure.use.exit.name
            for failure in self.failures
            if failure.evidence.outcome.result == Result.ERROR and not failure.evidence.outcome.is_from_site
        }
        preferred = self.redirected_use.exit.name if self.redirected_use and self.repeats_hop else None
        if not (exits or preferred):
            return None
        return Tried(exits, with_error, self.failed_at, self.not_before, self.may_stay, preferred)

    def _abandon_result(self, taken: "Future[Use | None]") -> None:
        if taken.exception() is None and (use := taken.result()):
            self.abandon(use)

    # --- After an attempt ----------------------------------------------------------------------

    def check_proxy(self, use: Use, outcome: Outcome) -> "Future[Outcome]":
        """Sends a control CONNECT if only that can show whether the proxy or the host has caused a failed one."""

        async def check(target: str) -> Outcome:
            return replace(outcome, is_proxy_at_fault=not await control_connect(use.exit, target))

        with self.crawl.lock:
            is_needed = use.pacer is not None and self._paced.needs_control_connect(use, outcome)
        if is_needed and use.exit.probe_target:
            return _background.submit(check(use.exit.probe_target))
        known: Future[Outcome] = _background.Future()
        known.set_result(outcome)
        return known

    def remember(self, method: str, outcome: Outcome, request: Callable[[], R]) -> None:
        """If the request has worked and is safe to repeat, `request` may later be called to make control requests."""
        is_good = outcome.result == Result.OK and outcome.status == 200 and not self.fallback.pools
        # A page that was refused to the user who has logged in shows only the login form through another exit.
        is_good &= not any(failure.use.has_login for failure in self.failures)
        if is_good and method in SAFE_METHODS and not self.is_robots_txt:
            with self.crawl.lock:
                self.crawl.remember(self.key, GoodPage(self.url, request))

    def observe(
        self, use: Use, method: str, outcome: Outcome, *, may_retry: bool, may_repeat: bool = False
    ) -> tuple[Evidence, R | None]:
        """Also returns the control request to send through the same lease, if one is needed and possible.

        `may_repeat` says that the request could be sent again if it had a retry left.
        """
        self.may_repeat, self.is_idempotent = may_repeat, method in IDEMPOTENT
        self.lacks_control = False
        use.leases.login.has_posted |= method == "POST"
        with self.crawl.lock:
            is_raised = self.crawl.raise_option is None
            is_for_program = outcome.is_challenge and (self.in_browser or not outcome.is_refusing_challenge)
            if is_for_program and use.has_login and not use.leases.login.count_challenge(is_raised=is_raised):
                outcome = replace(outcome, is_challenge=False)
            may_be_ban = method in SAFE_METHODS and self.crawl.redirects_to_refusal(outcome)
            evidence = Evidence(outcome, is_last_attempt=not may_retry, redirects_to_refusal=may_be_ban)
            self._note_for_rotation(use, outcome)
            if use.pacer is None and (outcome.result != Result.OK or may_be_ban):
                evidence = self._unpaced.add_evidence(use, evidence)
            if self._shows_state_of_page(use, outcome):
                self.crawl.remember_result(self.host_and_path, outcome.result)
            if self.fallback.pools:
                is_needed = False
            elif outcome.result == Result.OK:
                is_needed = may_be_ban and not self.is_robots_txt
            else:
                is_needed = needs_control(evidence) if use.pacer is None else self._paced.needs_control(use, evidence)
            self.control = self.crawl.most_similar(self.key, self.url) if is_needed else None
        return evidence, self.control.request() if self.control else None

    def _note_for_rotation(self, use: Use, outcome: Outcome) -> None:
        """The server needs to know whether an exit is slow, and whether a page could survive the trial of a bad one."""
        history, seconds = use.history, monotonic() - use.started
        has_retries = use.pacer is not None and self.crawl.retries >= DEFAULT_RETRIES
        history.can_retry &= has_retries and self.may_repeat and self.is_idempotent
        if outcome.result == Result.OK:
            use.leases.page_times.add_page(history.times, seconds)
        elif outcome.status is None and not self.failures:
            use.leases.page_times.add_loss(history.times, seconds)

    def _shows_state_of_page(self, use: Use, outcome: Outcome) -> bool:
        """A rate limit or an error says nothing about a page, unless requests are redirected there."""
        if use.pacer is None:
            return outcome.result != Result.ERROR
        if outcome.is_challenge:
            return False  # The answer to a challenge is redirected back to its page.
        if self.was_redirected:
            return outcome.status is not None and not outcome.no_tunnel
        return outcome.result in (Result.OK, Result.BANNED)

    def decide(self, use: Use, evidence: Evidence, control: Outcome | None, sign: LoginSign) -> bool:
        """Reports what is proven, and gives the lease back. Returns whether to try again."""
        if self.fallback.pools:
            return self._decide_in_fallback(use, evidence)
        is_retry = bool(self.failures)
        with self.crawl.lock:
            self._report_block(use, evidence.outcome)
            use.member.holding.last_failure = evidence.outcome.answer if evidence.outcome.result != Result.OK else ""
            if is_ban_by_redirect(evidence, control):
                self.site.warn(
                    'the site refuses with a redirect to %s. If a rule returns "Banned" for this Location, no request '
                    "follows it",
                    evidence.outcome.redirect,
                )
                control = replace(evidence.outcome, result=Result.BANNED)
                evidence = replace(evidence, outcome=control)
            elif control is not None and use.pacer is not None and control.redirect == self.host_and_path:
                # A page that worked before now leads here, too.
                control = replace(evidence.outcome, redirect=control.redirect)
            last = control or evidence.outcome
            if self.retries_challenge and not is_retry:
                last = replace(last, is_challenge=False)  # If further pages fail here too, the crawl leaves its exit.
            _update_login(use, last, sign, has_page=self.site.host.has_served_page)
            requests = [outcome.counted_as for outcome in (evidence.outcome, control) if outcome]
            # These come first, so that they go with the reports that they cause.
            if refusals := requests.count("refusals"):
                self.crawl.leases.count_soon(use, refusals=refusals)
            counted: str | None = None
            is_cleared = tries_again = False
            if evidence.outcome.result == Result.OK:
                counted, is_cleared = "OK", self._succeed(use, evidence)
            else:
                counted, tries_again = self._fail(use, evidence, control)
            # Only the end of such a redirect shows whether the site serves this exit.
            if not (evidence.redirects_to_refusal and evidence.outcome.result == Result.OK):
                self._count(use, evidence.outcome, is_page=True, is_retry=is_retry, is_last=not tries_again)
            if control is not None:
                self._count(use, control, is_page=False)
            _update_history(use, evidence, control)
            watch_peer(self.crawl.leases, use, control or evidence.outcome)
            for failure in self.failures:
                failure.use.history.keep_until = monotonic() + HANDOVER_SECONDS if tries_again else 0
            if self.redirected_use and self.repeats_hop:
                self.redirected_use.history.keep_until = self.waits_until + HANDOVER_SECONDS if tries_again else 0
            # A suspected exit keeps its lease, so that the next pages can test it.
            ends_retries = (is_cleared or self._was_retried) and not tries_again and not self.site.record.has_open_case
        for result, name in COUNTED_AS.items():
            if others := requests.count(name) - (result == counted):
                self.crawl.leases.count_soon(use, **{name: others})
        self.crawl.leases.put_back_soon(use, counted, ends_retries=ends_retries)
        self._was_retried |= tries_again
        return tries_again

    def _decide_in_fallback(self, use: Use, evidence: Evidence) -> bool:
        outcome, tries_again = evidence.outcome, False
        counted = outcome.result if outcome.result == Result.OK or outcome.is_proxy_failure else None
        if counted is None:
            self.crawl.leases.count_soon(use, **{outcome.counted_as: 1})
        with self.crawl.lock:
            self._report_block(use, outcome)
            if outcome.result != Result.OK:
                tries_again = self.fallback.fail(use, outcome, may_repeat=self.may_repeat)
            elif outcome.is_served and not evidence.redirects_to_refusal:
                use.member.backoff.reset()
                self.fallback.succeed()
            self._count(use, outcome, is_page=True, is_retry=True, is_last=not tries_again)
            _update_history(use, evidence, None)
        self.crawl.leases.put_back_soon(use, counted, ends_retries=not tries_again)
        return tries_again

    def _count(
        self, use: Use, outcome: Outcome, *, is_page: bool, is_retry: bool = False, is_last: bool = False
    ) -> None:
        """Counts a request for the log."""
        if self.crawl.leases.is_closed:
            return None  # A request that ends after the summary must not begin another one.
        exit, is_page = use.exit.name if use.exit.is_fixed else None, is_page and not self.is_robots_txt
        # Without pacing, a site's error page counts as OK, and the program may retry it.
        is_ok = outcome.result == Result.OK
        if is_ok and (use.pacer or outcome.is_served):
            limit, is_page = use.pacer.turns.limit(use.host) if use.pacer else None, is_page and not outcome.redirect
            return self.crawl.log.succeed(self.hostname, use.started, exit, limit, is_page=is_page)
        name, block = outcome.block or str(outcome.status), ""
        if outcome.block:
            advice = advice_for(name, in_browser=self.in_browser)
            block = f"{BLOCKS[name].title} ({name}): {advice[0].lower()}{advice[1:]}"
        # The redirect to a block page has counted as the failure of its page, and the program may answer a challenge.
        is_lost = is_page and is_last and not (is_ok or outcome.is_block_url or self.returns_challenge)
        kind = Kind.SERVER_ERROR if is_ok else kind_of(use, outcome)
        is_retry = is_retry or self.is_robots_txt
        failure = Failure(
            kind, use.exit.label, outcome.answer, name, block, is_lost, is_retry, not self.has_control_page
        )
        return self.crawl.log.fail(self.hostname, use.started, exit, failure)

    def _report_block(self, use: Use, outcome: Outcome) -> None:
        """Lets `px why` show the name. This report pauses nothing, and starts no cooldown."""
        exit = use.exit
        if outcome.block and self.site.blocks.is_due(exit.name, outcome.block) and exit.has_full_counts:
            self.crawl.leases.report_soon(use, {"result": "OK", "block": outcome.block})

    def _fail(self, use: Use, evidence: Evidence, control: Outcome | None) -> tuple[str | None, bool]:
        """Returns what the attempt counts as for its proxy, and whether to try again."""
        if use.pacer is not None:
            evidence = replace(evidence, page_was_refused=bool(self.failures))
        failure = FailedAttempt(use, evidence, control.result if control else None, monotonic())
        if failure.control == Result.OK:
            self.fallback.note_success(use)
        self.has_fallback = self.fallback.note_failure(failure) and self.may_repeat
        if use.pacer is None:
            return self._fail_unpaced(failure)
        decision = self._paced.fail(failure, control)
        if decision.falls_back:
            self.fallback.start(is_last=decision.delay is None)
        counted = "OK" if failure.control == Result.OK else "Error" if decision.owner is Owner.PROXY else None
        return counted, decision.falls_back or decision.delay is not None

    def _fail_unpaced(self, failure: FailedAttempt) -> tuple[str | None, bool]:
        outcome = failure.evidence.outcome
        if self.has_fallback and self.wanted.session is not None:
            self.has_fallback = self.fallback.is_pool_silent
        verdict, tries_again = self._unpaced.fail(failure)
        if self.has_fallback:
            # An early attempt tells a site that is closed from one that is down.
            may_be_closed = failure.control not in (None, Result.OK) and self.fallback.is_pool_silent
            if not tries_again or (may_be_closed and not (outcome.is_rate_limit or self.fallback.has_started)):
                self.fallback.start(is_last=not tries_again)
            tries_again = True
        # Without a retry, nothing will show whose error page it was.
        may_be_proxy = outcome.result == Result.ERROR and not outcome.is_from_site
        is_unexplained = may_be_proxy and verdict == Verdict.UNDECIDED and not tries_again
        return "Error" if outcome.is_proxy_failure or is_unexplained else None, tries_again

    def _succeed(self, use: Use, evidence: Evidence) -> bool:
        """Returns whether this clears an exit that was suspected of a ban."""
        outcome, crawl, exit = evidence.outcome, self.crawl, use.exit.name
        if suspicion := self.site.unknown_blocks.add(exit, self.url, outcome.look):
            target = self.wanted.target or ""
            log.warning("%s", suspicion.warning(use.exit.label, target, crawl.banned_status_option, crawl.dialect))
        if self.site.unknown_blocks.is_suspect(outcome.look) and not crawl.leases.is_closed:
            crawl.log.suspect(self.hostname, use.started)
        if evidence.redirects_to_refusal and use.pacer is not None:
            return False  # Only the end of the redirect shows whether the host works.
        if outcome.is_served:
            self.fallback.note_success(use)
        self._paced.succeed(use, outcome)
        return use.pacer is None and self._unpaced.succeed(use, outcome)


def _clears_exit(failure: FailedAttempt) -> bool:
    is_judged = failure.streaks is not None or failure.use.keeps_pace
    return failure.control == Result.OK and is_judged and failure.evidence.page_was_refused


def _update_login(use: Use, last: Outcome, sign: LoginSign, *, has_page: bool) -> None:
    """`has_page` says that the host has served more than robots.txt, which may set a cookie for a blocked exit."""
    if last.result == Result.OK:
        use.leases.login.succeed(use.member, use.exit, sign)
    elif use.has_login and not last.is_challenge:
        # A vendor that is used up refuses its other proxies too.
        is_vendor_refusal = last.is_proxy_at_fault and not last.is_unreachable
        use.leases.login.fail(use.started, concerns_all_exits=last.is_overload or is_vendor_refusal)
    elif use.has_login and not (use.history.has_worked and has_page):
        # This exit has never had a pass, so the crawl loses nothing if it tries others.
        use.leases.login.forget_exit()


def _update_history(use: Use, evidence: Evidence, control: Outcome | None) -> None:
    history, last = use.history, (control or evidence.outcome).result
    history.has_failed, history.was_refused = last != Result.OK, last in REFUSALS
    if last == Result.OK:
        history.has_worked, history.strikes = True, 0
    if evidence.outcome.result != Result.OK and use.exit.exit_ip is None and use.leases.wanted.session is None:
        # A rotating gateway changes the exit only with the connection.
        history.generation += 1
