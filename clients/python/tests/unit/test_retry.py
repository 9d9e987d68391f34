"""Tests the retry rule, which decides after each request who is at fault, and whether and when the page is retried.

The cases are in testing/retry-cases.json, which describes their format. The forwarder passes them too.
The last test removes each condition from the rule's source in turn, and expects a case to fail for it. So `run` takes
the rule as an argument: an object that has the names of all its modules.
"""

import ast
import json
import re
import sys
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from crawl_leases._rule import attempt, breaker, controls, fallbacks, hops, host, moves, retry, slowdown, strikes
from crawl_leases._rule.backoff import LeaseBackoff

CASES = json.loads((Path(__file__).parents[4] / "testing/retry-cases.json").read_text())["cases"]
#: Each module comes after those that it imports.
MODULES = (attempt, breaker, controls, slowdown, fallbacks, host, strikes, hops, moves, retry)
RULE = SimpleNamespace(**{name: value for module in MODULES for name, value in vars(module).items()})
#: The keys of a step that become fields of an attempt as they are.
FACTS = (
    *("isGateway", "hasSession", "hasLogin", "isPausing", "hasRate", "hasControlPage", "hasFallback", "mayRepeat"),
    *("isBlock", "isChallenge", "redirectedExit", "isRedirectedToo", "wasRedirected", "isPost"),
    *("canSendControl", "mayBeAnswered", "isBadCertificate", "isImpatient", "exitServesOthers"),
    *("retryAfter", "deadHosts", "jitter"),
)
#: The keys for which the first step of a page counts in all its later steps too.
PAGE_FACTS = ("wasRedirected", "isPost")
#: The seconds that a request takes, and that pass before a step, unless the step says otherwise.
TICK = 0.125
#: The status of each kind of result, unless the step has another one.
STATUS = {"Ok": 200, "Forbidden": 403, "RateLimited": 429, "ServerError": 500, "Busy": 503}


def snake(name):
    """Converts a name from camelCase to snake_case."""
    return re.sub("[A-Z]", lambda letter: "_" + letter[0].lower(), name)


