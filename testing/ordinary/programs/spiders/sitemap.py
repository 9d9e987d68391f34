"""Finds the sitemaps in robots.txt, and obeys its rules.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

from scrapy.spiders import SitemapSpider
from spiders.project import SITE, run


class Products(SitemapSpider):
    name = "products"
    sitemap_urls = (f"{SITE}/robots.txt",)
    sitemap_rules = (("/product/", "parse_product"),)

    def parse_product(self, response):
        yield {"url": response.url, "name": response.css("h1::text").get()}


run(Products, ROBOTSTXT_OBEY=True)
