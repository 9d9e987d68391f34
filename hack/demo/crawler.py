"""The crawler of the demo: crawler.py URL PROGRESS_FILE

It fetches pages as fast as the leases of the pool `eu` allow, and regularly appends a line about its progress to
the file. SIGUSR1 makes it open the page /trap once. SIGTERM ends the crawl.
"""

import itertools
import signal
import sys
import threading
from pathlib import Path
from time import monotonic
from typing import TextIO

from crawl_leases.requests import LeaseSession
from requests import RequestException, Response

THREADS = 6
SECONDS_PER_LINE = 4


class Crawl:
    def __init__(self, url: str) -> None:
        self.url = url
        self.session = LeaseSession("eu", rule=self.record)
        self.stop = threading.Event()
        self.numbers = itertools.count()
        #: Paths that come before the numbered pages.
        self.links: list[str] = []
        #: The status and the text of each response, including those that the session has retried.
        self.responses: list[tuple[int, str]] = []
        #: For each page, whether it has arrived in the end.
        self.results: list[bool] = []

    def record(self, response: Response) -> None:
        """Notes a response. The session calls it as its rule for bans, so it also sees those that are retried."""
        self.responses.append((response.status_code, response.text))

    def next_path(self) -> str:
        try:
            return self.links.pop()
        except IndexError:
            return f"page/{next(self.numbers)}"

    def fetch_pages(self) -> None:
        while not self.stop.is_set():
            try:
                response = self.session.get(self.url + self.next_path())
                self.results.append(response.ok)
            except RequestException:
                self.results.append(False)

    def write_progress(self, file: TextIO) -> None:
        start = monotonic()
        last_line = start
        counted = 0
        while not self.stop.wait(SECONDS_PER_LINE):
            now = monotonic()
            responses = self.responses[counted:]
            statuses = [status for status, _ in responses]
            # A page begins with "Hello ADDRESS,".
            exits = {text.partition(",")[0] for status, text in responses if status == 200}
            print(
                f"{now - start:4.0f} s: {statuses.count(200) / (now - last_line):4.1f} pages a second through "
                f"{len(exits)} exits; refused: {statuses.count(429)} too fast (429), "
                f"{statuses.count(403)} banned (403)",
                file=file,
            )
            last_line = now
            counted += len(responses)


def main(url: str, progress: Path) -> None:
    crawl = Crawl(url)
    signal.signal(signal.SIGUSR1, lambda *_: crawl.links.append("trap"))
    signal.signal(signal.SIGTERM, lambda *_: crawl.stop.set())
    threads = [threading.Thread(target=crawl.fetch_pages) for _ in range(THREADS)]
    with crawl.session, progress.open("a", buffering=1) as file:
        for thread in threads:
            thread.start()
        crawl.write_progress(file)
        for thread in threads:
            thread.join()
        print(
            f"The crawl has fetched {crawl.results.count(True)} pages and lost {crawl.results.count(False)}.", file=file
        )


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
