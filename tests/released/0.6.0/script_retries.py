"""Pickles its session, uploads a file, follows a one-time link and passes a new block: script_retries.py POOL URL"""

import io
import os
import pickle
import sys

import httpx
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

pool, url = sys.argv[1:]
links = os.environ["LINK_HTTPS_SITE"]
uploads = os.environ["UPLOAD_HTTPS_SITE"]
search = os.environ["YANDEX_HTTPS_SITE"]

with LeaseSession(pool) as original:
    original.headers["User-Agent"] = "shop-crawler"
    pickled = pickle.dumps(original)

with pickle.loads(pickled) as session:
    response = session.get(url)
    assert response.text.startswith("Hello") and response.request.headers["User-Agent"] == "shop-crawler"
    assert session.get(links + "link/requests", verify=False).text.startswith("Hello")
    assert session.post(uploads + "file", data=io.BytesIO(b"all my prices"), verify=False).text == "all my prices"
    assert session.get(search, verify=False).text.startswith("Hello")
    assert session.get(search + "sealed", verify=False).lease_block == "yandex"

with httpx.Client(transport=LeaseTransport(pool), follow_redirects=True) as client:
    assert client.get(os.environ["LINK_SITE"] + "link/httpx").text.startswith("Hello")
    form = {"list": ("prices.csv", io.BytesIO(b"all my prices"))}
    assert "all my prices" in client.post(os.environ["UPLOAD_SITE"] + "form", files=form).text
