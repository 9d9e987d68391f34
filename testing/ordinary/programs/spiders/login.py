"""Logs in with a form that has a hidden token, and then confirms each order of the account.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import scrapy
from spiders.project import SITE, run


class Orders(scrapy.Spider):
    name = "orders"
    start_urls = (f"{SITE}/login",)

    def parse(self, response):
        fields = {"user": "ada", "token": response.css("[name=token]::attr(value)").get()}
        yield scrapy.FormRequest(response.url, formdata=fields, callback=self.after_login)

    def after_login(self, response):
        for link in response.css("a::attr(href)").getall():
            yield scrapy.FormRequest(response.urljoin(link), formdata={"state": "confirmed"}, callback=self.parse_order)

    def parse_order(self, response):
        yield {"url": response.url, "text": response.text}


run(Orders)
