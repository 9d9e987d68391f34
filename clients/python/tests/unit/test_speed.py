"""Tests when an exit counts as slow. The cases are in testing/speed-cases.json, and the forwarder passes them too.

A visit is the time that a lease spends on one exit. A case has these fields:

- `others`: the earlier pages of the crawl, as pairs of a number of pages and the seconds that each took
- `pages`: the seconds that each page of the visit took
- `lost`: the seconds of each request of the visit that got no response
- `slow`: the expected verdict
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
