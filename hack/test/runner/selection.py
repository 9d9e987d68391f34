"""Chooses the tests of a run."""

import re

from .needs import Need, why_missing

#: For each group, regular expressions for the names of its tests, and what these tests need.
Groups = dict[str, dict[str, list[Need]]]
MAIN = "main"


class SelectionError(Exception):
    """The user, or the table of groups, names tests that do not exist."""


def group_of(test: str, groups: Groups) -> str:
    return next((name for name in groups if any(re.search(pattern, test) for pattern in groups[name])), MAIN)


def select(tests: list[str], groups: Groups, wanted: list[str], only: re.Pattern[str]) -> list[str]:
    # Otherwise a test that is renamed would move to the main group unnoticed.
    for name, patterns in groups.items():
        for pattern in patterns:
            if not any(re.search(pattern, test) for test in tests):
                raise SelectionError(f"no test matches {pattern} of the group {name}; correct runner/groups.py")
    matching = {test: group_of(test, groups) for test in tests if only.search(test)}
    selected = [test for test, group in matching.items() if group in wanted]
    if not selected:
        others = ", ".join(sorted(set(matching.values())))
        remedy = f"`make test-all` has such tests in {others}" if others else "`make test-list` prints all names"
        raise SelectionError(f"no test of this run matches ONLY={only.pattern}; {remedy}")
    return selected


def reason_to_skip(test: str, groups: Groups) -> str | None:
    """Installs what the test needs, if that is possible."""
    entries = (entry for patterns in groups.values() for entry in patterns.items())
    reasons = (why_missing(need) for pattern, needs in entries if re.search(pattern, test) for need in needs)
    return next(filter(None, reasons), None)
