"""Follows links, sends forms, and collects a dataset.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import asyncio

from clients import SITE, crawlee_crawler
from crawlee import Request
from crawlee.crawlers import ParselCrawler


async def main():
    crawler = crawlee_crawler(ParselCrawler, respect_robots_txt_file=True)

    @crawler.router.default_handler
    async def handle(context):
        text = (await context.http_response.read()).decode()
        await context.push_data({"url": context.request.url, "loaded": context.request.loaded_url, "text": text})
        if context.request.url.endswith("/catalogue"):
            await context.enqueue_links()
            print(await (await context.send_request(f"{SITE}/moved/302/item/9")).read())

    @crawler.failed_request_handler
    async def fail(context, error):
        print("failed", context.request.url, type(error).__name__)

    @crawler.on_skipped_request
    async def skip(url, reason):
        print("skipped", url, reason)

    form = {"method": "POST", "payload": "user=jane", "headers": {"Content-Type": "application/x-www-form-urlencoded"}}
    forms = [Request.from_url(SITE + path, **form) for path in ("/login", "/guestbook")]
    statistics = await crawler.run([f"{SITE}/catalogue", *forms])
    print(statistics.requests_finished, statistics.requests_failed)
    print(*(await crawler.get_data()).items, sep="\n")


asyncio.run(main())
