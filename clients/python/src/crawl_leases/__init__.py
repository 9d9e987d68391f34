"""Leases proxies for crawlers.

from crawl_leases import lease

with lease("eu", target="shop.example.com") as proxy:
    answer = requests.get("https://shop.example.com/", proxies=proxy.requests)
    if answer.status_code == 403:
        proxy.banned()  # The next request uses another exit.
"""

from ._lease.exit import Exit
from ._lease.lease import AsyncProxy, Client, Proxy, alease, lease
from .errors import ApiError, ApiUnreachable, ConfigurationError, LeaseError, NoProxyAvailable, PageRefused

__all__ = [
    "ApiError",
    "ApiUnreachable",
    "AsyncProxy",
    "Client",
    "ConfigurationError",
    "Exit",
    "LeaseError",
    "NoProxyAvailable",
    "PageRefused",
    "Proxy",
    "alease",
    "lease",
]
