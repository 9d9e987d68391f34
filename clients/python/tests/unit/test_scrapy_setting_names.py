"""Scrapy accepts any setting, so our middleware has to notice the mistyped ones."""

import re

import pytest
from crawling import REPOSITORY
from scrapy.utils.test import get_crawler

from crawl_leases._scrapy.settings import NAMES
from crawl_leases.scrapy import LeaseMiddleware

REFERENCE = REPOSITORY / "docs/reference/client-options.md"


def test_the_known_settings_are_those_of_the_reference():
    assert set(NAMES) == set(re.findall(r"CRAWL_LEASES_(\w+)", REFERENCE.read_text()))


@pytest.mark.parametrize(
    ("setting", "remedy"),
    [
        ("CRAWL_LEASES_RULES", "Did you mean CRAWL_LEASES_RULE?"),
        ("CRAWL_LEASE_POOL", "Did you mean CRAWL_LEASES_POOL?"),
        ("CRAWL_LEASES_COUNTRY", "client-options.md"),
    ],
)
def test_an_unknown_setting_causes_a_warning(setting, remedy, caplog):
    LeaseMiddleware(get_crawler(settings_dict={setting: "x", "CRAWL_LEASES_POOL": "eu", "TWISTED_REACTOR": None}))
    (warning,) = [message for message in caplog.messages if "has no setting" in message]
    assert setting in warning
    assert warning.endswith(remedy)
