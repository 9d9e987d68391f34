"""The responses and failures that the sites and proxies of the benchmark `failures` can give.

cases.py draws from them. The proxies' answers imitate those of squid, tinyproxy and vendors.
"""

import json
from functools import cache
from pathlib import Path
from typing import NamedTuple

KNOWN_BLOCKS = Path(__file__).resolve().parents[3] / "config/known-blocks.json"


class Answer(NamedTuple):
    """A response of a site or a proxy. With the status 0, it stands for a failure without a response."""

    status: int
    reason: str
    headers: dict[str, str] = {}
    #: The part of the headers that tells a user what is wrong.
    code: str = ""
    #: Only a block page from KNOWN_BLOCKS has `body`, `title` and `helps`. Its `code` is the name of the block.
    body: str | None = None
    title: str = ""
    #: What gets a crawler past the block, such as "browser".
    helps: str = ""

    def __str__(self) -> str:
        return f"{self.status or ''} {self.reason} {self.code}".strip()

    @property
    def shows_its_author(self) -> bool:
        """Whether a client can tell over plain HTTP that this answer is from the proxy, and not from the site."""
        return self.status in (402, 407) or "Proxy-Status" in self.headers or "Server" in self.headers


# Failures without a response. With NO_NAME and NO_LISTENER, the proxy cannot even connect to the site.
CUT = Answer(0, "cut connections")
HANG = Answer(0, "hanging requests")
NO_NAME = Answer(0, "no DNS entry")
NO_LISTENER = Answer(0, "refused connections")

OK = Answer(200, "OK")
REDIRECT = Answer(302, "to a page with 429")
FORBIDDEN = Answer(403, "Forbidden")
CHALLENGE_403 = Answer(403, "Forbidden", {"cf-mitigated": "challenge"}, "challenge")
CHALLENGE_429 = Answer(429, "Too Many Requests", {"cf-mitigated": "challenge"}, "challenge")
TOO_MANY = Answer(429, "Too Many Requests")
TOO_MANY_FOR_NOW = Answer(429, "Too Many Requests", {"Retry-After": "2"}, "Retry-After")
CRASH = Answer(500, "Internal Server Error")
BAD_GATEWAY = Answer(502, "Bad Gateway")
UNAVAILABLE = Answer(503, "Service Unavailable")
UNAVAILABLE_FOR_NOW = Answer(503, "Service Unavailable", {"Retry-After": "10"}, "Retry-After")
GATEWAY_TIMEOUT = Answer(504, "Gateway Timeout")


@cache
def block_pages() -> list[Answer]:
    """Returns an answer for each example of a block page in KNOWN_BLOCKS."""
    return [
        Answer(page["status"], "Blocked", page["headers"], block["name"], page["body"], block["title"], block["helps"])
        for block in json.loads(KNOWN_BLOCKS.read_text())["blocks"]
        for page in block["blockPages"]
    ]


def _squid(status: int, reason: str, error: str) -> Answer:
    return Answer(status, reason, {"Server": "squid/5.7", "X-Squid-Error": error})


def _tinyproxy(status: int, reason: str) -> Answer:
    return Answer(status, reason, {"Server": "tinyproxy/1.11.1"})


def _rfc_9209(error: str) -> Answer:
    return Answer(502, "Bad Gateway", {"Proxy-Status": f"gateway; error={error}"})


def _bright_data(status: int, reason: str, code: str) -> Answer:
    status_header = f'gateway; error=http_request_denied; details="{code}"'
    return Answer(status, reason, {"x-brd-err-code": code, "Proxy-Status": status_header}, code)


class Software(NamedTuple):
    """A kind of proxy server, with its answers if it cannot resolve the site's name, connect, or get a response.

    A flaky proxy also answers with `no_connection` when the fault is its own.
    """

    name: str
    no_name: Answer
    no_connection: Answer
    no_response: Answer


SOFTWARE = [
    Software(
        "squid",
        _squid(503, "Service Unavailable", "ERR_DNS_FAIL 0"),
        _squid(503, "Service Unavailable", "ERR_CONNECT_FAIL 111"),
        _squid(502, "Bad Gateway", "ERR_ZERO_SIZE_OBJECT 0"),
    ),
    Software(
        "tinyproxy",
        no_name=_tinyproxy(500, "Unable to connect"),
        no_connection=_tinyproxy(500, "Unable to connect"),
        no_response=_tinyproxy(503, "Could not retrieve headers"),
    ),
    Software(
        "Proxy-Status",
        no_name=_rfc_9209("dns_error"),
        no_connection=_rfc_9209("connection_refused"),
        no_response=_rfc_9209("connection_terminated"),
    ),
    Software("bare 502", BAD_GATEWAY, BAD_GATEWAY, BAD_GATEWAY),
]
LOG_IN = Answer(407, "Proxy Authentication Required")
#: The answers of a vendor that is down, or whose traffic is used up. With NO_LISTENER, its ports are closed.
VENDOR_OUTAGES = [
    NO_LISTENER,
    Answer(402, "Payment Required", {"X-Webshare-Reason": "bandwidthlimit"}, "bandwidthlimit"),
    Answer(407, "TRAFFIC_EXHAUSTED"),
    LOG_IN._replace(headers={"X-Error-Description": "Traffic limit reached"}, code="Traffic limit reached"),
    _bright_data(502, "Bad Gateway", "client_10100"),
    BAD_GATEWAY,
    Answer(503, "NO_RAY"),
]
TOO_MANY_CONNECTIONS = [
    TOO_MANY,
    _bright_data(429, "Too Many Requests", "client_10110"),
    Answer(407, "THREADS_EXHAUSTED"),
    UNAVAILABLE,
]
