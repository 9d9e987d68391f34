"""A spider that selects proxies by label for each request, follows a one-time link, and gives its pages a deadline."""

import os

import scrapy

EXPECTED = [{"page": "shop", "text": "Hello"}, {"page": "link", "text": "Hello"}, {"page": "silent", "timeout": True}]


class Shop(scrapy.Spider):
    name = "shop"
    custom_settings = {
        "DOWNLOADER_MIDDLEWARES": {"crawl_leases.scrapy.LeaseMiddleware": 740},
        "CRAWL_LEASES_DEADLINE": 20,
        "CRAWL_LEASES_STOP_WAIT": 5,
    }

    async def start(self):
        urls = {"shop": self.http, "link": os.environ["LINK_SITE"] + "link/scrapy", "silent": os.environ["SILENT_SITE"]}
        for page, url in urls.items():
            meta = {"lease_selector": {"crawl.example.com/pool": "six"}}
            yield scrapy.Request(url, meta=meta, cb_kwargs={"page": page}, errback=self.note_failure)

    def parse(self, response, page):
        yield {"page": page, "text": response.text[:5]}

    def note_failure(self, failure):
        yield {"page": failure.request.cb_kwargs["page"], "timeout": "Timeout" in failure.type.__name__}
