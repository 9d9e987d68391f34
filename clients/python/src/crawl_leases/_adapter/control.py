"""Builds the parts of a control request, which tests an exit without showing a login or changing anything."""

from urllib.parse import urlsplit

#: The headers that describe the client. Any other one may carry a login.
_HEADERS = ("user-agent", "accept", "accept-encoding", "accept-language")
_PREFIXES = ("sec-ch-ua", "sec-fetch-")


def url_of(page_url: str, path: str) -> str:
    """Returns the URL of this path at the page's origin, without the login that the page's URL may have."""
    parts = urlsplit(page_url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{path}"


def keeps_header(name: str | bytes) -> bool:
    """Whether a control request copies this header from the request for the page."""
    text = (name.decode("latin-1") if isinstance(name, bytes) else name).lower()
    return text in _HEADERS or text.startswith(_PREFIXES)
