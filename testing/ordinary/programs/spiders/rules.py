"""A CrawlSpider that relies on `allowed_domains` and the duplicates filter for links that redirect.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

from urllib.parse import urlsplit

from scrapy.linkextractors import LinkExtractor
from scrapy.spiders import CrawlSpider, Rule
from spiders.project import SITE, run

HOST = urlsplit(SITE).hostname


class Offers(CrawlSpider):
    name = "offers"
    allowed_domains = (HOST,)
    start_urls = (f"{SITE}/offers",)
    rules = (Rule(LinkExtractor(allow="/offer/"), callback="parse_item", errback="failed"),)

    def parse_item(self, response):
        yield {
            "url": response.url,
            "priority": response.request.priority,
            "dont_filter": response.request.dont_filter,
            "slot": response.meta["download_slot"].replace(HOST, "shop"),
            "meta": sorted(response.meta.keys() - {"lease_exit_ip", "lease_retries"} - private_keys(response.meta)),
        }

    def failed(self, failure):
        yield {"url": failure.request.url, "error": failure.type.__name__}


def private_keys(meta):
    return {key for key in meta if key.startswith("_")}


run(Offers, JOBDIR="job")
