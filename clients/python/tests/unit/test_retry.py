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

from crawl_leases._rule import attempt, breaker, fallbacks, hops, host, moves, retry, slowdown, strikes
from crawl_leases._rule.backoff import LeaseBackoff

CASES = json.loads((Path(__file__).parents[4] / "testing/retry-cases.json").read_text())["cases"]
#: Each module comes after those that it imports.
MODULES = (attempt, breaker, slowdown, fallbacks, host, strikes, hops, moves, retry)
RULE = SimpleNamespace(**{name: value for module in MODULES for name, value in vars(module).items()})
#: The keys of a step that become fields of an attempt as they are.
FACTS = ("isGateway", "hasSession", "hasLogin", "isPausing", "hasRate", "hasControlPage", "hasFallback", "mayRepeat")
FACTS += ("isBlock", "isChallenge", "redirectedExit", "isRedirectedToo", "wasRedirected", "isPost")
FACTS += ("canOmitLogin", "mayBeAnswered", "isBadCertificate", "isImpatient", "exitServesOthers")
STATUS = {"Ok": 200, "Forbidden": 403, "RateLimited": 429, "ServerError": 500, "Busy": 503}


def snake(name):
    """Converts a name from camelCase to snake_case."""
    return re.sub("[A-Z]", lambda letter: "_" + letter[0].lower(), name)


def run(case, rule=RULE):
    """Plays the steps of a case against the rule, and checks the expectations of each."""
    site = rule.Host(case.get("patience", rule.RETRY_DEADLINE))
    now = 0.0
    if case.get("hostHasWorked"):
        site.breaker.note_success(rule.Success.ELSEWHERE)
    pages = {}
    page_facts = {}
    leases = defaultdict(LeaseBackoff)
    streaks = defaultdict(rule.ExitStreak)

    def request(step, exit, kind, started, ended, status):
        """Builds the rule's `Attempt` from the facts in a step."""
        facts = {snake(name): step[name] for name in (*FACTS, "retryAfter", "deadHosts", "jitter") if name in step}
        states = {"tie": rule.Tie, "otherLeases": rule.OtherLeases}
        facts |= {snake(name): state(step[name]) for name, state in states.items() if name in step}
        facts["backoff"] = leases[step.get("lease", exit)]
        return rule.Attempt(exit, rule.Kind(kind), started, ended, status or STATUS.get(kind), **facts)

    def compare(step, sent):
        """Tests the exit against another one if the rule asks for that. Returns the attempt, and whether it has."""
        is_good = sent.kind is rule.Kind.OK and not sent.is_error_page
        streaks[sent.exit] = rule.ExitStreak() if is_good else streaks[sent.exit].after_failure(sent.started)
        sent = replace(sent, streak=streaks[sent.exit])
        if not rule.needs_comparison(site, sent):
            return sent, False
        streaks[sent.exit] = sent.streak.after_comparison(sent.ended)
        other = request(step, "other", step.get("otherExit", step["kind"]), now, now, step.get("otherStatus"))
        own = request(step, sent.exit, step["ownExit"], now, now, None) if "ownExit" in step else sent
        return replace(sent, has_better_exit=rule.does_better(other, own)), True

    for number, given in enumerate(case["steps"]):
        step = case.get("defaults", {}) | given
        for repetition in range(step.get("repeat", 1)):
            name = step.get("page", "").replace("#", str(repetition))
            exit = step.get("exit", "").replace("#", str(repetition))
            if name not in pages:
                limit = case.get("retries", rule.DEFAULT_RETRIES)
                pages[name] = rule.Retries(limit, step.get("usedRetries", 0), is_robots_txt=name == "robots.txt")
                page_facts[name] = {key: step.get(key, False) for key in ("wasRedirected", "isPost")}
            page = pages[name]
            lease = step.get("lease", exit)
            step = step | page_facts[name]
            now += step.get("after", 0.125)
            observed = {}
            # A step ends an attempt in a fallback pool, asks for a turn, or sends a request with the result `kind`.
            if "fallback" in step:
                page.end_fallback(site, now, has_come=step["fallback"] == "Ok")
            elif "kind" not in step:
                observed["wait"] = site.take_turn(now)
            else:
                started = now
                now += step.get("seconds", 0.125)
                sent = request(step, exit, step["kind"], started, now, step.get("status"))
                sent, observed["compares"] = compare(step, sent)
                if step["kind"] == "Ok":
                    observed["leavesExit"] = sent.has_better_exit
                    observed["blamed"] = [strike.exit for strike in page.succeed(site, sent)]
                    del leases[lease]
                else:
                    observed["needsControlConnect"] = page.needs_control_connect(site, sent)
                    observed["needsControl"] = page.needs_control(site, sent)
                    control = None
                    if observed["needsControl"] and step.get("control"):
                        control = request(step, exit, step["control"], now + 0.125, now + 0.25, None)
                        now += 0.25
                        if step["control"] == "Ok":
                            del streaks[exit]
                    decision = page.fail(site, sent, control)
                    leases[lease] = decision.backoff
                    observed |= {key: getattr(decision, snake(key)) for key in ("owner", "delay", "fallsBack")}
                    observed |= {"repeatsHop": decision.repeats_hop, "awaitsAnswer": decision.awaits_answer}
                    observed |= {"pausesExit": decision.pauses_exit, "leavesExit": decision.leaves_exit}
                    observed["leaseDelay"] = max(0, decision.backoff.until - sent.ended)
            observed |= {"isOpen": site.has_tripped_breaker, "fallbackAttempts": site.fallbacks.attempts(now)}
        # The expectations of a repeated step are for its last repetition.
        expected = step.get("expect", {})
        actual = {
            key: round(observed[key], 6) if isinstance(observed[key], float) else observed[key] for key in expected
        }
        assert actual == expected, f"step {number}"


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
    needless = [
        f"{Path(module.__file__).name}:{line}: {text}"
        for module, tree in trees.items()
        for line, text in without_one_condition(tree)
        if passes(load(codes | {module: compiled(tree)}, monkeypatch))
    ]
    assert not needless, "\n".join(needless)
