"""Keeps to a ceiling, rotates, and reports a ban and a rate limit with the adapter for requests: adapter.py POOL"""

import os
import sys

from crawl_leases.requests import LeaseSession

with LeaseSession(sys.argv[1], rotate=True, max_leases=1, ttl=10) as session:
    for site in ["BANNING_HTTPS_SITE", "BUSY_HTTPS_SITE"]:
        assert session.get(os.environ[site], verify=False).text.startswith("Hello"), site
    greetings = set()
    while len(greetings) < 2:
        page = session.get(os.environ["CEILING_SITE"])
        assert page.text.startswith("Hello"), page.text
        greetings.add(page.text)
