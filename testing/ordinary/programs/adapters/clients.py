"""Opens the client of each HTTP library for the programs in this folder.

testing/ordinary/compare.py runs each program twice: with POOL set for our adapter, and with PLAIN_PROXY set for one
plain proxy. With the argument `with-rule`, our adapter also gets a rule for bans, which reads each body.
"""

import os
import sys

SITE = os.environ["SITE"]
POOL = os.environ.get("POOL")
PROXY = os.environ.get("PLAIN_PROXY")


def _captcha(response):
    return "Banned" if "captcha" in response.text else None


async def _async_captcha(response):
    return "Banned" if b"captcha" in await response.read() else None


RULE = _captcha if "with-rule" in sys.argv else None
ASYNC_RULE = _async_captcha if "with-rule" in sys.argv else None


def requests_session():
    import requests

    from crawl_leases.requests import LeaseSession

    if POOL:
        return LeaseSession(POOL, rule=RULE)
    session = requests.Session()
    session.proxies = {"http": PROXY, "https": PROXY}
    return session


def httpx_arguments(*, is_async=False):
    from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport

    kind = AsyncLeaseTransport if is_async else LeaseTransport
    return {"transport": kind(POOL, rule=RULE)} if POOL else {"proxy": PROXY}


def aiohttp_session(**arguments):
    import aiohttp

    from crawl_leases.aiohttp import LeaseMiddleware, lease_session

    if POOL:
        return lease_session(LeaseMiddleware(POOL, rule=ASYNC_RULE), **arguments)
    return aiohttp.ClientSession(proxy=PROXY, **arguments)


def curl_session(*, is_async=False, **arguments):
    from curl_cffi import AsyncSession, Session

    from crawl_leases.curl_cffi import AsyncLeaseSession, LeaseSession

    if POOL:
        return (AsyncLeaseSession if is_async else LeaseSession)(POOL, rule=RULE, **arguments)
    return (AsyncSession if is_async else Session)(proxy=PROXY, **arguments)


def crawlee_crawler(kind, **arguments):
    from crawlee.http_clients import ImpitHttpClient

    from crawl_leases.crawlee import LeaseHttpClient, lease_crawler

    if POOL:
        return lease_crawler(kind, LeaseHttpClient(POOL, impit={"verify": False}), **arguments)
    # With a ProxyConfiguration, Crawlee would fetch robots.txt without the proxy.
    return kind(http_client=ImpitHttpClient(verify=False, proxy=PROXY), **arguments)


def browser_context(browser, **arguments):
    from yarl import URL

    from crawl_leases.playwright import lease_context

    if POOL:
        return lease_context(browser, POOL, **arguments)
    url = URL(PROXY)
    proxy = {"server": str(url.origin()), "username": url.user, "password": url.password}
    return browser.new_context(proxy=proxy, **arguments)
