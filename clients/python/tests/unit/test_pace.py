"""Tests when the requests of one lease may start and what it reports to the server, in simulated seconds.

A turn is the time at which the pace lets the next request start, and a `Timekeeper` computes it. `Pace(1, 4)` has the
serial number 1, and allows four requests a second. `Refusal(0, 1)` is for a request that began at 0 and was refused at
1. A `Gate` spaces the requests of all leases under a ceiling, and `Turns` keeps the separate rates of a site's hosts.
"""

import bisect
import json
import math
import random
from pathlib import Path

import pytest

from crawl_leases._lease.pace import Gate, Pace, Refusal, Timekeeper
from crawl_leases._lease.turns import MAX_HOSTS, Turns

#: The Rust client runs the same cases. Their times are milliseconds.
CASES = json.loads((Path(__file__).resolve().parents[4] / "testing/pace-cases.json").read_text())


def keeper_with(pace, gate=None):
    keeper = Timekeeper(gate or Gate(), granted=0)
    keeper.adopt(pace, 0)
    return keeper


def carry_out(step, keeper, starts):
    """Applies one step of a case to the keeper. Returns the values that the step may have expectations for."""
    now = step["at"] / 1000
    found = {}
    if "start" in step:
        starts[step["start"]] = now
        keeper.start(now)
    elif "succeed" in step:
        keeper.succeed(starts[step["succeed"]], now)
    elif "refuse" in step:
        is_unexplained = False if step.get("observed") else None
        refusal = Refusal(starts[step["refuse"]], now, 429, step.get("retryAfter"), is_unexplained)
        found["isNew"] = keeper.refuse(refusal, now)
    elif "adopt" in step:
        keeper.adopt(Pace.of({"pace": step["adopt"]}), now)
    elif "failFor" in step:
        keeper.report_failed(now)
    elif "report" in step:
        spec = keeper.report(now)
        report = {"mayMove": False, **spec["pace"], "refused": spec["result"] != "OK"}
        found["report"] = {key: report.get(key) for key in step["report"]}
    else:
        assert step["wait"]
        keeper.hold_back(now)
    times = {"turn": max(keeper.turn, now), "reportDue": keeper.report_due}
    return found | {key: round(1000 * time) if time < math.inf else None for key, time in times.items()}


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_time_is_kept_as_in_the_cases_of_all_clients(case):
    keeper = Timekeeper(Gate(), granted=0)
    starts = {}
    for step in case["steps"]:
        found = carry_out(step, keeper, starts)
        expected = {key: step[key] for key in ("isNew", "report", "turn", "reportDue") if key in step}
        assert {key: found[key] for key in expected} == expected, step


def test_the_next_turn_follows_the_moment_at_which_a_request_really_left():
    keeper = keeper_with(Pace(1, 4))
    keeper.start(10)
    keeper.last_sent = 10.01
    assert keeper.turn == 10.25
    keeper.last_sent = 10.2
    # A request that has left late is followed by 90 % of the interval of 0.25 s.
    assert keeper.turn == pytest.approx(10.425)


def test_failed_reports_back_off():
    keeper = keeper_with(Pace(1, 2, report_after=1))
    sent = []
    for _ in range(7):
        now = keeper.report_due
        keeper.report(now)
        sent.append(now)
        keeper.report_failed(now)
    # The pause doubles from 1 s up to 16 s.
    assert sent == [1, 2, 4, 8, 16, 32, 48]


def test_a_refusal_after_which_the_exit_has_worked_counts_without_a_pause():
    keeper = keeper_with(None)
    # A request from 2 to 3 has worked. Only at 4 is it clear that an earlier one was refused.
    keeper.succeed(2, 3)
    assert not keeper.refuse(Refusal(0, 1, 403, is_unexplained=True), 4)
    assert keeper.turn < 4
    assert keeper.report(4)["pace"]["evidence"]["hasPassed"]


@pytest.mark.parametrize(("worked_from", "other_exit_worked"), [(0.5, False), (1.5, True)])
def test_only_a_request_that_began_after_the_refusal_shows_that_another_exit_works(worked_from, other_exit_worked):
    keeper = keeper_with(None)
    keeper.refuse(Refusal(0, 1, 403, is_unexplained=True, worked_from=worked_from), 2)
    assert keeper.report(2)["pace"]["evidence"]["otherExitWorked"] is other_exit_worked


def test_each_host_keeps_its_own_rate_and_pause_within_the_pace_of_the_lease():
    turns = Turns(keeper_with(Pace(1, 10, hosts={"api": Pace(1, 0.2)})))
    turns.start("api", 0)
    # "api" allows a request every 5 s, and the whole lease one every 0.1 s.
    assert (turns.turn("api"), turns.turn("www")) == (5, 0.1)
    turns.succeed("api", 0, 1)
    turns.of("www").refuse(Refusal(1, 2, 503, 30, is_unexplained=True), 2)
    # Only "www" pauses, for the 30 s of its Retry-After.
    assert (turns.turn("api"), turns.turn("www")) == (5, 32)
    spec = turns.report(2)
    hosts = [(host["name"], host["successes"], host["refused"]) for host in spec["pace"]["hosts"]]
    assert hosts == [("api", 1, False), ("www", 0, True)]
    assert spec["httpStatus"] == 503
    assert spec["pace"]["successes"] == 1
    assert spec["pace"]["evidence"]["unexplained"] is True


def test_hosts_that_the_server_does_not_list_share_one_rate():
    turns = Turns(keeper_with(Pace(1, hosts={"*": Pace(1, 1), "www": Pace(1)})))
    for number in range(2 * MAX_HOSTS):
        turns.start(f"host-{number}", 0)
    assert turns.turn("host-0") == turns.turn("new") == 1
    assert len(turns.report(1)["pace"]["hosts"]) == MAX_HOSTS + 1


@pytest.mark.parametrize("rates", [[0.1] * 10, [0.35] * 16, [5, 5, 0.5], [20] * 10, [50]])
def test_the_leases_of_a_process_together_keep_the_ceiling(rates):
    """Timers are up to 2 ms late, and now and then the process stops for seconds."""
    chance = random.Random(1)
    gate = Gate()
    ceiling = sum(rates)
    keepers = [keeper_with(Pace(1, rate, under_ceiling=True), gate) for rate in rates]
    now = 0.0
    stopped = 0.0
    starts = []
    while now < 120:
        keeper = min(keepers, key=lambda keeper: (keeper.turn, keeper.last_start))
        now = max(now, keeper.turn) + chance.uniform(0, 0.002)
        # The process stops for 3 s about every 30 s.
        if now > 30 + 10 * stopped:
            now += 3
            stopped += 3
        keeper.start(now)
        starts.append(now)
    most_in_ten_seconds = max(bisect.bisect(starts, start + 10) - index for index, start in enumerate(starts))
    assert most_in_ten_seconds <= 1.05 * 10 * ceiling + 1
    assert len(starts) >= 0.85 * (now - stopped) * ceiling


def test_after_a_pause_a_crawl_sends_one_request_at_a_time_until_one_has_worked():
    """The first one may be for a forbidden page. If all others followed it at once, the exit would pause again."""
    keeper = keeper_with(None)
    keeper.refuse(Refusal(0, 0.5, 429), 0.5)
    for now in (1.5, 2.5):
        assert keeper.turn == now
        keeper.start(now, counts_pages=True)
    assert keeper.turn == 3.5
    keeper.succeed(2.5, 2.75)
    assert keeper.turn <= 2.75
