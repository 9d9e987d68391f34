"""Tests how a crawl handles known block pages, and when the user's settings override the table of those pages.

`simulate(site).run(paths, workers)` comes from test_verdicts.py, and crawls through ten exits in simulated time. `site`
is a function that gets the crawl, the number of an exit and a path, and returns the response.
"""

import logging
from collections import defaultdict

import pytest
from test_verdicts import SITE, pages, simulate  # noqa: F401

from crawl_leases._browser.documents import may_pass
from crawl_leases._lease.exit import Exit
from crawl_leases._responses.outcome import Outcome, Result, StatusCodes

#: The status and the headers of three known challenges.
AWS = 202, {"x-amzn-waf-action": "challenge"}
CLOUDFLARE = 403, {"cf-mitigated": "challenge"}
VERCEL = 429, {"x-vercel-mitigated": "challenge", "retry-after": "60"}
each_block = pytest.mark.parametrize("block", [AWS, CLOUDFLARE, VERCEL], ids=["202", "403", "429"])


def read(response, *, url=SITE, ruling=None, banned=None, limited=None, known_blocks=True):
    """Returns the client's `Outcome` for a status and headers. `ruling` is what the user's rule has returned.

    `banned` and `limited` are the status codes that the user has declared to be bans and rate limits.
    """
    codes = StatusCodes.of(banned, limited, known_blocks=known_blocks)
    return codes.read_response(url, *response, ruling, Exit("http://proxy:1", None, "", 0))


@pytest.mark.parametrize(
    ("response", "settings", "result", "name"),
    [
        (AWS, {}, "Banned", "aws-waf"),
        (VERCEL, {}, "Banned", "vercel"),
        ((429, {"server": "cloudflare"}), {}, "RateLimited", None),
        (AWS, {"ruling": "OK"}, "OK", None),
        (VERCEL, {"ruling": "RateLimited"}, "RateLimited", None),
        (AWS, {"banned": [403, 418], "limited": [429]}, "Banned", "aws-waf"),
        (AWS, {"limited": [202]}, "RateLimited", None),
        (VERCEL, {"limited": [429]}, "RateLimited", None),
        (CLOUDFLARE, {"banned": []}, "OK", None),
        (AWS, {"known_blocks": False}, "OK", None),
        ((402, {"crawler-price": "USD 1"}), {"url": "http://shop.example.com/"}, "Banned", "cloudflare-pay-per-crawl"),
        (
            (403, CLOUDFLARE[1] | {"x-squid-error": "ERR_ACCESS_DENIED 0"}),
            {"url": "http://shop.example/"},
            "Error",
            None,
        ),
        ((429, {}), {"url": f"{SITE}/sorry/index?continue=/search"}, "Banned", "google"),
        ((200, {}), {"url": f"{SITE}/sorry/index?continue=/search"}, "OK", None),
    ],
)
def test_the_table_decides_unless_the_user_has(response, settings, result, name):
    outcome = read(response, **settings)
    assert (outcome.result, outcome.block) == (result, name)


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@each_block
@pytest.mark.parametrize("workers", [1, 16])
def test_three_blocked_exits_cost_no_page(simulate, caplog, block, workers):  # noqa: F811
    caplog.set_level(logging.INFO)
    crawl = simulate(lambda _, exit, path: read(block) if exit < 3 else 200).run(pages(200), workers)
    assert crawl.lost == set()
    assert warnings(caplog) == []
    assert crawl.reported_paths
    crawl.log.end()
    assert len(caplog.messages) == 1
    assert f"3 of 10 banned ({read(block).block})" in caplog.text


def test_a_block_after_an_outage_does_not_mean_that_every_exit_is_blocked(simulate, caplog):  # noqa: F811
    def site(crawl, exit, _):
        if 5 < crawl.now < 60:
            return Outcome(Result.ERROR, no_tunnel=True)
        return read(AWS) if exit < 9 else 200

    assert simulate(site).run(pages(300)).lost == set()
    assert not any("(aws-waf) through every exit" in warning for warning in warnings(caplog))


@each_block
@pytest.mark.parametrize("workers", [1, 16])
@pytest.mark.parametrize("first", [[], ["/robots.txt"]], ids=["", "robots"])
def test_a_site_that_challenges_every_exit_ends_the_crawl_soon(simulate, caplog, block, workers, first):  # noqa: F811
    def site(crawl, _, path):
        assert crawl.now < 30 or warnings(caplog)
        return 200 if path in first else read(block)

    crawl = simulate(site).run(first + pages(200), workers)
    assert len(crawl.lost) == 200
    assert crawl.reported_paths == []
    assert crawl.now < 60
    assert crawl.requests.total() <= 400
    [warning] = warnings(caplog)
    assert f"({read(block).block}) through every exit" in warning
    assert "Only a browser" in warning


@pytest.mark.parametrize(("block", "workers"), [(AWS, 16), (VERCEL, 1)])
def test_pages_wait_for_a_challenge_that_passes_after_a_minute(simulate, caplog, block, workers):  # noqa: F811
    """The site challenges an exit for 60 seconds after every ten pages."""
    recent = defaultdict(list)
    blocked_until = defaultdict(float)

    def site(crawl, exit, _):
        if crawl.now < blocked_until[exit]:
            return read(block)
        recent[exit].append(crawl.now)
        if len(recent[exit]) == 10:
            recent[exit] = []
            blocked_until[exit] = crawl.now + 60
        return 200

    crawl = simulate(site).run(pages(300), workers)
    assert crawl.lost == set()
    assert crawl.in_cooldown == set()
    assert len(warnings(caplog)) <= 1


@pytest.mark.parametrize(
    ("status", "headers", "waits"),
    [
        (403, {}, True),
        (503, {}, True),
        (429, {"retry-after": "5", "cf-mitigated": "challenge"}, True),
        (429, {"retry-after": "5"}, False),
        (502, {}, False),
        (999, {}, False),
        (200, {}, False),
    ],
)
def test_a_browser_waits_for_a_reload_only_after_what_may_be_a_challenge(status, headers, waits):
    assert may_pass(read((status, headers))) == waits
