"""Tests that each test runs in one group, and that none is left out unnoticed."""

import re

import pytest

from .selection import MAIN, Groups, SelectionError, reason_to_skip, select

TESTS = ["a/lib::plain", "a/lib::squid", "a/lib::squid_over_ipv6"]
GROUPS: Groups = {"proxies": {"squid": [lambda: None]}, MAIN: {"ipv6": [lambda: "no IPv6"]}}
ALL = re.compile("")


def test_each_test_is_in_one_group() -> None:
    assert select(TESTS, GROUPS, [MAIN], ALL) == TESTS[:1]
    assert select(TESTS, GROUPS, ["proxies"], ALL) == TESTS[1:]


def test_a_test_has_the_needs_of_all_patterns_that_match() -> None:
    assert [reason_to_skip(test, GROUPS) for test in TESTS] == [None, None, "no IPv6"]


def test_a_pattern_without_a_test_is_an_error() -> None:
    with pytest.raises(SelectionError, match="ipv6 of the group main"):
        select(TESTS[:2], GROUPS, [MAIN], ALL)


@pytest.mark.parametrize(("only", "remedy"), [("squid", "such tests in proxies"), ("dante", "prints all names")])
def test_a_run_without_tests_is_an_error(only: str, remedy: str) -> None:
    with pytest.raises(SelectionError, match=remedy):
        select(TESTS, GROUPS, [MAIN], re.compile(only))
