"""Meets a ban, a rate limit and a forbidden page with Crawlee: script_crawlee.py POOL URL"""

import asyncio
import os
import sys
from urllib.parse import urljoin

from crawl_leases.crawlee import LeaseHttpClient, lease_crawler
from crawlee.crawlers import HttpCrawler

pool, url = sys.argv[1:]


async def main():
    crawler = lease_crawler(HttpCrawler, LeaseHttpClient(pool, max_leases=1))
    urls, forbidden = [os.environ["BANNING_SITE"], os.environ["BUSY_SITE"], url], urljoin(url, "/forbidden")
    pages, failed = {}, []

    @crawler.router.default_handler
    async def handle(context):
        pages[context.request.url] = (await context.http_response.read())[:5]
        if context.request.url == url:
            await context.add_requests([forbidden])

    @crawler.failed_request_handler
    async def give_up(context, error):
        failed.append(context.request.url)

    await crawler.run(urls)
    assert pages == dict.fromkeys(urls, b"Hello"), pages
    assert failed == [forbidden], failed


asyncio.run(main())
