"""Whether an exit counts as slow, by the cases of testing/speed-cases.json, which the forwarder passes too.

A visit is the time that a lease spends on one exit. `others` are the earlier pages of the crawl, as their number and
their seconds. `pages` and `lost` are the seconds of the visit's pages, and of its requests that got no response.
"""

import json
from pathlib import Path

import pytest

from crawl_leases._pool.speed import PageTimes, VisitTimes

CASES = json.loads((Path(__file__).parents[4] / "testing/speed-cases.json").read_text())


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_a_visit_is_judged(case):
    times = PageTimes()
    visit = VisitTimes()
    for count, seconds in case["others"]:
        for _ in range(count):
            times.add_page(VisitTimes(), seconds)
    for seconds in case["pages"]:
        times.add_page(visit, seconds)
    for seconds in case["lost"]:
        times.add_loss(visit, seconds)
    assert visit.is_slow == case["slow"]
