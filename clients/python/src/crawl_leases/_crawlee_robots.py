"""Reads robots.txt for a crawler of Crawlee, as RFC 9309 says. The npm package has the same rules.

Crawlee itself keeps its first result for the whole crawl. It skips every page after a 5xx, and allows every page after
a ban, a rate limit or a network error. So `obey_robots_txt` replaces Crawlee's look-up with `_Files`, which fetches the
file again until it has a real answer.
"""

import asyncio
import inspect
import logging
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

import impit
from crawlee import Request
from crawlee.crawlers import AbstractHttpCrawler, BasicCrawlingContext, HttpCrawlingContext
from crawlee.errors import ContextPipelineInterruptedError
from crawlee.http_clients import HttpClient
from yarl import URL

from ._private import crawlee as private
from .errors import LeaseError, PageRefused, UnusableUrl

log = logging.getLogger("crawl_leases")

#: The number of sites whose files are remembered.
MAX_SITES = 1000
#: A file with such a line is a real robots.txt.
USER_AGENT = re.compile(rb"^\W*user-agent\s*:", re.IGNORECASE | re.MULTILINE)
#: RFC 9309 allows a crawler to keep the file for a day.
MAX_AGE = 86400.0
#: A file that seems forbidden may still have met a ban, so it is fetched again sooner.
FORBIDDEN_AGE = 3600.0
#: The pause before the file is fetched again doubles with each failure.
FIRST_PAUSE = 2.0
MAX_PAUSE = 30.0
#: The reads that end in a refusal, after which the pages are tried anyway. A site may forbid just the file.
REFUSALS_BEFORE_TRIAL = 2
#: The text that stands for a file which the site does not have. An empty robots.txt allows every page.
ALLOWS_ALL = ""


@dataclass
class _Site:
    """What is known about the robots.txt of one origin. After each read, it is in one of three states:

    - Known: `file` is set, and stays until `expires_at`.
    - Failed: `error` is set, for example after a 5xx. The pages that have waited for this read fail with it.
    - Refused: neither is set, because the read has met what looks like a ban. Pages wait for another read.
    """

    url: URL
    expires_at: float
    #: Crawlee's parsed file. It is None until it has been read.
    file: Any = None
    error: LeaseError | None = None
    #: Whether the site has served any page. If so, a refusal of the file is no ban.
    has_worked: bool = False
    reads: int = 0
    #: How many reads have ended with what looks like a ban.
    refusals: int = 0
    pause: float = FIRST_PAUSE
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


