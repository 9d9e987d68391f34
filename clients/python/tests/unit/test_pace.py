"""The turns and the reports of one lease, in simulated time."""

import bisect
import math
import random

import pytest

from crawl_leases._pace import Gate, Pace, Timekeeper, pause_after


def keeper_with(pace, gate=None):
    keeper = Timekeeper(gate or Gate(), granted=0)
    keeper.adopt(pace, 0)
    return keeper


def test_a_site_without_a_limit_costs_no_wait_and_no_report():
    keeper = keeper_with(None)
    keeper.start(1)
    keeper.succeed(1, 2)
    assert (keeper.turn, keeper.report_due, keeper.has_last_report) == (-math.inf, math.inf, False)


def test_the_next_turn_follows_the_real_start_and_the_present_rate():
    keeper = keeper_with(Pace(1, 4))
    assert keeper.turn < 0
    keeper.start(10)
    assert keeper.turn == 10.25
    keeper.last_sent = 10.01
    assert keeper.turn == 10.25
    keeper.last_sent = 10.2
    assert keeper.turn == pytest.approx(10.425)
    keeper.adopt(Pace(2, 1), 10.2)
    assert keeper.turn == pytest.approx(11.1)
    keeper.adopt(Pace(3, 0), 10.3)
    assert keeper.turn == math.inf
    keeper.adopt(None, 10.4)
    assert keeper.turn < 10.4


def test_a_pause_doubles_unless_the_site_asks_for_more():
    assert [pause_after(in_a_row, None) for in_a_row in (1, 2, 3, 7, 9999)] == [1, 2, 4, 64, 64]
    assert (pause_after(1, 30), pause_after(3, 0)) == (30, 4)


def test_requests_that_were_on_their_way_belong_to_the_same_refusal():
    keeper = keeper_with(None)
    assert keeper.refuse(0, 1, 429, None)
    assert not keeper.refuse(0.5, 1.5, 429, None)
    assert keeper.turn == 2
    assert not keeper.refuse(0.5, 2.5, 429, 3)
    assert keeper.turn == 5.5
    keeper.succeed(0.5, 5)
    assert keeper.refuse(6, 7, 429, None)
    assert keeper.turn == 9, "an earlier request's success does not end the row"
    keeper.succeed(9, 10)
    assert keeper.refuse(10, 11, 429, None)
    assert keeper.turn == 12


def test_a_wait_that_needs_a_cooldown_is_reported_also_in_a_pause():
    keeper = keeper_with(None)
    assert [keeper.refuse(0, 1, 429, seconds) for seconds in (1, 3600, 3600)] == [True, True, False]


def test_the_server_only_lengthens_a_pause():
    keeper = keeper_with(None)
    keeper.refuse(0, 1, 429, 10)
    keeper.adopt(Pace(1, pause=2), 1)
    assert keeper.turn == 11
    keeper.adopt(Pace(2, pause=20), 1)
    assert keeper.turn == 21


def test_the_first_report_covers_the_time_since_the_last_idle_gap():
    keeper = keeper_with(None)
    for started in (0, 1, 50, 51, 52):
        keeper.succeed(started, started + 0.5)
    keeper.refuse(53, 54, 429, 2)
    counts = {"successes": 3, "milliseconds": 4000, "heldBack": False}
    assert keeper.report_due == 54
    assert keeper.report(54) == {"result": "RateLimited", "httpStatus": 429, "retryAfterSeconds": 2, "pace": counts}
    keeper.adopt(Pace(7, 0.5, report_after=30), 54)
    keeper.succeed(80, 81)
    assert keeper.report_due == 84
    counts = {"serial": 7, "requestsPerSecond": 0.5, "successes": 1, "milliseconds": 30_000, "heldBack": False}
    assert keeper.report(84) == {"result": "OK", "pace": counts}


def test_the_server_learns_at_once_that_requests_begin_to_wait():
    keeper = keeper_with(Pace(1, 1, report_after=10))
    keeper.report(10)
    keeper.adopt(Pace(1, 1, report_after=10), 10)
    keeper.hold_back(11)
    assert keeper.report_due == 11
    assert keeper.report(11)["pace"]["heldBack"]
    keeper.adopt(Pace(1, 1, report_after=10), 11)
    keeper.hold_back(12)
    assert keeper.report_due == 21


def test_failed_reports_back_off_and_repeat_a_refusal_only_while_its_pause_lasts():
    keeper = keeper_with(Pace(1, 2))
    keeper.refuse(0, 0, 429, 5)
    sent = []
    for _ in range(7):
        spec = keeper.report(now := keeper.report_due)
        sent.append((now, spec["result"] != "OK"))
        keeper.report_failed(spec, now)
        keeper.hold_back(now)
    assert sent == [(0, True), (1, True), (3, True), (7, False), (15, False), (31, False), (47, False)]
    assert keeper.pace == Pace(1, 2)


def test_under_a_ceiling_the_first_request_waits_one_interval():
    assert keeper_with(Pace(1, 2, under_ceiling=True)).turn == 0.5


@pytest.mark.parametrize("rates", [[0.1] * 10, [0.35] * 16, [5, 5, 0.5], [20] * 10, [50]])
def test_the_leases_of_a_process_together_keep_the_ceiling(rates):
    """Timers are up to 2 ms late, and now and then the process stops for seconds."""
    chance, gate, ceiling = random.Random(1), Gate(), sum(rates)
    keepers = [keeper_with(Pace(1, rate, under_ceiling=True), gate) for rate in rates]
    now, stopped, starts = 0.0, 0.0, []
    while now < 120:
        keeper = min(keepers, key=lambda keeper: (keeper.turn, keeper.last_start))
        now = max(now, keeper.turn) + chance.uniform(0, 0.002)
        if now > 30 + 10 * stopped:
            now, stopped = now + 3, stopped + 3
        keeper.start(now)
        starts.append(now)
    most = max(bisect.bisect(starts, start + 10) - index for index, start in enumerate(starts))
    assert most <= 1.05 * 10 * ceiling + 1
    assert len(starts) >= 0.85 * (now - stopped) * ceiling
