"""Says who is at fault for an attempt in a crawl without pacing, as far as one page can show that.

site_record.py adds what several pages show. A control request repeats a page that has worked, through the same exit.
The caller first asks `needs_control`, sends that request if so, and passes its result to `classify`.
"""

from dataclasses import dataclass

from .._responses.outcome import REFUSALS, Outcome, Result, Verdict


@dataclass(frozen=True)
class Evidence:
    """What is known after an attempt to fetch a page."""

    outcome: Outcome
    #: The number of the attempt, counted from 1.
    attempt: int = 1
    is_last_attempt: bool = False
    is_robots_txt: bool = False
    #: Whether this page was refused before, and no ban explains it.
    page_was_refused: bool = False
    #: Whether that was through this exit.
    is_same_exit: bool = False
    #: Whether the page's refusals have reached `SiteRecord.refusals_needed`, so that they are no accident.
    page_is_refused_often: bool = False
    #: Whether a control request has worked after an earlier refusal of this page.
    control_has_worked: bool = False
    #: Whether the site refuses every exit, and whether a control request has shown that for this one.
    site_refuses_all: bool = False
    exit_is_suspect: bool = False
    #: Whether the site has refused the previous request of this exit, too.
    exit_was_refused: bool = False
    #: False if the next request may come from another address, as with a gateway.
    has_fixed_address: bool = True


def needs_control(evidence: Evidence) -> bool:
    """Whether to send a control request. A single 403 needs none, because the retry usually decides."""
    if evidence.outcome.result not in REFUSALS or evidence.is_robots_txt:
        return False
    if evidence.outcome.is_rate_limit:
        # A page that alone keeps getting a rate limit is checked only at its first and its last refusal.
        return not evidence.page_was_refused or evidence.exit_was_refused or evidence.is_last_attempt
    if evidence.site_refuses_all:
        # One refused control request for each exit is enough.
        return not evidence.exit_is_suspect
    is_repeated = evidence.exit_was_refused or evidence.page_was_refused
    return (is_repeated or evidence.is_last_attempt) and not evidence.control_has_worked


def classify(evidence: Evidence, control: Result | None) -> tuple[Verdict, str]:
    """Returns the verdict that one page allows, and its reason. `control` is None if no control request was sent.

    The order matters: all signs that the exit or the site is at fault come before those against the page. Only a rate
    limit blames the exit at once. Any other ban needs the witnesses that site_record.py collects.
    """
    result = evidence.outcome.result
    if result == Result.OK:
        return Verdict.OK, ""
    if result in REFUSALS and evidence.is_robots_txt:
        verdict = Verdict.BAD_PAGE if evidence.page_was_refused else Verdict.UNDECIDED
        return verdict, "robots.txt is never reported"
    if evidence.outcome.is_rate_limit and control in REFUSALS:
        return Verdict.BANNED_EXIT, "a page that worked before is refused, too"
    if result in REFUSALS and evidence.site_refuses_all:
        return Verdict.UNDECIDED, "the site refuses every exit"
    if control in REFUSALS:
        return Verdict.UNDECIDED, "a page that worked before is refused, too"
    is_forbidden = _is_forbidden_again(evidence) and evidence.page_is_refused_often
    if is_forbidden and (control == Result.OK or evidence.control_has_worked):
        return Verdict.BAD_PAGE, "it was refused again and again, and another page works"
    # A retry prefers another exit, so getting the same one again means that there is no other.
    has_tried_all = is_forbidden and evidence.is_same_exit and control is None
    if has_tried_all or (evidence.is_last_attempt and evidence.attempt > 1):
        return Verdict.BAD_PAGE, "it failed through every exit that was tried"
    return Verdict.UNDECIDED, "the cause may be the page or the exit"


def _is_forbidden_again(evidence: Evidence) -> bool:
    """Whether a fixed exit gets a ban's error status for a page that was refused before.

    Rate limits, captchas and the exits of a gateway come and go, so a few of their refusals prove nothing.
    """
    is_forbidden = evidence.outcome.result == Result.BANNED and not evidence.outcome.looks_like_success
    return is_forbidden and evidence.page_was_refused and evidence.has_fixed_address
