"""A spider that logs in with a cookie, and then follows one link at a time."""

import os

import scrapy

PAGES = 30
EXPECTED = [{"page": page, "text": "Hello"} for page in range(PAGES)]


class Mail(scrapy.Spider):
    name = "mail"
    custom_settings = {"DOWNLOADER_MIDDLEWARES": {"crawl_leases.scrapy.LeaseMiddleware": 740}}

    async def start(self):
        yield scrapy.Request(os.environ["LOGIN_HTTPS_SITE"] + "login", method="POST", body="user=me")

    def parse(self, response, page=0):
        yield {"page": page, "text": response.text[:5]}
        if page + 1 < PAGES:
            yield response.follow(f"/mail/{page + 1}", cb_kwargs={"page": page + 1})