class Player:
    """Plays the steps of one case against the rule, and keeps what a client would remember between them.

    Each method that plays a step returns what it has observed, with the keys that the step's `expect` may have.
    """

    def __init__(self, case, rule):
        self.case = case
        self.rule = rule
        self.now = 0.0
        self.site = rule.Host(case.get("patience", rule.RETRY_DEADLINE))
        for kind in case.get("frontPageHasFailed", ()):
            self.site.controls.note(rule.Attempt("", rule.Kind(kind), 0, 0))
        #: The rule's `Retries` and the PAGE_FACTS of each page, by its name.
        self.pages = {}
        self.page_facts = {}
        self.backoff_of_lease = defaultdict(LeaseBackoff)
        self.streak_of_exit = defaultdict(rule.ExitStreak)

    def play(self, step, repetition):
        """Plays one repetition of a step. A "#" in the name of its page or exit stands for that number."""
        name = step.get("page", "").replace("#", str(repetition))
        exit = step.get("exit", "").replace("#", str(repetition))
        if name not in self.pages:
            limit = self.case.get("retries", self.rule.DEFAULT_RETRIES)
            self.pages[name] = self.rule.Retries(limit, step.get("usedRetries", 0), is_robots_txt=name == "robots.txt")
            self.page_facts[name] = {key: step.get(key, False) for key in PAGE_FACTS}
        page = self.pages[name]
        # The later repetitions of this step inherit these facts too.
        step.update(self.page_facts[name])
        self.now += step.get("after", TICK)

        # A step ends an attempt in a fallback pool, sends a request with the result `kind`, or asks for a turn.
        if "fallback" in step:
            page.end_fallback(self.site, self.now, has_come=step["fallback"] == "Ok")
            observed = {}
        elif "kind" in step:
            observed = self._send(step, page, exit)
        else:
            observed = {"wait": self.site.take_turn(self.now)}
        observed["isOpen"] = self.site.has_tripped_breaker
        observed["fallbackAttempts"] = self.site.fallbacks.attempts(self.now)
        return observed

    def _send(self, step, page, exit):
        """Plays a request. If the rule asks for that, it first compares the exit with another one."""
        started = self.now
        self.now += step.get("seconds", TICK)
        sent = self._attempt(step, exit, step["kind"], started, self.now, step.get("status"))
        is_good = sent.kind is self.rule.Kind.OK and not sent.is_error_page
        streak = self.rule.ExitStreak() if is_good else self.streak_of_exit[exit].after_failure(sent.started)
        self.streak_of_exit[exit] = streak
        sent = replace(sent, streak=streak)

        compares = bool(self.rule.needs_comparison(self.site, sent))
        if compares:
            self.streak_of_exit[exit] = streak.after_comparison(sent.ended)
            sent = replace(sent, has_better_exit=self._other_exit_does_better(step, sent))
        observed = self._succeed(step, page, sent) if step["kind"] == "Ok" else self._fail(step, page, sent)
        return observed | {"compares": compares}

    def _other_exit_does_better(self, step, sent):
        """Asks the rule about the step's results for a comparison. By default, both exits get that of the request."""
        now = self.now
        other = self._attempt(step, "other", step.get("otherExit", step["kind"]), now, now, step.get("otherStatus"))
        own = self._attempt(step, sent.exit, step["ownExit"], now, now) if "ownExit" in step else sent
        return self.rule.does_better(other, own)

    def _succeed(self, step, page, sent):
        strikes = page.succeed(self.site, sent)
        del self.backoff_of_lease[step.get("lease", sent.exit)]
        return {"leavesExit": sent.has_better_exit, "blamed": [strike.exit for strike in strikes]}

    def _fail(self, step, page, sent):
        """Plays a failure, with a control request if the rule asks for one and the step has its result."""
        needs_control_connect = page.needs_control_connect(self.site, sent)
        needs_control = page.needs_control(self.site, sent)
        control = None
        needs_second_opinion = False
        if needs_control and step.get("control"):
            control = self._control(step, sent, step["control"])
            self.site.controls.note(control)
            needs_second_opinion = page.needs_second_opinion(self.site, sent, control)
            if needs_second_opinion and "missing" in step:
                control = self._second_opinion(step, sent, control)
            if self.site.controls.proves_nothing(sent, control):
                sent = replace(sent, has_control_page=False)
                control = None
            elif control.kind is self.rule.Kind.OK:
                del self.streak_of_exit[sent.exit]
        is_served = control is not None and control.kind is self.rule.Kind.OK
        needs_section_test = is_served and page.needs_section_test(self.site, sent)
        if needs_section_test and step.get("section") == "Forbidden":
            self.site.controls.section_pause.begin(self.now)
        decision = page.fail(self.site, sent, control)
        self.backoff_of_lease[step.get("lease", sent.exit)] = decision.backoff
        return {
            "needsControlConnect": needs_control_connect,
            "needsControl": needs_control,
            "needsSecondOpinion": needs_second_opinion,
            "needsSectionTest": needs_section_test,
            "usesMissingPage": self.site.controls.page is self.rule.ControlPage.MISSING,
            "owner": decision.owner,
            "delay": decision.delay,
            "fallsBack": decision.falls_back,
            "repeatsHop": decision.repeats_hop,
            "awaitsAnswer": decision.awaits_answer,
            "pausesExit": decision.pauses_exit,
            "leavesExit": decision.leaves_exit,
            "leaseDelay": max(0, decision.backoff.until - sent.ended),
        }

    def _control(self, step, sent, kind):
        self.now += 2 * TICK
        return self._attempt(step, sent.exit, kind, self.now - TICK, self.now)

    def _second_opinion(self, step, sent, front):
        """Plays the request for a missing page, and returns the control request that counts."""
        missing = self._control(step, sent, step["missing"])
        opinion = self.site.controls.weigh(sent, front, missing)
        is_confirmed = opinion is self.rule.Opinion.NEEDS_OTHER_EXIT and step.get("otherExit") == "Ok"
        if opinion is not self.rule.Opinion.OVERRULES and not is_confirmed:
            return front
        self.site.controls.use_missing_page(was_served=is_confirmed or step["missing"] == "Ok")
        return missing

    def _attempt(self, step, exit, kind, started, ended, status=None):
        """Builds the rule's `Attempt` from the facts in a step."""
        facts = {snake(name): step[name] for name in FACTS if name in step}
        if "tie" in step:
            facts["tie"] = self.rule.Tie(step["tie"])
        if "otherLeases" in step:
            facts["other_leases"] = self.rule.OtherLeases(step["otherLeases"])
        facts["host_has_worked"] = self.case.get("hostHasWorked", False)
        facts["backoff"] = self.backoff_of_lease[step.get("lease", exit)]
        return self.rule.Attempt(exit, self.rule.Kind(kind), started, ended, status or STATUS.get(kind), **facts)


