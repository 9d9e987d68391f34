"""Sends a browser's control requests, each from a new context, so that they show no login and leave the tabs alone.

An empty page of the site's origin, which never comes from the network, calls `fetch`. Unlike a navigation, that follows
no redirect, runs no script and loads nothing else. The site still sees the browser's own TLS and headers.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urljoin, urlsplit

from .._adapter.control import keeps_header
from .._page.crawl import Crawl
from .._pool import Ticket
from .documents import result_of
from .navigation import DEFAULT_TIMEOUT, Navigation, NoResponse, SiteResponse, in_time
from .relay import Relay

#: The options of `new_context` that describe the client, and cannot hold a login.
COPIED_OPTIONS = ("user_agent", "locale", "ignore_https_errors")
EMPTY_PATH = "/crawl-leases-empty-page"
#: The icon keeps the browser from asking for /favicon.ico.
EMPTY_PAGE = '<link rel="icon" href="data:,">'
#: It returns the body, or null after an error.
FETCH = """([url, method, timeout]) => fetch(url, {
    method,
    headers: { accept: "text/html,application/xhtml+xml,*/*;q=0.8" },
    credentials: "omit",
    redirect: "manual",
    referrerPolicy: "no-referrer",
    signal: AbortSignal.timeout(timeout),
}).then((response) => response.text()).catch(() => null)"""


class ControlRelay(Relay):
    """The relay of one control request, whose exit may differ from that of the program's context."""

    def __init__(self, ticket: Ticket, crawl: Callable[[], Crawl]) -> None:
        super().__init__(lambda _: ticket.wanted, crawl, is_navigating=lambda: True)
        self._ticket = ticket

    def _keep(self, ticket: Ticket, *, is_held: bool) -> None:
        """The ticket already holds its lease for as long as the request runs."""


def options_without_login(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns those options of the program's context that a control request may have."""
    headers = options.get("extra_http_headers") or {}
    copied = {name: options[name] for name in COPIED_OPTIONS if name in options}
    return copied | {"extra_http_headers": {name: value for name, value in headers.items() if keeps_header(name)}}


async def send_from_new_context(
    browser: Any, options: Mapping[str, Any], relay: Relay, request: Navigation
) -> SiteResponse:
    """Returns the response, or raises NoResponse. The proxy in `options` is the relay."""
    context = await result_of(browser.new_context(**options))
    try:
        page = await result_of(context.new_page())
        await _show_empty_page(page, urljoin(request.url, EMPTY_PATH))
        responses: list[Any] = []
        errors: list[str] = []
        page.on("response", lambda response: responses.append(response))
        page.on("requestfailed", lambda failed: errors.append(failed.failure))
        timeout = in_time(request.options).get("timeout") or DEFAULT_TIMEOUT
        text = await result_of(page.evaluate(FETCH, [request.url, request.options["method"], round(timeout)]))
    finally:
        with suppress(Exception):  # The browser may be closed.
            await result_of(context.close())
    if text is None or not responses:
        error = ConnectionError(f"the control request has failed: {' '.join(errors)}")
        raise NoResponse(error) from relay.failures.get(urlsplit(request.url).hostname)
    response = responses[0]
    return SiteResponse(response.url, response.status, response.headers, text, text.encode(), response)


async def _show_empty_page(page: Any, url: str) -> None:
    def fulfill(route: Any) -> Any:
        return route.fulfill(body=EMPTY_PAGE, content_type="text/html")

    await result_of(page.route(lambda requested: requested.endswith(EMPTY_PATH), fulfill))
    await result_of(page.goto(url))
