"""When a client suspects an unknown block page, its warning has the code of a rule that recognises the page.

These tests paste that rule into a second crawl, as a user would, and check that it gets all pages.
"""

import gzip
import re

import pytest
import test_adapters
from crawling.run import crawl, pages
from test_adapters import client, each_library

from crawl_leases._blocks.unknown import UnknownBlocks

pytestmark = [pytest.mark.group("more-crawls"), pytest.mark.filterwarnings("ignore:Unverified HTTPS")]
each_block = pytest.mark.parametrize("block", ["body", "json", "redirect"])


def send_block(shop, block, is_blocked):
    """Answers the visits that `is_blocked` chooses with a block page of the kind "body", "json" or "redirect"."""

    def policy(visit):
        if visit.path.startswith("/blocked"):
            return 200, {}, "<title>Go away</title>"
        if not is_blocked(visit):
            return None
        if block == "json":
            return 200, {"Content-Type": "application/json"}, f'{{"error": "blocked", "id": {len(shop.visits)}}}'
        if block == "body":
            page = f"<title>Zugriff für {visit.address} gesperrt</title><p>{visit.path}, ID {len(shop.visits)}</p>"
            return 200, {"Content-Encoding": "gzip"}, gzip.compress(page.encode())
        return 302, {"Location": f"/blocked?from={visit.path}"}, ""

    shop.policy = policy


def block_first_exit(shop, block):
    shop.visits.clear()
    send_block(shop, block, lambda visit: visit.address == shop.addresses()[0])


def printed_rule(log):
    (rule,) = re.findall(r"^(?:async )?def is_ban.*", log, re.MULTILINE)
    return rule


def good_paths(shop):
    return {visit.path for visit in shop.visits if not visit.was_refused}


@each_block
@each_library
def test_an_adapter_prints_a_rule_that_gets_all_pages(shop, caplog, monkeypatch, library, block):
    def use_rule(rule):
        """Replaces the rules that `client` gives to the adapters."""
        monkeypatch.setattr(test_adapters, "captcha", rule)
        monkeypatch.setattr(test_adapters, "async_captcha", rule)

    # A crawl of one page at a time keeps its exit, but the client finds a block by comparing exits. So the last digit
    # of the URL stands in for the exit, and the site blocks the "exit" 0.
    usual_add = UnknownBlocks.add

    def add_with_digit_as_exit(self, _exit, url, look):
        return usual_add(self, url[-1], url, look)

    monkeypatch.setattr(UnknownBlocks, "add", add_with_digit_as_exit)
    send_block(shop, block, lambda visit: visit.path.endswith("/0"))
    use_rule(None)
    with client(library, "six") as fetch:
        for number in range(30):
            fetch(f"{shop.https}/first/{number}/{number % 4}")

    pasted_names = {}
    exec(printed_rule(caplog.text), pasted_names)
    use_rule(pasted_names["is_ban"])
    block_first_exit(shop, block)
    with client(library, "six") as fetch:
        for url in pages(shop.https, 10):
            fetch(url)
    assert good_paths(shop) == set(pages("", 10))


@each_block
def test_scrapy_prints_a_rule_that_gets_all_pages(shop, tmp_path, block):
    block_first_exit(shop, block)
    run = crawl(tmp_path, pages(shop.https, 200, "first"), CRAWL_LEASES_RULE=None)
    (tmp_path / "pasted.py").write_text(printed_rule(run.log))
    block_first_exit(shop, block)
    crawl(tmp_path, pages(shop.https, 10), CRAWL_LEASES_RULE="pasted.is_ban")
    assert good_paths(shop) == set(pages("", 10))
