"""These tests need a cluster with a pool `eu` of three proxies that one lease each may use for a site.

tests/integration/python_client.rs runs them. KUBECONFIG has the credentials of a crawler.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest
from crawling.system import objects, pools, wait_for
from crawling.web import Web

from crawl_leases import Client, _background
from crawl_leases._api import Api

T = TypeVar("T")
REPOSITORY = Path(__file__).resolve().parents[4]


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
    administrator = ["kubectl", "--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"]]
    subprocess.run([*administrator, "delete", "proxycooldowns", "--all", "--all-namespaces"], check=True)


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
