"""A spider that gets the pages of a site that bans one exit. Its errback gets the pages that refuse everybody."""

import os

import scrapy
from crawl_leases import PageRefused
from scrapy.spidermiddlewares.httperror import HttpError

EXPECTED = [
    *({"page": page, "text": "Hello"} for page in ["first", "second", "third", "page"]),
    {"page": "forbidden", "error": "HttpError", "status": 403},
    {"page": "captcha", "error": "PageRefused", "status": 200},
]


def is_captcha(response):
    return "Banned" if b"captcha" in response.body else None


class Shop(scrapy.Spider):
    name = "shop"
    custom_settings = {
        "DOWNLOADER_MIDDLEWARES": {"crawl_leases.scrapy.LeaseMiddleware": 740},
        "CRAWL_LEASES_MAX": 2,
        "CRAWL_LEASES_RULE": is_captcha,
        "CRAWL_LEASES_RAISE_PAGE_REFUSED": True,
    }

    async def start(self):
        for page in ["first", "second", "third"]:
            yield scrapy.Request(os.environ["BANNING_HTTPS_SITE"] + page)
        yield scrapy.Request(f"{self.http}/page")

    def parse(self, response):
        page = response.url.rpartition("/")[2]
        yield {"page": page, "text": response.text[:5]}
        if page == "page":
            yield from response.follow_all(["/forbidden", "/captcha"], errback=self.failed)

    def failed(self, failure):
        error = failure.trap(HttpError, PageRefused)
        status = failure.value.response.status if error is HttpError else failure.value.status
        yield {"page": failure.request.url.rpartition("/")[2], "error": error.__name__, "status": status}
