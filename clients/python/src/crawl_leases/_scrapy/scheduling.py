"""Sends a request through the scheduler again, without a lasting change to its priority or its filters.

All that is needed to undo the changes is in `meta`, so it also works after a crawl was resumed from its job folder.

We never read a request from Scrapy's queues, because even a look into its disk queue can corrupt the job folder.
"""

from collections.abc import Iterable

from scrapy import Request, signals
from scrapy.crawler import Crawler

from .._blocks.unknown import host_and_path

#: Key in `meta` of a request that we have sent back: the ID of its earlier attempts.
ATTEMPTS = "lease_attempts"
#: Keys in `meta`: the spider's own values, while the request has other ones.
PRIORITY = "lease_priority"
DONT_FILTER = "lease_dont_filter"
#: Key in `meta`: the host and path of each redirect that the duplicates filter must let through once.
ALLOWED_REDIRECTS = "lease_allowed_redirects"


def connect(crawler: Crawler) -> None:
    crawler.signals.connect(_admit_redirect, signal=signals.request_scheduled)
    crawler.signals.connect(_forget_redirects, signal=signals.response_received)


def skip_filter(request: Request) -> None:
    request.meta.setdefault(DONT_FILTER, request.dont_filter)
    request.dont_filter = True


def set_priority(request: Request, priority: int) -> None:
    request.meta.setdefault(PRIORITY, request.priority)
    request.priority = priority


def restore(request: Request) -> None:
    """Gives a request that has left the scheduler the spider's values back.

    Its redirects would otherwise inherit our `dont_filter`, and so escape `allowed_domains`.
    """
    request.dont_filter = request.meta.pop(DONT_FILTER, request.dont_filter)
    request.priority = request.meta.pop(PRIORITY, request.priority)


def allow_redirects(request: Request, targets: Iterable[str | None]) -> None:
    """The request may be redirected to these hosts and paths, even if the duplicates filter has seen them."""
    request.meta[ALLOWED_REDIRECTS] = list(targets)


def is_repeated(request: Request) -> bool:
    """Whether this is one of our retries, or a redirect that only we have let through the duplicates filter."""
    return ATTEMPTS in request.meta or _is_allowed_redirect(request)


def _is_allowed_redirect(request: Request) -> bool:
    allowed = request.meta.get(ALLOWED_REDIRECTS)
    return bool(allowed and ATTEMPTS not in request.meta and host_and_path(request.url) in allowed)


def _admit_redirect(request: Request) -> None:
    """Lets an allowed redirect pass the duplicates filter, and uses up its entry in the list."""
    if _is_allowed_redirect(request):
        # Copies of the request share the list.
        allowed = list(request.meta[ALLOWED_REDIRECTS])
        allowed.remove(host_and_path(request.url))
        allow_redirects(request, allowed)
        skip_filter(request)


def _forget_redirects(request: Request) -> None:
    request.meta.pop(ALLOWED_REDIRECTS, None)
