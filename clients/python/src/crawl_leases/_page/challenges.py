"""Decides whether a challenge with a status such as 403 is retried, or is returned to the program.

This concerns only a crawl that keeps its exit for a session or a login. We test other exits for that. If only the kept
exit is challenged, the challenge is a refusal like any other. If other exits get it too, the program gets it, and can
answer it through its own exit. The forwarder does the same in fleet/turns/challenge.rs.

The test is a control request, so a challenge on a single path counts as a forbidden page.

A `Case` is the attempt that got the challenge, and its `ticket` describes the lease that it used. `Steps` is a
generator that asks the HTTP library's adapter to send the requests of the test.
"""

from .._responses.outcome import Result
from .._rule.attempt import SUSPECT_STREAK
from .case import Case
from .comparison import ask_other_exits, is_served
from .steps import Steps


class ChallengeTest:
    """Tests other exits for the challenges that one page gets."""

    def __init__(self) -> None:
        #: Whether a test has shown that other exits do not get the challenge.
        self._others_get_none = False

    def is_retried(self, case: Case, host: str | None) -> Steps[bool]:
        """Yields the steps of the test, and returns whether to retry. `host` is the page's, if leases serve several."""
        ticket = case.ticket
        if not case.sent.may_repeat or case.sent.in_browser:
            return False
        if case.wanted.session is None and not ticket.has_login:
            return False  # The crawl keeps no exit, so the rule for failures retries the challenge anyway.
        if ticket.has_login and case.crawl.raises_refused and not ticket.has_posted:
            return True  # The program would get an exception, and has no login to lose.
        if not (case.has_control_page or ticket.standing.has_worked):
            return True  # Before its first success, a crawl has no login to lose, and searches for an exit.
        page = case.memory.host.controls.page
        all_answers = yield from ask_other_exits(case, page, host, is_served, ticket.exit.next_pools)
        answers = [answer.outcome for answer in all_answers if answer.outcome.has_passed_proxy]
        if not answers:
            # If no test has ever reached the site, the page is retried until it has failed SUSPECT_STREAK times.
            return self._others_get_none or len(case.progress.failures) + 1 < SUSPECT_STREAK
        self._others_get_none = answers[-1].result == Result.OK or not any(answer.is_challenge for answer in answers)
        return self._others_get_none


def is_ignored_by_program(case: Case) -> bool:
    """Counts a challenge, and returns whether the program seems not to answer them. It is then an ordinary block."""
    is_for_program = case.sent.in_browser or not case.outcome.is_refusing_challenge
    if not (is_for_program and case.ticket.has_login):
        return False
    keeps_exit = case.crawl.pool.feedback.count_challenge(case.ticket, is_raised=case.crawl.raises_refused)
    return not keeps_exit
