"""Logs in with a form and with a digest, traces its requests, and handles errors.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import asyncio

import aiohttp
from clients import SITE, aiohttp_session


async def log(session, context, event):
    print(type(event).__name__, event.method, event.url)


async def main():
    trace = aiohttp.TraceConfig()
    for signal in (trace.on_request_start, trace.on_request_redirect, trace.on_request_end, trace.on_request_exception):
        signal.append(log)
    async with aiohttp_session(
        base_url=SITE,
        cookie_jar=aiohttp.CookieJar(unsafe=True),
        middlewares=[aiohttp.DigestAuthMiddleware("jane", "secret")],
        raise_for_status=True,
        trace_configs=[trace],
    ) as session:
        async with session.post("/login", data={"user": "jane"}) as response:
            print(response.url, await response.text(), [(hop.status, hop.url.path) for hop in response.history])
        for path in ("/echo", "/digest", "/missing", "/moved/301/moved/302/account"):
            try:
                async with session.get(path, params={"q": "green tea"}, max_redirects=2) as response:
                    print(await response.text())
            except aiohttp.ClientResponseError as error:
                print(type(error).__name__, error.status, error.request_info.url)
        try:
            await session.post("/hang", timeout=aiohttp.ClientTimeout(sock_read=2))
        except TimeoutError as error:
            print(type(error).__name__)


asyncio.run(main())
