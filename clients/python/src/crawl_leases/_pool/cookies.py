"""Reads cookies from headers, and remembers those that only refusals have set. These are no sign of a login."""

import re
from collections import OrderedDict, deque
from collections.abc import Mapping

from .. import _background
from .login import LoginSign

#: The number of cookies that are remembered.
COOKIES = 1000
#: The number of latest values that are remembered of each. A jar has only the last one.
VALUES = 64
#: Libraries join several Set-Cookie headers with commas. The comma in a date is not followed by a name and "=".
_SET_COOKIE = re.compile(r"(?:^|,)\s*([^\s;,=]+=[^;,]*)")


def sent_cookies(header: str) -> list[str]:
    """Returns the parts of a Cookie header, such as `key=1`."""
    return [cookie for part in header.split(";") if (cookie := part.strip())]


def name_and_value(cookie: str) -> tuple[str, str]:
    """Splits a cookie, and removes the quotes that some libraries put around its value."""
    name, _, value = cookie.partition("=")
    return name, value.strip().strip('"')


class RefusalCookies:
    """The cookies that only refusals have set. Any thread may call its methods.

    Their argument `set_cookie` has all Set-Cookie headers of a response, joined with commas.
    """

    def __init__(self) -> None:
        self._lock = _background.lock()
        #: The latest values of each cookie, by host and name.
        self._values: OrderedDict[tuple[str, str], deque[str]] = OrderedDict()
        #: The hosts and names for which `hand_over` has returned True.
        self._handed_over: deque[tuple[str, str]] = deque(maxlen=COOKIES)

    def note_response(self, host: str, set_cookie: str, *, is_refusal: bool) -> None:
        """Remembers the cookies of a refusal, and forgets those that another response sets too."""
        with self._lock:
            for name, value in map(name_and_value, _SET_COOKIE.findall(set_cookie)):
                values = self._values.pop((host, name), deque(maxlen=VALUES))
                if is_refusal:
                    values.append(value)
                    self._values[host, name] = values
            while len(self._values) > COOKIES:
                self._values.popitem(last=False)

    def sign_of(
        self, host: str, method: str, request_headers: Mapping[str, str], set_cookie: str, *, is_refusal: bool
    ) -> LoginSign:
        """Returns whether an attempt suggests a login, without counting the cookies that only refusals have set."""
        cookies = map(name_and_value, sent_cookies(request_headers.get("cookie") or ""))
        with self._lock:
            if method == "POST" and not is_refusal:
                # A site may tie a login to the cookie that the visitor already has.
                self._values = OrderedDict(
                    ((other, name), values) for (other, name), values in self._values.items() if other != host
                )
            has_own_cookie = any(value not in self._values.get((host, name), ()) for name, value in cookies)
        login = {"cookie": has_own_cookie, "authorization": request_headers.get("authorization")}
        return LoginSign.of(method, login, {} if is_refusal else {"set-cookie": set_cookie})

    def sends_login(self, host: str, request_headers: Mapping[str, str]) -> bool:
        """Whether a request that is about to be sent has a sign of a login."""
        return self.sign_of(host, "GET", request_headers, "", is_refusal=False) is LoginSign.SENT

    def hand_over(self, host: str, request_headers: Mapping[str, str], set_cookie: str) -> bool:
        """Returns whether a refusal sets a cookie that the request has lacked, so that the library should get it.

        This is True only once for each host and name.
        """
        sent = dict(map(name_and_value, sent_cookies(request_headers.get("cookie") or "")))
        received = dict(map(name_and_value, _SET_COOKIE.findall(set_cookie)))
        with self._lock:
            new = [(host, name) for name in received.keys() - sent.keys() if (host, name) not in self._handed_over]
            self._handed_over.extend(new)
        return bool(new)
