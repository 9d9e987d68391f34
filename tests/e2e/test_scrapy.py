"""Tests our Scrapy middleware with the spider in examples/crawlers/spider.py, on both of Twisted's usual reactors."""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from urllib.request import urlopen

import pytest
from conftest import Leases
from crawling import REPOSITORY


@pytest.mark.group("slow", main=["twisted.internet.asyncioreactor.AsyncioSelectorReactor"])
@pytest.mark.parametrize(
    "reactor", ["twisted.internet.asyncioreactor.AsyncioSelectorReactor", "twisted.internet.epollreactor.EPollReactor"]
)
def test_a_spider_gets_all_pages_of_a_site_that_bans(leases: Leases, site: str, tmp_path: Path, reactor: str) -> None:
    """The site has 101 pages and bans an exit after 60, so a spider with one lease has to change its exit."""
    spider = str(REPOSITORY / "examples/crawlers/spider.py")
    command = [sys.executable, "-m", "scrapy", "runspider", spider, "-a", f"start={site}", "-O", "pages.json"]
    settings = ["-s", f"TWISTED_REACTOR={reactor}", "-s", "CRAWL_LEASES_MAX=1"]
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY / "clients/python/src")}
    subprocess.run([*command, *settings], cwd=tmp_path, env=environment, check=True, timeout=300)
    pages = json.loads((tmp_path / "pages.json").read_text())
    assert len({page["title"] for page in pages}) == 101
    visits = json.load(urlopen(f"{site}visitors"))
    used = Counter(page["exit_ip"] for page in pages)
    assert set(used) == set(visits)
    assert max(used.values()) == 60
