"""Chooses the kind of lease for a request.

At first, all hosts of a domain share their leases, and any proxy will do. That can fail in two ways: a proxy's lists
of targets may exclude a host, or the download handler may be unable to use an https:// proxy. The requests concerned
then get leases of their own, which compete with the others for exits. `Wanted` describes a kind of lease.
"""

import logging
from collections import OrderedDict
from dataclasses import replace
from functools import lru_cache

from scrapy import Request
from scrapy.exceptions import IgnoreRequest
from scrapy.utils.httpobj import urlparse_cached
from tldextract import TLDExtract

from .._lease.exit import Exit
from .._lease.wanted import Source, Wanted, wanted_for
from ..errors import ConfigurationError, LeaseError, NoProxyAvailable
from .handlers import Handlers

log = logging.getLogger("crawl_leases")

#: The number of hosts that are remembered.
MAX_HOSTS = 10_000

# The list of public suffixes comes with the package. Nothing is downloaded.
_split_domain = TLDExtract(suffix_list_urls=(), include_psl_private_domains=True)


class UnusableProxies(ConfigurationError, IgnoreRequest):
    """No proxy of the pool can take this request, though they may take others. Scrapy logs no traceback."""


class SiteBlocked(NoProxyAvailable, IgnoreRequest):
    """Scrapy calls the errback, and logs no traceback."""


class Targets:
    def __init__(self, handlers: Handlers, ttl: int) -> None:
        self._handlers = handlers
        self._ttl = ttl
        #: The hosts, with their pool, for which the target lists need a lease that names the host.
        self._named_hosts: OrderedDict[tuple[Source, str], None] = OrderedDict()
        #: The pools that have https:// proxies, which the download handler cannot use for https:// sites.
        self._pools_with_tls: set[Source] = set()
        #: The pools and sites for which an error was logged.
        self._explained: set[tuple[Source, str | None]] = set()

    def wanted(self, request: Request, source: Source, account: str | None) -> Wanted:
        """Returns the kind of lease for this request."""
        host = _host(request)
        target = host if (source, host) in self._named_hosts else _domain(host)
        wanted = wanted_for(source, target, account, self._ttl)
        if source in self._pools_with_tls and self._handlers.needs_plain_proxy(request):
            return replace(wanted, schemes=("http",))
        return wanted

    def accepts(self, request: Request, wanted: Wanted, exit: Exit) -> bool:
        """Whether the request may use this exit. If not, `wanted` returns another kind of lease from now on."""
        if exit.url.startswith("https:") and self._handlers.needs_plain_proxy(request):
            self._pools_with_tls.add(wanted.source)
            return False
        if exit.allows(_host(request)):
            return True
        # If the lease names the host, the server has checked it.
        has_other_lease = self._name_host(request, wanted)
        return not has_other_lease

    def has_other_way(self, request: Request, wanted: Wanted, error: LeaseError) -> bool:
        """Whether `wanted` now returns a lease that this denial does not apply to.

        If the denial will hit many requests, it is logged once, and raised as an error that Scrapy does not log.
        """
        if not isinstance(error, NoProxyAvailable):
            return False
        if "SiteBlocked" in error.causes:
            self._explain(wanted.source, wanted.target, f"requests for {wanted.target} fail: {error}")
            raise SiteBlocked(str(error), error.causes, error.retry_after) from None
        if error.causes.keys() == {"SchemeMismatch"} and wanted.schemes == ("http",):
            message = (
                "the download handler cannot reach https:// sites through https:// proxies, and the pool has no "
                "http:// proxy. Add one, or upgrade to Scrapy 2.20"
            )
            self._explain(wanted.source, None, f"requests fail, because {message}")
            raise UnusableProxies(message) from None
        if "TargetNotAllowed" in error.causes:
            return self._name_host(request, wanted)
        return False

    def _explain(self, source: Source, site: str | None, message: str) -> None:
        if (source, site) not in self._explained:
            self._explained.add((source, site))
            log.error("%s", message)

    def _name_host(self, request: Request, wanted: Wanted) -> bool:
        """Makes the leases for this host name it instead of its domain. Returns false if this one does so already."""
        host = _host(request)
        if (wanted.target or "").strip("[]") == host:
            return False
        self._named_hosts[wanted.source, host] = None
        if len(self._named_hosts) > MAX_HOSTS:
            self._named_hosts.popitem(last=False)
        return True


def _host(request: Request) -> str:
    return (urlparse_cached(request).hostname or "").removesuffix(".")


@lru_cache(MAX_HOSTS)
def _domain(host: str) -> str:
    parts = _split_domain(host)
    return f"{parts.domain}.{parts.suffix}" if parts.domain and parts.suffix else host
