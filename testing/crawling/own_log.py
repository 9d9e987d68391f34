"""A fixture for both the unit tests and the tests with a cluster."""

from collections.abc import Iterator

import pytest

from crawl_leases._log import crawl_log


@pytest.fixture(autouse=True)
def own_log() -> Iterator[None]:
    """The adapters of a process share their log, which must not tell of earlier tests."""
    yield
    crawl_log.end_all()
    crawl_log._shared.clear()
