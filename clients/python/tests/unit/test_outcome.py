"""Tests which result a response gets. A ruling is what the user's rule has returned."""

import pytest

from crawl_leases._lease.exit import Exit
from crawl_leases._responses.outcome import StatusCodes

CODES = StatusCodes(banned=[403], rate_limited=[429])


@pytest.mark.parametrize(
    ("scheme", "status", "ruling", "result"),
    [
        ("http", 404, None, "OK"),
        ("http", 402, None, "Error"),
        ("http", 502, False, "Error"),
        ("https", 402, None, "OK"),
        ("http", 407, "OK", "Error"),
        ("https", 403, "OK", "OK"),
        ("https", 200, "Banned", "Banned"),
    ],
)
def test_what_a_response_looks_like(scheme, status, ruling, result):
    """Over http, a 402 or 407 may come from the proxy, so it is an error. Over https, only the site can answer.

    A ruling wins over the status, except over a 407, which always is the proxy's.
    """
    assert CODES.read(f"{scheme}://shop.example.com/", status, None, ruling).result == result


#: The header with which Squid marks its own error pages.
SQUID = {"x-squid-error": "ERR_ACCESS_DENIED 0"}


@pytest.mark.parametrize(
    ("scheme", "status", "headers", "ruling", "owner"),
    [
        ("http", 402, {}, None, "certainly the proxy"),
        ("http", 407, {}, "OK", "certainly the proxy"),
        ("http", 429, {"x-brd-err-code": "client_10110"}, None, "certainly the proxy"),
        ("http", 403, SQUID, None, "proxy"),
        ("http", 401, {"server": "tinyproxy/1.11.1"}, None, "proxy"),
        ("http", 502, {"proxy-status": "gateway; error=dns_error"}, None, "proxy"),
        ("http", 502, {"proxy-status": "gateway; received-status=502"}, None, "site"),
        ("http", 403, {"via": "1.1 tinyproxy", "server": "squid/5.7"}, None, "site"),
        ("http", 500, {"x-error-message": "no such user"}, None, "site"),
        ("http", 403, SQUID, "Banned", "site"),
        ("http", 509, SQUID, None, "site"),
        ("https", 403, SQUID, None, "site"),
        ("https", 402, {}, None, "site"),
    ],
)
def test_a_page_of_the_proxy_is_told_from_one_of_the_site(scheme, status, headers, ruling, owner):
    """`owner` is who has sent the response. With "certainly the proxy", the proxy is also blamed for it."""
    url = f"{scheme}://shop.example.com/"
    exit = Exit("http://proxy:3128", None, "uid", 1)
    outcome = StatusCodes([403, 509], [429]).read_response(url, status, headers, ruling, exit)
    assert outcome.no_tunnel == (owner != "site")
    assert outcome.is_proxy_at_fault == (owner == "certainly the proxy")
    assert outcome.answer.startswith(f"status {status}" if owner == "site" else f"the proxy answered {status}")
