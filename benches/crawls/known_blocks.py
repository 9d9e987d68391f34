"""The benchmark `known-blocks` of benches/README.md: python -m crawls.known_blocks FOLDER ...

Our clients recognise block pages with a table, config/known-blocks.json. This benchmark checks that the table matches
none of the ordinary HTML pages in the folders. Then it measures which share of a crawl's processor time the table
takes.
"""

import gzip
import json
import random
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from time import thread_time

from crawling.run import crawl, pages
from crawling.system import pools
from crawling.web import Web

from crawl_leases._blocks.known import MAX_BODY_BYTES, decompress, find_block, needs_body
from crawl_leases._blocks.unknown import UnknownBlocks, look_of

from . import RESULTS

MIN_PAGES = 10_000
#: Smaller files only redirect to another page.
MIN_BYTES = 1000
#: The pages of two crawls. The difference of their processor times leaves out the program's start.
SHORT_CRAWL = 100
LONG_CRAWL = 2100
#: The share of a crawl's processor time that the table should stay below.
GOAL_PERCENT = 2
HEADERS = {"content-type": "text/html; charset=utf-8", "content-encoding": "gzip"}
REQUESTS_PROGRAM = """
import sys
from crawl_leases.requests import LeaseSession
with LeaseSession("six") as session:
    for url in sys.stdin.read().split():
        session.get(url, verify=False).raise_for_status()
"""


def real_pages(folders: list[str]) -> list[Path]:
    files = sorted({file.resolve() for folder in folders for file in Path(folder).rglob("*.html") if file.is_file()})
    files = [file for file in files if file.stat().st_size >= MIN_BYTES]
    if len(files) < MIN_PAGES:
        sys.exit(f"{', '.join(folders)} has only {len(files)} HTML pages, but we need {MIN_PAGES}.")
    return files


def is_false_alarm(file: Path) -> bool:
    """Whether the table takes this page for a block page. A large page is cut, or it would not be searched at all."""
    with file.open("rb") as page:
        return find_block(200, HEADERS, page.read(MAX_BODY_BYTES)) is not None


def crawl_seconds(client: str, urls: list[str]) -> float:
    """Crawls the URLs in another process, and returns the processor time of that."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    if client == "Scrapy":
        with tempfile.TemporaryDirectory() as folder:
            run = crawl(Path(folder), urls, CRAWL_LEASES_RULE=None, METAREFRESH_ENABLED=False, LOG_LEVEL="INFO")
            assert len(run.parsed) == len(urls), run.log[-6000:]
    else:
        command = [sys.executable, "-W", "ignore", "-c", REQUESTS_PROGRAM]
        subprocess.run(command, input=" ".join(urls), text=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def own_seconds(client: str, sample: list[bytes]) -> dict[str, float]:
    """Returns the processor time that the client needs to check these gzipped pages for known and unknown blocks.

    Only in Scrapy does that time include decompression.
    """
    table = 0.0
    unknown = 0.0
    watcher = UnknownBlocks()
    for number, packed in enumerate(sample):
        url = f"https://shop.example/page/{number}"
        plain = gzip.decompress(packed)
        headers = HEADERS | {"content-length": str(len(packed))}
        body = None
        start = thread_time()
        if needs_body(200, headers):
            body = decompress(packed, "gzip") if client == "Scrapy" else plain
        find_block(200, headers, body)
        middle = thread_time()
        # The pages take turns among six exits, as in the pool of the crawls.
        watcher.add(str(number % 6), url, look_of(url, 200, headers, body))
        table += middle - start
        unknown += thread_time() - middle
    return {"the table": table, "the search for unknown blocks": unknown}


def main() -> None:
    files = real_pages(sys.argv[1:])
    alarms = list(filter(is_false_alarm, files))
    print(f"{len(alarms)} of {len(files)} real pages match the table", *alarms, sep="\n")
    rows = [{"name": f"matches in {len(files)} pages", "ours": len(alarms), "goal": "none", "met": not alarms}]
    sample = [gzip.compress(file.read_bytes()) for file in random.Random(1).sample(files, LONG_CRAWL)]
    with Web() as web, pools(web, per_lease=False):
        for client in ("requests", "Scrapy"):
            site = web.site()
            site.policy = lambda visit: (200, HEADERS, sample[int(visit.path.split("/")[2])])
            short = crawl_seconds(client, pages(site.https, SHORT_CRAWL))
            long = crawl_seconds(client, pages(site.https, LONG_CRAWL))
            print(f"{client} needs {(long - short) / (LONG_CRAWL - SHORT_CRAWL) * 1e6:.0f} µs a page")
            for part, seconds in own_seconds(client, sample[SHORT_CRAWL:]).items():
                percent = 100 * seconds / (long - short)
                print(f"  {part} takes {percent:.2f} % of that")
                goal = {"goal": f"< {GOAL_PERCENT}", "met": percent < GOAL_PERCENT} if part == "the table" else {}
                rows.append({"name": f"{part} in {client}", "unit": "%", "ours": percent, **goal})
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / "known-blocks.json").write_text(json.dumps(rows, indent=2))
    sys.exit(bool(alarms))


if __name__ == "__main__":
    main()