def run(case, rule=RULE):
    """Plays the steps of a case against the rule, and checks the expectations of each."""
    player = Player(case, rule)
    for number, given in enumerate(case["steps"]):
        step = case.get("defaults", {}) | given
        for repetition in range(step.get("repeat", 1)):
            observed = player.play(step, repetition)
        # The expectations of a repeated step are for its last repetition.
        expected = step.get("expect", {})
        actual = {key: rounded(observed[key]) for key in expected}
        assert actual == expected, f"step {number}"


def rounded(value):
    """Removes the rounding errors of a time, and leaves other values as they are."""
    return round(value, 6) if isinstance(value, float) else value


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_the_shared_case(case):
    run(case)


def without_one_condition(tree):
    """Takes each condition out of the tree in turn. It yields the line and the text, and then puts it back."""
    for node in ast.walk(tree):
        if isinstance(node, ast.BoolOp):
            for number, value in enumerate(node.values):
                if isinstance(value, ast.Constant):
                    continue
                # True has no effect in an `and`, and False has none in an `or`.
                node.values[number] = ast.Constant(isinstance(node.op, ast.And))
                yield value.lineno, ast.unparse(value)
                node.values[number] = value
        elif isinstance(node, ast.If | ast.IfExp) and not isinstance(test := node.test, ast.BoolOp):
            node.test = ast.Constant(False)
            yield test.lineno, ast.unparse(test)
            node.test = test


def compiled(tree):
    return compile(ast.fix_missing_locations(tree), "rule", "exec")


def load(codes, monkeypatch):
    """Runs the compiled modules in place of the real ones, and returns the rule that they make up."""
    names = {}
    for original, code in codes.items():
        module = ModuleType(original.__name__)
        module.__package__ = original.__package__
        monkeypatch.setitem(sys.modules, module.__name__, module)
        monkeypatch.setattr(module.__name__, module)
        exec(code, vars(module))
        names |= vars(module)
    return SimpleNamespace(**names)


def passes(rule):
    """Whether the rule passes all cases. The short ones come first, so that a broken rule fails soon."""
    try:
        for case in sorted(CASES, key=lambda case: sum(step.get("repeat", 1) for step in case["steps"])):
            run(case, rule)
    except (AssertionError, ArithmeticError, AttributeError, IndexError, NameError, TypeError, ValueError):
        return False
    return True


@pytest.mark.group("slow")
def test_each_condition_of_the_rule_has_a_case_that_fails_without_it(monkeypatch):
    trees = {module: ast.parse(Path(module.__file__).read_text()) for module in MODULES}
    codes = {module: compiled(tree) for module, tree in trees.items()}
    assert passes(load(codes, monkeypatch))
    needless = []
    for module, tree in trees.items():
        for line, condition in without_one_condition(tree):
            weakened_rule = load(codes | {module: compiled(tree)}, monkeypatch)
            if passes(weakened_rule):
                needless.append(f"{Path(module.__file__).name}:{line}: {condition}")
    assert not needless, "\n".join(needless)
