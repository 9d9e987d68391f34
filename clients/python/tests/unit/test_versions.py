"""Libraries that are older than the extras of the package allow."""

import tomllib
from pathlib import Path

import pytest
from scrapy import Spider
from scrapy.utils.test import get_crawler

from crawl_leases import ConfigurationError, _versions
from crawl_leases.scrapy import LeaseMiddleware


def test_the_extras_ask_for_the_versions_that_are_checked():
    extras = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"][
        "optional-dependencies"
    ]
    for extra, libraries in _versions.NEEDED.items():
        assert extras[extra] == [f"{library}>={version}" for library, version in libraries.items()]


def test_old_libraries_cause_one_error_at_the_start(monkeypatch):
    crawler = get_crawler(Spider)
    monkeypatch.setattr(_versions.metadata, "version", {"scrapy": "2.9.0", "tldextract": "2.2.3"}.get)
    with pytest.raises(ConfigurationError, match="2.9.0 is installed.*pip install 'scrapy>=2.14' 'tldextract>=3.1'"):
        LeaseMiddleware(crawler)
