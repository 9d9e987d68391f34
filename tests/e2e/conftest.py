"""These tests need a cluster with a pool `eu` of three proxies that one lease each may use for a site.

tests/integration/python_client.rs starts this system, and runs the tests with several workers of pytest-xdist. Each
worker has its own namespace, pools and loopback addresses. TEST_WORKERS is a JSON list with the environment variables
of each worker, among them KUBECONFIG with the credentials of its crawler.

The workers share the servers and the mock cloud. A test that disturbs these, or looks at all namespaces, needs the
mark `alone`. Such tests run one after the other, when all other tests have ended.
"""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest
from crawling import system
from crawling.own_log import own_log  # noqa: F401
from crawling.system import administer, objects, pools, wait_for
from crawling.web import WORKER, Web

from crawl_leases import Client, _background
from crawl_leases._kube.api import Api

pytest.register_assert_rewrite("ordinary.compare")

T = TypeVar("T")
REPOSITORY = Path(__file__).resolve().parents[4]
NO_SYSTEM = """The tests in tests/cluster need a running system. This command starts one, and runs them:

    cargo test --workspace --test integration python_client

To choose tests, put a variable such as PYTEST_ADDOPTS='tests/cluster/test_lease.py -k session' before the command."""


def pytest_configure(config: pytest.Config) -> None:
    if workers := os.environ.get("TEST_WORKERS"):
        os.environ.update(json.loads(workers)[WORKER])
    if "TEST_ADMIN_KUBECONFIG" not in os.environ and not (config.option.collectonly or config.option.help):
        raise pytest.UsageError(NO_SYSTEM)


def runs_alone(item: pytest.Item) -> bool:
    return item.get_closest_marker("alone") is not None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Moves the tests that run alone to the end. Otherwise the order is that of the files, not of the arguments."""
    items.sort(key=lambda item: (runs_alone(item), item.location[:2]))
    for item in filter(runs_alone, items):
        item.add_marker(pytest.mark.xdist_group("alone"))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    # Those who have not installed pytest-xdist must still get the message above.
    from scheduling import AloneLastScheduling

    return AloneLastScheduling(config, log)


def pytest_runtest_setup(item: pytest.Item) -> None:
    system.is_shared = not runs_alone(item)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Shows a failure at once, because the summary may be twenty minutes away."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        print(f"\nFAILED {report.nodeid}\n{report.longreprtext}", flush=True)


class Leases:
    """Reads and deletes leases."""

    def __init__(self, api: Api) -> None:
        self._api = api

    def _call(self, method: str, path: str) -> Any:
        return _background.submit(self._api._call(method, path)).result()

    def all(self) -> dict[str, dict[str, Any]]:
        """The status of each lease, by name."""
        return {item["metadata"]["name"]: item["status"] for item in self._call("GET", "")["items"]}

    def delete(self, name: str) -> None:
        self._call("DELETE", f"/{name}")


@pytest.fixture
def leases() -> Iterator[Leases]:
    """Each test must release its leases."""
    leases = Leases(Client().api())
    yield leases
    wait_for("the release of all leases", lambda: not leases.all())
    # Exits that this test has banned would rest for the next one too.
    administer("DELETE", "proxycooldowns")


@pytest.fixture
def site() -> Iterator[str]:
    """The URL of a site that bans an address after 60 pages."""
    command = [sys.executable, str(REPOSITORY / "examples/crawlers/banning_site.py"), "0", "60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()
        process.terminate()


@pytest.fixture(scope="session")
def web():
    with Web() as web, pools(web):
        yield web


@pytest.fixture
def shop(web):
    """A site with an address of its own, so that the cooldowns of other tests do not matter."""
    yield web.site()
    wait_for("the release of all leases", lambda: not objects("proxyleases"))


async def wait_for_async(what: str, check: Callable[[], T]) -> T:
    return await asyncio.to_thread(wait_for, what, check)
