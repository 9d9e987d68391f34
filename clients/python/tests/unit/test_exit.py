"""Tests the proxy settings that an `Exit` provides for HTTP libraries, and the parsing of the header Retry-After."""

from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from crawl_leases import Exit
from crawl_leases._lease.retry_after import retry_after_seconds


def test_an_exit_has_the_forms_that_libraries_want() -> None:
    exit = Exit("socks5://us%3Aer:p%40ss@[2001:db8::7]:1080", exit_ip="2001:db8::7", proxy_uid="uid", token=1)
    assert exit.requests["https"] == "socks5h://us%3Aer:p%40ss@[2001:db8::7]:1080"
    assert exit.playwright == {"server": "socks5://[2001:db8::7]:1080", "username": "us:er", "password": "p@ss"}
    assert "p%40ss" not in repr(exit)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        (None, None),
        ("120", 120),
        (1.6, 2),
        ("soon", None),
        ("-5", 0),
        ("9999999", 86_400),  # The API accepts no more than a day.
        ("inf", None),
        ("nan", None),
        ("1e999", None),
        ("", None),
        ("Sun Nov  6 08:49:37 1994", 0),  # This date has passed.
        ("Fri, 31 Dec 99999999999 23:59:59 GMT", None),
    ],
)
def test_retry_after_is_a_number(header: float | str | None, seconds: int | None) -> None:
    assert retry_after_seconds(header) == seconds


def test_retry_after_is_a_date() -> None:
    date = format_datetime(datetime.now(UTC) + timedelta(hours=1), usegmt=True)
    assert 3500 < (retry_after_seconds(date) or 0) <= 3600
