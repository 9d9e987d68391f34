"""Downloads the photos of a product within its callback, and can be stopped and resumed.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import scrapy
from spiders.project import SITE, run


class Sizes(scrapy.Spider):
    name = "sizes"
    start_urls = (f"{SITE}/products",)

    def parse(self, response):
        yield from response.follow_all(css="a", callback=self.parse_product)

    async def parse_product(self, response):
        sizes = []
        for request in response.follow_all(css="img::attr(src)"):
            photo = await self.crawler.engine.download_async(request)
            sizes.append([photo.status, len(photo.body)])
        yield {"url": response.url, "sizes": sizes}


run(Sizes, JOBDIR="job")
