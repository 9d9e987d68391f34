"""Programs that log in and then fetch one page at a time, with default settings unless the test names others.

Each runs in a process of its own. It fetches /login, and then what the link in each response names, until a response
has no link. It prints the first word of each response. The program for `fetch` is logged_in.mjs.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from . import CLIENT_SOURCE, TESTING

LIBRARIES = ("requests", "httpx", "aiohttp", "crawlee", "curl_cffi", "scrapy")


class Worker:
    """One of these programs in its process. Use it in a `with` statement, which stops it."""

    def __init__(self, library, url, pool, *, token=None, **options):
        """With a `token`, it sends that in an Authorization header. `options` are those of the library's adapter."""
        self._folder = tempfile.TemporaryDirectory()
        self._pages = Path(self._folder.name, "pages")
        self._log = Path(self._folder.name, "log")
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        command = [sys.executable, "-u", "-m", __name__, library, json.dumps([url, pool, headers, options])]
        source = os.environ.get("BENCH_CLIENT_SOURCE", CLIENT_SOURCE)
        environment = {**os.environ, "PYTHONPATH": f"{source}:{TESTING}"}
        self._forwarder = ExitStack()
        if library == "fetch":
            # The programs in Python import this module too, and must not load the test system.
            from .node import connect, write_program

            command = ["node", write_program(Path(__file__).with_suffix(".mjs").read_text()), command[-1]]
            environment["HTTPS_PROXY"] = self._forwarder.enter_context(connect(pool))
        with self._pages.open("w") as pages, self._log.open("w") as log:
            self.process = subprocess.Popen(command, env=environment, stdout=pages, stderr=log)

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        if error:
            print(f"The worker's log:\n{self.log[-3000:]}", file=sys.stderr)
        self.process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(20)
        self.process.kill()
        self.process.wait()
        self._forwarder.close()
        self._folder.cleanup()

    @property
    def pages(self):
        """The first word of each response."""
        return self._pages.read_text().split()

    @property
    def log(self):
        return self._log.read_text()

    def wait(self):
        """Waits for the successful end of the program, and returns `pages`."""
        assert self.process.wait(120) == 0
        return self.pages


def _next_url(url, text):
    """Prints the first word of a response, and returns the URL of its link if it has one."""
    print(text.split()[0])
    link = re.search(r"/\S+", text)
    return url + link[0] if link else None


def _with_requests(url, pool, headers, options):
    from crawl_leases.requests import LeaseSession

    with LeaseSession(pool, **options) as session:
        page = f"{url}/login"
        while page:
            page = _next_url(url, session.get(page, headers=headers, verify=False).text)


def _with_curl_cffi(url, pool, headers, options):
    from crawl_leases.curl_cffi import LeaseSession

    with LeaseSession(pool, headers=headers, verify=False, **options) as session:
        page = f"{url}/login"
        while page:
            page = _next_url(url, session.get(page).text)


def _with_httpx(url, pool, headers, options):
    import httpx

    from crawl_leases.httpx import LeaseTransport

    with httpx.Client(transport=LeaseTransport(pool, verify=False, **options), headers=headers) as client:
        page = f"{url}/login"
        while page:
            page = _next_url(url, client.get(page).text)


async def _with_aiohttp(url, pool, headers, options):
    import aiohttp

    from crawl_leases.aiohttp import LeaseMiddleware, lease_session

    # By default, aiohttp takes no cookies from an IP address.
    arguments = {"headers": headers, "cookie_jar": aiohttp.CookieJar(unsafe=True)}
    async with lease_session(LeaseMiddleware(pool, **options), **arguments) as session:
        page = f"{url}/login"
        while page:
            async with session.get(page, ssl=False) as response:
                page = _next_url(url, await response.text())


async def _with_crawlee(url, pool, headers, options):
    from crawlee import Request
    from crawlee.crawlers import HttpCrawler
    from crawlee.sessions import SessionPool
    from crawlee.storage_clients import MemoryStorageClient

    from crawl_leases.crawlee import LeaseHttpClient, lease_crawler

    async def follow(context):
        page = _next_url(url, (await context.http_response.read()).decode())
        if page:
            await context.add_requests([Request.from_url(page, headers=headers)])

    crawler = lease_crawler(
        HttpCrawler,
        LeaseHttpClient(pool, impit={"verify": False}, **options),
        request_handler=follow,
        session_pool=SessionPool(max_pool_size=1, create_session_settings={"max_usage_count": 10**6}),
        ignore_http_error_status_codes=[403, 500],
        storage_client=MemoryStorageClient(),
        configure_logging=False,
    )
    await crawler.run([Request.from_url(f"{url}/login", headers=headers)])


def _with_scrapy(url, pool, headers, options):
    from scrapy import Request, Spider
    from scrapy.crawler import AsyncCrawlerProcess

    class MailSpider(Spider):
        name = "mail"

        async def start(self):
            yield Request(f"{url}/login", headers=headers)

        def parse(self, response):
            page = _next_url(url, response.text)
            if page:
                yield Request(page, headers=headers)

    settings = {
        "ADDONS": {"crawl_leases.scrapy.Addon": 0},
        "CRAWL_LEASES_POOL": pool,
        "HTTPERROR_ALLOW_ALL": True,
        "LOG_LEVEL": "INFO",
        "TELNETCONSOLE_ENABLED": False,
        "REMOTE_CONTROL_ENABLED": False,
    }
    process = AsyncCrawlerProcess(settings | options)
    process.crawl(MailSpider)
    process.start()


if __name__ == "__main__":
    from crawl_leases._pool import rotation

    # Rotate much sooner than usual, so that a client that fails to keep the login's exit shows it after a few pages.
    rotation.SHORTEST_VISIT = 0.3
    rotation.ASK_SECONDS = 0.3
    crawl = globals()[f"_with_{sys.argv[1]}"]
    # A synchronous crawl has ended when this call returns.
    coroutine = crawl(*json.loads(sys.argv[2]))
    if coroutine:
        asyncio.run(coroutine)
