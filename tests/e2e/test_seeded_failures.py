"""Runs a few short cases of the benchmark `failures`. A seed draws each case's client, and how site and proxies fail.

A gate is a check that our client's crawl must pass, often in comparison with a simple round robin. These tests
leave out the gates about time. To look into a failure, run its seed alone:
`make bench BENCH=failures SEEDS=17`.
"""

from pathlib import Path

import pytest
from crawling.failures import answers
from crawling.failures.cases import BLOCK_SEEDS, CLIENTS, draw
from crawling.failures.crawl import with_our_client, with_round_robin
from crawling.failures.gates import judge
from crawling.system import objects, wait_for

pytestmark = pytest.mark.group("more-crawls")

#: The seconds after which a crawl is stopped. These crawls need less than a minute, unless they hang.
TIME_LIMIT = 300


def check(seed: int, folder: Path) -> None:
    case = draw(seed)
    ours = with_our_client(case, folder / "ours", TIME_LIMIT)
    round_robin = with_round_robin(case, folder / "round-robin", TIME_LIMIT)
    findings = judge(case, ours, round_robin)
    failed_gates = [finding.text for finding in findings if finding.is_gate and not finding.is_about_time]
    details = f"{case}; the logs are in {folder}"
    assert ours.lost == 0, details
    assert not ours.was_stopped, details
    assert failed_gates == [], details
    wait_for("the release of all leases", lambda: not objects("proxyleases"))


@pytest.mark.parametrize(
    ("seed", "description"),
    [
        (90, "scrapy, https, 4 exits; site: refuses nothing; proxies: 100% are flaky"),
        (17, "scrapy, https, 20 exits; site: dead with no DNS entry"),
        (63, "requests, https, 20 exits; site: closed with 403"),
        (44, "requests, https, sessions gateway; site: 302 to a page with 429"),
    ],
    ids=["flaky-proxies", "dead-host", "closed-host", "block-page"],
)
def test_a_case_passes_its_gates(seed: int, description: str, tmp_path: Path) -> None:
    assert str(draw(seed)).startswith(description), "the seed draws another case now; choose a new one"
    check(seed, tmp_path)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_case_passes_its_gates_in_node(tmp_path: Path) -> None:
    seed = 61
    case = draw(seed)
    assert case.client == "fetch" and case.vendor_outage, "the seed draws another case now; choose a new one"
    check(seed, tmp_path)


def test_twenty_seeds_cover_each_gate_for_blocks_with_each_client() -> None:
    cases = [draw(seed) for seed in BLOCK_SEEDS[7:27]]
    for fits in (lambda case: case.unblocked, lambda case: case.closed, lambda case: case.rate_limit):
        assert {case.client for case in cases if case.block and fits(case)} == set(CLIENTS)


@pytest.mark.parametrize(("first", "count", "expected"), [(0, 60, 3), (1007, 60, 3), (123456, 75, len(CLIENTS))])
def test_a_run_of_seeds_covers_each_gate_with_each_client(first: int, count: int, expected: int) -> None:
    """Each kind of case must occur with the first `expected` clients. Low seeds draw only three of the clients."""
    cases = [draw(seed) for seed in range(first, first + count)]
    rows = {
        "flaky": lambda case: case.flakiness and case.exits >= 4 and not case.site_traits,
        "vendor": lambda case: case.vendor_outage and not case.max_connections,
        "connections": lambda case: case.max_connections,
        "dead": lambda case: case.closed in (answers.NO_NAME, answers.NO_LISTENER),
        "closed": lambda case: case.closed and case.closed.status,
        "early outage": lambda case: case.outage and not case.outage.after_pages,
        "later outage": lambda case: case.outage and case.outage.after_pages,
        "broad": lambda case: case.is_broad,
        "forbidden": lambda case: case.forbidden_share == 0.3 and len(case.site_traits) == 1,
    }
    clients = {name: {case.client for case in cases if fits(case)} for name, fits in rows.items()}
    assert clients == dict.fromkeys(rows, set(CLIENTS[:expected]))
