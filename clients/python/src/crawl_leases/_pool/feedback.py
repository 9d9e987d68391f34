"""What requests tell the pool about their exits and the login. It decides which leases the next requests get.

A ticket is the right to send one request through a lease. Its visit is the record of that lease's time on its present
exit. The rule is the code in `_rule`, which decides who is at fault for a failure.

Any thread may call these methods. Those that do more than set one value take the lock of the pool.
"""

from contextlib import AbstractContextManager
from time import monotonic
from typing import Any

from .._lease.downloads import Download
from .._responses.outcome import REFUSALS, Outcome, Result
from .._rule.attempt import is_odd_status
from .._rule.backoff import LeaseBackoff
from .login import LoginSign
from .ticket import Ticket, use_of


class Feedback:
    def __init__(self, lock: AbstractContextManager[object]) -> None:
        self._lock = lock

    # --- The course of a request ---------------------------------------------------------------

    def note_sent(self, ticket: Ticket) -> None:
        """The request leaves now, so the interval to the next one is counted from here."""
        use = use_of(ticket)
        if use.pacer is not None:
            use.pacer.turns.note_sent(use.host, monotonic())

    def note_response(self, ticket: Ticket, outcome: Outcome, method: str, *, can_retry: bool, is_retry: bool) -> None:
        """Records how long the request has taken and whether it could be retried. The server picks exits by both."""
        use = use_of(ticket)
        seconds = monotonic() - ticket.started
        is_ok = outcome.result == Result.OK
        with self._lock:
            use.member.holding.move_warnings.note_last_failure("" if is_ok else outcome.answer)
            if method == "POST":
                use.site.spread.login.note_post()
            if not can_retry:
                use.visit.note_request_without_retries()
            if is_ok:
                use.site.page_times.add_page(use.visit.times, seconds)
            elif outcome.status is None and not is_retry:
                use.site.page_times.add_loss(use.visit.times, seconds)

    def note_result(self, ticket: Ticket, outcome: Outcome, control: Outcome | None) -> None:
        """Records whether the exit works. If a `control` request has tested it, that result counts.

        Call it after the rule has decided, because the rule reads how the exit stood before this request.
        """
        visit = use_of(ticket).visit
        last = control or outcome
        with self._lock:
            if last.result == Result.OK:
                visit.succeed()
            else:
                visit.fail(was_refused=last.result in REFUSALS)
            if last.result != Result.OK or is_odd_status(last.status):
                visit.extend_streak(ticket.started)
            else:
                visit.end_streak()
            if outcome.result != Result.OK and ticket.wanted.session is None and ticket.exit.exit_ip is None:
                # A rotating gateway changes the exit only with the connection.
                visit.retire_connections()

    # --- The decisions of the rule -------------------------------------------------------------

    def set_backoff(self, ticket: Ticket, backoff: LeaseBackoff) -> None:
        use_of(ticket).member.set_backoff(backoff)

    def note_comparison(self, ticket: Ticket, now: float) -> None:
        with self._lock:
            use_of(ticket).visit.note_comparison(now)

    def suspect(self, ticket: Ticket) -> None:
        """Marks the exit as having failed, because a request has turned out to be a failure after all."""
        with self._lock:
            use_of(ticket).visit.fail(was_refused=ticket.was_refused)

    # --- Reasons to keep a lease ---------------------------------------------------------------

    def keep_for_retry(self, ticket: Ticket, until: float) -> None:
        use_of(ticket).visit.keep(until)

    def keep_for_download(self, ticket: Ticket, download: Download[Any]) -> None:
        use_of(ticket).member.holding.add_download(ticket.exit, download)

    def keep_for_browser(self, ticket: Ticket, is_held: bool) -> None:
        use_of(ticket).member.hold(is_held)

    def expect_move(self, ticket: Ticket) -> None:
        """Suppresses the warning about the session's next change of exit, because it has no login to lose yet."""
        use_of(ticket).member.holding.move_warnings.expect_move()

    # --- The login -----------------------------------------------------------------------------

    def update_login(self, ticket: Ticket, method: str, last: Outcome, sign: LoginSign, *, has_page: bool) -> None:
        """Remembers the exit of a possible login after a success, and may forget it after a challenge.

        `has_page` says that the host has served more than robots.txt, which may set a cookie for a blocked exit.
        """
        use = use_of(ticket)
        login = use.site.spread.login
        with self._lock:
            if last.result == Result.OK:
                login.succeed(use.member, use.exit, sign, is_post=method == "POST")
            elif ticket.has_login and last.is_challenge:
                # If this exit has never passed a challenge, the crawl loses nothing by trying others.
                may_have_pass = use.visit.standing.has_worked and has_page
                if not may_have_pass:
                    login.forget_exit()

    def has_login_moved(self, ticket: Ticket, outcome: Outcome, *, has_unseen_login: bool) -> bool:
        """Records the exit of a request. Returns whether it is the first that has shown a login another address.

        `has_unseen_login` says that a browser may have logged in, whose cookies the requests do not show.
        """
        use = use_of(ticket)
        spread = use.site.spread
        with self._lock:
            has_worked = outcome.result == Result.OK or use.visit.standing.has_worked
            has_moved = spread.note_exit(use.member, use.exit, has_worked=has_worked)
            return has_moved and (has_unseen_login or spread.login.sign is LoginSign.SENT)

    def note_browser_login(self, ticket: Ticket, sign: LoginSign, *, is_post: bool) -> None:
        """Records a successful request that a browser's page has sent by itself."""
        use = use_of(ticket)
        login = use.site.spread.login
        with self._lock:
            if is_post:
                login.note_post()
            login.succeed(use.member, use.exit, sign, is_post=is_post)

    def count_challenge(self, ticket: Ticket, *, is_raised: bool) -> bool:
        """Returns whether the crawl keeps the exit of its login for this challenge."""
        with self._lock:
            return use_of(ticket).site.spread.login.count_challenge(is_raised=is_raised)

    def await_answer(self, ticket: Ticket) -> None:
        """The program gets the challenge of this exit, so its next requests go there."""
        use = use_of(ticket)
        with self._lock:
            use.site.spread.login.await_answer(use.member, use.exit)

    def give_up_login(self, ticket: Ticket) -> None:
        with self._lock:
            use_of(ticket).site.spread.login.give_up()
