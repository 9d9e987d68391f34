"""Runs the spiders of this folder with their shared settings.

testing/ordinary/compare.py starts each spider twice: with POOL set for our middleware, and with PLAIN_PROXY set for one
plain proxy. Only this module knows the difference.
"""

import os

from scrapy.crawler import CrawlerProcess

SITE = os.environ["SITE"]


def run(spider, **settings):
    if "POOL" in os.environ:
        settings |= {"ADDONS": {"crawl_leases.scrapy.Addon": 0}, "CRAWL_LEASES_POOL": os.environ["POOL"]}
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
