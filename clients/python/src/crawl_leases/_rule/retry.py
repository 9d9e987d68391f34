"""Decides what follows a failed attempt at a page: who is at fault, and whether and when the page is retried.

`Retries.fail` examines the attempt, which yields a finding, and looks that up in table.py. A strike is a failure that
may be due to the page or to its exit. To tell those apart, the caller may send a control request through the same
exit, as controls.py describes. A control CONNECT tests only whether the proxy opens any tunnel.
"""

from typing import NamedTuple

from .._lease.pace import MAX_PAUSE
from . import moves
from .attempt import DEFAULT_RETRIES, PATIENCE, RETRY_DEADLINE, SUSPECT_STREAK, Attempt, Kind, Stopwatch, Tie
from .backoff import NO_BACKOFF, backoff
from .breaker import BREAKER_FAILURES
from .controls import Access
from .hops import Hops, Restart
from .host import Host
from .strikes import Strikes
from .table import TABLE, Decision, Finding, Owner, Retry, Row

#: In a crawl with dead hosts, an attempt counts twice if it has had no response for this number of seconds.
SLOW_SECONDS = 5.0
#: After this many different pages have failed in a row, a 429 is blamed on a rate limit and not on its page.
LIMITED_PAGES = 6
#: The consecutive failures through a gateway that cause a control request.
GATEWAY_SUSPECT_STREAK = 16


class _Evidence(NamedTuple):
    """What the records have said about an attempt before it was added to them."""

    blames_exit: bool
    #: Whether other pages work, which speaks against this page.
    others_work: bool
    is_last_strike: bool


class _Next(NamedTuple):
    """Where and when the page goes on."""

    delay: float | None
    falls_back: bool = False
    repeats_hop: bool = False


