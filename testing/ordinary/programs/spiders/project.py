"""The settings that all spiders share. Only this module knows whether they use our client."""

import os

from scrapy.crawler import CrawlerProcess

SITE = os.environ["SITE"]


def run(spider, **settings):
    if "POOL" in os.environ:
        settings.setdefault("DOWNLOADER_MIDDLEWARES", {})["crawl_leases.scrapy.LeaseMiddleware"] = 740
        settings |= {"CRAWL_LEASES_POOL": os.environ["POOL"], "CRAWL_LEASES_RAISE_REFUSED": True}
    else:
        os.environ["https_proxy"] = os.environ["PLAIN_PROXY"]
    shared = {
        "FEEDS": {"stdout:": {"format": "jsonlines"}},
        "LOG_LEVEL": "INFO",
        "TELNETCONSOLE_ENABLED": False,
        "REMOTE_CONTROL_ENABLED": False,
    }
    process = CrawlerProcess(shared | settings)
    process.crawl(spider)
    process.start()
