"""Finds the owner of a page's failed attempt, and decides whether and when the page is retried."""

import math
from dataclasses import dataclass, replace
from enum import StrEnum

from .._lease.pace import MAX_PAUSE
from .attempt import DEFAULT_RETRIES, RETRY_DEADLINE, Attempt, Kind, Stopwatch
from .backoff import NO_BACKOFF, LeaseBackoff, backoff
from .host import BREAKER_FAILURES, IN_A_ROW, MEMORY, Host

#: In a crawl with dead hosts, an attempt that gets no response for so many seconds counts twice.
SLOW_SECONDS = 5.0
#: The strikes of a page: usually, once another page has proved forbidden with the same status, and after its first 429.
STRIKES, FORBIDDEN_STRIKES, RATE_LIMITED_STRIKES = 3, 2, 11
#: All requests to a site wait for its robots.txt, so that gets fewer: after a 403, and after its first 429.
ROBOTS_TXT_STRIKES, ROBOTS_TXT_RATE_LIMITED_STRIKES = 2, 3
#: At most so many strikes of a page are forgiven because good pages have failed in the same way.
MAX_FORGIVEN = 10
#: Through a gateway, a strike is free while `min(refused_share, MAX_REFUSED_SHARE) ** strikes > BAD_LUCK`.
BAD_LUCK, MAX_REFUSED_SHARE = 1e-4, 0.9
#: Through a gateway, so many failures in a row are worth a control request.
GATEWAY_IN_A_ROW = 16
#: A crawl with many leases may have got only banned exits. So while a new host has failed this often in a row, a lease
#: leaves an exit at its first refusals, and the circuit breaker opens only after many exits have been tried.
SEARCH_FAILURES = range(17, 257)
#: The retries of a redirect's hop before its chain starts again at the first URL.
HOP_RETRIES = 3


class Owner(StrEnum):
    PROXY = "Proxy"
    HOST = "Host"
    EXIT = "Exit"
    PAGE = "Page"
    #: The attempt is a strike. It belongs to the exit if the page comes later.
    UNKNOWN = "Unknown"


@dataclass(frozen=True)
class Decision:
    owner: Owner
    #: Seconds until the next attempt, or None if the page is given up.
    delay: float | None
    #: Whether the refusal is reported, so that the exit pauses.
    pauses_exit: bool = False
    #: Whether the lease takes another exit, without a cooldown.
    leaves_exit: bool = False
    #: Whether the page tries the fallback pools before its next attempt, or before it is given up.
    falls_back: bool = False
    #: Whether the next attempt repeats only the hop of a redirect, through the exit that got the redirect.
    repeats_hop: bool = False
    #: The backoff of the lease from now on.
    backoff: LeaseBackoff = NO_BACKOFF


