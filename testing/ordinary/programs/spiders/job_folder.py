"""Follows all links, and keeps its queue in a job folder.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import scrapy
from spiders.project import SITE, run


class Categories(scrapy.Spider):
    name = "categories"

    async def start(self):
        yield scrapy.Request(f"{SITE}/category/0")

    def parse(self, response):
        yield {"url": response.url, "depth": response.meta.get("depth", 0)}
        yield from response.follow_all(css="a")


run(Categories, JOBDIR="job")
