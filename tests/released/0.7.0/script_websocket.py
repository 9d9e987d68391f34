"""Watches its lease over a WebSocket, as a dashboard in a browser does: script_websocket.py POOL URL"""

import asyncio
import subprocess
import sys
from urllib.parse import urlsplit

import aiohttp
from crawl_leases import lease

pool, url = sys.argv[1:]
namespace = subprocess.check_output(["kubectl", "config", "view", "--minify", "-ojsonpath={..namespace}"], text=True)


async def watch(address: str) -> None:
    leases = f"http://{address}/apis/leases.crawl.example.com/v1alpha1/namespaces/{namespace}/proxyleases"
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(f"{leases}?watch=true", origin="http://localhost") as events,
    ):
        with lease(pool, target=urlsplit(url).hostname) as proxy:
            page = await session.get(url, proxy=proxy.url)
            assert (await page.text()).startswith("Hello")
            added = await events.receive_json()
            assert (added["type"], added["object"]["spec"]["poolRef"]["name"]) == ("ADDED", pool), added
        while (await events.receive_json())["type"] != "DELETED":
            pass


with subprocess.Popen(["kubectl", "proxy", "--port=0"], stdout=subprocess.PIPE, text=True) as server:
    try:
        asyncio.run(watch(server.stdout.readline().split()[-1]))
    finally:
        server.terminate()
