"""A Scrapy spider that fetches the URLs in urls.json, and writes a line to results.jsonl for each of them.

run.py starts it. The other classes are parts of Scrapy that single tests switch on in their settings.
"""

import asyncio
import json
from pathlib import Path

import scrapy
from scrapy.core.downloader.handlers.http11 import HTTP11DownloadHandler
from scrapy.squeues import PickleFifoDiskQueue
from scrapy.utils.defer import deferred_from_coro, maybe_deferred_to_future
from twisted.internet.defer import Deferred


def captcha(response):
    """The rule with which our middleware judges responses: a page with the word "captcha" is a ban."""
    assert "lease_exit_ip" in response.meta
    return "Banned" if b"captcha" in response.body else None


class ReplacesOnce:
    """A middleware that replaces a request with a copy, once, after the request has got its lease."""

    def process_request(self, request):
        if request.meta.pop("replace", False):
            return request.replace(dont_filter=True)
        return None


class ChoosesProxy:
    """A middleware that gives a request another proxy after it has got its lease."""

    def process_request(self, request):
        if "later_proxy" in request.meta:
            request.meta["proxy"] = request.meta["later_proxy"]


class ChoosesHandler:
    """A middleware that names the download handler after the request has got its lease."""

    def process_request(self, request):
        if "later_handler" in request.meta:
            request.meta["download_handler"] = request.meta["later_handler"]


class UsesBrowser:
    """A middleware that gives every request to scrapy-playwright, and lets the spider have its page."""

    def process_request(self, request):
        request.meta.update(playwright=True, playwright_include_page=True)


class IgnoresProxy(HTTP11DownloadHandler):
    """A download handler that sends each request without its proxy."""

    async def download_request(self, request):
        return await super().download_request(request.replace(meta={}, headers={}))


class ReadsBodies:
    """A middleware that gets responses before Scrapy's own one has decompressed them."""

    def process_response(self, request, response):
        request.meta["body_at_700"] = response.body.decode("latin-1")
        return response


class ReadsSlot:
    """A middleware that notes the delay and the concurrency with which a request was downloaded."""

    @classmethod
    def from_crawler(cls, crawler):
        middleware = cls()
        middleware.crawler = crawler
        return middleware

    def process_response(self, request, response):
        slot = self.crawler.engine.downloader.slots[request.meta["download_slot"]]
        request.meta["slot_name"] = request.meta["download_slot"]
        request.meta["slot"] = slot.delay, slot.concurrency
        return response


class CountsRequests(ReadsSlot):
    """A middleware that notes how many requests have left the scheduler, and how many of them are being downloaded."""

    def process_response(self, request, response):
        downloader = self.crawler.engine.downloader
        downloading = sum(len(slot.transferring) for slot in downloader.slots.values())
        request.meta["counts"] = len(downloader.active), downloading
        return response


class ClosesSpider:
    """A middleware that holds the requests until all have left the scheduler, and then closes the spider."""

    @classmethod
    def from_crawler(cls, crawler):
        middleware = cls()
        middleware.crawler = crawler
        middleware.held = []
        return middleware

    async def process_request(self, request):
        if len(self.held) == len(ListSpider.urls):
            return
        release = Deferred()
        self.held.append(release)
        if len(self.held) == len(ListSpider.urls):
            deferred_from_coro(self.crawler.engine.close_spider_async(reason="test"))
            for held in self.held:
                held.callback(None)
        await maybe_deferred_to_future(release)


class NotesPeeks(PickleFifoDiskQueue):
    """A queue on disk that creates the file `peeked` if somebody peeks into it."""

    def peek(self):
        Path("peeked").touch()
        return super().peek()


class ListSpider(scrapy.Spider):
    """The spider. These keys in a request's `meta` make its callback do more.

    `seconds` makes it wait, `files` gives URLs to the files pipeline, and `inline` is a URL that it downloads itself.
    `then` has pairs of a URL and its `meta`, which it requests one after the other. `script` runs in the browser's page
    after the download of `inline`, and its result is recorded for the URL "script".
    """

    name = "list"
    urls = json.loads(Path("urls.json").read_text())
    custom_settings = json.loads(Path("settings.json").read_text())
    in_callbacks = 0

    async def start(self):
        for url, meta in self.urls:
            yield self.request_for(url, meta)

    def request_for(self, url, meta):
        return scrapy.Request(url, method=meta.get("method", "GET"), meta=meta, errback=self.failed)

    async def parse(self, response):
        page = response.meta.get("playwright_page")
        script = response.meta.get("script")
        if page and not script:
            await page.close()
        seconds = response.meta.get("seconds")
        if seconds:
            self.in_callbacks += 1
            response.meta["in_callbacks"] = self.in_callbacks
            await asyncio.sleep(seconds)
            self.in_callbacks -= 1
        file = getattr(response, "body_file", None)
        self.record(response.request, text=Path(file).read_text() if file else response.text)  # noqa: ASYNC240
        files = response.meta.get("files")
        if files:
            yield {"file_urls": files}
        url = response.meta.get("inline")
        if url:
            await self.crawler.engine.download_async(scrapy.Request(url))
        if script:
            self.record(response.request, url="script", text=await page.evaluate(script))
            await page.close()
        if response.meta.get("then"):
            (url, meta), *rest = response.meta["then"]
            yield self.request_for(url, meta | {"then": rest})

    async def failed(self, failure):
        result = {"error": repr(failure.value)}
        page = failure.request.meta.get("playwright_page")
        if page:
            result["url_in_browser"] = await page.evaluate("location.href")
            await page.close()
        self.record(failure.request, **result)

    def record(self, request, **result):
        result = {"url": request.url, "meta": request.meta, "headers": repr(request.headers)} | result
        with Path("results.jsonl").open("a") as file:
            print(json.dumps(result, default=repr), file=file)
