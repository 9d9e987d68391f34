"""Meets bans, rate limits and a block with both transports for httpx: script_httpx.py POOL URL"""

import asyncio
import os
import sys
from urllib.parse import urljoin

import httpx
from crawl_leases import NoProxyAvailable
from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport

pool, url = sys.argv[1:]

for site in ["BANNING_SITE", "BUSY_SITE", "QUOTA_SITE"]:
    with httpx.Client(transport=LeaseTransport(pool)) as client:
        assert client.get(os.environ[site]).text.startswith("Hello"), site


async def main():
    for site in ["BANNING_HTTPS_SITE", "BUSY_HTTPS_SITE", "QUOTA_HTTPS_SITE"]:
        async with httpx.AsyncClient(transport=AsyncLeaseTransport(pool, verify=False)) as client:
            assert (await client.get(os.environ[site])).text.startswith("Hello"), site

    async with httpx.AsyncClient(transport=AsyncLeaseTransport(pool)) as client:
        assert (await client.get(url)).status_code == 200
        assert (await client.get(urljoin(url, "/forbidden"))).status_code == 403
        try:
            await client.get(os.environ["BLOCKED_SITE"])
            sys.exit("the blocked site was visited")
        except NoProxyAvailable as error:
            assert "SiteBlocked" in error.causes


asyncio.run(main())