class Retries:
    """The failed attempts at one page."""

    def __init__(self, limit: int = DEFAULT_RETRIES, used: int = 0, *, is_robots_txt: bool = False) -> None:
        """`limit` is the user's number of retries, and `used` those that another process has spent."""
        self._limit = limit
        self._used = used
        self._is_robots_txt = is_robots_txt
        self._time = Stopwatch()
        #: All failed attempts, except for those with a bad certificate.
        self._failures = 0
        #: The failures that were not certainly the proxy's. A slow one may count twice, and a better exit resets it.
        self._tries = 0
        self._exits: set[str] = set()
        self._strikes = Strikes(limit, used)
        self._hops = Hops(limit)
        self._has_fallen_back = False
        self._has_had_bad_certificate = False
        #: Whether its last failure was a known block page.
        self._was_blocked = False
        #: Whether it has been retried for long because its control requests fail too.
        self._has_waited_long = False

    def succeed(self, host: Host, attempt: Attempt) -> list[Attempt]:
        """The page has come. Returns its strikes that are now reported against their exits."""
        host.record(attempt)
        host.note_page(len(self._strikes.all), is_robots_txt=self._is_robots_txt)
        if self._is_robots_txt:
            return []
        now = attempt.ended
        if self._has_waited_long or not host.has_parallel_requests(now):
            host.controls.note_page(has_waited_long=self._has_waited_long)
        blamed = [it for it in self._strikes.all if it.ended >= host.recovered_at and host.has_caused(it, now)]
        for strike in blamed:
            host.blame(strike, now)
        return [strike for strike in blamed if not strike.is_gateway]

    def fail(self, host: Host, attempt: Attempt, control: Attempt | None = None) -> Decision:
        """Records a failed attempt and its control request, if any, and returns what follows."""
        if attempt.returns_challenge:
            # The program may answer it through this exit. If the host counted it, its breaker would hold that back.
            return Decision(Owner.UNKNOWN, None, NO_BACKOFF, awaits_answer=attempt.may_be_answered)
        finding = self._examine(host, attempt, control)
        row = TABLE[finding]
        host.breaker.plan_probe(attempt, pauses_exit=row.pauses_exit)
        is_outage = host.has_tripped_breaker and attempt.kind is not Kind.PROXY_ERROR
        owner = Owner.HOST if is_outage else row.owner

        # What the page does next.
        delay = self._delay(host, attempt, row.retry) if self._may_go_on(host, attempt, owner) else None
        if delay is None:
            next_step = self._last_resort(host, attempt, owner)
        else:
            next_step = self._retry(host, attempt, control, row._replace(owner=owner), delay)
        is_given_up = next_step.delay is None and not next_step.falls_back
        awaits_answer = attempt.may_be_answered and is_given_up

        # What its lease does.
        lease_backoff = NO_BACKOFF if attempt.has_better_exit else attempt.remaining_backoff
        if row.owner is Owner.PROXY:
            lease_backoff = lease_backoff.after_failure(attempt.ended)
            leaves_exit = moves.leaves_broken_proxy(attempt, lease_backoff)
        else:
            leaves_exit = self._leaves_exit(host, attempt, owner, delay, awaits_answer=awaits_answer)
        return Decision(
            owner,
            next_step.delay,
            lease_backoff,
            pauses_exit=row.pauses_exit,
            leaves_exit=leaves_exit,
            falls_back=next_step.falls_back,
            repeats_hop=next_step.repeats_hop,
            awaits_answer=awaits_answer,
        )

    def end_fallback(self, host: Host, now: float, *, has_come: bool) -> None:
        """The page has had its attempts in the fallback pools."""
        self._has_fallen_back = True
        host.fallbacks.end_page(now, has_come=has_come, was_blocked=self._was_blocked)

    def used_retries(self, host: Host) -> int:
        return self._strikes.used_retries(host)

    # --- The tests that come before `fail` -----------------------------------------------------

    def needs_control_connect(self, host: Host, attempt: Attempt) -> bool:
        """Whether to test the proxy. If that CONNECT fails too, the kind of the attempt becomes PROXY_ERROR."""
        if attempt.kind is not Kind.NO_TUNNEL or host.is_down or _is_unreachable(host, attempt):
            return False
        return host.streak.failures >= SUSPECT_STREAK or not host.has_worked

    def needs_control(self, host: Host, attempt: Attempt) -> bool:
        """Whether to send a control request through the same exit."""
        if attempt.is_bad_certificate or attempt.has_better_exit or not attempt.has_control_page:
            return False
        if attempt.kind in (Kind.PROXY_ERROR, Kind.NO_TUNNEL):
            # Without TLS, a 402 may be the site's. If the control request works, the kind becomes SERVER_ERROR.
            return attempt.status == 402
        if attempt.returns_challenge or host.is_down:
            return False
        evidence = self._evidence(host, attempt, control=None)
        if evidence.blames_exit:
            return False
        if evidence.is_last_strike:
            return not evidence.others_work
        if attempt.is_gateway and not attempt.keeps_exit:
            # Bad pages alone must not trip the circuit breaker, nor be its only probes.
            return host.streak.failures >= GATEWAY_SUSPECT_STREAK
        return host.exit(attempt.exit).needs_control

    def needs_second_opinion(self, host: Host, attempt: Attempt, control: Attempt) -> bool:
        """Whether to ask for a missing page too, because too much depends on a front page that may mislead."""
        controls = host.controls
        if not controls.may_ask_missing_page(control.ended):
            return False
        if control.kind is not Kind.OK:
            # The page would be retried for minutes.
            return control.has_response and controls.access is not Access.SERVED and self._failures >= DEFAULT_RETRIES
        if controls.clears_exit(attempt) or not self._strikes.would_be_last(host, attempt):
            return False
        # The page would be given up. That is right for a single bad page that other exits have not got either.
        return (attempt.keeps_exit and attempt.is_refusal) or host.failed_pages > 1 or host.is_flaky(attempt.ended)

    def needs_section_test(self, host: Host, attempt: Attempt) -> bool:
        """Whether to compare exits before the page is given up although its control request was served."""
        is_stuck = attempt.keeps_exit and attempt.kind is Kind.FORBIDDEN and attempt.tie is not Tie.REQUIRED
        is_due = attempt.ended >= host.controls.section_pause.until
        return is_stuck and is_due and self._strikes.would_be_last(host, attempt)

    # --- The finding ---------------------------------------------------------------------------

    def _examine(self, host: Host, attempt: Attempt, control: Attempt | None) -> Finding:
        """Adds the attempt to the records of the page and of the host, and returns what it shows."""
        if attempt.has_better_exit:
            self._record(host, attempt, control=None)
            self._strikes.pardon()
            self._tries = 0
            host.note_better_exit(attempt)
            return Finding.WORSE_EXIT
        if attempt.is_bad_certificate:
            is_repeated = self._has_had_bad_certificate
            self._has_had_bad_certificate = True
            return Finding.BAD_CERTIFICATE if is_repeated else Finding.DOUBTFUL_CERTIFICATE
        # These two are about the time before the attempt, so they are read before it is recorded.
        evidence = self._evidence(host, attempt, control)
        is_new_exit = attempt.exit not in self._exits
        self._record(host, attempt, control)
        if attempt.kind is Kind.PROXY_ERROR:
            return Finding.BROKEN_PROXY
        if attempt.kind is Kind.NO_TUNNEL:
            is_host_up = host.has_worked and not host.has_tripped_breaker
            return Finding.BROKEN_PROXY if is_host_up else self._examine_host(host, attempt, is_new_exit=is_new_exit)
        if evidence.blames_exit:
            if control is not None and not attempt.is_gateway:
                self._strikes.pardon()
            return _examine_exit(host, attempt, control or attempt)
        self._strikes.add(attempt)
        can_judge_page = attempt.has_control_page or evidence.others_work
        if not can_judge_page and host.streak.failures > 1:
            return self._examine_host(host, attempt, is_new_exit=is_new_exit)
        return self._examine_strike(host, attempt, evidence)

    def _evidence(self, host: Host, attempt: Attempt, control: Attempt | None) -> _Evidence:
        """Returns what speaks against the exit and against the page. It changes no count."""
        is_last_strike = self._strikes.would_be_last(host, attempt)
        if control is None:
            others_work = self._strikes.have_others_worked(host, attempt)
            blames_exit = self._blames_exit_at_once(host, attempt)
        else:
            others_work = control.kind is Kind.OK
            blames_exit = not others_work
        return _Evidence(blames_exit, others_work, is_last_strike)

    def _blames_exit_at_once(self, host: Host, attempt: Attempt) -> bool:
        """Whether the exit is at fault even without a control request."""
        if attempt.is_pausing:
            return True
        if attempt.was_redirected or attempt.is_gateway:
            return False
        # A retry may be the fault of the page.
        is_first_try = not self._tries
        is_blamed = host.exit(attempt.exit).is_blamed
        if attempt.kind is Kind.RATE_LIMITED:
            # A control request would mislead here, because many limiters have a separate counter for each route.
            is_still_limited = is_blamed and host.failed_pages >= LIMITED_PAGES
            # A very long Retry-After may apply to this page alone, so it does not pause the exit.
            return (is_first_try or is_still_limited) and attempt.retry_after <= MAX_PAUSE
        return is_first_try and is_blamed and host.bad_status is None

    def _record(self, host: Host, attempt: Attempt, control: Attempt | None) -> None:
        """Adds the attempt and its control request to the counts of the page and of the host."""
        self._failures += 1
        self._was_blocked = attempt.is_block
        self._time.add(attempt)
        self._exits.add(attempt.exit)
        if attempt.kind is Kind.PROXY_ERROR:
            return
        host.record(attempt, is_new_page=not self._tries)
        is_slow = attempt.status is None and attempt.ended > attempt.started + SLOW_SECONDS
        self._tries += 2 if is_slow and attempt.dead_hosts else 1
        if control is not None:
            self._record_control(host, attempt, control)

    def _record_control(self, host: Host, attempt: Attempt, control: Attempt) -> None:
        if control.kind is Kind.OK and not host.controls.clears_exit(attempt):
            host.note_front_page(control)
            return
        host.record(control)
        if control.kind is Kind.FORBIDDEN and self._time.seconds >= PATIENCE:
            self._has_waited_long = True
            host.controls.note_long_wait()

    def _examine_host(self, host: Host, attempt: Attempt, *, is_new_exit: bool) -> Finding:
        """Returns the finding if nothing can tell the exit from the page, so that the host is taken to be at fault."""
        has_retries = self._used + self._tries <= self._limit
        if _is_unreachable(host, attempt):
            return Finding.UNREACHABLE_HOST if has_retries else Finding.DEAD_HOST
        if attempt.asks_to_wait or (host.has_tripped_breaker and host.has_worked):
            return Finding.BUSY_HOST
        # A user who has lowered the retries wants no more attempts than that.
        may_exceed_retries = self._limit >= DEFAULT_RETRIES and not attempt.is_post
        if may_exceed_retries:
            if host.streak.is_busy:
                return Finding.BUSY_HOST
            is_new_ban = attempt.kind is Kind.FORBIDDEN and (is_new_exit or attempt.is_gateway)
            # The more dead hosts a crawl has met, the sooner it stops searching for an exit that this one accepts.
            has_searched = host.streak.failures * (1 + attempt.dead_hosts) >= BREAKER_FAILURES
            if is_new_ban and not (has_searched or host.has_served):
                return Finding.SEARCH_FOR_EXIT
            # If its earlier failures were pardoned, an outage may have ended just before the control request.
            is_first_strike = self._strikes.recent == [attempt]
            if host.breaker.seconds_left_to_start or is_first_strike:
                return Finding.STARTING_HOST
        return Finding.STARTING_HOST if has_retries else Finding.DEAD_HOST

    def _examine_strike(self, host: Host, attempt: Attempt, evidence: _Evidence) -> Finding:
        """Returns the finding for a strike."""
        misses_control = attempt.has_control_page and not evidence.others_work
        if evidence.is_last_strike and not misses_control:
            if len(self._strikes.all) == 1:
                return Finding.ONLY_STRIKE
            if evidence.others_work:
                host.note_bad_page(attempt.status)
            return Finding.BAD_PAGE
        gets_new_address = attempt.is_gateway and not attempt.keeps_exit
        if gets_new_address and attempt.is_refusal and host.is_flaky(attempt.ended):
            return Finding.BAD_LUCK
        if attempt.asks_to_wait and (self._tries > 1 or attempt.keeps_exit):
            return Finding.TOLD_TO_WAIT
        if len(self._strikes.recent) > 1:
            return Finding.FURTHER_STRIKE
        has_bad_status = attempt.status is not None and attempt.status == host.bad_status
        if has_bad_status and host.has_parallel_requests(attempt.ended):
            return Finding.LIKE_BAD_PAGE
        return Finding.FIRST_STRIKE

    # --- The decision --------------------------------------------------------------------------

    def _may_go_on(self, host: Host, attempt: Attempt, owner: Owner) -> bool:
        """Whether the page is within the limits that hold for every row of the table."""
        if not attempt.may_repeat or (owner is Owner.HOST and host.is_down):
            return False
        ignores_patience = owner is Owner.UNKNOWN or attempt.kind is Kind.RATE_LIMITED or attempt.has_better_exit
        seconds = RETRY_DEADLINE if ignores_patience else host.breaker.patience
        return self._failures <= self._limit or self._time.seconds < seconds

    def _delay(self, host: Host, attempt: Attempt, retry: Retry) -> float | None:
        """Returns the seconds until the next attempt, or None if there is none. `Retry` describes each case."""
        random_pause = 1 + 2 * attempt.jitter
        host_backoff = max(backoff(self._tries + 1), attempt.asked_pause if self._tries > 1 else 0)
        return {
            Retry.NEVER: None,
            Retry.AT_ONCE: 0.0,
            Retry.AFTER_ONE_SECOND: 1.0,
            Retry.AFTER_RANDOM_PAUSE: random_pause,
            Retry.AFTER_BACKOFF: backoff(self._failures),
            Retry.AFTER_BACKOFF_OR_AS_ASKED: max(backoff(self._failures), attempt.asked_pause),
            Retry.AFTER_HOST_BACKOFF: host_backoff,
            Retry.WITHIN_START: min(host_backoff, host.breaker.seconds_left_to_start),
            Retry.AFTER_LONG_PAUSE: max(random_pause, backoff(len(self._strikes.recent) + 1), attempt.asked_pause),
        }[retry]

    def _retry(self, host: Host, attempt: Attempt, control: Attempt | None, row: Row, delay: float) -> _Next:
        """Returns where the page goes on: in a fallback pool, at the hop of a redirect, or at its first URL."""
        may_fall_back = attempt.has_fallback and not self._has_fallen_back
        if may_fall_back and host.fallbacks.admit_early(row.owner, attempt.ended):
            return _Next(delay, falls_back=True)
        restart = self._hops.choose(attempt, control, row)
        if restart is Restart.FREE_HOP:
            self._strikes.pardon()
            return _Next(max(delay, self._hops.free_delay(attempt)), repeats_hop=True)
        return _Next(delay, repeats_hop=restart is Restart.HOP)

    def _last_resort(self, host: Host, attempt: Attempt, owner: Owner) -> _Next:
        """Returns whether a page that has no retry left still tries the fallback pools."""
        may_fall_back = attempt.has_fallback and attempt.may_repeat and not attempt.is_bad_certificate
        falls_back = may_fall_back and host.fallbacks.admit_last(owner, attempt, is_second_time=self._has_fallen_back)
        return _Next(None, falls_back=falls_back)

    def _leaves_exit(
        self, host: Host, attempt: Attempt, owner: Owner, delay: float | None, *, awaits_answer: bool
    ) -> bool:
        if attempt.has_better_exit or moves.retry_lacks_exit(host, attempt, owner, delay):
            return True
        if awaits_answer:
            return False
        if moves.leaves_without_comparison(host, attempt):
            return True
        return not attempt.keeps_exit and moves.spare_lease_leaves(host, attempt)


def _is_unreachable(host: Host, attempt: Attempt) -> bool:
    """Whether no tunnel has ever reached the host, although a proxy that failed here serves other hosts."""
    return attempt.kind is Kind.NO_TUNNEL and attempt.exit_serves_others and not host.has_worked


def _examine_exit(host: Host, attempt: Attempt, last: Attempt) -> Finding:
    """Returns the finding if the exit is at fault. `last` is the control request, or else the attempt."""
    if not host.has_caused(last, attempt.ended):
        return Finding.BROKEN_PROXY
    host.blame(attempt, attempt.ended)
    if not attempt.is_gateway:
        return Finding.REFUSED_EXIT
    return Finding.REFUSED_KEPT_ADDRESS if attempt.keeps_exit else Finding.REFUSED_ADDRESS
