"""Tests the simulation with a few crawls, and the comparison of two runs. All times in this file are virtual.

A case is one crawl that a seed draws at random, and a kind is a family of cases, such as `ordinary/one-site`. A gate is
a figure that must not grow between two runs, and a goal one that may grow by 5 %.
"""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from .compare import compare
from .results import Figures, Result, read_results, summary

REPOSITORY = Path(__file__).resolve().parents[2]
FOLDERS = [REPOSITORY / name for name in ("clients/python/src", "testing", "benches")]
KINDS = [
    "ordinary/one-site",
    "ordinary/subdomains",
    "failures/vendor-outage",
    "rate-limit/real-nginx",
    "sessions/limits",
    "posts/limits",
    "bad-luck/no-retries",
    "special/mostly-banned",
    "special/hops-without-turns",
    "special/second-crawler-falls-back",
]


def simulate(folder, kinds, variant="", without="", seed="0"):
    """Runs the benchmark for these kinds of case, and returns the result of each."""
    file = folder / "results.jsonl"
    settings = {"KINDS": f"^({'|'.join(kinds)})$", "SEEDS": seed, "VARIANT": variant, "JOBS": "1", "BASELINE": ""}
    settings["WITHOUT"] = without
    paths = {"RESULTS": str(file), "PYTHONPATH": os.pathsep.join(map(str, FOLDERS))}
    subprocess.run([sys.executable, "-m", "simulation"], env=os.environ | settings | paths, check=True)
    return {result.kind: result for result in read_results(file)}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return simulate(tmp_path_factory.mktemp("simulation"), KINDS)


def test_a_seed_repeats_its_crawl_exactly_whichever_cases_run_before_it(results, tmp_path):
    kinds = ["ordinary/subdomains", "special/second-crawler-falls-back"]
    assert simulate(tmp_path, kinds) == {kind: results[kind] for kind in kinds}


def test_a_variant_crawls_the_same_case_differently(results, tmp_path):
    (other,) = simulate(tmp_path, ["ordinary/one-site"], variant="1").values()
    assert other.description == results[other.kind].description
    assert other.ours.trace != results[other.kind].ours.trace


def test_a_healthy_site_costs_no_more_requests_than_with_round_robin(results):
    case = results["ordinary/one-site"]
    assert case.ours.lost == case.round_robin.lost == 0
    assert case.ours.requests == case.round_robin.requests > 0


@pytest.mark.parametrize(
    "kind", ["failures/vendor-outage", "rate-limit/real-nginx", "special/mostly-banned", "special/hops-without-turns"]
)
def test_we_get_the_pages_that_round_robin_loses(results, kind):
    assert results[kind].ours.lost == 0
    assert results[kind].round_robin.lost > 0


def test_a_login_outlasts_a_rate_limit(results):
    ours = results["sessions/limits"].ours
    assert ours.lost == 0
    assert ours.wrong == 0
    assert ours.lost_logins == 0
    assert results["sessions/limits"].round_robin.lost > 0


def test_no_post_is_carried_out_twice(results):
    ours = results["posts/limits"].ours
    assert ours.repeated_actions == 0
    assert ours.requests > 0


def test_a_closed_site_is_crawled_through_the_fallback_pool(results):
    ours = results["special/second-crawler-falls-back"].ours
    assert ours.lost == 0
    assert ours.paid_requests > 0


def test_a_crawl_without_retries_is_stuck_on_a_banned_exit_without_its_mechanism(results, tmp_path):
    (without,) = simulate(tmp_path, ["bad-luck/no-retries"], without="leave-address").values()
    assert results[without.kind].ours.lost == 1
    assert without.ours.lost > 1


@pytest.mark.group("slow")
def test_no_call_outlasts_its_deadline_by_a_second(tmp_path):
    """With this seed, the program follows the redirect of a ban that was given up."""
    cases = simulate(tmp_path, ["deadline/(bans|outages|closed|proxies)"], seed="209").values()
    # These kinds have a deadline of five seconds.
    assert 5 <= max(case.ours.longest_call for case in cases) < 6


