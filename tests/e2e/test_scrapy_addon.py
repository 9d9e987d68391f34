"""Tests that a project with our add-on stays on its proxies, whatever its spiders and commands do to the settings."""

import json
import os
import re
import subprocess

import pytest
from crawling import REPOSITORY, run
from crawling.run import ADDON, MIDDLEWARE
from crawling.web import DIRECT, EXITS

SPIDERS = """
import json
import os

import scrapy
from crawl_leases.scrapy import LeaseMiddleware


class Own:
    def process_request(self, request):
        request.headers["X-Own"] = "yes"


class OwnLeaseMiddleware(LeaseMiddleware):
    pass


class OwnAddon:
    def update_settings(self, settings):
        settings.set("DOWNLOADER_MIDDLEWARES", {Own: 500}, priority="addon")


class Shop(scrapy.Spider):
    name = "shop"
    start_urls = [os.environ["URL"]]
    custom_settings = json.loads(os.environ["CUSTOM_SETTINGS"])

    def parse(self, response):
        pass


class Updating(Shop):
    name = "updating"

    @classmethod
    def update_settings(cls, settings):
        settings.set("DOWNLOADER_MIDDLEWARES", {Own: 500}, priority="spider")
"""
SCRIPT = """
from scrapy.crawler import CrawlerProcess
from scrapy.utils.project import get_project_settings

process = CrawlerProcess(get_project_settings())
process.crawl("shop")
process.start()
"""
CRAWL = ["-m", "scrapy", "crawl", "shop"]
OWN = {"spiders.Own": 500}
OWN_ADDON = {"spiders.OwnAddon": 10}


def run_project(folder, shop, *, command=CRAWL, project=None, spider=None):
    """Runs a project that is set up as the guide says. `project` and `spider` have further settings."""
    settings = {"ADDONS": ADDON, "CRAWL_LEASES_POOL": "six", "SPIDER_MODULES": ["spiders"], **(project or {})}
    settings |= {"TELNETCONSOLE_ENABLED": False, "REMOTE_CONTROL_ENABLED": False}
    (folder / "settings.py").write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
    (folder / "spiders.py").write_text(SPIDERS)
    environment = os.environ | {
        "PYTHONPATH": str(REPOSITORY / "clients/python/src"),
        "SCRAPY_SETTINGS_MODULE": "settings",
        "SSL_CERT_FILE": os.devnull,
        "URL": shop.http,
        "CUSTOM_SETTINGS": json.dumps(spider),
    }
    return subprocess.run(
        [run.PYTHON, *command], cwd=folder, env=environment, capture_output=True, text=True, timeout=300
    )


def our_middlewares(log):
    (enabled,) = re.findall(r"Enabled downloader middlewares:\n(\[.*?\])", log, re.DOTALL)
    return re.findall(r"\w*LeaseMiddleware", enabled)


CASES = {
    "custom-settings": {"spider": {"DOWNLOADER_MIDDLEWARES": OWN}},
    "update-settings": {"command": ["-m", "scrapy", "crawl", "updating"]},
    "command-line": {"command": [*CRAWL, "-s", f"DOWNLOADER_MIDDLEWARES={json.dumps(OWN)}"]},
    "script": {"command": ["-c", SCRIPT], "spider": {"ADDONS": {}, "DOWNLOADER_MIDDLEWARES": OWN}},
    "addons-of-the-spider": {"spider": {"ADDONS": OWN_ADDON}},
    "later-addon": {"project": {"ADDONS": ADDON | OWN_ADDON}},
    "old-line-too": {"project": {"DOWNLOADER_MIDDLEWARES": MIDDLEWARE | OWN}},
    "old-line-alone": {"project": {"ADDONS": {}, "DOWNLOADER_MIDDLEWARES": MIDDLEWARE | OWN}},
    "subclass": {"spider": {"DOWNLOADER_MIDDLEWARES": {"spiders.OwnLeaseMiddleware": 740} | OWN}},
}


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("case", CASES)
def test_a_spider_uses_one_middleware_whatever_replaces_the_settings(shop, tmp_path, case):
    done = run_project(tmp_path, shop, **CASES[case])
    assert done.returncode == 0, done.stderr
    (visit,) = shop.visits
    assert visit.address in EXITS
    assert visit.headers["x-own"] == "yes"
    assert our_middlewares(done.stderr) == ["OwnLeaseMiddleware" if case == "subclass" else "LeaseMiddleware"]


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(
    "spider", [{"ADDONS": dict.fromkeys(ADDON)}, {"DOWNLOADER_MIDDLEWARES": dict.fromkeys(MIDDLEWARE)}]
)
def test_a_spider_can_turn_the_proxies_off_with_none(shop, tmp_path, spider):
    assert our_middlewares(run_project(tmp_path, shop, spider=spider).stderr) == []
    assert shop.addresses() == [DIRECT]


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("command", [CRAWL, ["-c", SCRIPT]], ids=["crawl", "script"])
def test_nothing_is_sent_if_the_addon_cannot_be_imported(shop, tmp_path, command):
    (tmp_path / "crawl_leases.py").write_text("raise ImportError('a broken installation')")
    done = run_project(tmp_path, shop, command=command, project={"SPIDER_LOADER_WARN_ONLY": True})
    assert done.returncode != 0
    assert "a broken installation" in done.stderr.splitlines()[-1]
    assert shop.visits == []


@pytest.mark.group("more-crawls")
def test_a_spider_with_an_unknown_download_handler_does_not_start(shop, tmp_path):
    handlers = {"http": "crawling.spider.IgnoresProxy"}
    with run.Run(tmp_path, [shop.http], exit_status=1, DOWNLOAD_HANDLERS=handlers) as crawl:
        pass
    assert "add 'crawling.spider.IgnoresProxy' to CRAWL_LEASES_ALLOWED_HANDLERS" in crawl.log
    assert shop.visits == []
