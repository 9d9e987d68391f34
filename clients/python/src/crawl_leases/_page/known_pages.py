"""Remembers the pages that have worked, and those that were refused.

A control request repeats a good page, to find out whether a failure is due to the exit. A redirect to a refused page
may be the site's way to ban an exit.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from os.path import commonprefix
from typing import Any

from .._responses.outcome import Outcome, Result

#: The good pages that are remembered for each host.
GOOD_PAGES = 16
#: The hosts that a crawl remembers.
HOSTS = 1000
#: The refused pages that are remembered, in case a redirect leads to one.
REFUSED_PAGES = 10_000


@dataclass(eq=False)
class GoodPage:
    url: str
    #: Makes the control request.
    request: Callable[[], Any]


class GoodPages:
    """The latest pages that have worked. Each `key` stands for one host, as one pool and session see it."""

    def __init__(self) -> None:
        self._pages: OrderedDict[object, deque[GoodPage]] = OrderedDict()

    def add(self, key: object, page: GoodPage) -> None:
        if (pages := self._pages.get(key)) is None:
            pages = self._pages[key] = deque(maxlen=GOOD_PAGES)
            if len(self._pages) > HOSTS:
                self._pages.popitem(last=False)
        pages.appendleft(page)
        self._pages.move_to_end(key)

    def has_any(self, key: object) -> bool:
        return key in self._pages

    def most_similar(self, key: object, url: str) -> GoodPage | None:
        """Returns the good page whose URL begins most like this one, and another URL if possible.

        That matters because a site may ban an exit from its search, but not from its images.
        """
        pages = self._pages.get(key, ())
        return max(pages, key=lambda page: (page.url != url, len(commonprefix([page.url, url]))), default=None)

    def distrust(self, key: object, page: GoodPage) -> None:
        """Forgets a page whose control request has failed, unless it is the last one. It may have become forbidden."""
        if page in (pages := self._pages.get(key, deque())) and len(pages) > 1:
            pages.remove(page)


class RefusedPaths:
    """The pages whose last request has failed, each as its host and path."""

    def __init__(self) -> None:
        self._paths: OrderedDict[str, None] = OrderedDict()

    def note(self, host_and_path: str, result: Result) -> None:
        self._paths.pop(host_and_path, None)
        if result != Result.OK:
            self._paths[host_and_path] = None
            if len(self._paths) > REFUSED_PAGES:
                self._paths.popitem(last=False)

    def is_target_of(self, outcome: Outcome) -> bool:
        """Whether this is a response that looks good, but redirects to a refused page."""
        return outcome.redirect in self._paths and outcome.result == Result.OK
