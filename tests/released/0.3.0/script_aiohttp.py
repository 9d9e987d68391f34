"""Meets bans, rate limits and a block with aiohttp, through the adapter and `alease`: script_aiohttp.py POOL URL"""

import asyncio
import os
import sys
from urllib.parse import urljoin

import aiohttp
from crawl_leases import NoProxyAvailable, alease
from crawl_leases.aiohttp import LeaseMiddleware, lease_session

pool, url = sys.argv[1:]


async def fetch_with_own_lease(url):
    async with alease(pool, target=url, pace=True) as proxy, aiohttp.ClientSession() as session:
        for _ in range(5):
            await proxy.ready()
            async with session.get(url, ssl=False, **proxy.aiohttp) as response:
                if response.status == 403:
                    await proxy.banned(status=403)
                elif response.status == 429:
                    await proxy.rate_limited(response.headers.get("Retry-After"), status=429)
                else:
                    proxy.ok()
                    return await response.text()
    sys.exit(f"every request for {url} was refused")


async def main():
    for site in ["BANNING_SITE", "BUSY_SITE", "QUOTA_SITE"]:
        async with lease_session(LeaseMiddleware(pool)) as session, session.get(os.environ[site]) as response:
            assert (await response.text()).startswith("Hello"), site

    for site in ["BANNING_HTTPS_SITE", "BUSY_HTTPS_SITE"]:
        assert (await fetch_with_own_lease(os.environ[site])).startswith("Hello"), site

    async with lease_session(LeaseMiddleware(pool)) as session:
        for page, status in [(url, 200), (urljoin(url, "/forbidden"), 403)]:
            async with session.get(page) as response:
                assert response.status == status
        try:
            await session.get(os.environ["BLOCKED_SITE"])
            sys.exit("the blocked site was visited")
        except NoProxyAvailable as error:
            assert "SiteBlocked" in error.causes


asyncio.run(main())
