"""Answers challenges itself, and gets pages with a pass that is bound to its address: script_challenge.py POOL URL"""

import os
import re
import sys

from crawl_leases.requests import LeaseSession

pool, url = sys.argv[1:]


def crawl(session: LeaseSession, site: str, status: int, header: str) -> None:
    challenge = session.get(site + "first", verify=False)
    assert (challenge.status_code, challenge.headers[header]) == (status, "challenge"), challenge.text
    question = int(re.findall(r'data-question="(\d+)"', challenge.text)[0])
    assert session.post(site + "answer", data=str(2 * question), verify=False).text == "Passed"
    for path in ["first", "second", "third"]:
        page = session.get(site + path, verify=False)
        assert page.text.startswith("Hello"), (page.url, page.status_code, page.text)


for account in [None, "released-challenge"]:
    # The first response is a challenge.
    with LeaseSession(pool, session=account) as session:
        crawl(session, os.environ["AWS_HTTPS_SITE"], 202, "x-amzn-waf-action")

    # The challenge comes after a good page.
    with LeaseSession(pool, session=account) as session:
        assert session.get(os.environ["CLOUDFLARE_HTTPS_SITE"] + "public", verify=False).ok
        crawl(session, os.environ["CLOUDFLARE_HTTPS_SITE"], 403, "cf-mitigated")

# This program has declared that a 403 is no ban.
with LeaseSession(pool, banned_status=[]) as session:
    assert session.get(url).ok
    crawl(session, os.environ["CLOUDFLARE_SITE"], 403, "cf-mitigated")

# Every exit gets a 403 before any page has worked.
for account in ["released-challenge", None]:
    with LeaseSession(pool, session=account) as session:
        crawl(session, os.environ["CLOUDFLARE_SITE"], 403, "cf-mitigated")
