"""The summary of a site in `kubectl px why` and `kubectl px top`, with the permissions of a crawler."""

import json
import subprocess

from crawling.endless import Crawler
from crawling.system import wait_for
from crawling.web import EXITS, FORBIDDEN, Site


def px(*arguments: str) -> str:
    return subprocess.check_output(["kubectl-px", *arguments], text=True)


def wait_for_state(site: Site, state: str) -> dict[str, object]:
    def find() -> list[dict[str, object]]:
        crawls = json.loads(px("top", "--by=crawl", f"--site={site.host}", "-o", "json"))
        return [crawl for crawl in crawls if crawl["state"] == state and crawl["pagesPerSecond"]]

    (crawl,) = wait_for(f"the state {state}", find)
    return dict(crawl)


def test_a_healthy_crawl_gets_no_advice_and_its_bans_are_no_rate_limit(shop: Site) -> None:
    shop.delay = 0.5
    with Crawler("requests", shop.https, pool="six"):
        verdict = str(wait_for_state(shop, "Healthy")["verdict"])
        why = px("why", "six", f"--site={shop.host}")
        assert why.startswith(verdict) and "raise" not in why and why.count("\nsix-") == 6

        shop.policy = lambda visit: FORBIDDEN if visit.address in EXITS[:4] else None
        verdict = str(wait_for_state(shop, "MostlyBanned")["verdict"])
        assert "has banned 4 of 6 proxies (403)" in verdict
        wait_for("the sentence in top", lambda: verdict in px("top", f"--site={shop.host}"))
    table = px("top", "--by=site", f"--site={shop.host}")
    assert "403" in table.split() and "RATE" not in table
