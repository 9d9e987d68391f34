"""Streams pages to temporary files, and their photos straight to their places on the disk.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

from pathlib import Path

import scrapy
from spiders.project import SITE, run


class Mirror(scrapy.Spider):
    name = "mirror"
    start_urls = (f"{SITE}/products",)

    def parse(self, response):
        yield from response.follow_all(css="a", callback=self.parse_product, meta={"body_file": True})

    def parse_product(self, response):
        page = scrapy.Selector(text=Path(response.body_file).read_text())
        for source in page.css("img::attr(src)").getall():
            yield response.follow(source, self.saved, meta={"body_file": f"files/{Path(source).name}"})

    def saved(self, response):
        yield {"file": response.body_file, "size": Path(response.body_file).stat().st_size}


run(Mirror)
