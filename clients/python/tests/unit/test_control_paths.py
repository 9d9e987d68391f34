"""Tests which part of a failed page's URL a control request may show to other exits."""

import pytest

from crawl_leases._page.comparison import section_of


@pytest.mark.parametrize(
    ("url", "section"),
    [
        ("https://shop.example.com", "/"),
        ("https://shop.example.com/page/17?token=abc", "/page/17"),
        ("https://shop.example.com/api/v2/orders/", "/api/v2/orders/"),
        ("https://shop.example.com/api/9f86d081884c7d65/orders", "/api/"),
        ("https://shop.example.com/bot123456:AAHdqTcv/getUpdates", "/"),
        ("https://shop.example.com/cart;jsessionid=1", "/"),
        ("https://shop.example.com/hooks/onlylettersbutverylong", "/hooks/"),
        ("https://shop.example.com/api/qwkzmrtplxvb/orders", "/api/"),
        ("https://shop.example.com/api/48201937/orders", "/api/"),
    ],
)
def test_a_section_ends_before_anything_that_may_be_a_secret(url, section):
    assert section_of(url) == section
