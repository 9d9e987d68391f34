"""A request of curl_cffi that can be sent again, and the request that follows a redirect.

curl would follow redirects within one call. The adapter does it instead, so that each of these requests, which we
call hops, gets its own lease and keeps the site's rate.
"""

import re
import string
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Self
from urllib.parse import quote, unquote, urljoin, urlsplit

from curl_cffi import Cookies, CurlECode, CurlFollow, CurlInfo, CurlOpt, Headers, Response
from curl_cffi import Request as CurlRequest
from curl_cffi.requests.exceptions import InvalidSchema, InvalidURL, TooManyRedirects, UnrewindableBodyError
from curl_cffi.requests.session import BaseSession
from curl_cffi.requests.utils import update_url_params

from .._adapter import front_page
from .._adapter.uploads import position_in
from .._pool import LOGIN_HEADERS
from ..errors import ConfigurationError

#: The attributes that hold a session's settings. Its connections are in other attributes.
SETTINGS = {"cookies", *(name for name in vars(BaseSession()) if not name.startswith("_"))}
PORTS = {"http": 80, "https": 443}
BODY_ARGUMENTS = ("data", "content", "json", "multipart")
BODY_HEADERS = ("content-type", "content-length", "content-encoding", "transfer-encoding")
#: These are not sent on to another scheme, host or port.
ORIGIN_HEADERS = ("authorization", "cookie", "host")
#: The arguments that cannot work with leases, and the reasons.
UNSUPPORTED = {
    **dict.fromkeys(["proxy", "proxies", "proxy_auth"], "the lease chooses the proxy"),
    **dict.fromkeys(["curl", "async_curl", "curl_share"], "each exit has its own handles and connections"),
    "retry": "the adapter retries by itself. Use retries",
    "cache": "it would store block pages",
    "content_callback": "it would also get the pages of refused attempts. Use stream=True",
}
UNSUPPORTED_OPTIONS = (CurlOpt.PROXY, CurlOpt.NOPROXY, CurlOpt.UNIX_SOCKET_PATH, CurlOpt.FOLLOWLOCATION)


def check_arguments(arguments: Mapping[str, Any]) -> None:
    """Raises an error for each argument of a session or a request that cannot work with leases."""
    for name, reason in UNSUPPORTED.items():
        if arguments.get(name):
            raise ConfigurationError(f"remove {name} from the arguments for curl_cffi: {reason}")
    for option in UNSUPPORTED_OPTIONS:
        if option in (arguments.get("curl_options") or {}):
            raise ConfigurationError(f"remove {option.name} from curl_options: the adapter decides where requests go")
    if arguments.get("allow_redirects") not in (None, False, CurlFollow.ALL, CurlFollow.OBEYCODE):
        raise ConfigurationError("allow_redirects must be True or False, because only the proxy resolves host names")


