"""One attempt to load a page in a tab of Playwright, as a `Library` for `Adapter`, which does the retries.

If `goto` waits only for `commit`, block pages are recognised only by their status and headers. After a page has failed,
its tab may be blank.
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

from .._adapter.library import Library
from .._blocks.known import needs_body
from .._page.deadline import running_deadline
from .._pool import Ticket
from .._responses.meter import Meter
from ..errors import ApiError, ConfigurationError, LeaseError, UnusableUrl
from .documents import POLL_MILLISECONDS, Documents, result_of

#: Chromium shows its error page a moment after an error, which would interrupt the next navigation.
ERROR_PAGE = "chrome-error:"
#: The longest wait for that page.
ERROR_PAGE_SECONDS = 5.0
#: Playwright's default timeout in milliseconds. It does not show whether the program has set another default.
DEFAULT_TIMEOUT = 30_000
#: Browsers name a network error only in its message. They abort a navigation for a download or another navigation.
NETWORK_ERROR = re.compile(r"Page\.goto: (net::ERR_(?!ABORTED|BLOCKED)|NS_ERROR_)")


@dataclass(eq=False)
class Navigation:
    """The arguments of a `goto`. A retry uses them again."""

    url: str
    options: dict[str, Any]
    #: What sends a control request, which does not use the tab.
    send_elsewhere: "Callable[[], Awaitable[SiteResponse]] | None" = None


@dataclass(eq=False)
class SiteResponse:
    """A response as the user's `rule` function sees it."""

    url: str
    status: int
    #: Their names are in lower case.
    headers: Mapping[str, str]
    #: The HTML of the rendered page.
    text: str
    #: The HTML as the site has sent it, if it is small enough for a block page. Otherwise this is empty.
    body: bytes = field(repr=False)
    #: Playwright's own response.
    original: Any = field(repr=False)
    #: Whether the page has replaced itself before its body was read.
    is_gone: bool = False


class NoResponse(Exception):
    """Playwright has one class for all its errors, so this stands for those of the network."""

    def __init__(self, original: Exception) -> None:
        super().__init__(str(original))
        self.original = original


@dataclass
class Tab:
    """The page whose `goto` is running."""

    page: Any
    #: The method of Playwright.
    goto: Any
    documents: Documents
    #: Whether this `goto` has made an attempt.
    has_navigated: bool = False
    #: If this is set, the page has reloaded itself, and `send` only reads the new document.
    reloaded: Any = None

    def note_reload(self, document: Any) -> None:
        self.reloaded = document


running_tab: ContextVar[Tab] = ContextVar("running_tab")


def _running_api() -> Any:
    """Returns the module with the error classes, because a fork of Playwright has its own."""
    package = type(running_tab.get().page).__module__.partition(".")[0]
    return import_module(f"{package}.async_api")


@cache
def _url_error_class(library_error: type[Exception]) -> type[UnusableUrl]:
    return type("InvalidURL", (UnusableUrl, library_error), {})


def in_time(options: dict[str, Any]) -> dict[str, Any]:
    """Returns the options of a navigation, with a timeout that ends by the deadline."""
    seconds_left = running_deadline.get().shorten()
    if seconds_left is None:
        return options
    timeout = options.get("timeout")
    if timeout is None:
        timeout = DEFAULT_TIMEOUT
    # Playwright counts in milliseconds, and takes 0 for no limit.
    milliseconds_left = 1000 * seconds_left
    if 0 < timeout < milliseconds_left:
        return options
    return options | {"timeout": milliseconds_left}


def _is_network_error(error: Exception, last_status: int) -> bool:
    """Whether `goto` has failed for lack of a response. `last_status` is that of its last response, or 0."""
    if type(error).__name__ == "TimeoutError":
        # If the document has come, the timeout is the fault of something else that the page loads.
        return last_status != 200
    return NETWORK_ERROR.match(str(error)) is not None


async def _wait_for_error_page(page: Any, error: Exception) -> None:
    """Waits until Chromium shows its page for this error. Only its own errors, which begin with `net::`, have one."""
    if "net::" not in str(error):
        return
    deadline = monotonic() + ERROR_PAGE_SECONDS
    while not page.url.startswith(ERROR_PAGE) and monotonic() < deadline:
        await result_of(page.wait_for_timeout(POLL_MILLISECONDS))


