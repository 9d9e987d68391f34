"""Logs in as a browser, follows redirects, and handles errors.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

from clients import SITE, curl_session
from curl_cffi import CurlInfo
from curl_cffi.requests.exceptions import RequestException

with curl_session(base_url=SITE, impersonate="chrome", curl_infos=[CurlInfo.CONTENT_TYPE]) as session:
    response = session.post("/login", data={"user": "jane"})
    print(response.url, response.text, [(hop.status_code, hop.url) for hop in response.history], dict(session.cookies))
    print("asked for", response.request.method, response.request.url, response.infos)
    print(session.get("/moved/301/echo", auth=("jane", "secret"), referer="https://example.com/").text)
    print(session.get(SITE.replace("//", "//jane:p%40ss@") + "/moved/302/echo").text)
    for path in ("/missing", "/untidy-redirect", "/moved/301/moved/302/account"):
        try:
            session.get(path, max_redirects=1).raise_for_status()
        except RequestException as error:
            print(type(error).__name__, error.code, error.response.status_code, error.response.redirect_count)
    response = session.get("/cyrillic")
    response.encoding = "cp1251"
    print(ascii(response.text))
    session.upkeep()
try:
    session.get("/account")
except RequestException as error:
    print(type(error).__name__)
