"""Writes and reads the ProxySite of a site, as the administrator."""

import json
from typing import Any

from crawl_leases._api import GROUP_VERSION

from .system import administer, kubectl
from .web import Site


def apply_site(site: Site, **spec: object) -> None:
    manifest = {"apiVersion": GROUP_VERSION, "kind": "ProxySite", "metadata": {"name": site.host}, "spec": spec}
    kubectl("apply", "--server-side", "-f", "-", input=json.dumps(manifest))


def site_status(site: Site) -> dict[str, Any]:
    """It is empty if the site has no object."""
    return administer("GET", f"proxysites/{site.host}").get("status", {})