class Retries:
    """The failed attempts at one page."""

    def __init__(self, limit: int = DEFAULT_RETRIES, used: int = 0, *, is_robots_txt: bool = False) -> None:
        """`limit` is the user's number of retries, and `used` those that another process has spent."""
        self._limit, self._used = limit, used
        self._is_robots_txt = is_robots_txt
        self._time = Stopwatch()
        self._failures = 0
        #: Its failures that were not certainly the proxy's, and their exits.
        self._tries = 0
        self._exits: set[str] = set()
        self._strikes: list[Attempt] = []
        #: The first strikes that no longer count, because a control request has failed since, or a hop was retried.
        self._cleared = 0
        self._hop_repeats = 0
        self._has_fallen_back = False
        #: Whether its last failure was a known block page.
        self._was_blocked = False

    def needs_control_connect(self, host: Host, attempt: Attempt) -> bool:
        """If that CONNECT fails too, the kind of the attempt is PROXY_ERROR."""
        may_be_host = host.streak.failures >= IN_A_ROW or not host.has_worked
        return attempt.kind is Kind.NO_TUNNEL and may_be_host and not host.is_down

    def needs_control(self, host: Host, attempt: Attempt) -> bool:
        """Whether to request a page that has worked before through the same exit, before `fail`."""
        if attempt.kind in (Kind.PROXY_ERROR, Kind.NO_TUNNEL) or self._is_robots_txt or attempt.returns_challenge:
            return False
        if not attempt.has_control_page or host.is_down or self._blames_exit_at_once(host, attempt):
            return False
        if self._is_last_strike(host, attempt):
            return not self._is_confirmed(host, attempt)
        if attempt.is_gateway and not attempt.keeps_exit:
            # Forbidden pages alone must not open the circuit breaker, nor be its only probes.
            return host.streak.failures >= GATEWAY_IN_A_ROW
        exit = host.exit(attempt.exit)
        return exit.failures + 1 >= IN_A_ROW or exit.blamed_at > exit.worked_from

    def succeed(self, host: Host, attempt: Attempt) -> list[Attempt]:
        """The page has come. Returns its strikes that are now reported against their exits."""
        host.record(attempt, self._tries)
        host.note_page(len(self._strikes), is_robots_txt=self._is_robots_txt)
        now, blamed = attempt.ended, []
        for strike in self._strikes:
            was_outage = strike.ended < host.recovered_at
            if not (was_outage or self._is_robots_txt) and host.refuses(strike, now):
                host.blame(strike, now)
                blamed.append(strike)
        return [strike for strike in blamed if not strike.is_gateway]

    def fail(self, host: Host, attempt: Attempt, control: Attempt | None = None) -> Decision:
        """Decides about a failed attempt."""
        if attempt.returns_challenge:
            # The host does not count it, or its circuit breaker would hold back the program's answer.
            return Decision(Owner.UNKNOWN, None)
        is_exit_refused = self._is_exit_refused(host, attempt, control)
        is_confirmed = self._is_confirmed(host, attempt) or control is not None
        is_last_strike = self._is_last_strike(host, attempt)
        self._record(host, attempt, control)
        if attempt.kind is Kind.PROXY_ERROR:
            decision = self._proxy_fails(host, attempt)
        elif attempt.kind is Kind.NO_TUNNEL:
            is_proxy = host.has_worked and not host.is_open
            decision = self._proxy_fails(host, attempt) if is_proxy else self._host_fails(host, attempt)
        elif is_exit_refused:
            decision = self._exit_fails(host, attempt, control)
        else:
            decision = self._strike(host, attempt, is_last=is_last_strike, is_confirmed=is_confirmed)
        if decision.owner is not Owner.PROXY:
            decision = replace(decision, backoff=attempt.remaining_backoff)
        if host.is_open:
            host.plan_probe(attempt, pauses_exit=decision.pauses_exit)
        if host.is_open and attempt.kind is not Kind.PROXY_ERROR:
            decision = replace(decision, owner=Owner.HOST, delay=None if host.is_down else decision.delay)
        if self._is_out_of_time(host, attempt, decision.owner) or not attempt.may_repeat:
            decision = replace(decision, delay=None)
        leaves_exit = decision.leaves_exit or self._needs_other_address(host, attempt, decision)
        self._exits.add(attempt.exit)
        decision = replace(decision, leaves_exit=leaves_exit, falls_back=self._falls_back(host, attempt, decision))
        return decision if decision.falls_back else self._retry_hop(attempt, control, decision)

    def end_fallback(self, host: Host, now: float, *, has_come: bool) -> None:
        """The page has had its attempts in the fallback pools."""
        self._has_fallen_back = True
        host.end_fallback(now, has_come=has_come, was_blocked=self._was_blocked)

    def _record(self, host: Host, attempt: Attempt, control: Attempt | None) -> None:
        self._failures += 1
        self._was_blocked = attempt.is_block
        self._time.add(attempt)
        if attempt.kind is not Kind.PROXY_ERROR:
            host.record(attempt, self._tries)
            is_slow = attempt.status is None and attempt.ended > attempt.started + SLOW_SECONDS
            self._tries += 2 if is_slow and attempt.dead_hosts else 1
        if control is not None:
            host.record(control)

    def _is_out_of_time(self, host: Host, attempt: Attempt, owner: Owner) -> bool:
        """After the deadline, every failure counts as a retry."""
        is_patient = owner is Owner.UNKNOWN or attempt.kind is Kind.RATE_LIMITED
        return self._failures > self._limit and self._time.seconds >= (RETRY_DEADLINE if is_patient else host.patience)

    # --- The proxy -----------------------------------------------------------------------------

    def _proxy_fails(self, host: Host, attempt: Attempt) -> Decision:
        others_work = host.worked_from > attempt.remaining_backoff.failed_at
        lease = attempt.remaining_backoff.after_failure(attempt.ended)
        if attempt.has_session:
            leaves_exit = others_work and attempt.ended >= lease.failing_since + MAX_PAUSE
        else:
            leaves_exit = lease.failures >= IN_A_ROW and not attempt.has_login
        return Decision(Owner.PROXY, backoff(self._failures), leaves_exit=leaves_exit, backoff=lease)

    # --- The host ------------------------------------------------------------------------------

    def _host_fails(self, host: Host, attempt: Attempt) -> Decision:
        """No page has worked that could show whether the exit or the page is at fault."""
        streak = host.streak
        delay = max(backoff(self._tries + 1), attempt.asked_pause if self._tries > 1 else 0)
        # A user who has lowered the retries wants no more attempts than that, except after a 429.
        gets_more = self._limit >= DEFAULT_RETRIES and not attempt.is_post and not self._is_robots_txt
        if attempt.asks_to_wait or (host.is_open and host.has_worked) or (gets_more and streak.is_busy):
            return Decision(Owner.HOST, delay)
        is_new_address = attempt.is_gateway or attempt.exit not in self._exits
        may_search = not host.has_served and streak.failures < BREAKER_FAILURES / (1 + attempt.dead_hosts)
        if gets_more and may_search and is_new_address and attempt.kind is Kind.FORBIDDEN:
            return Decision(Owner.HOST, 0.0)
        time_left = max(0.0, host.start_seconds - streak.time.seconds)
        if self._used + self._tries > self._limit and not (gets_more and time_left):
            return Decision(Owner.HOST, None)
        return Decision(Owner.HOST, min(delay, time_left))

    # --- The exit ------------------------------------------------------------------------------

    def _is_exit_refused(self, host: Host, attempt: Attempt, control: Attempt | None) -> bool:
        return self._blames_exit_at_once(host, attempt) if control is None else control.kind is not Kind.OK

    def _blames_exit_at_once(self, host: Host, attempt: Attempt) -> bool:
        if attempt.is_pausing:
            return True
        if self._tries or attempt.was_redirected or attempt.is_gateway:
            return False  # A retry may be the fault of the page.
        if attempt.kind is Kind.RATE_LIMITED:
            return attempt.retry_after <= MAX_PAUSE  # One page may ask everybody to wait for an hour.
        exit = host.exit(attempt.exit)
        return exit.blamed_at > exit.worked_from and host.forbidden_status is None

    def _exit_fails(self, host: Host, attempt: Attempt, control: Attempt | None) -> Decision:
        if control is not None and control.kind in (Kind.PROXY_ERROR, Kind.NO_TUNNEL):
            return self._proxy_fails(host, attempt)
        if control is not None:
            self._cleared = len(self._strikes)
        if not host.refuses(control or attempt, attempt.ended):
            return self._proxy_fails(host, attempt)
        host.blame(attempt, attempt.ended)
        if attempt.is_gateway:
            return Decision(Owner.EXIT, max(backoff(self._failures), attempt.asked_pause) if attempt.keeps_exit else 0)
        return Decision(Owner.EXIT, 0.0, pauses_exit=True)

    def _needs_other_address(self, host: Host, attempt: Attempt, decision: Decision) -> bool:
        """Whether the lease leaves an exit for which no pause and no other lease will find a better one."""
        if self._is_robots_txt or attempt.kind not in (Kind.FORBIDDEN, Kind.RATE_LIMITED):
            return False
        is_untried = host.exit(attempt.exit).failures < IN_A_ROW and attempt.kind is Kind.FORBIDDEN
        if is_untried and host.streak.failures in SEARCH_FAILURES and not (host.has_served or attempt.keeps_exit):
            return True
        may_search = self._tries == 1 or (attempt.has_session and host.streak.failures <= DEFAULT_RETRIES)
        if not attempt.has_control_page and may_search and attempt.kind is Kind.FORBIDDEN:
            return attempt.has_session or (decision.delay is None and not host.is_open)
        if not attempt.is_gateway or host.exit(attempt.exit).failures < IN_A_ROW or attempt.has_login:
            return False
        return decision.owner is Owner.EXIT or not attempt.has_session

    # --- The page ------------------------------------------------------------------------------

    def _strike(self, host: Host, attempt: Attempt, *, is_last: bool, is_confirmed: bool) -> Decision:
        self._strikes.append(attempt)
        is_robots_txt_refused = self._is_robots_txt and attempt.is_refusal
        if not (attempt.has_control_page or is_confirmed or is_robots_txt_refused) and host.streak.failures > 1:
            return self._host_fails(host, attempt)
        misses_control = attempt.has_control_page and not (is_confirmed or self._is_robots_txt)
        if not is_last or misses_control:
            return Decision(Owner.UNKNOWN, self._delay_after_strike(host, attempt))
        if len(self._strikes) == 1:
            return Decision(Owner.UNKNOWN, None)
        if is_confirmed:
            host.note_forbidden_page(attempt.status)
        return Decision(Owner.PAGE, None)

    def _counted_strikes(self, host: Host) -> list[Attempt]:
        strikes = [strike for strike in self._strikes[self._cleared :] if strike.ended > host.recovered_at]
        if len(strikes) >= self._limit + MAX_FORGIVEN:
            return strikes
        return [strike for strike in strikes if not host.forgives(strike)]

    def used_retries(self, host: Host) -> int:
        return self._used + sum(not strike.asks_to_wait for strike in self._counted_strikes(host))

    def _is_last_strike(self, host: Host, attempt: Attempt) -> bool:
        if not attempt.may_repeat:
            return True
        if attempt.asks_to_wait:
            most = ROBOTS_TXT_RATE_LIMITED_STRIKES if self._is_robots_txt else RATE_LIMITED_STRIKES
            return len(self._strikes) - self._cleared + 1 >= most + self._free_strikes(host, attempt)
        if self.used_retries(host) >= self._limit + self._free_strikes(host, attempt):
            return True
        same = sum(strike.status == attempt.status for strike in self._counted_strikes(host)) + 1
        if self._is_robots_txt:
            return attempt.kind is Kind.FORBIDDEN and same >= ROBOTS_TXT_STRIKES
        # Errors without a response and captchas come and go.
        if (attempt.status or 0) < 400 or attempt.has_rate or host.is_flaky(attempt.ended):
            return False
        if attempt.status == host.forbidden_status:
            return same >= FORBIDDEN_STRIKES
        return same >= STRIKES and not attempt.is_gateway

    def _free_strikes(self, host: Host, attempt: Attempt) -> int:
        """Returns how many refusals use no retry, because the page may just have met banned addresses of a gateway."""
        if not (attempt.is_gateway and host.is_flaky(attempt.ended)):
            return 0
        # Kept connections hide how many new ones are refused, but a long search for a good address shows it.
        of_new_addresses = 1 - 2 / (host.longest_search + 1)
        share = min(max(host.refused_share, of_new_addresses, BAD_LUCK), MAX_REFUSED_SHARE)
        refusals = sum(strike.is_refusal for strike in [*self._strikes[self._cleared :], attempt])
        return min(refusals, math.floor(math.log(BAD_LUCK) / math.log(share)))

    def _is_confirmed(self, host: Host, attempt: Attempt) -> bool:
        """Whether other pages have served as the control: the exit of the last strike has worked since."""
        if not (strikes := self._counted_strikes(host)):
            return False
        if attempt.is_gateway:
            return host.worked_from > strikes[-1].ended
        exit = host.exit(attempt.exit)
        is_working = exit.worked_from > exit.blamed_at and exit.failures + 1 < IN_A_ROW
        return is_working and host.exit(strikes[-1].exit).worked_from > strikes[-1].ended

    def _delay_after_strike(self, host: Host, attempt: Attempt) -> float:
        now, strikes = attempt.ended, len(self._strikes) - self._cleared
        if attempt.is_gateway and attempt.is_refusal and not attempt.keeps_exit and host.is_flaky(now):
            return 0.0
        if attempt.asks_to_wait and (self._tries > 1 or attempt.keeps_exit):
            return max(1 + 2 * attempt.jitter, backoff(strikes + 1), attempt.asked_pause)
        if strikes > 1:
            return 1 + 2 * attempt.jitter
        # Meanwhile the exit serves other pages, which saves a control request.
        return float(attempt.status == host.forbidden_status is not None and now < host.parallel_at + MEMORY)

    # --- Redirects -----------------------------------------------------------------------------

    def _retry_hop(self, attempt: Attempt, control: Attempt | None, decision: Decision) -> Decision:
        """The first URL may work only once, or carry out an action. So a hop gets retries that are no strikes."""
        if attempt.redirected_exit is None or decision.delay is None:
            return decision
        if attempt.retry_after > MAX_PAUSE or (control is not None and control.is_redirected_too):
            self._hop_repeats = HOP_RETRIES  # The redirect itself is the refusal.
            return decision
        # A session would only meet this block again, and a control request will show whether the redirect is at fault.
        may_be_page = decision.owner is Owner.UNKNOWN and attempt.has_control_page and self._hop_repeats < HOP_RETRIES
        if attempt.is_block and attempt.has_session and may_be_page:
            return replace(decision, repeats_hop=True)
        if attempt.kind is Kind.FORBIDDEN:
            retries = int(attempt.has_session or attempt.exit != attempt.redirected_exit)
        elif decision.pauses_exit:
            return replace(decision, repeats_hop=True)
        else:
            retries = min(HOP_RETRIES, self._limit)
        if self._hop_repeats >= retries:
            return decision
        self._hop_repeats += 1
        self._cleared = len(self._strikes)
        delay = max(decision.delay, backoff(self._hop_repeats + 2), attempt.asked_pause)
        return replace(decision, delay=delay, repeats_hop=True)

    # --- Fallback pools ------------------------------------------------------------------------

    def _falls_back(self, host: Host, attempt: Attempt, decision: Decision) -> bool:
        now = attempt.ended
        if not (attempt.has_fallback and attempt.may_repeat):
            return False
        if decision.delay is not None:
            is_due = decision.owner in (Owner.HOST, Owner.EXIT) and host.seems_closed and not self._has_fallen_back
            return is_due and host.take_fallback_probe(now)
        if decision.owner is not Owner.HOST:
            return not attempt.has_session and (not attempt.is_block or host.take_block_probe(now))
        if self._has_fallen_back and not (host.has_worked or host.is_rescued(now)):
            return False
        return host.streak.fallback_failures < IN_A_ROW or host.take_fallback_probe(now)
