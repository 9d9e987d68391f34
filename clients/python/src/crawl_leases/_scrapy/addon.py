"""The add-on, which puts our middleware into the settings of every spider.

A dictionary in a spider's settings replaces that of the project. With a line in the project's DOWNLOADER_MIDDLEWARES, a
spider that has middlewares of its own would lose ours, and crawl from the address of its machine.
"""

from contextlib import suppress
from typing import Any, NoReturn

from scrapy.crawler import Crawler
from scrapy.exceptions import NotConfigured
from scrapy.settings import BaseSettings
from scrapy.utils.misc import load_object

from .handlers import inherits

MIDDLEWARE = "crawl_leases.scrapy.LeaseMiddleware"
#: The middleware must see a request just before HttpProxyMiddleware, which has 750.
PRIORITY = 740
LAST_CHECK = f"{__name__}.LastCheck"


class Addon:
    """Enables `LeaseMiddleware`, unless the settings already name it or a subclass, with a priority or with None."""

    @classmethod
    def update_pre_crawler_settings(cls, settings: BaseSettings) -> None:
        """Scrapy calls this with the project's settings, before a spider can replace their ADDONS."""
        if LAST_CHECK not in settings.getdict("EXTENSIONS_BASE"):
            _add(settings, "EXTENSIONS_BASE", LAST_CHECK, 0)

    def update_settings(self, settings: BaseSettings) -> None:
        self.update_pre_crawler_settings(settings)
        _enable_middleware(settings)


class LastCheck:
    """Enables the middleware if a spider's ADDONS have displaced our add-on, or a later add-on has undone its work.

    It is an extension, because Scrapy creates those after all add-ons, and before it freezes the settings.
    """

    @classmethod
    def from_crawler(cls, crawler: Crawler) -> NoReturn:
        addons = crawler.settings.getdict("ADDONS")
        is_turned_off = any(priority is None and _load(name) is Addon for name, priority in addons.items())
        if not is_turned_off:
            _enable_middleware(crawler.settings)
        raise NotConfigured


def _enable_middleware(settings: BaseSettings) -> None:
    components = map(_load, settings.getwithbase("DOWNLOADER_MIDDLEWARES"))
    if not any(isinstance(it, type) and inherits(it, MIDDLEWARE) for it in components):
        _add(settings, "DOWNLOADER_MIDDLEWARES", MIDDLEWARE, PRIORITY)


def _add(settings: BaseSettings, name: str, component: str, priority: int) -> None:
    """Adds a component to a setting, whoever has set that."""
    settings.set(name, settings.getdict(name) | {component: priority}, settings.getpriority(name) or 0)


def _load(component: Any) -> object:
    """Returns the class for a key of a setting, or None. Scrapy itself reports one that it needs and cannot load."""
    with suppress(Exception):
        return load_object(component)
    return None
