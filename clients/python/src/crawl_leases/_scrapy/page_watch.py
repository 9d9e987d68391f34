"""Learns from the traffic of a browser's page what Scrapy cannot see: a login, and the headers that the browser sends.

A page sends its own forms and keeps its own cookies, during its download or later in the spider's callback. They count
as for any other crawl, which has logged in once it has sent a POST and sends a cookie or an Authorization header.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from scrapy import Request
from scrapy.utils.misc import load_object

from .._pool import LoginSign, Ticket
from .handover import InitCallback

#: The listener of each open page, because a spider may use one page for many requests.
_listeners: dict[Any, Callable[[Any], object]] = {}


class PageWatch:
    """Watches the page of one download, until the page is closed or serves another one."""

    def __init__(self, ticket: Ticket, report: Callable[[LoginSign, bool], None]) -> None:
        """`report` gets what the page shows about a login, and whether it has sent a POST."""
        self._ticket = ticket
        self._report = report
        #: The headers of the page's last navigation.
        self.headers: dict[str, str] = {}
        self._has_posted = False
        self._has_sent_login = False
        self._is_downloading = True

    def before(self, next_callback: InitCallback | str | None) -> InitCallback:
        """Returns a callback for a new page that begins to watch it, and then calls the next one."""

        async def init(page: Any, request: Request) -> None:
            async def listen(response: Any) -> None:
                # The page may be closed at any moment.
                with suppress(Exception):
                    await self._note(page, response, is_form=request.method == "POST")

            if earlier := _listeners.get(page):
                page.remove_listener("response", earlier)
            else:
                page.once("close", lambda _: _listeners.pop(page, None))
            _listeners[page] = listen
            page.on("response", listen)
            if next_callback:
                await load_object(next_callback)(page, request)

        return init

    def end_download(self) -> None:
        """Call it after the pool has heard of the download itself, which it would take for the request after a POST."""
        self._is_downloading = False
        if self._has_posted and not self._has_sent_login:
            self._report(LoginSign.POSSIBLE, True)

    async def _note(self, page: Any, response: Any, *, is_form: bool) -> None:
        request = response.request
        if not self._is_of_site(request.url):
            return
        if response.status < 400 and not self._has_sent_login:
            # The browser does not show that scrapy-playwright has turned its navigation into the spider's POST.
            if (is_form or request.method == "POST") and not self._has_posted:
                self._has_posted = True
                if not self._is_downloading:
                    self._report(LoginSign.POSSIBLE, True)
            may_have_logged_in = self._has_posted or self._ticket.has_posted
            if may_have_logged_in and ("authorization" in request.headers or await page.context.cookies(request.url)):
                self._has_sent_login = True
                self._report(LoginSign.SENT, self._has_posted)
        if request.is_navigation_request() and request.frame is page.main_frame:
            self.headers = await request.all_headers()

    def _is_of_site(self, url: str) -> bool:
        site = (self._ticket.wanted.target or "").strip("[]")
        return f".{urlsplit(url).hostname}".endswith(f".{site}")
