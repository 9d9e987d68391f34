"""The benchmark `hostile-site`: python -m crawls.hostile_site [ROUNDS]

Scrapy crawls a site that bans exits, forbids some pages and shows captchas, with our middleware and with
scrapy-rotating-proxies. During our crawl, lease-apiserver is killed. The figures are the medians of all rounds.
"""

import json
import random
import re
import sys
import tempfile
from pathlib import Path
from statistics import median

from crawling.run import Run, pages
from crawling.system import killed, pools, wait_for
from crawling.web import Web

from . import RESULTS

#: Seconds after which a crawl of the hostile site is stopped. Its remaining pages count as lost.
LIMIT = 240


def seconds(run):
    """Returns the duration of a crawl, from the statistics in Scrapy's log."""
    return float(re.search(r"'elapsed_time_seconds': ([\d.]+)", run.log)[1])


def hostile_site(web, folder, contender):
    """Crawls a new hostile site, and returns the figures by their names and units.

    `contender` is the client: "ours", or one of PEERS.
    """
    site = web.site()
    site.delay = 0.05
    bans = site.make_hostile(allowance=50)
    good = pages(site.http, 250) + pages(site.https, 250)
    urls = good + pages(site.http, 20, "forbidden") + pages(site.https, 5, "captcha")
    random.Random(1).shuffle(urls)
    settings = {"HTTPCACHE_ENABLED": "no cache" not in contender, "JOBDIR": "job", "ROBOTSTXT_OBEY": True}
    if contender != "ours":
        settings |= {
            "ADDONS": {},
            "DOWNLOADER_MIDDLEWARES": {
                "rotating_proxies.middlewares.RotatingProxyMiddleware": 610,
                "rotating_proxies.middlewares.BanDetectionMiddleware": 620,
            },
            "ROTATING_PROXY_LIST": web.static,
            "ROTATING_PROXY_BAN_POLICY": "crawling.captcha_policy.CaptchaPolicy",
        }
    with Run(folder, urls, LOG_LEVEL="INFO", CLOSESPIDER_TIMEOUT=LIMIT, **settings) as run:
        if contender == "ours":
            wait_for("a crawl at full speed", lambda: len(site.visits) > 150)
            with killed("lease-apiserver"):
                wait_for("a ban", lambda: bans)
    fetched = sum("Hello" in result.get("text", "") for result in run.results.values())
    return {
        ("pages fetched", "pages"): fetched,
        ("pages lost", "pages"): len(good) - fetched,
        ("captchas given to the spider as pages", "pages"): len(run.parsed) - fetched,
        ("requests that the site refused", "requests"): sum(visit.was_refused for visit in site.visits),
        ("requests to the site", "requests"): len(site.visits),
        ("requests to the broken proxy", "requests"): site.proxy_errors,
        ("duration", "s"): seconds(run),
    }


PEERS = ["scrapy-rotating-proxies", "scrapy-rotating-proxies, no cache"]


def compare(our_rounds, peer_rounds, peer_name):
    """Prints the medians of each figure, and returns them as the rows that every benchmark saves."""
    rows = []
    for name, unit in our_rounds[0]:
        ours = median(figures[name, unit] for figures in our_rounds)
        peer = median(figures[name, unit] for figures in peer_rounds)
        # The only goal is that we lose no page.
        has_goal = name == "pages lost"
        row = {
            "name": name,
            "unit": unit,
            "ours": ours,
            "peer": peer,
            "peerName": peer_name,
            "ratio": ours / peer if peer else None,
            "goal": "none" if has_goal else None,
            "met": ours == 0 if has_goal else None,
        }
        rows.append(row)
        print(f"{name:40} {ours:8.1f} {peer:8.1f} {unit:9} {row['goal'] or '':8} {peer_name}")
    return rows


def main(rounds=3):
    contenders = ["ours", *PEERS]
    results = {contender: [] for contender in contenders}
    with Web() as web, pools(web, per_lease=False):
        for _ in range(int(rounds)):
            for contender in contenders:
                with tempfile.TemporaryDirectory() as folder:
                    figures = hostile_site(web, Path(folder), contender)
                results[contender].append(figures)
                print(contender, *(f"{value:.0f}" for value in figures.values()), file=sys.stderr)
    rows = []
    for peer_name in PEERS:
        rows += compare(results["ours"], results[peer_name], peer_name)
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / "hostile-site.json").write_text(json.dumps(rows, indent=2))


if __name__ == "__main__":
    main(*sys.argv[1:])
