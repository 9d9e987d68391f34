"""Records each failure in an errback, and asks for a simpler version of a page that crashes.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import scrapy
from scrapy.downloadermiddlewares.retry import get_retry_request
from scrapy.spidermiddlewares.httperror import HttpError
from spiders.project import SITE, run


class Links(scrapy.Spider):
    name = "links"
    start_urls = (f"{SITE}/links",)

    def parse(self, response):
        yield from response.follow_all(css="a", callback=self.parse_page, errback=self.failed, priority=7)

    def parse_page(self, response):
        yield {"url": response.url, "text": response.text, "retries": response.meta.get("retry_times", 0)}

    def failed(self, failure):
        request = failure.request
        status = failure.value.response.status if failure.check(HttpError) else None
        yield {
            "url": request.url,
            "error": failure.type.__name__,
            "status": status,
            "request": [request.priority, request.dont_filter, request.meta.get("dont_retry")],
        }
        if status == 500:
            request.headers["Accept"] = "text/plain"
            yield get_retry_request(request, spider=self, reason="crash")


run(Links, RETRY_HTTP_CODES=[502, 503], DOWNLOAD_MAXSIZE=10_000)
