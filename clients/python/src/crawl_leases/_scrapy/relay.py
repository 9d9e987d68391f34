"""The relay of one context of scrapy-playwright. It lets the context outlast the logins of its leases."""

from collections.abc import Callable
from typing import Any

from .. import _background
from .._browser.relay import Relay
from .._lease.downloads import Download
from .._page.crawl import Crawl
from .._pool import Ticket


class ContextRelay(Relay):
    """A relay whose public methods are called in Scrapy's thread, by code that cannot await anything."""

    def __init__(self, ticket: Ticket, crawl: Callable[[], Crawl], has_requests: Callable[[], bool]) -> None:
        """If a page that the spider keeps connects after its lease has ended, it gets a lease like the last one."""
        super().__init__(lambda _: (self._ticket or ticket).wanted, crawl, has_requests)
        #: The sites of an account share the relay, so one of them may still be loading through the lease of another.
        self._is_loading: Callable[[], bool] = lambda: bool(ticket.wanted.session) and has_requests()
        #: The pages that the spider has got open. What they load after their request counts as a download.
        self._pages: list[Any] = []
        self._download = Download(self, ContextRelay._progress)
        self.url = _background.wait(_background.submit(self.start()))

    def use(self, ticket: Ticket) -> None:
        # The background loop runs this before it accepts the browser's next connection.
        _background.submit(self.switch(ticket))

    def keep_for_page(self, page: Any, ticket: Ticket) -> None:
        """Keeps the ticket's lease while this page is open and bytes keep passing."""
        self._pages = [it for it in {*self._pages, page} if not it.is_closed()]
        self._keep(ticket, is_held=True)

    def end(self) -> None:
        _background.submit(self.close())

    def _keep(self, ticket: Ticket, *, is_held: bool) -> None:
        """Unlike a hold, a download gives way to the spider's other accounts and sites, which may need the slot."""
        if is_held and self._progress() is not None:
            self._crawl().pool.feedback.keep_for_download(ticket, self._download)

    def _progress(self) -> int | None:
        is_in_use = self._is_loading() or not all(page.is_closed() for page in self._pages)
        return self.passed_bytes if is_in_use else None
