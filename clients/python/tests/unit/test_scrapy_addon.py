"""Tests what the add-on and the middleware add to a spider's settings. tests/e2e has the crawls with them."""

from types import SimpleNamespace

import pytest
from scrapy import Spider
from scrapy.utils.test import get_crawler

from crawl_leases._scrapy.webrtc import restrict_webrtc

OURS = {"crawl_leases.scrapy.LeaseMiddleware": 740}
OWN = {"scrapy.downloadermiddlewares.useragent.UserAgentMiddleware": 400}


@pytest.mark.parametrize("addons", [{}, {"ADDONS": {}}])
def test_a_spider_with_middlewares_of_its_own_keeps_ours(addons):
    class Shop(Spider):
        name = "shop"
        custom_settings = {"DOWNLOADER_MIDDLEWARES": OWN, **addons}

    crawler = get_crawler(Shop, {"ADDONS": {"crawl_leases.scrapy.Addon": 0}})
    assert crawler.settings.getdict("DOWNLOADER_MIDDLEWARES") == OWN | OURS


def test_firefox_is_launched_without_webrtc_and_with_the_preferences_of_the_spider():
    options = {"firefox_user_prefs": {"intl.accept_languages": "de"}}
    restrict_webrtc(SimpleNamespace(config=SimpleNamespace(browser_type_name="firefox", launch_options=options)))
    assert options == {"firefox_user_prefs": {"intl.accept_languages": "de", "media.peerconnection.enabled": False}}
