"""Closes after its first item, while a pipeline is still downloading the photos of the others.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import scrapy
from spiders.project import SITE, run


class Sample(scrapy.Spider):
    name = "sample"
    start_urls = (f"{SITE}/products",)

    def parse(self, response):
        for name in response.css("a::text").getall():
            yield {"name": name, "file_urls": [f"{SITE}/photo/{name}-{side}.jpg" for side in range(5)]}


class Checksums:
    def process_item(self, item):
        return {"name": item["name"], "photos": [file["checksum"] for file in item["files"]]}


run(
    Sample,
    ITEM_PIPELINES={"scrapy.pipelines.files.FilesPipeline": 1, Checksums: 2},
    FILES_STORE="store",
    CLOSESPIDER_ITEMCOUNT=1,
    AUTOTHROTTLE_ENABLED=True,
    AUTOTHROTTLE_START_DELAY=1,
)
