"""Runs a few short cases of the benchmark `failures`. A seed draws each case's client, and how site and proxies fail.

A gate is a check that our client's crawl must pass, often in comparison with a simple round robin. These tests
leave out the gates about time. To look into a failure, run its seed alone:
`make bench BENCH=failures SEEDS=17`.
"""

from pathlib import Path
from urllib.parse import urljoin

import pytest
from crawling.failures import answers
from crawling.failures.cases import BLOCK_SEEDS, CLIENTS, Case, draw
from crawling.failures.crawl import Crawl, with_each_client, with_our_client, with_round_robin
from crawling.failures.gates import judge
from crawling.failures.network import Network
from crawling.failures.site import Entry, text_of
from crawling.system import objects, wait_for

pytestmark = pytest.mark.group("more-crawls")

#: The seconds after which a crawl is stopped. These crawls need less than a minute, unless they hang.
TIME_LIMIT = 300


def described_case(seed: int, description: str) -> Case:
    case = draw(seed)
    assert str(case).startswith(description), "the seed draws another case now; choose a new one"
    return case


def check(case: Case, crawls: dict[str, Crawl], folder: Path) -> None:
    round_robin = with_round_robin(case, folder / "round-robin", TIME_LIMIT)
    findings = judge(case, crawls, round_robin)
    failed_gates = [finding.text for finding in findings if finding.is_gate and not finding.is_about_time]
    details = f"{case}; the logs are in {folder}"
    for client, crawl in crawls.items():
        assert crawl.lost == 0, f"{client}: {details}"
        assert not crawl.was_stopped, f"{client}: {details}"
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
    case = described_case(seed, description)
    check(case, {case.client: with_our_client(case, tmp_path / case.client, TIME_LIMIT)}, tmp_path)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize(
    ("seed", "description"),
    [
        (61, "fetch, https, rotating gateway; site: refuses nothing; proxies: 407 TRAFFIC_EXHAUSTED"),
        (25, "fetch, https, 4 exits; site: cut connections for 27% of the exits; proxies: 407"),
        (22, "fetch, http, 4 exits; site: 30% of the pages forbidden; proxies: 25% are flaky"),
        (10008, "fetch, https, 10 exits; site: 200 Blocked ebay for 30% of the exits"),
    ],
    ids=["vendor-outage", "outage-and-banned-exit", "forbidden-pages", "known-block"],
)
def test_both_engines_pass_the_gates_of_a_case(seed: int, description: str, tmp_path: Path) -> None:
    case = described_case(seed, description)
    check(case, with_each_client(case, tmp_path, TIME_LIMIT), tmp_path)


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


def test_only_a_request_after_the_arrival_of_its_page_counts_as_sent_again() -> None:
    """The first response was cut on its way, so the second request is a retry."""
    crawl = Crawl(Network(draw(7)))
    site = crawl.network.site
    url = site.urls[0]
    front_page = urljoin(url, "/")
    requests = [(1, url), (2, url), (2, front_page), (4, url), (5, front_page)]
    site.log += [Entry(at, "127.0.0.2", target, answers.OK) for at, target in requests]
    crawl.results[url] = {"status": 200, "text": text_of(url), "at": 3}
    assert [(entry.at, entry.target) for entry in crawl.repeats] == [(4, url)]
