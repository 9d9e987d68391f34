"""Gets the last response or the timeout of its library when a page's time is up: script_deadline.py POOL URL"""

import os
import sys

import httpx
import requests
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

pool, url = sys.argv[1:]
silent = os.environ["SILENT_SITE"]

with LeaseSession(pool, deadline=60) as session:
    assert session.get(url, timeout=15).text.startswith("Hello")

with LeaseSession(pool, deadline=8) as session:
    assert session.get(os.environ["LOCKED_SITE"]).status_code == 429
    try:
        session.get(silent)
        sys.exit("requests has raised no exception")
    except requests.Timeout:
        pass

with httpx.Client(transport=LeaseTransport(pool, deadline=2), timeout=None) as client:
    try:
        client.get(silent)
        sys.exit("httpx has raised no exception")
    except httpx.TimeoutException:
        pass
