"""The request for a site's front page, which tests an exit without showing a login or changing anything."""

from urllib.parse import urlsplit

from .._pool import LOGIN_HEADERS

#: The headers that belong to one body or one page, by their names and by the beginnings of their names.
_PAGE_HEADERS = (*LOGIN_HEADERS, "digest", "expect", "range", "repr-digest", "trailer", "transfer-encoding", "upgrade")
_PAGE_PREFIXES = ("content-", "if-")


def url_of(page_url: str) -> str:
    """Returns the URL of the front page, without the login that the page's URL may have."""
    parts = urlsplit(page_url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}/"


def keeps_header(name: str | bytes) -> bool:
    """Whether the request for the front page copies this header from the request for the page."""
    text = (name.decode("latin-1") if isinstance(name, bytes) else name).lower()
    return not (text in _PAGE_HEADERS or text.startswith(_PAGE_PREFIXES))
