"""Tests the log lines that say how a crawl is going, and when a program gets them.

`simulate(site, exits).run(paths, workers)` comes from test_verdicts.py, and crawls in simulated time. `site` is a
function that gets the crawl, the number of an exit and a path, and returns the response.
"""

import json
import logging
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from crawling.health_cases import HEALTH_CASES
from test_blocked_exits import warnings
from test_verdicts import SITE, pages, simulate  # noqa: F401

from crawl_leases._lease.exit import Exit
from crawl_leases._lease.pace import Limit
from crawl_leases._log import crawl_log
from crawl_leases._log.block_news import EVERY_EXIT_AFTER_PAGES, BlockNews
from crawl_leases._log.crawl_log import CrawlLog
from crawl_leases._log.site_log import Failure
from crawl_leases._page import news
from crawl_leases._page.case import Address
from crawl_leases._page.host_memory import HostMemory
from crawl_leases._page.page import Page
from crawl_leases._responses.outcome import Outcome, Result
from crawl_leases._rule.attempt import Kind

CASES = json.loads((Path(__file__).parents[4] / "testing/log-cases.json").read_text())["cases"]
CAPTCHA = Outcome(Result.BANNED, 202, block="aws-waf")


def failure_of(fields):
    """Builds a `Failure` from the fields in a case, whose names are in camelCase."""
    in_snake_case = {re.sub("[A-Z]", r"_\g<0>", name).lower(): value for name, value in fields.items()}
    kind = Kind(in_snake_case.pop("kind"))
    return Failure(kind, **in_snake_case)


def play_event(log, step, number, started):
    """Tells the log of one of the events that a step repeats. A step without a host only lets time pass."""
    host = step.get("host", "").format(n=number)
    origin = step.get("origin", f"https://{host}")
    exits = step.get("exits", [None])
    exit = exits[number % len(exits)]
    if "wait" in step:
        log.wait(host, step["wait"])
    elif "failedTest" in step:
        log.note_failed_test(host, exit)
    elif "moved" in step:
        log.tell_of_moved_login(host)
    elif "expired" in step:
        log.expire(host, started)
    elif step.get("failure"):
        log.fail(host, started, exit, failure_of(step["failure"] | {"origin": origin}))
    elif host:
        if "suspect" in step:
            log.suspect(host, started)
        limit = Limit(*step["limit"].values()) if "limit" in step else None
        is_page = step.get("isPage", True)
        log.succeed(host, started, exit, limit, is_page=is_page, status=step.get("status", 200), origin=origin)


@pytest.mark.parametrize("case", CASES + HEALTH_CASES, ids=lambda case: case["name"])
def test_the_shared_cases(case, monkeypatch, caplog):
    """The npm package passes these cases too. The field "about" of testing/log-cases.json describes their steps."""
    caplog.set_level(logging.INFO)
    log = CrawlLog()
    now = 0.0
    monkeypatch.setattr(crawl_log, "monotonic", lambda: now)
    monkeypatch.setattr(CrawlLog, "_start_timer", lambda _: None)
    for step in case["steps"]:
        if step.get("call") == "end":
            log.end()
        elif "call" in step:
            log.end_minute()
        for number in range(step.get("count", 0)):
            started = now - step.get("earlier", 0)
            now += step["every"]
            play_event(log, step, number, started)
    # The cases mark a warning with "! ".
    lines = [("! " if record.levelno == logging.WARNING else "") + record.getMessage() for record in caplog.records]
    if "words" in case:
        assert case["words"] in lines[-1]
    else:
        assert lines == case["lines"]


def test_the_pages_of_a_dead_host_have_no_warnings_of_their_own(simulate, caplog):  # noqa: F811
    crawl = simulate(lambda *_: Outcome(Result.ERROR, no_tunnel=True)).run(pages(200))
    assert len(crawl.lost) == 200
    assert len(warnings(caplog)) <= 2
    assert "whether it is up" in caplog.text


@pytest.mark.parametrize("failure", [403, 500, 429, Outcome(Result.ERROR), CAPTCHA], ids=str)
@pytest.mark.parametrize("exits", [1, 6, 100])
@pytest.mark.parametrize("workers", [1, 16])
def test_bad_pages_at_the_end_of_a_crawl_are_no_failing_site(simulate, caplog, monkeypatch, failure, exits, workers):  # noqa: F811
    monkeypatch.setattr("test_verdicts.LATENCY", 6)
    crawl = simulate(lambda _, __, path: failure if "bad" in path else 200, exits)
    crawl.run(pages(200) + pages(3, "bad"), workers)
    assert len(crawl.lost) == 3
    assert not re.search("every request|No proxy gets a page|too fast", caplog.text)


@pytest.mark.parametrize(
    ("failure", "verdict"),
    [
        (403, "refuses every request"),
        (429, "refuses every request"),
        (500, "No proxy gets a page"),
        (Outcome(Result.ERROR), "No proxy gets a page"),
        (Outcome(Result.ERROR, no_tunnel=True), "No proxy gets a page"),
    ],
    ids=str,
)
@pytest.mark.parametrize("exits", [1, 6, 100])
@pytest.mark.parametrize(("workers", "left"), [(1, 1), (16, 100)])
def test_a_site_that_fails_during_a_crawl_is_named(simulate, caplog, failure, verdict, exits, workers, left):  # noqa: F811
    """The site serves 200 requests, and then always fails. `left` is the number of pages that remain by then."""

    def site(crawl, *_):
        return failure if crawl.requests.total() >= 200 else 200

    simulate(site, exits).run(pages(200 + left), workers)
    if exits == 1:
        assert "No other proxy has been tried" in caplog.text
        assert not re.search("No proxy gets|would not help|check your", caplog.text)
    else:
        assert verdict in caplog.text


