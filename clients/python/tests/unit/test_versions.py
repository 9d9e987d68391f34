"""Tests the check that refuses an installed library if it is older or newer than the package's extras allow."""

import importlib
import sys
import tomllib
from pathlib import Path

import pytest

from crawl_leases import ConfigurationError, _versions


def test_the_extras_ask_for_the_versions_that_are_checked():
    pyproject = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    extras = pyproject["project"]["optional-dependencies"]
    for extra, libraries in _versions.NEEDED.items():
        assert extras[extra.replace("_", "-")] == [_versions.requirement(*library) for library in libraries.items()]


def test_the_tests_pin_the_versions_of_scrapy_that_the_client_names():
    setup = Path(__file__).parents[4] / "hack/setup"
    oldest = _versions.NEEDED["scrapy"]["scrapy"]
    newest = _versions.TESTED["scrapy"]
    assert f"\nscrapy=={oldest}.0\n" in (setup / "requirements-oldest-scrapy.txt").read_text()
    assert f"\nscrapy=={newest}." in (setup / "requirements.txt").read_text()


@pytest.mark.parametrize(
    ("extra", "installed", "message"),
    [
        ("scrapy", {"scrapy": "2.9.0", "tldextract": "2.2.3"}, "2.9.0 is .*install 'scrapy>=2.14' 'tldextract>=3.1'"),
        ("crawlee", {"crawlee": "0.6.12"}, "crawlee 1.11 or later, but 0.6.12"),
        ("curl_cffi", {"curl_cffi": "0.13.0"}, "curl_cffi 0.18 or later, but 0.13.0"),
        ("requests", {"requests": "2.31.0"}, "requests 2.32 or later, but 2.31.0"),
        ("aiohttp", {"aiohttp": "4.0.0a2.dev0"}, "before version 4, but 4.0.0a2.dev0 .* 'aiohttp>=3.12,<4'"),
        ("httpx", {"httpx": "1.0.dev6"}, "before version 1, but 1.0.dev6 .* 'httpx>=0.28,<1'"),
    ],
)
def test_other_versions_cause_one_error_before_their_import(monkeypatch, extra, installed, message):
    monkeypatch.setattr(_versions.metadata, "version", installed.get)
    monkeypatch.setitem(sys.modules, extra, None)
    monkeypatch.delitem(sys.modules, f"crawl_leases.{extra}", raising=False)
    with pytest.raises(ConfigurationError, match=message) as refused:
        importlib.import_module(f"crawl_leases.{extra}")
    assert isinstance(refused.value, ImportError)
