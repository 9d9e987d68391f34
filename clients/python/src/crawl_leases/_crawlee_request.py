"""A request of Crawlee, and the request that follows a redirect.

Crawlee's client would follow redirects itself, but does not show at which hop a page has failed.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Self
from urllib.parse import urlsplit

from crawlee import HttpHeaders
from crawlee.http_clients import HttpClient, HttpResponse
from crawlee.sessions import Session
from yarl import URL

from ._adapter import control
from ._responses.outcome import REDIRECTS

BODY_HEADERS = ("content-encoding", "content-language", "content-length", "content-location", "content-type")
#: These are not sent on to another scheme, host or port.
ORIGIN_HEADERS = ("authorization", "cookie", "proxy-authorization")


async def send_request(client: HttpClient, url: str, **arguments: Any) -> HttpResponse:
    return await client.send_request(url, **arguments)


@dataclass(frozen=True)
class Hop:
    """One request in a chain of redirects, which may be the first."""

    url: str
    #: It limits one attempt with all its redirects.
    timeout: timedelta
    method: str = "GET"
    headers: Mapping[str, str] | None = None
    payload: bytes | None = None
    session: Session | None = None
    #: Calls the method of Crawlee's client that the program has asked for.
    send: Callable[..., Awaitable[HttpResponse]] = send_request
    is_stream: bool = False
    #: How many redirects have led here.
    redirects: int = 0
    #: A control request follows no redirect, and gets none of the headers of the client.
    is_control: bool = False

    @property
    def arguments(self) -> dict[str, Any]:
        headers = HttpHeaders(dict(self.headers or {}))
        return {"method": self.method, "headers": headers, "payload": self.payload, "session": self.session}

    @property
    def headers_with_login(self) -> Mapping[str, str]:
        """Adds the cookies of the session and the user in the URL, for which Crawlee's client makes headers later."""
        cookies = self.session.cookies.get_cookie_string(self.url) if self.session else ""
        later = {"cookie": cookies, "authorization": urlsplit(self.url).username}
        return {**(self.headers or {}), **{name: value for name, value in later.items() if value}}

    def control_request(self, method: str, url: str) -> "Hop":
        headers = {name: value for name, value in (self.headers or {}).items() if control.keeps_header(name)}
        return Hop(url, self.timeout, method, headers=headers, is_control=True)

    def follow(self, response: HttpResponse) -> Self | None:
        """Returns the request that a redirect asks for, by the rules of the Fetch standard."""
        status = response.status_code
        url = URL(self.url, encoded=True)
        if status not in REDIRECTS or not (location := response.headers.get("location")):
            return None
        target = url.join(URL(location, encoded=True))
        if target.scheme not in ("http", "https"):
            return None
        hop = replace(self, url=str(target), redirects=self.redirects + 1)
        is_see_other = status == 303 and self.method not in ("GET", "HEAD")
        is_moved_post = status in (301, 302) and self.method == "POST"
        if is_see_other or is_moved_post:
            hop = replace(hop._without(*BODY_HEADERS), method="GET", payload=None)
        return hop if str(target.origin()) == str(url.origin()) else hop._without(*ORIGIN_HEADERS)

    def _without(self, *names: str) -> Self:
        return replace(self, headers={key: it for key, it in (self.headers or {}).items() if key.lower() not in names})
