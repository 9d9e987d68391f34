"""Checks the Scrapy examples in the manual, and that the spiders of our own tests need no internet."""

import re
import subprocess
import sys

import pytest
from crawling import REPOSITORY
from scrapy.http import Response


def test_the_rule_of_the_manual_also_reads_images():
    """The manual's function `is_ban` must not fail for a response that has no text."""
    (example,) = re.findall(r"def is_ban[^`]+", (REPOSITORY / "docs/crawlers/scrapy.md").read_text())
    pasted = {}
    exec(example, pasted)
    responses = [Response("https://shop.example/", body=body) for body in (b"\x89PNG", b"Solve the captcha")]
    assert list(map(pasted["is_ban"], responses)) == [None, "Banned"]


@pytest.mark.parametrize("page", ["crawlers/scrapy.md", "crawlers/single-proxy.md", "sites/logins.md"])
def test_each_account_in_the_manual_has_its_own_cookies(page):
    examples = re.findall(r'meta ?= ?\{.*account":.*\}', (REPOSITORY / "docs" / page).read_text())
    assert examples
    assert all('"cookiejar"' in example for example in examples)


def test_the_spiders_of_our_tests_download_no_list_of_public_suffixes():
    """Scrapy uses tldextract, which downloads that list by default. In the tests' processes, it must have no URL."""
    program = "import tldextract; assert not tldextract.TLDExtract().suffix_list_urls"
    subprocess.run([sys.executable, "-c", program], check=True)
