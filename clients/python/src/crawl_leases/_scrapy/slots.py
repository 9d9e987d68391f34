"""Scrapy's downloader slots. Each exit gets its own, so that delays and concurrency count for each exit.

A rotating gateway has only one slot. With one for each lease, the settings of a new Scrapy project would send 16
requests a second instead of one.

These slots are Scrapy's queues for downloads, and have nothing to do with the slots of a proxy.
"""

from typing import NamedTuple
from weakref import WeakValueDictionary

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.utils.httpobj import urlparse_cached

from .._lease.exit import Exit
from .._pool import Ticket
from .._private import scrapy as private

#: The key in `meta` with which a request chooses its slot.
SLOT = "download_slot"
#: This is in the name of each slot of an exit.
THROUGH = " through "


class Place(NamedTuple):
    """The slot that a request would have without a lease."""

    name: str
    #: Whether the spider has chosen the slot.
    is_own: bool

    def restore(self, request: Request) -> None:
        """Puts this slot back into `meta`, so that the spider does not see that of the exit."""
        request.meta[SLOT] = self.name
        if not self.is_own:
            request.meta[private.AUTOMATIC_SLOT] = self.name


class Slots:
    def __init__(self, crawler: Crawler) -> None:
        settings = crawler.settings
        self._crawler = crawler
        self._slot_settings = settings.getdict("DOWNLOAD_SLOTS")
        self._concurrency = settings.getint("CONCURRENT_REQUESTS_PER_DOMAIN")
        #: For each slot that has taken over the delay of its lease's previous exit, that previous exit.
        self._inherited: WeakValueDictionary[str, Exit] = WeakValueDictionary()
        self._has_delay = settings.getbool("AUTOTHROTTLE_ENABLED") or settings.getfloat("DOWNLOAD_DELAY") > 0
        # The scheduler has a queue for each slot.
        crawler.signals.connect(forget_slot, signal=signals.request_scheduled)

    @property
    def has_any_delay(self) -> bool:
        of_slots = any(slot.get("delay") for slot in self._slot_settings.values())
        return self._has_delay or of_slots or bool(getattr(self._crawler.spidercls, "download_delay", 0))

    def requests_per_exit(self, target: str) -> int:
        """Returns how many requests for this site one exit's slot starts at a time. More would wait there."""
        if self._has_delay:
            return 1
        limit = self._concurrency
        for name, settings in self._slot_settings.items():
            # A name without a dot is that of a spider's own slot, which any site may use.
            if name.endswith(target) or "." not in name:
                limit_of_slot = 1 if settings.get("delay") else settings.get("concurrency", self._concurrency)
                limit = min(limit, limit_of_slot)
        return max(1, limit)

    def place_of(self, request: Request, hostname: str) -> Place:
        """Returns the slot that the spider has chosen, or else that of the host. It clears any other from `meta`."""
        forget_slot(request)
        own = request.meta.get(SLOT)
        return Place(hostname if own is None else own, is_own=own is not None)

    def assign(self, request: Request, place: Place, ticket: Ticket) -> None:
        """Puts the request into the slot of its exit."""
        downloader = self._crawler.engine.downloader
        settings = self._slot_settings.get(place.name)
        # The hosts of a site share a slot, unless the spider has named another one or has settings for the host's.
        is_special = place.name != urlparse_cached(request).hostname or settings is not None
        site = place.name if is_special else ticket.wanted.target
        name = _slot_name(site, ticket.exit)
        request.meta[SLOT] = name
        if settings is not None:
            downloader.per_slot_settings[name] = settings
        if ticket.previous_exit:
            self._inherit_delay(request, site, ticket.previous_exit)

    def _inherit_delay(self, request: Request, site: str | None, previous_exit: Exit) -> None:
        """Once after a change of the exit, gives the new slot the old delay, which AutoThrottle may have found."""
        previous_slot = self._crawler.engine.downloader.slots.get(_slot_name(site, previous_exit))
        if not previous_slot:
            return
        name = request.meta[SLOT]
        slot = private.slot_of(self._crawler, request)
        if slot is None or self._inherited.get(name) is previous_exit:
            return
        self._inherited[name] = previous_exit
        slot.delay = previous_slot.delay
        slot.lastseen = max(slot.lastseen, previous_slot.lastseen)


def _slot_name(site: str | None, exit: Exit) -> str:
    # The sessions of a gateway differ in their login.
    address = exit.exit_ip or f"{exit.proxy_uid} {abs(hash(exit.lasting_url)):x}"
    return f"{site}{THROUGH}{address}"


def forget_slot(request: Request) -> None:
    """Removes a slot that the spider has not chosen, because `meta` may have been copied from another request."""
    name = request.meta.get(SLOT)
    automatic_name = request.meta.pop(private.AUTOMATIC_SLOT, None)
    if name == automatic_name or THROUGH in str(name):
        request.meta.pop(SLOT, None)
