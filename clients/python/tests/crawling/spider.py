"""A spider that fetches the URLs in urls.json, and writes a line to results.jsonl for each of them."""

import json
from pathlib import Path

import scrapy


def captcha(response):
    assert "lease_exit_ip" in response.meta
    return "Banned" if b"captcha" in response.body else None


class ReplacesOnce:
    """A middleware that takes a request away after it has got its lease."""

    def process_request(self, request):
        if request.meta.pop("replace", False):
            return request.replace(dont_filter=True)
        return None


class ChoosesProxy:
    """A middleware that gives a request another proxy after it has got its lease."""

    def process_request(self, request):
        if "later_proxy" in request.meta:
            request.meta["proxy"] = request.meta["later_proxy"]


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
        request.meta["slot"] = slot.delay, slot.concurrency
        return response


class CountsRequests(ReadsSlot):
    """A middleware that notes how many requests have left the scheduler, and how many of them are being downloaded."""

    def process_response(self, request, response):
        downloader = self.crawler.engine.downloader
        request.meta["counts"] = len(downloader.active), sum(len(it.transferring) for it in downloader.slots.values())
        return response


class ListSpider(scrapy.Spider):
    name = "list"
    urls = json.loads(Path("urls.json").read_text())
    custom_settings = json.loads(Path("settings.json").read_text())

    async def start(self):
        for url, meta in self.urls:
            yield scrapy.Request(url, method=meta.get("method", "GET"), meta=meta, errback=self.failed)

    async def parse(self, response):
        if page := response.meta.get("playwright_page"):
            await page.close()
        self.record(response.request, text=response.text)

    async def failed(self, failure):
        result = {"error": repr(failure.value)}
        if page := failure.request.meta.get("playwright_page"):
            result["url_in_browser"] = await page.evaluate("location.href")
            await page.close()
        self.record(failure.request, **result)

    def record(self, request, **result):
        result |= {"url": request.url, "meta": request.meta, "headers": repr(request.headers)}
        with Path("results.jsonl").open("a") as file:
            print(json.dumps(result, default=repr), file=file)
