"""Crawlers with default settings, each for a process of its own: python -m crawling.failures.crawlers JOB_FILE

A crawler prints an empty line when it is ready, and begins when it reads one. It then prints a line of JSON for each
page, with what the program got. crawlers.mjs does the same for Node.js.
"""

import asyncio
import importlib
import itertools
import json
import logging
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

#: The number of threads, which is the number of requests that Scrapy sends at a time.
THREADS = 16
LOG_FORMAT = "%(asctime)s [%(name)s] %(levelname)s: %(message)s"
TIME_FORMAT = "%H:%M:%S"


def _wait_for_start() -> None:
    print(flush=True)
    sys.stdin.readline()


def _print_result(url: str, **result: object) -> None:
    sys.stdout.write(json.dumps({"url": url, **result}) + "\n")
    sys.stdout.flush()


def _crawl_with_scrapy(job: dict[str, Any]) -> None:
    from scrapy import Request, Spider
    from scrapy.crawler import AsyncCrawlerProcess

    class RoundRobin:
        """Each attempt takes the next proxy. As in our middleware, the limit for a domain applies to each proxy."""

        proxies = itertools.cycle(enumerate(job.get("proxies", [])))

        def process_request(self, request: Request) -> None:
            number, request.meta["proxy"] = next(self.proxies)
            request.meta["download_slot"] = f"{urlsplit(request.url).hostname} {number}"

    class ListSpider(Spider):
        name = "list"

        async def start(self) -> Any:
            _wait_for_start()
            for url in job["urls"]:
                yield Request(url, errback=self.failed, cb_kwargs={"url": url})

        def parse(self, response: Any, url: str) -> None:
            _print_result(url, status=response.status, text=response.text)

        def failed(self, failure: Any) -> None:
            _print_result(failure.request.cb_kwargs["url"], error=repr(failure.value))

    settings = {"LOG_LEVEL": "INFO", "TELNETCONSOLE_ENABLED": False, "REMOTE_CONTROL_ENABLED": False}
    if "proxies" in job:
        settings["DOWNLOADER_MIDDLEWARES"] = {RoundRobin: 740}
        settings |= {"ROTATING_PROXY_LIST": job["proxies"], **job["settings"]}
    else:
        settings["DOWNLOADER_MIDDLEWARES"] = {"crawl_leases.scrapy.LeaseMiddleware": 740}
        settings["CRAWL_LEASES_POOL"] = job["pool"]
    process = AsyncCrawlerProcess(settings)
    # Each connection would cause a warning about the site's certificate.
    logging.getLogger("scrapy.core.downloader.tls").setLevel(logging.ERROR)
    process.crawl(ListSpider)
    process.start()


def _crawl_with_threads(job: dict[str, Any]) -> None:
    """Crawls with the adapter for requests or for curl_cffi, which are used in the same way."""
    adapter = importlib.import_module(f"crawl_leases.{job['client']}")

    def fetch(url: str) -> None:
        try:
            response = session.get(url, verify=False)
            _print_result(url, status=response.status_code, text=response.text)
        except Exception as error:
            _print_result(url, error=repr(error))

    logging.basicConfig(level=logging.INFO, format=LOG_FORMAT, datefmt=TIME_FORMAT)
    warnings.filterwarnings("ignore", "Unverified HTTPS request")
    with adapter.LeaseSession(job["pool"], **job["options"]) as session, ThreadPoolExecutor(THREADS) as threads:
        _wait_for_start()
        threads.map(fetch, job["urls"])


async def _crawl_with_async_curl(job: dict[str, Any]) -> None:
    from crawl_leases.curl_cffi import AsyncLeaseSession

    async def fetch(url: str) -> None:
        try:
            response = await session.get(url, verify=False)
            _print_result(url, status=response.status_code, text=response.text)
        except Exception as error:
            _print_result(url, error=repr(error))

    logging.basicConfig(level=logging.INFO, format=LOG_FORMAT, datefmt=TIME_FORMAT)
    async with AsyncLeaseSession(job["pool"], **job["options"]) as session:
        _wait_for_start()
        await asyncio.gather(*map(fetch, job["urls"]))


if __name__ == "__main__":
    job = json.loads(Path(sys.argv[1]).read_text())
    match job["client"]:
        case "requests" | "curl_cffi":
            _crawl_with_threads(job)
        case "async curl_cffi":
            asyncio.run(_crawl_with_async_curl(job))
        case _:
            _crawl_with_scrapy(job)
