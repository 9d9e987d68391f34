"""A spider whose callback answers challenges, and then gets the pages with a pass that is bound to its address."""

import os

import scrapy

EXPECTED = [
    {"site": "aws", "challenge": 202},
    {"site": "aws", "text": "Hello"},
    {"site": "cloudflare", "challenge": 403},
    {"site": "cloudflare", "text": "Hello"},
]


class Shop(scrapy.Spider):
    name = "shop"
    handle_httpstatus_list = [403]
    custom_settings = {"DOWNLOADER_MIDDLEWARES": {"crawl_leases.scrapy.LeaseMiddleware": 740}}

    async def start(self):
        yield scrapy.Request(os.environ["AWS_HTTPS_SITE"] + "page", cb_kwargs={"site": "aws"})
        url, meta = os.environ["CLOUDFLARE_HTTPS_SITE"] + "public", {"lease_account": "released-spider"}
        yield scrapy.Request(url, self.open_page, cb_kwargs={"site": "cloudflare"}, meta=meta)

    def follow(self, response, path, callback, **options):
        meta = {key: value for key, value in response.meta.items() if key == "lease_account"}
        return response.follow(path, callback, cb_kwargs=response.cb_kwargs, meta=meta, dont_filter=True, **options)

    def open_page(self, response, site):
        yield self.follow(response, "/page", self.parse)

    def parse(self, response, site):
        if question := response.css("::attr(data-question)").get():
            yield {"site": site, "challenge": response.status}
            yield self.follow(response, "/answer", self.open_page, method="POST", body=str(2 * int(question)))
        else:
            yield {"site": site, "text": response.text[:5]}
