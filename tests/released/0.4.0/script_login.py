"""Logs in with a cookie, and reads one page at a time, while another crawl rotates: script_login.py POOL URL"""

import os
import sys

import httpx
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

pool, url = sys.argv[1:]
site, https_site = os.environ["LOGIN_SITE"], os.environ["LOGIN_HTTPS_SITE"]

with (
    LeaseSession(pool) as session,
    httpx.Client(transport=LeaseTransport(pool, verify=False), follow_redirects=True) as client,
):
    assert session.post(site + "login", data={"user": "me"}).text.startswith("Hello")
    assert client.post(https_site + "login", data={"user": "me"}).text.startswith("Hello")

    def read_mail() -> None:
        for page in [session.get(site + "mail/1"), client.get(https_site + "mail/1")]:
            assert page.text.startswith("Hello"), (page.url, page.text)

    greetings = set()
    with LeaseSession(pool, rotate=True, max_leases=1) as rotating:
        assert rotating.get(url).ok
        while len(greetings) < 2:
            greetings.add(rotating.get(os.environ["CEILING_SITE"]).text)
            read_mail()

    # A page that fails for everybody does not log the crawl out.
    assert client.get(https_site + "crash").status_code == 500
    read_mail()
    assert session.get(site + "forbidden").status_code == 403
    read_mail()

with LeaseSession(pool, session="released-login") as session:
    assert session.post(https_site + "login", data={"user": "me"}, verify=False).text.startswith("Hello")
    cookies = session.cookies

# The account is still logged in when the program runs again.
with LeaseSession(pool, session="released-login") as session:
    assert session.get(https_site + "mail/1", cookies=cookies, verify=False).text.startswith("Hello")
