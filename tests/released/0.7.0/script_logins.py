"""Crawls through the pool `eu`, where each lease has its own login: script_logins.py POOL URL"""

import os
import sys
import time
from urllib.parse import urlsplit

import httpx
import requests
from crawl_leases import lease
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

_, url = sys.argv[1:]


def status(proxy_url: str) -> int:
    return requests.get(url, proxies={"http": proxy_url}).status_code


def wait_until_refused(proxy_url: str) -> None:
    while status(proxy_url) != 407:
        time.sleep(0.5)


with lease("eu", target=urlsplit(url).hostname) as proxy:
    first = proxy.url
    assert status(first) == 200
    proxy.rotate()
    second = proxy.url
    assert urlsplit(second).password != urlsplit(first).password
    wait_until_refused(first)
    assert status(second) == 200
wait_until_refused(second)

# The adapters need no change, although their login changes when they leave a banned exit.
with LeaseSession("eu") as session:
    assert session.get(os.environ["BANNING_HTTPS_SITE"], verify=False).text.startswith("Hello")
with httpx.Client(transport=LeaseTransport("eu")) as client:
    assert client.get(os.environ["BANNING_SITE"]).text.startswith("Hello")
