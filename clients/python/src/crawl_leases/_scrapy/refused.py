"""Decides who gets a known block page, or a ban page with a status below 400, in the end: callback or errback.

Spiders for version 0.1.0 expect the page in the callback, and those for 0.2.0 expect PageRefused in the errback.
"""

import inspect
import logging
from functools import partial

from scrapy import Request
from scrapy.crawler import Crawler
from scrapy.http.request import NO_CALLBACK

from .._responses.outcome import Outcome
from ..errors import PageRefused

log = logging.getLogger("crawl_leases")

SETTING = "CRAWL_LEASES_RAISE_REFUSED"
#: This setting is older, and concerns only the bans that the spider's own settings describe.
OWN_BANS_SETTING = "CRAWL_LEASES_RAISE_PAGE_REFUSED"


class RefusedPages:
    def __init__(self, crawler: Crawler) -> None:
        self._crawler = crawler
        settings = crawler.settings
        self.raises_for_blocks = settings.get(SETTING) is not None and settings.getbool(SETTING)
        chosen = [settings.getbool(name) for name in (OWN_BANS_SETTING, SETTING) if settings.get(name) is not None]
        #: The spider's choice for bans that are no known block pages, or None. OWN_BANS_SETTING wins over SETTING.
        self._setting = chosen[0] if chosen else None
        self._has_warned = False

    def raises_for_block(self, request: Request, outcome: Outcome) -> bool:
        """Whether a known block page fails with PageRefused.

        The spider's own requests do so only with the setting, because an older spider may answer challenges itself.
        """
        if outcome.looks_like_success and request.callback is NO_CALLBACK:
            return self.raises_for_blocks or self.raises_for(request)
        return self.raises_for_blocks

    def raises_for(self, request: Request) -> bool:
        """Whether the request fails with PageRefused. Without the setting, it does if the spider uses that class."""
        if self._setting is not None:
            return self._setting
        if request.callback is NO_CALLBACK:
            # The request comes from a part of Scrapy, such as a media pipeline, which would store the ban page.
            return True
        spider_classes = type(self._crawler.spider).__mro__
        methods = (value for spider_class in spider_classes for value in vars(spider_class).values())
        is_used = any(map(_uses_page_refused, [request.errback, *methods]))
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "refused pages go to the %s, because the spider %s PageRefused. Set %s = %s to make that certain",
                "errback" if is_used else "callback",
                "uses" if is_used else "does not use",
                OWN_BANS_SETTING,
                is_used,
            )
        return is_used


def _uses_page_refused(function: object) -> bool:
    """Whether this is a function that names the class, or whose module has imported it."""
    if isinstance(function, partial):
        function = function.func
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        return False
    original = inspect.unwrap(function)
    names = getattr(getattr(original, "__code__", None), "co_names", ())
    imported = getattr(original, "__globals__", {}).values()
    return PageRefused.__name__ in names or any(value is PageRefused for value in imported)
