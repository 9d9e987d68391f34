"""Crawlers that fetch new pages of a site until they are stopped. Each has a process of its own.

Tests and benchmarks start one with `Crawler`, which runs this module as a program. The crawlers have no settings for
the site's rate limit. For each page that they give up, they print a line.
"""

import asyncio
import importlib
import itertools
import json
import os
import resource
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Self

from . import CLIENT_SOURCE, TESTING

THREADS = 20
#: The number of pages that a spider always has left to fetch.
BACKLOG = 200
#: The usual limit on open files.
OPEN_FILES = 1024
#: The libraries whose adapter has a `LeaseSession` for threads.
ADAPTERS = ("requests", "curl_cffi")
#: The crawlers that are in endless.mjs.
NODE_LIBRARIES = ("fetch", "fetch-no-reports", "cheerio", "crawlee-list")


class Crawler:
    """A crawler in a process of its own. Use it in a `with` statement, which stops it."""

    def __init__(self, library: str, url: str, kubeconfig: str | None = None, **options: object) -> None:
        """`library` is `scrapy`, `crawlee-tiers`, or in ADAPTERS or NODE_LIBRARIES. `options` are its settings."""
        self._folder = tempfile.TemporaryDirectory()
        self._lost = Path(self._folder.name, "lost")
        self._log = Path(self._folder.name, "log")
        program = [sys.executable, "-u", "-m", __name__]
        if library in NODE_LIBRARIES:
            # The crawlers in Python import this module too, and must not load the test system.
            from .node import write_program

            script = write_program(Path(__file__).with_suffix(".mjs").read_text())
            program = ["node", str(script)]
        command = [*program, library, url, json.dumps(options)]
        # With this variable, a benchmark measures the source of another release.
        source = os.environ.get("BENCH_CLIENT_SOURCE", CLIENT_SOURCE)
        environment = {
            **os.environ,
            "PYTHONPATH": f"{source}:{TESTING}",
            "KUBECONFIG": kubeconfig or os.environ["KUBECONFIG"],
        }
        with self._lost.open("w") as lost, self._log.open("w") as log:
            self.process = subprocess.Popen(command, env=environment, stdout=lost, stderr=log)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        if error:
            print(f"The crawler's log:\n{self.log[-3000:]}\nIts first lost pages: {self.lost[:3]}", file=sys.stderr)
        self.stop()
        self._folder.cleanup()

    def stop(self) -> None:
        """Gives the crawler time to release its leases."""
        self.process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(20)
        self.process.kill()
        self.process.wait()

    def check(self) -> None:
        """Fails if the crawler has ended."""
        assert self.process.poll() is None, f"the crawler has ended: {self.log[-3000:]}"

    @property
    def lost(self) -> list[str]:
        """The error of each page that the crawler has given up."""
        return self._lost.read_text().splitlines()

    @property
    def log(self) -> str:
        return self._log.read_text()

    @property
    def peak_mebibytes(self) -> float:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        _, _, after_label = status.partition("VmHWM:")
        kibibytes = int(after_label.split()[0])
        return kibibytes / 1024

    @property
    def processor_seconds(self) -> float:
        return processor_seconds_of(self.process.pid)


def processor_seconds_of(pid: int) -> float:
    # These are the fields after the program's name. proc(5) calls the two that we need utime and stime.
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user_ticks = int(fields[11])
    system_ticks = int(fields[12])
    return (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK")


def _crawl_with_scrapy(url: str, settings: dict[str, Any]) -> None:
    """Runs a spider with these Scrapy settings. Two of them are our own.

    `PROXY` is the proxy URL for a crawl without a middleware. With `ONE_START_URL`, the crawl begins with one page.
    """
    from scrapy import Request, Spider
    from scrapy.crawler import AsyncCrawlerProcess

    numbers = itertools.count()

    class EndlessSpider(Spider):
        name = "endless"

        def next_page(self) -> Request:
            # Older pages come first. Otherwise a retry with a lower priority would wait for ever, and never be lost.
            number = next(numbers)
            meta = {"proxy": settings["PROXY"]} if "PROXY" in settings else {}
            return Request(f"{url}/{number}", errback=self.failed, priority=-(number // BACKLOG), meta=meta)

        async def start(self):
            backlog = max(BACKLOG, self.settings.getint("CONCURRENT_REQUESTS"))
            # With one start URL, the first page links to the whole backlog. Each later page has one link.
            self.links = backlog if settings.get("ONE_START_URL") else 1
            start_urls = 1 if settings.get("ONE_START_URL") else backlog
            for _ in range(start_urls):
                yield self.next_page()

        def parse(self, response):
            links = self.links
            self.links = 1
            for _ in range(links):
                yield self.next_page()

        def failed(self, failure):
            print(repr(failure.value), "for url:", failure.request.url)
            yield self.next_page()

    quiet = {"LOG_LEVEL": "INFO", "TELNETCONSOLE_ENABLED": False, "REMOTE_CONTROL_ENABLED": False}
    # With SCHEDULER_PERSIST, a spider that is stopped leaves its waiting pages to the scheduler, and so ends sooner.
    process = AsyncCrawlerProcess(quiet | {"SCHEDULER_PERSIST": True} | settings)
    process.crawl(EndlessSpider)
    process.start()


def _crawl_with_threads(library: str, url: str, options: dict[str, Any]) -> None:
    adapter = importlib.import_module(f"crawl_leases.{library}")
    numbers = itertools.count()
    stopped = threading.Event()
    threads = options.pop("threads", THREADS)

    def work() -> None:
        while not stopped.is_set():
            try:
                session.get(f"{url}/{next(numbers)}", verify=False).raise_for_status()
            except Exception as error:
                sys.stdout.write(f"{type(error).__name__}: {error}\n")

    signals = {signal.SIGINT, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    with adapter.LeaseSession(**options) as session:
        for _ in range(threads):
            threading.Thread(target=work, daemon=True).start()
        signal.sigwait(signals)
        stopped.set()


def _crawl_with_crawlee(url: str, options: dict[str, Any]) -> None:
    from crawlee import ConcurrencySettings
    from crawlee.crawlers import HttpCrawler
    from crawlee.http_clients import ImpitHttpClient
    from crawlee.proxy_configuration import ProxyConfiguration
    from crawlee.storage_clients import MemoryStorageClient

    urls = (f"{url}/{number}" for number in itertools.count())

    async def add_page(context, error=None):
        if error:
            print(type(error).__name__, "for url:", context.request.url)
        queue = await crawler.get_request_manager()
        await queue.add_request(next(urls))

    crawler = HttpCrawler(
        request_handler=add_page,
        http_client=ImpitHttpClient(verify=False),
        proxy_configuration=ProxyConfiguration(**options),
        storage_client=MemoryStorageClient(),
        concurrency_settings=ConcurrencySettings(min_concurrency=16, max_concurrency=16, desired_concurrency=16),
        configure_logging=False,
    )
    crawler.failed_request_handler(add_page)
    asyncio.run(crawler.run(list(itertools.islice(urls, BACKLOG))))


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, OPEN_FILES))
    crawls = {"scrapy": _crawl_with_scrapy, "crawlee-tiers": _crawl_with_crawlee}
    crawls |= {library: partial(_crawl_with_threads, library) for library in ADAPTERS}
    chosen_library, site_url, options_json = sys.argv[1:]
    crawls[chosen_library](site_url, json.loads(options_json))
