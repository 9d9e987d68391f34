"""Tests pages whose redirect Scrapy drops as a duplicate, because another request has the same target.

If that target is refused, the page has to be retried, or it would be lost. In a real crawl, the target's response may
come before or after the drop, so both orders are tested.
"""

from unittest.mock import Mock

import pytest
from scrapy import Request, Spider, signals
from scrapy.downloadermiddlewares.redirect import RedirectMiddleware
from scrapy.http import Response
from scrapy.utils.test import get_crawler

from crawl_leases._responses.outcome import Outcome
from crawl_leases._scrapy.redirects import Redirects

PAGE = "https://shop.example.com/page#top"
TARGET = "https://shop.example.com/target"


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize(("outcome", "retried"), [(Outcome("Banned", 403), [PAGE]), (Outcome("OK", 200), [])])
def test_a_dropped_redirect_is_retried_once_if_its_target_is_refused(is_known, outcome, retried):
    """With `is_known`, one other request fetches the target before the drop. Otherwise two fetch it after the drop."""
    crawler = get_crawler(Spider)
    crawler.engine = Mock()
    crawler.spider = Spider("shop")
    redirects = Redirects(crawler, lambda request, page: request, retries=5)
    request = Request(PAGE)
    response = Response(PAGE, 302, headers={"Location": TARGET})
    # PAGE redirects to TARGET. `redirects.end` later tells our code the outcome of a request for TARGET.
    redirects.follow(request, Mock(), Mock(), "shop.example.com/target", may_retry=True)
    redirected = RedirectMiddleware.from_crawler(crawler).process_response(request, response)
    if is_known:
        redirects.end(Request(TARGET), outcome)
    crawler.signals.send_catch_log(signals.request_dropped, request=redirected)
    if not is_known:
        redirects.end(Request(TARGET), outcome)
        redirects.end(Request(TARGET), outcome)
    assert [call.args[0].url for call in crawler.engine.crawl.call_args_list] == retried
