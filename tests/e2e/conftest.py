"""Tests of the whole system, which pytest starts before the first test.

Each worker of pytest-xdist has its own namespace, pools and loopback addresses. Its pool `eu` has three proxies that
one lease each may use for a site. If TEST_ADMIN_KUBECONFIG is set, the tests use that system and start none.

The workers share the servers and the mock cloud. A test that disturbs these, or looks at all namespaces, needs the
mark `alone`. Such tests run one after the other, when all other tests have ended.
"""

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

import pytest
from crawling import REPOSITORY, system
from crawling.own_log import own_log  # noqa: F401
from crawling.system import administer, objects, pools, wait_for
from crawling.web import WORKER, Web
from local_system import prepare_namespace, running_servers
from scheduling import AloneLastScheduling

from crawl_leases import Client, _background
from crawl_leases._kube.api import Api

pytest.register_assert_rewrite("login_machines", "ordinary.compare")

T = TypeVar("T")


def pytest_sessionstart(session: pytest.Session) -> None:
    """The workers of pytest-xdist start after this hook, so they inherit the variables that describe the system."""
    config = session.config
    if config.option.collectonly:
        return
    if "TEST_ADMIN_KUBECONFIG" not in os.environ:
        folder = Path(tempfile.mkdtemp(prefix="e2e-"))
        print(f"Starting the system in {folder}, where its logs stay if a test fails.", flush=True)
        servers = ExitStack()
        servers.enter_context(running_servers(folder, workers=config.option.numprocesses or 1))

        def stop() -> None:
            servers.close()
            if not session.testsfailed:
                shutil.rmtree(folder)

        config.add_cleanup(stop)
    only_hands_out_tests = config.pluginmanager.has_plugin("dsession")
    if "TEST_FOLDER" in os.environ and not only_hands_out_tests:
        prepare_namespace(WORKER)


def runs_alone(item: pytest.Item) -> bool:
    return item.get_closest_marker("alone") is not None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Moves the tests that run alone to the end. Otherwise the order is that of the files, not of the arguments."""
    items.sort(key=lambda item: (runs_alone(item), item.location[:2]))
    for item in filter(runs_alone, items):
        item.add_marker(pytest.mark.xdist_group("alone"))


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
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
    # Exits that this test has banned would be in cooldown for the next one too.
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
    """Fake sites and proxies on loopback, with the default pools of `system.pools`."""
    with Web() as web, pools(web):
        yield web


_unused_exits = (f"127.0.{1 + WORKER}.{number}" for number in range(211, 255))


@pytest.fixture
def unused_pool(web: Web) -> Iterator[str]:
    """A pool like `six` with new exits, because no crawl rotates to one that the session of another test remembers."""
    proxies = [web._proxy(lambda _, exit=exit: exit, exit) for exit in islice(_unused_exits, 6)]
    with pools(web, {"unused": (proxies, {"maxLeases": 1})}):
        yield "unused"


@pytest.fixture(params=["six", "listed"])
def either_login(request: pytest.FixtureRequest) -> str:
    """Runs a test with two pools of the same exits: `six` has a login for each lease, and `listed` one password."""
    return request.param


@pytest.fixture
def shop(web):
    """A site with an address of its own, so that the cooldowns of other tests do not matter."""
    yield web.site()
    wait_for("the release of all leases", lambda: not objects("proxyleases"))


async def wait_for_async(what: str, check: Callable[[], T]) -> T:
    return await asyncio.to_thread(wait_for, what, check)
