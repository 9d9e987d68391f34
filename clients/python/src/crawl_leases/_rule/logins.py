"""Decides what a failure means for a crawl that may have logged in. The forwarder sees no cookies, so it lacks this."""

from .attempt import AnswerExit, Attempt
from .table import LoginStep, Owner


def step_before_retry(attempt: Attempt, owner: Owner, *, has_failed_before: bool) -> LoginStep:
    """Another exit would get the login form. So the crawl stays, unless it may be banned."""
    if not attempt.has_login:
        return LoginStep.NONE
    if attempt.is_overload:
        return LoginStep.STAY
    # Without TLS, an error page that keeps coming for one page may be the proxy's own.
    is_stuck = owner is Owner.UNKNOWN and attempt.status is not None and has_failed_before
    return LoginStep.NONE if attempt.is_refusal or is_stuck else LoginStep.STAY


def must_try_other_exit(attempt: Attempt, owner: Owner) -> bool:
    """A page that has stayed on the exit of the login is not given up before it has tried another one."""
    return attempt.has_stayed and attempt.may_repeat and owner is not Owner.PAGE


#: What follows if the program gets this attempt as the last one of its page.
LAST_STEPS = {
    AnswerExit.NONE: LoginStep.NONE,
    AnswerExit.THIS: LoginStep.AWAIT_ANSWER,
    AnswerExit.KEPT: LoginStep.FETCH_CHALLENGE,
}
