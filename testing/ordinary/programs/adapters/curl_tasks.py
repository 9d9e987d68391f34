"""Fetches and streams pages in tasks, and cancels one that hangs.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import asyncio
from hashlib import sha256

from clients import SITE, curl_session


async def main():
    async with curl_session(is_async=True, base_url=SITE, raise_for_status=True) as session:

        async def read(path):
            response = await session.get(path)
            return f"{response.request.url} has {response.text}"

        async def download(path):
            async with session.stream("GET", path) as response:
                return f"{path} has {sha256(await response.acontent()).hexdigest()}"

        tasks = [asyncio.wait_for(read("/hang"), 1), *map(read, ["/item/1", "/moved/301/item/2", "/missing"])]
        tasks += map(download, ["/feed", "/long-redirect", "/untidy-redirect", "/missing"])
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            print(result if isinstance(result, str) else type(result).__name__)


asyncio.run(main())
