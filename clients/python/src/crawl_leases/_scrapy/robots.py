"""Keeps a spider's own request for robots.txt from stalling its host.

From Scrapy 2.20, RobotsTxtMiddleware takes its rules from that request, and all other requests wait for the response.
That includes the request's own retry, so they would wait forever. We hide the request from the middleware, which then
fetches the rules itself.
"""

from collections.abc import Callable
from typing import Any

from scrapy import Request, version_info
from scrapy.crawler import Crawler
from twisted.internet.defer import Deferred

from .._private import scrapy as private

#: The key in `meta` that makes RobotsTxtMiddleware ignore a request.
DONT_OBEY = "dont_obey_robotstxt"


def hide_own_robots_txt(crawler: Crawler) -> None:
    if version_info >= (2, 20) and crawler.settings.getbool("ROBOTSTXT_OBEY"):
        private.wrap_fetch(crawler, _fetch_hidden)


def _fetch_hidden(fetch: Callable[..., "Deferred[Any]"], request: Request, *spider: object) -> "Deferred[Any]":
    """Wraps the downloader's `fetch`, and sets DONT_OBEY on a request for robots.txt while that is being fetched."""

    def reveal(result: object) -> object:
        request.meta.pop(DONT_OBEY, None)
        if isinstance(result, Request):
            result.meta.pop(DONT_OBEY, None)
        return result

    after_host = request.url.split("/", 3)[3:]  # The parts before it are "https:", "" and the host.
    is_robots_txt = after_host == ["robots.txt"]
    if not is_robots_txt or request.meta.get(DONT_OBEY):
        return fetch(request, *spider)
    request.meta[DONT_OBEY] = True
    return fetch(request, *spider).addBoth(reveal)
