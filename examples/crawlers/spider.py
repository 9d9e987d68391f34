"""Crawls a site through leased proxies: scrapy runspider spider.py -a start=http://…/"""

import scrapy


class PagesSpider(scrapy.Spider):
    name = "pages"
    custom_settings = {"ADDONS": {"crawl_leases.scrapy.Addon": 0}, "CRAWL_LEASES_POOL": "eu"}

    def __init__(self, start):
        super().__init__()
        self.start_urls = [start]

    def parse(self, response):
        yield {"title": response.css("h1::text").get(), "exit_ip": response.meta["lease_exit_ip"]}
        yield from response.follow_all(css="a")
