"""A spider that gets the pages of sites with rate limits or a ceiling. Its errback gets the page of a blocked site."""

import os

import scrapy
from crawl_leases import NoProxyAvailable

EXPECTED = [
    {"site": "BUSY_HTTPS_SITE", "text": "Hello"},
    {"site": "QUOTA_SITE", "text": "Hello"},
    {"site": "CEILING_SITE", "text": "Hello"},
    {"site": "BLOCKED_SITE", "causes": ["SiteBlocked"]},
]


class Shop(scrapy.Spider):
    name = "shop"
    custom_settings = {"DOWNLOADER_MIDDLEWARES": {"crawl_leases.scrapy.LeaseMiddleware": 740}}

    async def start(self):
        for item in EXPECTED:
            yield scrapy.Request(os.environ[item["site"]], meta={"site": item["site"]}, errback=self.failed)

    def parse(self, response):
        yield {"site": response.meta["site"], "text": response.text[:5]}

    def failed(self, failure):
        failure.trap(NoProxyAvailable)
        yield {"site": failure.request.meta["site"], "causes": list(failure.value.causes)}
