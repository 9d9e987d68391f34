"""Tests which result a response gets, and whether the page or the exit is blamed for it in a crawl without pacing.

A ruling is what the user's rule has returned. A control request repeats a good page through the same exit.
"""

import pytest

from crawl_leases._lease.exit import Exit
from crawl_leases._responses.outcome import StatusCodes
from crawl_leases._rule.unpaced import Evidence, classify, needs_control

CODES = StatusCodes(banned=[403], rate_limited=[429])
#: The evidence for a page that has been refused once before, and for one that has been refused often.
AGAIN = {"attempt": 2, "page_was_refused": True}
OFTEN = {"attempt": 3, "page_was_refused": True, "page_is_refused_often": True}


@pytest.mark.parametrize(
    ("scheme", "status", "ruling", "result"),
    [
        ("http", 404, None, "OK"),
        ("http", 402, None, "Error"),
        ("http", 502, False, "Error"),
        ("https", 502, None, "OK"),
        ("http", 407, "OK", "Error"),
        ("https", 403, "OK", "OK"),
        ("https", 200, "Banned", "Banned"),
    ],
)
def test_what_a_response_looks_like(scheme, status, ruling, result):
    """Over http, a 402, 407 or 502 may come from the proxy, so it is an error. Over https, only the site can answer.

    A ruling wins over the status, except over a 407, which always is the proxy's.
    """
    assert CODES.read(f"{scheme}://shop.example.com/", status, None, ruling).result == result


@pytest.mark.parametrize(
    ("status", "facts", "control", "verdict"),
    [
        (403, {}, "Banned", "undecided"),
        (403, AGAIN, "OK", "undecided"),
        (403, OFTEN, "OK", "bad page"),
        (403, {**OFTEN, "control_has_worked": True}, "Banned", "bad page"),
        (403, OFTEN, "Banned", "undecided"),
        (403, OFTEN, "Error", "undecided"),
        (403, OFTEN, None, "undecided"),
        (403, {**OFTEN, "is_same_exit": True}, None, "bad page"),
        (403, {**OFTEN, "is_same_exit": True, "site_refuses_all": True}, None, "undecided"),
        (403, {**OFTEN, "has_fixed_address": False}, "OK", "undecided"),
        (403, {"is_last_attempt": True}, "Banned", "undecided"),
        (403, {**AGAIN, "is_robots_txt": True}, "Banned", "bad page"),
        (429, {"is_robots_txt": True}, None, "undecided"),
        (429, {}, "RateLimited", "banned exit"),
        (429, {"attempt": 2}, None, "undecided"),
        (429, AGAIN, "OK", "undecided"),
        (502, {"attempt": 6, "is_last_attempt": True}, None, "bad page"),
    ],
)
def test_verdicts_without_pacing(status, facts, control, verdict):
    """`facts` are fields of the `Evidence` about the page. `control` is the result of a control request.

    A page is bad if fixed exits refuse it often while another page works or no other exit is left, or if its last
    retry fails. robots.txt is bad at its second refusal. An exit is banned only if its control request is refused after
    a 429. In all other cases, one page cannot tell.
    """
    evidence = Evidence(CODES.read("http://shop.example.com/", status, None), **facts)
    found, _ = classify(evidence, control if needs_control(evidence) else None)
    assert found == verdict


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
    outcome = StatusCodes([403, 509], [429], paces=True).read_response(url, status, headers, ruling, exit)
    assert outcome.no_tunnel == (owner != "site")
    assert outcome.is_proxy_at_fault == (owner == "certainly the proxy")
    assert outcome.answer.startswith(f"status {status}" if owner == "site" else f"the proxy answered {status}")
    # Without pacing, the headers make no difference.
    assert CODES.read_response(url, status, headers, ruling, exit) == CODES.read(url, status, None, ruling)
