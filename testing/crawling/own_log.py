"""A fixture that gives each test a fresh crawl log. Both the unit tests and the tests with a cluster use it."""

from collections.abc import Iterator

import pytest

from crawl_leases._log import crawl_log


@pytest.fixture(autouse=True)
def own_log() -> Iterator[None]:
    """Ends and empties the log that all adapters of a process share, so that it does not tell of earlier tests."""
    yield
    crawl_log.end_all()
    crawl_log._shared.clear()
