"""A spider that logs in through proxies with a login for each lease, and needs the cookie that a refusal sets."""

import os

import scrapy

PAGES = 5
EXPECTED = [{"page": page, "text": "Hello"} for page in [*range(PAGES), "ticket"]]
ACCOUNT = {"lease_selector": {"geo": "eu"}, "lease_account": "account-7", "cookiejar": "account-7"}


class Mail(scrapy.Spider):
    name = "mail"
    custom_settings = {"DOWNLOADER_MIDDLEWARES": {"crawl_leases.scrapy.LeaseMiddleware": 740}}

    async def start(self):
        yield scrapy.Request(os.environ["LOGIN_HTTPS_SITE"] + "login", method="POST", body="user=me", meta=ACCOUNT)
        yield scrapy.Request(os.environ["TICKET_SITE"], self.parse_ticket)

    def parse(self, response, page=0):
        yield {"page": page, "text": response.text[:5]}
        if page + 1 < PAGES:
            yield response.follow(f"/mail/{page + 1}", meta=ACCOUNT, cb_kwargs={"page": page + 1})

    def parse_ticket(self, response):
        yield {"page": "ticket", "text": response.text[:5]}
