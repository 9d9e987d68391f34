"""Writes and reads the ProxySite of a site, as the administrator."""

import json
from typing import Any

from crawl_leases._kube.api import GROUP_VERSION

from .system import administer, kubectl, wait_for
from .web import Site


def apply_site(site: Site, **spec: object) -> None:
    manifest = {"apiVersion": GROUP_VERSION, "kind": "ProxySite", "metadata": {"name": site.host}, "spec": spec}
    kubectl("apply", "--server-side", "-f", "-", input=json.dumps(manifest))


def site_status(site: Site) -> dict[str, Any]:
    """Returns the status of the site's ProxySite, which is empty if there is none."""
    return administer("GET", f"proxysites/{site.host}").get("status", {})


def wait_for_refusal(site):
    """Waits until the server knows that the site has refused an exit. A short crawl ends before its cooldown begins."""
    wait_for("the report of a refusal", lambda: site_status(site).get("refusals"))
