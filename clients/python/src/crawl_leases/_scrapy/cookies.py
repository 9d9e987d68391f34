"""Stores the cookies of refusals in Scrapy's cookie jar, and tells whether a request suggests a login.

We retry a refused request before Scrapy's CookiesMiddleware has seen the response, so the retry would lack the cookies
that the refusal has set. `RefusalCookies` remembers those cookies, because sending them back is no sign of a login.
"""

from scrapy import Request
from scrapy.crawler import Crawler
from scrapy.downloadermiddlewares.cookies import CookiesMiddleware
from scrapy.http import Headers, Response
from scrapy.utils.httpobj import urlparse_cached

from .._pool import LOGIN_HEADERS, LoginSign, RefusalCookies, Ticket
from .._responses.outcome import Outcome, Result


class Cookies:
    def __init__(self, crawler: Crawler) -> None:
        self._crawler = crawler
        self._of_refusals = RefusalCookies()

    def note_response(self, request: Request, response: Response, ticket: Ticket, outcome: Outcome) -> None:
        if not (set_cookie := _joined(response.headers, "set-cookie", ", ")):
            return
        is_refusal = outcome.result != Result.OK
        self._of_refusals.note_response(_host_of(request), set_cookie, is_refusal=is_refusal)
        # What the site says to another exit must not replace the cookie of a login. The cookie of a known block
        # marks the visitor, and would carry the ban to other exits.
        if not is_refusal or ticket.has_login_elsewhere or outcome.block:
            return
        if (middleware := self._crawler.get_downloader_middleware(CookiesMiddleware)) is not None:
            # The method of a subclass may do more than to store cookies.
            CookiesMiddleware.process_response(middleware, request, response)

    def sends_login(self, request: Request) -> bool:
        return self._of_refusals.sends_login(_host_of(request), _login_headers(request))

    def sign_of(self, request: Request, response: Response | None, outcome: Outcome) -> LoginSign:
        """Returns whether this attempt suggests that the spider has logged in."""
        headers = _login_headers(request)
        set_cookie = _joined(response.headers, "set-cookie", ", ") if response else ""
        is_refusal = outcome.result != Result.OK
        return self._of_refusals.sign_of(_host_of(request), request.method, headers, set_cookie, is_refusal=is_refusal)


def _login_headers(request: Request) -> dict[str, str]:
    return {name: _joined(request.headers, name, "; ") for name in LOGIN_HEADERS}


def _host_of(request: Request) -> str:
    return urlparse_cached(request).hostname or ""


def _joined(headers: Headers, name: str, separator: str) -> str:
    return separator.join(value.decode("latin-1") for value in headers.getlist(name))
