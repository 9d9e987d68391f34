"""Runs the spiders and scripts that were written for earlier releases. They are in tests/released of the repository."""

import json
import os
import re
import runpy
import subprocess
import sys

import pytest
from conftest import REPOSITORY
from crawling.proxy_sites import apply_site
from crawling.web import DIRECT

RELEASED = REPOSITORY / "tests/released"
ENVIRONMENT = {"PYTHONPATH": str(REPOSITORY / "clients/python/src"), "PYTHONDONTWRITEBYTECODE": "1"}


def programs(pattern):
    return [str(file.relative_to(RELEASED)) for file in sorted(RELEASED.glob(f"*/{pattern}"))]


def start_site(web, kind):
    """Starts one of the sites that tests/released/0.3.0/README.md describes."""
    site = web.site()
    match kind:
        case "BANNING":
            site.ban_first()
        case "BUSY":
            site.policy = lambda visit: (429, {"Retry-After": "1"}, "Slow down") if len(site.visits) == 1 else None
        case "QUOTA":
            site.ban_first(response=(429, {"Retry-After": "3600"}, "Come back later"))
        case "BLOCKED":
            apply_site(site, blocked=True)
        case "CEILING":
            apply_site(site, maxRequestsPerSecond=20)
        case _:
            raise ValueError(f"there is no site of the kind {kind}")
    return site


@pytest.fixture
def site_urls(web, name):
    """The environment variables with the URLs of the sites that the program names."""
    variables = set(re.findall(r"\b[A-Z]+(?:_HTTPS)?_SITE\b", (RELEASED / name).read_text()))
    sites = {variable: start_site(web, variable.partition("_")[0]) for variable in variables}
    yield {variable: f"{site.https if 'HTTPS' in variable else site.http}/" for variable, site in sites.items()}
    for variable, site in sites.items():
        assert bool(site.visits) != variable.startswith("BLOCKED"), variable
        assert DIRECT not in site.addresses(), variable


def run(command, folder, **variables):
    environment = os.environ | ENVIRONMENT | variables
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stderr


@pytest.mark.parametrize("name", programs("spider*.py"))
def test_a_released_spider_yields_the_items_that_it_expects(shop, site_urls, tmp_path, name):
    spider = str(RELEASED / name)
    arguments = ["-a", f"http={shop.http}", "-a", f"https={shop.https}", "-O", "items.json"]
    settings = ["CRAWL_LEASES_POOL=six", "TELNETCONSOLE_ENABLED=0", "REMOTE_CONTROL_ENABLED=0"]
    arguments += [f"--set={setting}" for setting in settings]
    log = run([sys.executable, "-m", "scrapy", "runspider", spider, *arguments], tmp_path, **site_urls)
    items = json.loads((tmp_path / "items.json").read_text())
    assert sorted(items, key=str) == sorted(runpy.run_path(spider)["EXPECTED"], key=str), log[-6000:]


@pytest.mark.parametrize("name", programs("script*"))
def test_a_released_script_succeeds(shop, site_urls, tmp_path, name):
    interpreter = sys.executable if name.endswith(".py") else "bash"
    run([interpreter, str(RELEASED / name), "six", f"{shop.http}/page"], tmp_path, **site_urls)
    assert shop.visits
