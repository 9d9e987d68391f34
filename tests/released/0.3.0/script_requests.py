"""Meets bans, rate limits, a ceiling and a block with the adapter for requests: script_requests.py POOL URL"""

import os
import sys
from urllib.parse import urljoin

import requests
from crawl_leases import NoProxyAvailable, PageRefused
from crawl_leases.requests import LeaseAdapter, LeaseSession

pool, url = sys.argv[1:]

for site in ["BANNING_SITE", "BUSY_SITE", "QUOTA_SITE", "CEILING_SITE"]:
    with LeaseSession(pool) as session:
        assert session.get(os.environ[site]).text.startswith("Hello"), site

with LeaseSession(pool, session="released") as session:
    assert session.post(os.environ["BANNING_HTTPS_SITE"], data="order", verify=False).text.startswith("Hello")

with requests.Session() as session:
    session.mount("https://", LeaseAdapter(pool, pace=False))
    assert session.get(os.environ["BUSY_HTTPS_SITE"], verify=False).text.startswith("Hello")

with LeaseSession(pool, rule=lambda response: "Banned" if "captcha" in response.text else None) as session:
    assert session.get(url).status_code == 200
    assert session.get(urljoin(url, "/forbidden")).status_code == 403
    try:
        session.get(urljoin(url, "/captcha"))
        sys.exit("the captcha was returned as a page")
    except PageRefused as error:
        assert error.status == 200
    try:
        session.get(os.environ["BLOCKED_SITE"])
        sys.exit("the blocked site was visited")
    except NoProxyAvailable as error:
        assert "SiteBlocked" in error.causes

with LeaseSession(pool, pace=False, retries=1) as session:
    assert session.get(url).status_code == 200
    assert session.get(urljoin(url, "/limited")).status_code == 429
