"""Logs in, fetches pages in tasks, and gives up those that hang.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import asyncio
import io

import httpx
from clients import SITE, httpx_arguments


async def log(response):
    await response.aread()
    print("hook", response.request.method, response.url, response.status_code)


async def main():
    options = {"base_url": SITE, "follow_redirects": True, "timeout": 60, "event_hooks": {"response": [log]}}
    async with httpx.AsyncClient(**options, **httpx_arguments(is_async=True)) as client:

        async def read(path):
            return (await client.get(path)).raise_for_status().text

        print((await client.post("/echo", files={"photo": ("me.png", io.BytesIO(b"png" * 999))})).text)
        print((await client.post("/login", data={"user": "jane"})).text, dict(client.cookies))
        hanging = asyncio.wait_for(read("/hang"), 1)
        paths = ["/item/1", "/missing", "/account"]
        for result in await asyncio.gather(hanging, *map(read, paths), return_exceptions=True):
            print(result if isinstance(result, str) else type(result).__name__)
        try:
            await client.post("/hang", timeout=httpx.Timeout(60, read=2))
        except httpx.TimeoutException as error:
            print(type(error).__name__, error.request.url)


asyncio.run(main())
