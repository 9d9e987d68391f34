"""Downloads the photos of each product with FilesPipeline, and can be stopped and resumed.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

from pathlib import PurePosixPath

import scrapy
from scrapy.pipelines.files import FilesPipeline
from spiders.project import SITE, run


class NamedFiles(FilesPipeline):
    def file_path(self, request, response=None, info=None, *, item=None):
        return PurePosixPath(request.url).name


class Photos(scrapy.Spider):
    name = "photos"
    start_urls = (f"{SITE}/products",)

    def parse(self, response):
        yield from response.follow_all(css="a", callback=self.parse_product)

    def parse_product(self, response):
        yield {"file_urls": [response.urljoin(source) for source in response.css("img::attr(src)").getall()]}


run(Photos, ITEM_PIPELINES={NamedFiles: 1}, FILES_STORE="files", JOBDIR="job", DOWNLOAD_DELAY=0.15)
