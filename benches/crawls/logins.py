"""The benchmark `logins`: python -m crawls.logins

Crawls that keep changing their exits go through squids that check a login for each lease. Their speed and memory are
compared with those of the same crawls through squids with one password, which are called the peer.
"""

import json
import os
import time

from crawling.squid_crawls import compared_crawls
from crawling.web import Web

from . import RESULTS

SECONDS = float(os.environ.get("LOGINS_BENCH_SECONDS", 60))
PAGE_SECONDS = float(os.environ.get("LOGINS_BENCH_PAGE_SECONDS", 0.05))
#: The share by which a figure may be worse than with one password.
TOLERANCE = 0.1


def row(name: str, unit: str, ours: float, peer: float, *, more_is_better: bool) -> dict[str, object]:
    """Prints one comparison, and returns it in the form that every benchmark saves."""
    ratio = ours / peer
    goal = f">= {1 - TOLERANCE}" if more_is_better else f"<= {1 + TOLERANCE}"
    is_met = ratio >= 1 - TOLERANCE if more_is_better else ratio <= 1 + TOLERANCE
    verdict = "" if is_met else f"; the goal ({goal}) is not met"
    print(f"{name}: {ours:.1f} {unit} with logins, and {peer:.1f} with one password{verdict}")
    names = {"name": f"logins/{name}", "unit": unit, "peerName": "one password"}
    return names | {"ours": ours, "peer": peer, "ratio": ratio, "goal": goal, "met": is_met}


def main() -> None:
    rows = []
    with Web() as web, compared_crawls(web, PAGE_SECONDS) as comparison:
        sites = [crawl.site for crawl in comparison.with_logins + comparison.with_password]
        before = {site.host: len(site.visits) for site in sites}
        time.sleep(SECONDS)
        speed = {site.host: (len(site.visits) - before[site.host]) / SECONDS for site in sites}
        for ours, peer in zip(comparison.with_logins, comparison.with_password, strict=True):
            speeds = speed[ours.site.host], speed[peer.site.host]
            rows.append(row(f"{ours.library}: speed", "pages a second", *speeds, more_is_better=True))
            memory = ours.crawler.peak_mebibytes, peer.crawler.peak_mebibytes
            rows.append(row(f"{ours.library}: memory", "MiB", *memory, more_is_better=False))
        comparison.check_losses()
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / "logins.json").write_text(json.dumps(rows, indent=2))


if __name__ == "__main__":
    main()
