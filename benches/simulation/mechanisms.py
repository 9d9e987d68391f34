"""Turns off one mechanism of the Python client, so that a comparison of two simulations shows its effect.

The *rule* is the client's package `_rule`, which decides what happens after a request has failed. The variable WITHOUT
names the mechanism, and the README of this folder says what each one does.
"""

import math
from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any
from unittest import mock

RULE = "crawl_leases._rule."


def _always(value: object) -> Callable[..., object]:
    return lambda *_, **__: value


def _always_named(name: str) -> Callable[..., Any]:
    """Returns a function that always returns the rule's value with this name.

    The name is looked up late, because BENCH_CLIENT_SOURCE may name a client without it.
    """
    return lambda *_, **__: resolve_name(RULE + name)


_never = _always(False)

#: For each mechanism: the functions, constants or fields in `_rule` to patch, and their replacements.
MECHANISMS: dict[str, dict[str, object]] = {
    "control-connect": {"retry.Retries.needs_control_connect": _never},
    "leave-proxy": {"moves.leaves_broken_proxy": _never},
    "comparison": {"moves._is_stuck": _never},
    "patience": {"moves._patience": _always(0)},
    "breaker": {"breaker.Breaker._should_trip": _never},
    "start-time": {"breaker.START_SECONDS": 0, "breaker.SHORTEST_START": 0},
    "dead-hosts": {"attempt.Attempt.dead_hosts": property(_always(0), lambda *_: None)},
    "search": {"retry.BREAKER_FAILURES": 0, "moves.SEARCH_FAILURES": ()},
    "leave-address": {"moves.spare_lease_leaves": _never, "moves.leaves_without_comparison": _never},
    "blame-at-once": {"retry.Retries._blames_exit_at_once": lambda _, host, attempt: attempt.is_pausing},
    "early-control": {"host.ExitRecord.needs_control": False, "retry.GATEWAY_SUSPECT_STREAK": math.inf},
    "cuts": {"host.Host.has_caused": lambda _, failed, now: failed.has_response},
    "slowdown": {"slowdown.LONGEST_INTERVAL": 0},
    "few-strikes": {"strikes.STRIKES": None, "strikes.BAD_STATUS_STRIKES": None},
    "others-as-control": {"strikes.Strikes.have_others_worked": _never, "host.Host.has_parallel_requests": _never},
    "bad-luck": {"host.Host.is_flaky": _never, "strikes.MAX_FORGIVEN": -math.inf},
    "second-opinion": {"retry.Retries.needs_second_opinion": _never},
    "section-test": {"retry.Retries.needs_section_test": _never},
    "closed-front-page": {"controls.Controls.proves_nothing": _never},
    "hops": {"hops.Hops.choose": _always_named("hops.Restart.FIRST_URL")},
    "challenges": {"attempt.Attempt.returns_challenge": False},
    "early-fallback": {"fallbacks.Fallbacks.admit_early": _never},
    "fallback-ration": {"fallbacks._Ration.take": _always(True)},
}


def turn_off(mechanism: str) -> None:
    """Patches the rule until the process ends. A property replaces a field, which its class need not declare."""
    for name, value in MECHANISMS[mechanism].items():
        mock.patch(RULE + name, value, create=isinstance(value, property)).start()
