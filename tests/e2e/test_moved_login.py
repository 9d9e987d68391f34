"""Tests that the crawler's own log says when a login has moved to another exit."""

import pytest
from crawling.rounds import Request, one_by_one, send
from crawling.run import pages
from crawling.web import FORBIDDEN, Site
from libraries import each_engine

MOVED = "The login has moved to another address."


@pytest.mark.group("more-crawls")
@each_engine
def test_the_log_says_that_a_login_has_moved(shop: Site, library: str, capfd: pytest.CaptureFixture[str]) -> None:
    """The site bans the first exit after ten requests. With little patience, the crawl soon leaves it."""
    shop.policy = lambda visit: FORBIDDEN if len(shop.visits) > 10 and visit.address == shop.addresses()[0] else None
    login = Request(f"{shop.https}/login", "user=ann")
    requests = [login, *(Request(url, headers={"Cookie": "sid=1"}) for url in pages(shop.https, 14))]
    assert send(library, "six", one_by_one(requests), wait=3)[-1].status == 200
    log = capfd.readouterr().err
    [summary] = [line for line in log.splitlines() if line.startswith("Summary of")]
    assert log.count(f"{shop.host}: {MOVED}") == 1
    assert MOVED in summary
    assert "healthy" not in summary
