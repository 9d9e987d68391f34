"""Needs retries with new cookies and signatures, and a session that leaves a ban: script_retries.py POOL URL"""

import os
import sys
import uuid

import requests
from crawl_leases.requests import LeaseSession

pool, url = sys.argv[1:]


def sign(request: requests.PreparedRequest) -> requests.PreparedRequest:
    request.headers["X-Nonce"] = uuid.uuid4().hex
    return request


with LeaseSession(pool) as session:
    assert session.get(url).text.startswith("Hello")
    assert session.get(os.environ["TICKET_HTTPS_SITE"], verify=False).text.startswith("Hello")
    assert session.get(os.environ["NONCE_HTTPS_SITE"], auth=sign, verify=False).text.startswith("Hello")

with LeaseSession(pool, session="account-7") as session:
    pages = {session.get(os.environ["BANNING_SITE"] + str(page)).text for page in range(5)}
    assert len(pages) == 1 and pages.pop().startswith("Hello")