@pytest.mark.group("slow")
def test_a_refused_control_request_is_not_taken_for_a_redirect(tmp_path):
    """With this seed, the rate limit refuses a redirect's target, and then the request that tests the exit."""
    (case,) = simulate(tmp_path, ["special/hops-without-turns"], seed="100").values()
    assert case.ours.lost == case.ours.repeated_actions == 0


@pytest.mark.group("slow")
def test_a_crawl_of_many_hosts_is_gentle_on_a_slow_api(tmp_path):
    (case,) = simulate(tmp_path, ["ordinary/slow-api"]).values()
    assert case.ours.lost == 0
    # The benchmark `ordinary` has the same limit for the API requests of each domain.
    assert case.ours.api_requests <= 3.5 * case.ours.requests


@pytest.mark.parametrize(
    ("kind", "advice"),
    [
        ("ordinary/many-tasks", "Raise requests_per_proxy"),
        ("ordinary/hundred-domains", "50 slots"),
        ("ordinary/large-pool", "max_leases = 16"),
        ("ordinary/at-quota", "--max-leases-per-pod"),
        ("ordinary/slow-api", "the lease API"),
        ("ordinary/subdomains", "maxLeasesPerTarget"),
        ("special/cookie-under-rate", "rotate=True"),
        ("special/limited-neighbour", "learned from another crawl"),
    ],
)
@pytest.mark.group("slow")
def test_the_log_names_our_own_limit(tmp_path, monkeypatch, capfd, kind, advice):
    monkeypatch.setenv("LOG", "1")
    simulate(tmp_path, [kind])
    *_, last = [line for line in capfd.readouterr().out.splitlines() if "Summary of" in line]
    assert advice in last
    assert "have a problem" not in last


@pytest.mark.parametrize(
    "kind",
    ["ordinary/few-threads", "ordinary/busy-host", "ordinary/hanging-pages", "ordinary/sessions-without-cookies"],
)
@pytest.mark.group("slow")
def test_a_program_does_not_wait_for_its_own_leases(tmp_path, kind):
    (case,) = simulate(tmp_path, [kind]).values()
    assert case.ours.lost == 0
    assert case.ours.seconds < 1.2 * case.round_robin.seconds


def test_each_mechanism_can_be_turned_off():
    code = "from simulation.mechanisms import *; [*map(turn_off, MECHANISMS)]"
    subprocess.run([sys.executable, "-c", code], env={"PYTHONPATH": os.pathsep.join(map(str, FOLDERS))}, check=True)


def result(kind, seed=0, **figures):
    return Result(kind, seed, "a case", Figures(**figures), Figures())


@pytest.mark.parametrize("figure", ["lost", "wrong", "repeated_actions", "lost_logins"])
def test_a_gain_in_one_kind_does_not_excuse_a_loss_in_another(figure):
    comparison = compare([result("a", **{figure: 9}), result("b")], [result("a"), result("b", **{figure: 1})])
    # Each finding begins with the name of its kind.
    assert [finding[0] for finding in comparison.gains] == ["a"]
    assert [finding[0] for finding in comparison.failed_gates] == ["b"]


def test_the_summary_ends_with_the_kinds_that_do_worse_than_round_robin():
    better = Result("better", 0, "a case", Figures(lost=1), Figures(lost=2))
    _, end = summary([better, result("same"), result("worse", lost_logins=1)]).split("We do worse")
    assert "in 1 of 3 kinds" in end
    assert end.endswith("|\n| worse | 0 (0) | 0 (0) | 0 (0) | 1 (0) |")


def test_the_seeds_of_a_kind_count_together():
    assert not compare([result("a", 0, lost=1), result("a", 1)], [result("a", 0), result("a", 1, lost=1)]).failed_gates


def test_more_time_beyond_the_tolerance_misses_only_a_goal():
    comparison = compare([result("a", seconds=100, requests=100)], [result("a", seconds=106, requests=104)])
    assert comparison.missed_goals == ["a: seconds from 100 to 106 (+6%), most in seed 0"]
    assert not comparison.failed_gates


@pytest.mark.parametrize(
    "after", [[], [result("a", error="Traceback")], [result("a", 1)], [replace(result("a"), description="another")]]
)
def test_a_run_that_cannot_be_compared_fails_the_gate(after):
    assert compare([result("a")], after).failed_gates
