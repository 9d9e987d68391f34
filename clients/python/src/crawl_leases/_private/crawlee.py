"""The private names of Crawlee that we use.

The `Feature` checks that such names exist, and its text says what the user loses if they do not.
"""

from collections.abc import Awaitable, Callable
from typing import Any

import crawlee.crawlers

from . import Feature

READING_ROBOTS_TXT = Feature("crawlee", "a robots.txt that is refused or fails is not fetched again")


def replace_robots_txt(crawler: Any, find: Callable[[str], Awaitable[Any]]) -> bool:
    """Makes the crawler ask `find` for the file of a URL. The other functions work only if this returns True."""
    READING_ROBOTS_TXT.check(crawlee, "_utils.robots.RobotsTxtFile.from_content")
    if READING_ROBOTS_TXT.check(crawler, "_get_robots_txt_file_for_url", "_handle_skipped_request"):
        crawler._get_robots_txt_file_for_url = find
    return READING_ROBOTS_TXT.is_on


async def parse_robots_txt(url: str, text: str) -> Any:
    from crawlee._utils.robots import RobotsTxtFile

    return await RobotsTxtFile.from_content(url, text)


async def report_skipped(crawler: Any, request: crawlee.Request) -> None:
    await crawler._handle_skipped_request(request, "robots_txt")