class Browser(Library[Navigation, SiteResponse, None]):
    network_errors = (NoResponse,)
    dialect = "playwright"
    shows_one_response = True

    def __init__(self, failures: Mapping[str | None, Exception], *, has_rule: bool) -> None:
        """`failures` says for each host how its last connection has failed at the proxy. The relay fills it."""
        self._failures = failures
        self._has_rule = has_rule

    def open(self, ticket: Ticket) -> None:
        """There is nothing to open, because the relay, the browser's local proxy, has the connections."""

    async def close(self, transport: None) -> None:
        pass

    async def send(self, transport: None, request: Navigation, meter: Meter) -> SiteResponse:
        """Loads the page in the running tab, or only reads it if it has just reloaded itself."""
        if request.send_elsewhere:
            return await request.send_elsewhere()
        tab = running_tab.get()
        if tab.reloaded is None:
            response = await self._navigate(tab, request)
        else:
            response = tab.reloaded
            state = request.options.get("wait_until")
            if state != "commit":
                await result_of(tab.page.wait_for_load_state(state, timeout=in_time(request.options).get("timeout")))
        body = b""
        text = ""
        is_gone = False
        # Neither can be read while the page's script is taking it elsewhere.
        if response is tab.documents.parsed and needs_body(response.status, response.headers):
            with suppress(Exception):
                body = await result_of(response.body())
            is_gone = not body and response is not tab.documents.latest
        if self._has_rule:
            with suppress(Exception):
                text = await result_of(tab.page.content())
        return SiteResponse(response.url, response.status, response.headers, text, body, response, is_gone)

    async def _navigate(self, tab: Tab, request: Navigation) -> Any:
        """Calls Playwright's `goto`, and returns its response. A network error is raised as NoResponse."""
        page = tab.page
        documents = tab.documents
        # Otherwise a URL with a fragment would only scroll, and an old error page would look like a new one.
        if tab.has_navigated or page.url.startswith(ERROR_PAGE):
            await result_of(tab.goto("about:blank"))
        tab.has_navigated = True
        documents.forget()
        try:
            response = await result_of(tab.goto(request.url, **in_time(request.options)))
        except Exception as caught:
            # It is handled outside of this block, so that it does not become the context of later errors.
            error = caught
        else:
            response = documents.parsed or response
            if not response:
                raise LeaseError(f"the browser shows no response for {request.url}")
            return response
        return await self._response_despite(error, tab)

    async def _response_despite(self, error: Exception, tab: Tab) -> Any:
        """Returns the response if `goto` has failed only for an error status without a body. Otherwise it raises."""
        documents = tab.documents
        last_status = documents.latest.status if documents.latest else 0
        if not _is_network_error(error, last_status):
            raise error
        await _wait_for_error_page(tab.page, error)
        if "ERR_HTTP_RESPONSE_CODE_FAILURE" in str(error) and last_status >= 400:
            return documents.latest
        if "ERR_PROXY_CONNECTION_FAILED" in str(error):
            raise ConfigurationError("the browser cannot reach this program on 127.0.0.1: start it on this machine")
        failure_at_proxy = self._failures.get(urlsplit(documents.requested_url).hostname)
        raise NoResponse(error) from failure_at_proxy

    def request_headers(self, request: Navigation) -> Mapping[str, str]:
        """Returns none. They would only show a login, and a context keeps its exit anyway."""
        return {}

    def control_request(self, request: Navigation, method: str, url: str) -> Navigation:
        return Navigation(url, {"timeout": request.options.get("timeout"), "method": method})

    def head(self, response: SiteResponse) -> tuple[int, Mapping[str, str]]:
        return response.status, response.headers

    async def body(self, response: SiteResponse) -> bytes | None:
        return response.body or None

    def final_url(self, response: SiteResponse) -> str | None:
        return response.url if response.original.request.redirected_from else None

    def mark(self, response: SiteResponse, block: str | None) -> None:
        response.original.lease_block = block

    async def discard(self, response: SiteResponse) -> None:
        pass

    def timeout_error(self, message: str, request: Navigation) -> Exception:
        error: Exception = _running_api().TimeoutError(message)
        return error

    def url_error(self, refusal: ApiError, url: str) -> Exception:
        return _url_error_class(_running_api().Error).of(refusal)

    def was_not_sent(self, error: Exception) -> bool:
        return False


class BlockingBrowser(Browser):
    blocks = True
