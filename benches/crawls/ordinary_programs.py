"""The programs of the benchmark `ordinary`. Each reads a job as JSON, and prints its calls and its times as JSON.

With `proxies` in the job, each attempt takes the next of them, and a page is retried twice. Otherwise the program uses
our client with the job's `options`. A program imports only the library that it uses.
"""

import asyncio
import itertools
import json
import logging
import multiprocessing
import os
import sys
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor

TIMEOUT = 10
RETRIES = 2

job = json.load(sys.stdin)
proxies = itertools.cycle(job["proxies"]) if "proxies" in job else None
local = threading.local()


def is_retried(status):
    return status in (None, 429) or status >= 500


def new_session():
    if not proxies:
        from crawl_leases.requests import LeaseSession

        return LeaseSession(job["pool"], **job["options"])

    import requests

    class RoundRobin(requests.Session):
        #: A login needs one address, so such a session keeps its first proxy.
        kept_proxy = next(proxies) if job["logs_in"] else None

        def get(self, url, **options):
            for retries_left in range(RETRIES, -1, -1):
                try:
                    response = super().get(url, proxies={"https": self.kept_proxy or next(proxies)}, **options)
                    if not (retries_left and is_retried(response.status_code)):
                        break
                except requests.RequestException:
                    if not retries_left:
                        raise
            return response

    return RoundRobin()


def call(session, url):
    """Returns the status and the seconds. If the site asks for it, the program fetches a new token."""
    started = time.monotonic()
    options = {"timeout": TIMEOUT, "verify": False}
    try:
        response = session.get(url, **options)
        if renewal := response.headers.get("X-Renew-At"):
            session.headers["Authorization"] = session.get(renewal, **options).text
            response = session.get(url, **options)
        return response.status_code, time.monotonic() - started
    except OSError:
        return None, time.monotonic() - started


def call_in_own_session(url):
    local.session = getattr(local, "session", None) or new_session()
    return call(local.session, url)


def one_session():
    with new_session() as session, ThreadPoolExecutor(job["at_once"]) as threads:
        return list(threads.map(call, itertools.repeat(session), job["urls"]))


def session_per_thread():
    with ThreadPoolExecutor(job["at_once"]) as threads:
        return list(threads.map(call_in_own_session, job["urls"]))


def processes():
    """Uses two pools of workers, one after the other. The second needs the exits that the first has had."""
    calls = []
    for urls in (job["urls"][::2], job["urls"][1::2]):
        with multiprocessing.get_context("fork").Pool(job["at_once"]) as workers:
            calls += workers.map(call_in_own_session, urls, chunksize=1)
    return calls


def tasks():
    import aiohttp

    calls = []
    urls = iter(job["urls"])

    async def attempt(session, url):
        try:
            async with session.get(url, ssl=False, proxy=next(proxies) if proxies else None) as response:
                await response.read()
                return response.status
        except aiohttp.ClientError:
            return None

    async def work(session):
        for url in urls:
            started = time.monotonic()
            for _ in range(1 + RETRIES if proxies else 1):
                status = await attempt(session, url)
                if not is_retried(status):
                    break
            calls.append((status, time.monotonic() - started))

    def open_session():
        settings = {"connector": aiohttp.TCPConnector(limit=0), "timeout": aiohttp.ClientTimeout(sock_read=TIMEOUT)}
        if proxies:
            return aiohttp.ClientSession(**settings)
        from crawl_leases.aiohttp import LeaseMiddleware, lease_session

        return lease_session(LeaseMiddleware(job["pool"], **job["options"]), **settings)

    async def run():
        async with open_session() as session:
            await asyncio.gather(*(work(session) for _ in range(job["at_once"])))

    asyncio.run(run())
    return calls


def spider():
    from scrapy import Request, Spider
    from scrapy.crawler import CrawlerProcess

    calls = []

    class RoundRobin:
        def process_request(self, request):
            request.meta["proxy"] = next(proxies)

    class ListSpider(Spider):
        name = "list"

        async def start(self):
            for url in job["urls"]:
                yield Request(url)

        def parse(self, response):
            calls.append((response.status, response.meta["download_latency"]))

    settings = {
        "DOWNLOADER_MIDDLEWARES": {RoundRobin if proxies else "crawl_leases.scrapy.LeaseMiddleware": 740},
        "CRAWL_LEASES_POOL": job.get("pool"),
        "ROTATING_PROXY_LIST": job.get("proxies"),
        "CONCURRENT_REQUESTS": job["at_once"],
        "DOWNLOAD_TIMEOUT": TIMEOUT,
        "TELNETCONSOLE_ENABLED": False,
        "REMOTE_CONTROL_ENABLED": False,
    }
    process = CrawlerProcess(settings | job["options"], install_root_handler=False)
    logging.getLogger("scrapy").setLevel(logging.ERROR)
    process.crawl(ListSpider)
    process.start()
    return calls


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    warnings.filterwarnings("ignore", "Unverified HTTPS")
    began = time.monotonic()
    program = globals()[job["program"]]
    results = program()
    print(json.dumps({"calls": results, "seconds": time.monotonic() - began, "processor": sum(os.times()[:4])}))
