"""Contexts for Playwright. In their pages, `goto` keeps to the site's rate, reports bans and retries.

with lease_context(browser, "eu") as context:
    context.new_page().goto("https://shop.example.com/")
"""

from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, cast

from . import _versions

_versions.require("playwright")

from ._adapter.adapter import run_blocking
from ._browser.context import LeasedContext
from ._browser.navigation import SiteResponse
from .errors import ConfigurationError

if TYPE_CHECKING:
    from playwright import async_api, sync_api

__all__ = ["SiteResponse", "alease_context", "lease_context"]


def lease_context(browser: "sync_api.Browser", pool: str | None = None, **options: Any) -> "sync_api.BrowserContext":
    """Opens a context that keeps its exit. It takes the options of all adapters, and those of `new_context`."""
    if _is_async(browser):
        raise ConfigurationError("a browser of playwright.async_api needs alease_context instead of lease_context")
    return cast("sync_api.BrowserContext", run_blocking(LeasedContext(pool, options, blocks=True).open(browser)))


async def alease_context(
    browser: "async_api.Browser", pool: str | None = None, **options: Any
) -> "async_api.BrowserContext":
    """Like `lease_context`, for asyncio."""
    if not _is_async(browser):
        raise ConfigurationError("a browser of playwright.sync_api needs lease_context instead of alease_context")
    return cast("async_api.BrowserContext", await LeasedContext(pool, options, blocks=False).open(browser))


def _is_async(browser: Any) -> bool:
    if not hasattr(browser, "new_context"):
        raise ConfigurationError(
            f"the first argument must be the Browser that launch() returns, not a {type(browser).__name__}. "
            "Instead of a persistent context, use storage_state"
        )
    return iscoroutinefunction(browser.new_context)
