"""Chooses the tests for run-tests.py, by their names and their marks.

A test's marks are its groups, such as `slow`, and its needs, such as `squid`, which the machine has to have.
"""

import re

from .groups import GROUPS, Marks
from .needs import NEEDS, why_missing


class SelectionError(Exception):
    """The user or a test names something that does not exist."""


def select(tests: dict[str, Marks], wanted: list[str], only: re.Pattern[str]) -> list[str]:
    """Returns the tests in the `wanted` groups whose names match `only`. It first checks the marks of all tests."""
    for test, marks in tests.items():
        for kind, names, known in [("group", marks.groups, GROUPS), ("need", marks.needs, list(NEEDS))]:
            unknown = set(names) - set(known)
            if unknown:
                raise SelectionError(f"{test} has the unknown {kind} {min(unknown)}; choose from {' '.join(known)}")
    matching = {test: marks.group for test, marks in tests.items() if only.search(test)}
    selected = [test for test, group in matching.items() if group in wanted]
    if not selected:
        others = ", ".join(sorted(set(matching.values())))
        remedy = f"`make test-all` has such tests in {others}" if others else "`make test-list` prints all names"
        raise SelectionError(f"no test of this run matches ONLY={only.pattern}; {remedy}")
    return selected


def reason_to_skip(marks: Marks) -> str | None:
    """Installs what a test needs if that is possible, and returns why the first missing need is missing, or None."""
    return next(filter(None, map(why_missing, marks.needs)), None)
