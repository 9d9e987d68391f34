"""Reads from the ProxyUsage objects what the lease server has counted for a fake site."""

from collections import Counter

from .system import objects
from .web import Site


def usage(site: Site, pool: str | None = None) -> Counter[str]:
    """Sums the site's pages, refusals, errors, bytes and cost over all days, for one pool or for all pools."""
    sums: Counter[str] = Counter()
    for day in objects("proxyusages"):
        for row in day["status"]["rows"]:
            if row.get("site") == site.host and pool in (None, row.get("pool")):
                sums.update({name: float(value) for name, value in row["total"].items()})
    return sums
