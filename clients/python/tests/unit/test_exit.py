"""Tests the proxy settings that an `Exit` provides for HTTP libraries."""

from crawl_leases import Exit


def test_an_exit_has_the_forms_that_libraries_want() -> None:
    exit = Exit("socks5://us%3Aer:p%40ss@[2001:db8::7]:1080", exit_ip="2001:db8::7", proxy_uid="uid", token=1)
    assert exit.requests["https"] == "socks5h://us%3Aer:p%40ss@[2001:db8::7]:1080"
    assert exit.playwright == {"server": "socks5://[2001:db8::7]:1080", "username": "us:er", "password": "p@ss"}
    assert "p%40ss" not in repr(exit)
