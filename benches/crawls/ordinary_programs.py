"""The programs of the benchmark `ordinary`. ordinary.py starts this module, and sends it a job as JSON on stdin.

The job's `program` names one of the functions from `one_session` to `spider`. That function fetches the `urls`, with
`at_once` of them at a time, and returns its calls: the status and the seconds of each page. The calls and the total
times are printed as JSON.

With `proxies` in the job, each attempt takes the next of them, and a page is retried twice. Otherwise the program uses
our client with the job's `pool` and `options`. A program imports only the library that it uses.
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
from contextlib import suppress

TIMEOUT = 10
RETRIES = 2

job = json.load(sys.stdin)
proxies = itertools.cycle(job["proxies"]) if "proxies" in job else None
local = threading.local()


def is_retried(status):
    return status in (None, 429) or status >= 500


def new_session():
    """Returns a session of requests that uses either our client or round robin."""
    if not proxies:
        from crawl_leases.requests import LeaseSession

        return LeaseSession(job["pool"], **job["options"])

    import requests

    class RoundRobin(requests.Session):
        #: A login needs one address, so such a session keeps its first proxy.
        kept_proxy = next(proxies) if job["logs_in"] else None

        def get(self, url, **options):
            for _ in range(RETRIES):
                with suppress(requests.RequestException):
                    response = self._get_once(url, options)
                    if not is_retried(response.status_code):
                        return response
            return self._get_once(url, options)

        def _get_once(self, url, options):
            return super().get(url, proxies={"https": self.kept_proxy or next(proxies)}, **options)

    return RoundRobin()


def call(session, url):
    """Fetches a page, and returns its status and the seconds. If the site asks for it, this first renews the token."""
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
    if not hasattr(local, "session"):
        local.session = new_session()
    return call(local.session, url)


def one_session():
    with new_session() as session, ThreadPoolExecutor(job["at_once"]) as threads:
        return list(threads.map(call, itertools.repeat(session), job["urls"]))


def session_per_thread():
    with ThreadPoolExecutor(job["at_once"]) as threads:
        return list(threads.map(call_in_own_session, job["urls"]))


def processes():
    """Uses two pools of worker processes, one after the other. The second needs the exits that the first has leased."""
    calls = []
    for urls in (job["urls"][::2], job["urls"][1::2]):
        with multiprocessing.get_context("fork").Pool(job["at_once"]) as workers:
            calls += workers.map(call_in_own_session, urls, chunksize=1)
    return calls


def tasks():
    """Uses aiohttp, with many tasks in one session."""
    import aiohttp

    calls = []
    urls = iter(job["urls"])
    # Our client retries by itself.
    attempts = 1 + RETRIES if proxies else 1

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
            for _ in range(attempts):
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
    seconds = time.monotonic() - began
    times = os.times()
    processor_seconds = times.user + times.system + times.children_user + times.children_system
    print(json.dumps({"calls": results, "seconds": seconds, "processor": processor_seconds}))
