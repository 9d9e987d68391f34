"""Brings a request up to date before a retry: it gets the present cookies of its jar, and `auth` signs it again.

These are the parts that requests and httpx have in common. Those libraries tell a transport neither their jar nor
their `auth`, so we read both from the calling frames.

If we find no jar, a refusal that sets a new cookie may be returned to the program instead, so that the library stores
the cookie. That is only a last resort: bans set cookies too, and a program without retries would lose those pages.

The jar gets no cookie from another exit than that of a login, because it might replace the login. Nor does it get
those of a known block page that is retried, which mark the visitor and would carry the ban to other exits.
"""

from collections import Counter
from collections.abc import Callable, MutableMapping
from typing import TypeVar
from urllib.parse import urlsplit

from .._pool import name_and_value, sent_cookies

Request = TypeVar("Request")


def own_cookies(header: str, from_jar: str) -> list[str]:
    """Returns the cookies in a request's header that have not come from its jar."""
    in_jar = set(map(name_and_value, sent_cookies(from_jar)))
    return [cookie for cookie in sent_cookies(header) if name_and_value(cookie) not in in_jar]


def set_cookies(headers: MutableMapping[str, str], own: list[str], from_jar: str) -> None:
    """Sets the header Cookie. The request's own cookies win over those of the jar."""
    own_names = {_name_of(cookie) for cookie in own}
    cookies = [cookie for cookie in sent_cookies(from_jar) if _name_of(cookie) not in own_names] + own
    if cookies:
        headers["Cookie"] = "; ".join(cookies)
    else:
        headers.pop("Cookie", None)


def sign_again(url: str, sign: Callable[[str], tuple[Request, str] | None]) -> Request | None:
    """Returns the request with a new signature, or None if it cannot be signed twice.

    `sign` runs `auth` on a copy of the request with this URL, and returns the result and its URL. The libraries keep no
    unsigned request. So if `auth` adds parameters that the URL already has, it runs again without the old ones.
    """
    signed = sign(url)
    if signed is None:
        return None
    request, signed_url = signed
    if not is_same_page(signed_url, url):
        return None
    old_names = _parameter_names(url)
    added_names = _parameter_names(signed_url) - old_names
    doubled = added_names.keys() & old_names.keys()
    if not doubled:
        return request
    parts = urlsplit(url)
    query = "&".join(parameter for parameter in parts.query.split("&") if parameter.partition("=")[0] not in doubled)
    signed = sign(parts._replace(query=query).geturl())
    if signed is None:
        return None
    request, _ = signed
    return request


def is_same_page(url: str, other: str) -> bool:
    """Whether the URLs have the same origin and path."""
    return urlsplit(url)[:3] == urlsplit(other)[:3]


def _name_of(cookie: str) -> str:
    name, _ = name_and_value(cookie)
    return name


def _parameter_names(url: str) -> Counter[str]:
    return Counter(parameter.partition("=")[0] for parameter in urlsplit(url).query.split("&") if parameter)
