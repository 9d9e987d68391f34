"""Replaces RetryMiddleware with a subclass that changes the User-Agent after a 403.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import scrapy
from scrapy.downloadermiddlewares.retry import RetryMiddleware
from spiders.project import SITE, run


class RetryAsMobile(RetryMiddleware):
    def process_response(self, request, response):
        if response.status == 403 and not request.meta.get("dont_retry"):
            request.headers["User-Agent"] = "mobile"
            return self._retry(request, "forbidden") or response
        return super().process_response(request, response)


class Articles(scrapy.Spider):
    name = "articles"
    start_urls = tuple(f"{SITE}/article/{number}" for number in range(12))

    def parse(self, response):
        yield {"url": response.url, "retries": response.meta.get("retry_times", 0)}


run(Articles, DOWNLOADER_MIDDLEWARES={RetryMiddleware: None, RetryAsMobile: 550})