@pytest.mark.parametrize("session", [None, "account"])
def test_a_gateway_counts_as_several_proxies_unless_a_session_keeps_its_address(caplog, session):
    crawl = SimpleNamespace(log=CrawlLog())
    gateway = Exit("http://gateway:3128", None, "uid", 1)
    ticket = SimpleNamespace(exit=gateway, wanted=SimpleNamespace(session=session), started=0)
    for _ in range(3):
        news.count_cut_off(crawl, Address.of("https://shop/"), ticket)
    crawl.log.end()
    assert ("more proxies would not help" in caplog.text) == (session is None)
    assert ("No other proxy has been tried" in caplog.text) == (session is not None)


@pytest.mark.parametrize("failure", [Outcome(Result.ERROR), CAPTCHA], ids=str)
@pytest.mark.parametrize("exits", [1, 6])
def test_no_line_speaks_of_all_exits_if_one_was_tried(simulate, caplog, failure, exits):  # noqa: F811
    caplog.set_level(logging.DEBUG)
    crawl = simulate(lambda *_: failure, exits).run(pages(20))
    log = caplog.text + Page(crawl._crawl, crawl._wanted, SITE).expire()
    assert bool(re.search("no (exit|proxy) gets|every exit", log, re.IGNORECASE)) == (exits > 1)


def test_a_site_that_closes_is_named_early_although_no_request_can_be_repeated(simulate, caplog, monkeypatch):  # noqa: F811
    monkeypatch.setattr(HostMemory, "note_page_of_get", lambda *_: None)

    def site(crawl, *_):
        is_closed = crawl.requests.total() >= 200 and crawl.now < 60
        return 403 if is_closed else 200

    # When the site closes, one page is left for each of the 16 workers.
    simulate(site).run(pages(200 + 16))
    assert "refuses every request" in caplog.text


def test_a_site_that_answers_only_500_is_not_healthy(simulate, caplog):  # noqa: F811
    simulate(lambda *_: 500).run(pages(20)).log.end()
    assert 'No proxy gets a page from https://shop.example.com ("status 500")' in caplog.text


@pytest.mark.parametrize(("status", "names_login"), [(401, True), (451, False)])
def test_a_crawl_with_an_unknown_block_is_not_healthy(simulate, caplog, status, names_login):  # noqa: F811
    simulate(lambda _, exit, __: status if exit == 4 else 200).run(pages(500)).log.end()
    warning, summary = warnings(caplog)
    assert ("session=" in warning) == names_login
    assert "may be block pages" in summary
    assert f"Only 4 has got the status {status}" in summary


def test_the_warning_about_a_block_after_good_pages_says_when_its_advice_holds(caplog):
    BlockNews().warn("shop", "cloudflare-challenge", EVERY_EXIT_AFTER_PAGES, in_browser=False)
    assert "If the block stays, only a browser can help" in caplog.text


def test_a_redirect_is_no_page(simulate, caplog):  # noqa: F811
    caplog.set_level(logging.INFO)
    redirect = Outcome(Result.OK, 302, redirect="shop.example.com/page/0")
    simulate(lambda _, __, path: redirect if "old" in path else 200).run(pages(5, "old") + pages(5)).log.end()
    assert "example.com: 5 pages in" in caplog.text


def test_a_redirect_to_a_refusal_does_not_show_that_the_site_works(simulate, caplog):  # noqa: F811
    redirect = Outcome(Result.OK, 302, redirect="shop.example.com/sorry")
    simulate(lambda _, __, path: 403 if path == "/sorry" else redirect).run(["/sorry", *pages(5)], 1).log.end()
    assert "100% refused (403). The site refuses every request" in caplog.messages[-1]


@pytest.mark.parametrize(
    ("setup", "adapters", "count", "lines"),
    [
        ("", 1, 10, ["Summary of shop: 10 pages"]),
        ("", 1, 9, []),
        ("", 30, 1, ["Summary of shop: 30 pages"]),
        ("CrawlLog.open_shared()", 2, 10, ["Summary of shop: 20 pages"]),
        ("logging.basicConfig(level='INFO')", 1, 1, ["INFO:crawl_leases:Summary of shop: 1 page"]),
        ("logging.getLogger('crawl_leases').setLevel('WARNING')", 1, 10, []),
        ("logging.disable(logging.INFO)", 1, 10, []),
        ("logging.getLogger('crawl_leases').addFilter(lambda _: False)", 1, 10, []),
    ],
)
def test_a_program_gets_one_summary_unless_it_is_small_or_wants_none(setup, adapters, count, lines):
    """After the code in `setup`, each adapter fetches `count` pages. A program with fewer than ten pages is small."""
    program = f"""import logging, time
from crawl_leases._log.crawl_log import CrawlLog
{setup}
for _ in range({adapters}):
    log = CrawlLog.open_shared()
    for _ in range({count}):
        log.succeed("shop", time.monotonic(), None, None, is_page=True)
    log.close_shared()"""
    folder = Path(crawl_log.__file__).parents[2]
    errors = subprocess.check_output([sys.executable, "-c", program], cwd=folder, stderr=subprocess.STDOUT, text=True)
    assert [line.partition(" in ")[0] for line in errors.splitlines()] == lines
