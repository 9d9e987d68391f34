"""The benchmark `comparison`, which prints the table of the README: python -m crawls.comparison

One Scrapy spider crawls each site with our middleware and with two other clients, the peers. No client has settings
for a certain site.
"""

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

from crawling.failures import answers
from crawling.failures.cases import Case, Outage, RateLimit, Share
from crawling.failures.crawl import Crawl, with_our_client, with_round_robin

from . import RESULTS

FOLDER = RESULTS / "comparison"
CRAWLS_AT_ONCE = 5
#: The seconds after which a crawl is stopped.
TIME_LIMIT = 120
OURS = "proxy-operator"
#: Round robin gets the five retries that the other clients have by default, also after a 403.
PEERS: dict[str, dict[str, Any]] = {
    "round robin": {"RETRY_TIMES": 5, "RETRY_HTTP_CODES": [403, 429, 500, 502, 503, 504]},
    "scrapy-rotating-proxies": {
        "DOWNLOADER_MIDDLEWARES": {
            "rotating_proxies.middlewares.RotatingProxyMiddleware": 610,
            "rotating_proxies.middlewares.BanDetectionMiddleware": 620,
        }
    },
}
#: Each client, and whether it uses AutoThrottle. Each peer crawls with and without it.
CLIENTS = [(OURS, False), *((peer, throttles) for peer in PEERS for throttles in (False, True))]
#: A site and ten proxies that refuse nothing. Each of the CASES adds one trouble to it.
HEALTHY = Case(
    seed=0,
    client="scrapy",
    pool="10",
    scheme="https",
    page_seconds=0.5,
    software=answers.SOFTWARE[0],
    may_be_long=False,
    pages=500,
)


def _blocked(name: str) -> Case:
    """Returns a case in which 30 % of the exits get the block page with this name."""
    block_page = next(page for page in answers.block_pages() if page.code == name)
    return replace(HEALTHY, banned=Share(0.3, block_page))


CASES = {
    "rate limit": replace(HEALTHY, rate_limit=RateLimit(rate=1, burst=5, answer=answers.TOO_MANY)),
    "block pages with 200": _blocked("imperva"),
    "block pages with 403": _blocked("cloudflare-block"),
    "failing vendor": replace(HEALTHY, vendor_outage=Outage(answers.BAD_GATEWAY, after_pages=100, seconds=30)),
}


def _name_of(client: str, throttles: bool) -> str:
    return f"{client}, AutoThrottle" if throttles else client


def _measure(title: str, client: str, throttles: bool) -> Crawl:
    case = CASES[title]
    folder = FOLDER / title / _name_of(client, throttles)
    if client == OURS:
        return with_our_client(case, folder, TIME_LIMIT)
    return with_round_robin(case, folder, TIME_LIMIT, PEERS[client] | {"AUTOTHROTTLE_ENABLED": throttles})


def main() -> None:
    shutil.rmtree(FOLDER, ignore_errors=True)
    with ThreadPoolExecutor(CRAWLS_AT_ONCE) as threads:
        runs = {(title, *client): threads.submit(_measure, title, *client) for title in CASES for client in CLIENTS}
    lines = ["| trouble | client | pages lost | requests | seconds |", "|---|---|--:|--:|--:|"]
    for (title, client, throttles), run in runs.items():
        crawl = run.result()
        name = _name_of(client, throttles)
        if crawl.exit_status:
            sys.exit(f"error: the crawler has failed; see {FOLDER / title / name}")
        figures = [f"{figure:,.0f}" for figure in (crawl.lost, crawl.requests, crawl.seconds)]
        cells = ["", "", f"over {TIME_LIMIT}"] if crawl.was_stopped else figures
        lines.append(f"| {' | '.join([title, name, *cells])} |")
    table = "\n".join(lines)
    print(table)
    (RESULTS / "comparison.md").write_text(f"{table}\n")


if __name__ == "__main__":
    main()
