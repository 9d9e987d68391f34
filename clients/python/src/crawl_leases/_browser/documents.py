"""Follows the documents of a tab, because a page may replace itself after `goto` has got its response.

It does not import Playwright, whose forks have classes and exceptions of their own.
"""

import inspect
import re
from collections.abc import Callable
from time import monotonic
from typing import Any

from .._blocks.known import BLOCKS, Helps
from .._page.deadline import running_deadline
from .._responses.outcome import Outcome, Result

POLL_MILLISECONDS = 20
#: The seconds that a refused page with a script gets to ask for its next document.
RELOAD_SECONDS = 8.0
#: The seconds that this document then gets to arrive.
LOAD_SECONDS = 30.0
#: The most reloads that are followed. A challenge that the browser does not pass may reload itself for ever.
MAX_RELOADS = 3
#: Without a script or a refresh, a page cannot reload itself.
MAY_RELOAD = re.compile(r"""<script|\sonload=|http-equiv=["']?refresh""", re.IGNORECASE)


async def result_of(value: Any) -> Any:
    """Awaits the value if needed, so that the same code serves the sync and the async API of Playwright."""
    return await value if inspect.isawaitable(value) else value


def may_pass(outcome: Outcome) -> bool:
    """Whether this is a refusal that the page's own script may end."""
    if outcome.block:
        return BLOCKS[outcome.block].helps in (Helps.BROWSER, Helps.EITHER)
    # Many ordinary error pages have a script, but no challenge comes in this way.
    asks_to_wait = outcome.status in (500, 502, 504) or outcome.retry_after is not None
    return outcome.result != Result.OK and not asks_to_wait


class Documents:
    """Inside its `with` block, it records the responses to the navigations of a page's main frame."""

    def __init__(self, page: Any) -> None:
        self._page = page
        #: The URL of the last navigation, and the last response to one. If an error status has no body, Chromium fails
        #: `goto`, and shows the response only here.
        self.requested_url = ""
        self.latest: Any = None
        #: The last response that the browser has read to its end. A redirect or a download is never read.
        self.parsed: Any = None
        #: The first response that was no redirect.
        self.first: Any = None
        self._loading_until = 0.0
        self._listeners: dict[str, Callable[[Any], None]] = {
            "request": self._on_request,
            "requestfailed": self._on_failure,
            "response": self._on_response,
            "domcontentloaded": self._on_parsed,
        }

    def __enter__(self) -> "Documents":
        for event, listener in self._listeners.items():
            self._page.on(event, listener)
        return self

    def __exit__(self, *_: object) -> None:
        for event, listener in self._listeners.items():
            self._page.remove_listener(event, listener)

    def forget(self) -> None:
        self.first = None
        self.latest = None
        self.parsed = None

    async def next(self, shown: Any) -> Any:
        """Returns the document that follows this one, or None if the page stays as it is."""
        try:
            if shown is not self.parsed or "refresh" in shown.headers:
                may_reload = True
            else:
                html = await result_of(self._page.content())
                may_reload = bool(MAY_RELOAD.search(html))
        except Exception:
            may_reload = True  # A page has no content while its script is taking it elsewhere.
        start = monotonic()
        while self.parsed is None or self.parsed is shown:
            reload_until = start + (RELOAD_SECONDS if may_reload else 0)
            load_until = min(self._loading_until, start + LOAD_SECONDS)
            if monotonic() >= max(reload_until, load_until) or running_deadline.get().has_passed:
                return None
            # The sync API delivers events only during its own calls.
            await result_of(self._page.wait_for_timeout(POLL_MILLISECONDS))
        return self.parsed

    def _is_own(self, request: Any) -> bool:
        """Whether the request is a navigation of this tab's main frame."""
        try:
            return bool(request.is_navigation_request() and request.frame == self._page.main_frame)
        except Exception:
            return False  # The first request of a popup has no frame yet.

    def _on_request(self, request: Any) -> None:
        if self._is_own(request):
            self.requested_url = request.url
            self._loading_until = monotonic() + LOAD_SECONDS

    def _on_failure(self, request: Any) -> None:
        if self._is_own(request):
            self._loading_until = 0

    def _on_response(self, response: Any) -> None:
        if self._is_own(response.request):
            self.latest = response
            if self.first is None or response.request.redirected_from == self.first.request:
                self.first = response

    def _on_parsed(self, _: Any) -> None:
        self.parsed = self.latest
        self._loading_until = 0