def except_robots_txt(rule: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wraps the user's rule so that it accepts a good robots.txt, which lacks the marks of a real page."""

    async def wrapped(response: Any) -> Any:
        is_file = response.status_code == 200 and response.lease_hop.url.endswith("/robots.txt")
        if is_file and USER_AGENT.search(await response.read()):
            return "OK"
        ruling = rule(response)
        return await ruling if inspect.isawaitable(ruling) else ruling

    return wrapped


def obey_robots_txt(crawler: AbstractHttpCrawler[Any, Any, Any], client: HttpClient) -> None:
    files = _Files(crawler, client)
    if private.replace_robots_txt(crawler, files.find):
        crawler.pre_navigation_hook(files.before_request)
        crawler.post_navigation_hook(files.after_response)


class _Files:
    def __init__(self, crawler: AbstractHttpCrawler[Any, Any, Any], client: HttpClient) -> None:
        self._crawler = crawler
        self._client = client
        self._sites: dict[URL, _Site] = {}

    async def find(self, url: str) -> Any:
        """Returns the site's file, or None, which lets the page pass. Crawlee asks when it queues and starts a page."""
        site = await self._site_after_first_read(url)
        return site.file

    async def before_request(self, context: BasicCrawlingContext) -> None:
        """Waits for the file, and obeys it. After an error, Crawlee retries the page or reports it as failed."""
        site = await self._site_after_first_read(context.request.url)
        await self._obey(site, context.request)

    async def after_response(self, context: HttpCrawlingContext) -> None:
        """Obeys the file again. If a ban has just ended, it can be read now, and may disallow this page."""
        site = await self._site_after_first_read(context.request.url)
        if context.http_response.status_code < 400:
            site.has_worked = True
            # An error would make Crawlee send the request again.
            if context.request.method == "GET":
                await self._obey(site, context.request)

    async def _obey(self, site: _Site, request: Request) -> None:
        """Reads the file until it is known, and skips the request if it is disallowed."""
        while not site.file:
            await self._read_again(site)
            if site.error:
                if isinstance(site.error, UnusableUrl):
                    request.no_retry = True
                raise site.error.with_traceback(None)
            needs_trial = not site.has_worked and site.refusals >= REFUSALS_BEFORE_TRIAL
            if not site.file and needs_trial:
                return  # This page goes without the file, and shows whether the site works.
        if not site.file.is_allowed(request.url):
            log.warning("%s is skipped, because robots.txt has now been read and disallows it", request.url)
            await private.report_skipped(self._crawler, request)
            raise ContextPipelineInterruptedError

    async def _read_again(self, site: _Site) -> None:
        """Reads the file after a pause. All pages that wait meanwhile share that one read."""
        reads_before_wait = site.reads
        async with site.lock:
            if site.reads == reads_before_wait:
                await asyncio.sleep(site.pause)
                site.pause = min(2 * site.pause, MAX_PAUSE)
                await self._read(site)

    async def _site_after_first_read(self, page_url: str) -> _Site:
        """Returns the record of this page's origin. If that is new or has expired, it first reads the file once."""
        url = URL(page_url).origin() / "robots.txt"
        site = self._sites.get(url)
        if not site or site.expires_at < monotonic():
            if len(self._sites) >= MAX_SITES:
                self._sites.clear()
            site = _Site(url, monotonic() + MAX_AGE)
            self._sites[url] = site
        if not site.reads:
            async with site.lock:
                # Another page may have read it while this one has waited for the lock.
                if not site.reads:
                    await self._read(site)
        return site

    async def _read(self, site: _Site) -> None:
        """Makes one attempt to fetch the file, and records the result in `site`."""
        # A refusal is final only if the site has worked before it, and not just while it was on its way.
        had_worked_before = site.has_worked
        try:
            text = await self._get_unless_banned(site.url)
            if text is not None:
                site.file = await private.parse_robots_txt(str(site.url), text)
            elif had_worked_before:
                log.warning("%s is forbidden although the site works, so all pages count as allowed", site.url)
                site.expires_at = monotonic() + FORBIDDEN_AGE
                site.file = await private.parse_robots_txt(str(site.url), ALLOWS_ALL)
            else:
                log.warning("%s is refused, perhaps because of a ban. It will be fetched again", site.url)
                site.refusals += 1
            site.error = None
        except Exception as error:
            message = f"{site.url} cannot be read, so respect_robots_txt_file allows no page of this site for now"
            log.warning("%s: %r", message, error)
            site.error = error if isinstance(error, LeaseError) else LeaseError(f"{message}: {error!r}")
        site.reads += 1

    async def _get_unless_banned(self, url: URL) -> str | None:
        """Returns the text, or None for what looks like a ban. A rate limit or a server error raises an error."""
        request = Request.from_url(str(url))
        try:
            response = (await self._client.crawl(request)).http_response
        except PageRefused:
            return None
        except impit.TooManyRedirects:
            return ALLOWS_ALL
        if getattr(response, "lease_block", None):
            return None
        if response.status_code == 429 or 500 <= response.status_code < 600:
            raise OSError(f"the site answers {response.status_code}")
        # The client marks a request that it has given up. So the user's own rule and status codes count too.
        if request.no_retry:
            return None
        if response.status_code >= 300:
            return ALLOWS_ALL
        body = await response.read()
        return body.decode("utf-8-sig", "replace")