@dataclass
class Request:
    method: str
    url: str
    #: The attributes of the session, and the keyword arguments of its method `request`.
    settings: dict[str, Any]
    arguments: dict[str, Any]
    #: Where the body begins, if it is in a file that can be read again.
    position: int | None = None
    #: The redirects that have led here.
    history: tuple[Response, ...] = ()
    #: The session's cookies, unless it discards new ones. A hop has a copy in its settings.
    jar: Cookies | None = None

    @classmethod
    def of(cls, session: BaseSession[Any], method: str, url: str, arguments: dict[str, Any]) -> Self:
        settings = {name: getattr(session, name) for name in SETTINGS}
        check_arguments(settings | {"retry": session.retry.count})
        check_arguments(arguments)
        for params in filter(None, (session.params, arguments.pop("params", None))):
            url = update_url_params(url, params)
        url = urljoin(session.base_url, url) if session.base_url else url
        # As in curl, the scheme may be missing or in upper case.
        if not re.match(r"\w+://", url):
            url = f"http://{url}"
        scheme, rest = url.split("://", 1)
        url = f"{scheme.lower()}://{rest}"
        _origin(url)  # This raises an error for a URL that no proxy serves.
        if arguments.get("multipart"):
            # curl_cffi would add these parts again in each attempt.
            for name, value in (arguments.pop("data", None) or {}).items():
                arguments["multipart"].addpart(name=name, data=value.encode() if isinstance(value, str) else value)
        request = cls(method.upper(), url, settings | {"params": None, "base_url": None}, arguments)
        request.position = position_in(request._body)
        request.jar = None if session.discard_cookies or arguments.get("discard_cookies") else session.cookies
        return request

    def option(self, name: str) -> Any:
        """Returns an argument of the request, or else the setting of the session."""
        value = self.arguments.get(name)
        return self.settings.get(name) if value is None else value

    @property
    def _body(self) -> Any:
        return self.arguments.get("content") or self.arguments.get("data")

    @property
    def can_resend(self) -> bool:
        return self.position is not None or isinstance(self.arguments.get("content"), str | bytes | bytearray | None)

    def rewind(self) -> None:
        if self.position is not None:
            self._body.seek(self.position)

    @property
    def headers(self) -> Headers:
        """The headers as far as they show a login. curl makes the real ones later, so some values are placeholders."""
        headers = Headers(self.settings["headers"])
        url = urlsplit(self.url)
        headers.update(self.arguments.get("headers"))
        # curl_cffi gives a cookie without a domain the host of the request, and adds ".local" to a host without a dot.
        morsels = self.settings["cookies"].get_cookies_for_curl(CurlRequest(self.url, headers, self.method))
        hosts = (f".{url.hostname}", f".{url.hostname}.local")
        matching = [it for it in morsels if any(host.endswith(f".{it.hostname.lstrip('.')}") for host in hosts)]
        cookies = [f"{it.name}={it.value}" for it in matching]
        if self.arguments.get("cookies") or headers.get("cookie"):
            cookies.append("own=sent")
        if cookies:
            headers["cookie"] = "; ".join(cookies)
        if self.option("auth") or url.username:
            headers["authorization"] = "sent"
        return headers

    def keep_cookies(self, response: Any) -> None:
        """Stores the cookies of the response in the session's jar, and in a hop's own copy of that."""
        changes = response.infos[CurlInfo.COOKIECHANGES]
        if self.jar is not None:
            self.jar.update_cookies_from_curl_changes(changes)
        if self.history:
            self.settings["cookies"].update_cookies_from_curl_changes(changes)

    def renew(self) -> Self:
        """Gives a hop the session's present cookies. The first request reads them itself when it is sent."""
        if self.history and self.jar is not None:
            for cookie in list(self.jar.jar):
                if cookie.domain:
                    self.settings["cookies"].jar.set_cookie(cookie)
        return self

    def complete(self, response: Response) -> None:
        """Makes the last response look as if curl had followed the redirects."""
        response.history = list(self.history)
        response.redirect_count = len(self.history)
        response.elapsed = sum((hop.elapsed for hop in self.history), response.elapsed)
        response.request = self.history[0].request if self.history else response.request
        response.infos = {info: response.infos[info] for info in self.settings["curl_infos"]}

    def target_of(self, response: Any) -> str:
        """Returns the URL of a redirect that is to be followed, and otherwise an empty string."""
        if not (self.option("allow_redirects") and 300 <= response.status_code < 400):
            return ""
        # curl names the URL only after the whole body, but a stream returns earlier.
        locations = [value for name, value in response.headers.raw if name.lower() == b"location" and value]
        if response.redirect_url or not locations:
            return str(response.redirect_url)
        location = quote(locations[0], safe=string.punctuation)
        try:
            return urljoin(str(response.url), location)
        except ValueError:
            return location  # `follow` raises curl_cffi's error for it.

    def follow(self, response: Any) -> Self:
        """Returns the request that this redirect asks for."""
        limit = self.option("max_redirects")
        if 0 <= limit <= len(self.history):
            self.complete(response)
            raise TooManyRedirects(f"Maximum ({limit}) redirects followed", CurlECode.TOO_MANY_REDIRECTS, response)
        # This binds the cookies without a domain to the first host, as curl does.
        cookies = Cookies()
        for source in (self.settings["cookies"], Cookies(self.arguments.get("cookies"))):
            cookies.update_cookies_from_curl(source.get_cookies_for_curl(response.request))
        cookies.update_cookies_from_curl_changes(response.infos[CurlInfo.COOKIECHANGES])
        hop = replace(
            self,
            url=self.target_of(response),
            settings=self.settings | {"headers": Headers(), "cookies": cookies},
            arguments=self.arguments | {"headers": Headers(response.request.headers), "cookies": None, "quote": False},
            history=(*self.history, response),
        )
        status = response.status_code
        is_see_other = status == 303 and self.method != "HEAD"
        is_moved_post = status in (301, 302) and self.method == "POST"
        if is_see_other or is_moved_post:
            hop.method = "GET"
            hop.position = None
            hop._remove(BODY_ARGUMENTS, BODY_HEADERS)
        elif not self.can_resend:
            message = "the redirect needs the request's body again, but that can be read only once"
            raise UnrewindableBodyError(message, CurlECode.SEND_FAIL_REWIND, response)
        if _origin(hop.url) != _origin(self.url):
            hop.settings["auth"] = None
            hop._remove(("auth",), ORIGIN_HEADERS)
        elif (login := urlsplit(self.url)).username and not (self.option("auth") or urlsplit(hop.url).username):
            hop.arguments["auth"] = unquote(login.username), unquote(login.password or "")
        return hop

    def without_login(self) -> Self:
        settings = self.settings | {"headers": Headers(), "cookies": Cookies(), "auth": None}
        anonymous = replace(self, settings=settings, arguments=self.arguments | {"headers": self.headers})
        anonymous._remove(("auth", "cookies"), LOGIN_HEADERS)
        return anonymous

    def front_page(self) -> Self:
        front = replace(self.without_login(), method="GET", url=front_page.url_of(self.url), position=None, history=())
        page_headers = tuple(name for name in front.arguments["headers"] if not front_page.keeps_header(name))
        front._remove((*BODY_ARGUMENTS, "stream"), page_headers)
        return front

    def _remove(self, arguments: tuple[str, ...], headers: tuple[str, ...]) -> None:
        self.arguments |= dict.fromkeys(arguments)
        for name in headers:
            self.arguments["headers"].pop(name, None)


def _origin(url: str) -> tuple[object, ...]:
    """Returns scheme, host and port. Raises curl_cffi's errors for a URL that no proxy serves, such as a `file` one."""
    try:
        parts = urlsplit(url)
        origin = parts.scheme, parts.hostname, parts.port or PORTS.get(parts.scheme)
    except ValueError:
        raise InvalidURL("the URL has no valid host and port", CurlECode.URL_MALFORMAT) from None
    if parts.scheme not in PORTS:
        raise InvalidSchema(f"a lease serves only http and https, not {parts.scheme[:20]!r}")
    return origin
