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

from .._adapter import control
from .._adapter.uploads import position_in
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
#: The options of curl that can show a login.
LOGIN_OPTIONS = (
    *(CurlOpt.USERPWD, CurlOpt.USERNAME, CurlOpt.PASSWORD, CurlOpt.XOAUTH2_BEARER, CurlOpt.AWS_SIGV4, CurlOpt.NETRC),
    *(CurlOpt.COOKIE, CurlOpt.COOKIEFILE, CurlOpt.HTTPHEADER, CurlOpt.REFERER, CurlOpt.SSLCERT),
)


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
    """One call of curl_cffi's `session.request`, with all that is needed to make it again through another exit."""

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
        """Checks the program's call, and returns its first request. That takes `arguments` over, and changes them."""
        settings = {name: getattr(session, name) for name in SETTINGS}
        check_arguments(settings | {"retry": session.retry.count})
        check_arguments(arguments)
        whole_url = _whole_url(session, url, arguments.pop("params", None))
        _origin(whole_url)  # This raises an error for a URL that no proxy serves.
        if arguments.get("multipart"):
            # curl_cffi would add these parts again in each attempt.
            for name, value in (arguments.pop("data", None) or {}).items():
                arguments["multipart"].addpart(name=name, data=value.encode() if isinstance(value, str) else value)
        # The URL now includes these two settings, so curl_cffi must not apply them again.
        request = cls(method.upper(), whole_url, settings | {"params": None, "base_url": None}, arguments)
        request.position = position_in(request._body)
        discards_cookies = session.discard_cookies or arguments.get("discard_cookies")
        request.jar = None if discards_cookies else session.cookies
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
        headers.update(self.arguments.get("headers"))
        cookies = self._cookies_of_session(headers)
        if self.arguments.get("cookies") or headers.get("cookie"):
            cookies.append("own=sent")
        if cookies:
            headers["cookie"] = "; ".join(cookies)
        if self.option("auth") or urlsplit(self.url).username:
            headers["authorization"] = "sent"
        return headers

    def _cookies_of_session(self, headers: Headers) -> list[str]:
        """Returns `name=value` for each cookie in the settings whose domain includes the host of this request."""
        hostname = urlsplit(self.url).hostname
        # curl_cffi gives a cookie without a domain the host of the request, and adds ".local" to a host without a dot.
        hosts = (f".{hostname}", f".{hostname}.local")
        cookies = []
        for cookie in self.settings["cookies"].get_cookies_for_curl(CurlRequest(self.url, headers, self.method)):
            domain = f".{cookie.hostname.lstrip('.')}"
            if any(host.endswith(domain) for host in hosts):
                cookies.append(f"{cookie.name}={cookie.value}")
        return cookies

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
        if response.redirect_url:
            return str(response.redirect_url)
        # curl names the URL only after the whole body, but a stream returns earlier.
        locations = [value for name, value in response.headers.raw if name.lower() == b"location" and value]
        if not locations:
            return str(response.redirect_url)
        location = quote(locations[0], safe=string.punctuation)
        try:
            return urljoin(str(response.url), location)
        except ValueError:
            return location  # `follow` raises curl_cffi's error for it.

    def follow(self, response: Any) -> Self:
        """Returns the request that this redirect asks for."""
        limit = self.option("max_redirects")
        has_limit = limit >= 0
        if has_limit and len(self.history) >= limit:
            self.complete(response)
            raise TooManyRedirects(f"Maximum ({limit}) redirects followed", CurlECode.TOO_MANY_REDIRECTS, response)
        cookies = self._cookies_after(response)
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
            hop._remove(arguments=BODY_ARGUMENTS, headers=BODY_HEADERS)
        elif not self.can_resend:
            message = "the redirect needs the request's body again, but that can be read only once"
            raise UnrewindableBodyError(message, CurlECode.SEND_FAIL_REWIND, response)
        if _origin(hop.url) == _origin(self.url):
            self._pass_on_login_of_url(hop)
        else:
            hop.settings["auth"] = None
            hop._remove(arguments=("auth",), headers=ORIGIN_HEADERS)
        return hop

    def _cookies_after(self, redirect: Any) -> Cookies:
        """Returns the cookies for the next hop: those of the session, of the request and of the redirect."""
        # This binds the cookies without a domain to the first host, as curl does.
        cookies = Cookies()
        for source in (self.settings["cookies"], Cookies(self.arguments.get("cookies"))):
            cookies.update_cookies_from_curl(source.get_cookies_for_curl(redirect.request))
        cookies.update_cookies_from_curl_changes(redirect.infos[CurlInfo.COOKIECHANGES])
        return cookies

    def _pass_on_login_of_url(self, hop: Self) -> None:
        """Gives the hop the user and the password in this request's URL, unless it has another login."""
        url = urlsplit(self.url)
        if not url.username or self.option("auth") or urlsplit(hop.url).username:
            return
        hop.arguments["auth"] = unquote(url.username), unquote(url.password or "")

    def control_request(self, method: str, url: str) -> Self:
        """Returns a request without a login or a body."""
        settings: dict[str, Any] = self.settings | {
            "headers": Headers(),
            "cookies": Cookies(),
            "auth": None,
            "cert": None,
        }
        settings["curl_options"] = {key: it for key, it in settings["curl_options"].items() if key not in LOGIN_OPTIONS}
        headers = {name: value for name, value in self.headers.items() if control.keeps_header(name)}
        arguments = self.arguments | dict.fromkeys((*BODY_ARGUMENTS, "auth", "cookies", "cert", "referer", "stream"))
        return type(self)(method, url, settings, arguments | {"headers": Headers(headers), "allow_redirects": False})

    def _remove(self, arguments: tuple[str, ...], headers: tuple[str, ...]) -> None:
        self.arguments |= dict.fromkeys(arguments)
        for name in headers:
            self.arguments["headers"].pop(name, None)


def _whole_url(session: BaseSession[Any], url: str, params: Any) -> str:
    """Returns the URL that curl_cffi would request: with all parameters, the session's base URL and a scheme."""
    if session.params:
        url = update_url_params(url, session.params)
    if params:
        url = update_url_params(url, params)
    if session.base_url:
        url = urljoin(session.base_url, url)
    # As in curl, the scheme may be missing or in upper case.
    if not re.match(r"\w+://", url):
        url = f"http://{url}"
    scheme, rest = url.split("://", 1)
    return f"{scheme.lower()}://{rest}"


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
