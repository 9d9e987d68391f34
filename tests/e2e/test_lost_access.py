"""Tests what clients do when their team loses the RoleBinding that lets it lease from another namespace's pool.

The server first refuses to renew the team's leases, and calls them suspended. If the RoleBinding comes back within a
grace period, the clients crawl on. Otherwise the leases end, and the clients must say why.
"""

import json
import os
import signal
import subprocess
import sys
import uuid
from contextlib import suppress

import pytest
from crawling import REPOSITORY
from crawling.system import kubectl as kubectl_at_pools
from crawling.system import namespace, wait_for, write_kubeconfig
from test_docs import code_blocks

pytestmark = pytest.mark.group("slow")

#: The lifetime of a lease in seconds. With it, a client tries to renew during the grace period, and has time left to
#: try again after that has been refused.
TTL = 50
#: A lifetime that outlasts the grace period by far, so that the server ends the lease before the client gives it up.
LONG_TTL = 600
#: A part of the server's message to a team without access.
DENIAL = "is not open to namespace"
#: A program that fetches a URL for ever. With a pool it takes its own leases, otherwise it uses the proxy variables.
CRAWLER = f"""
import logging, sys, time
import requests
from crawl_leases.requests import LeaseSession

logging.basicConfig(level=logging.WARNING)
url, *pool = sys.argv[1:]
session = LeaseSession(*pool, ttl={TTL}) if pool else requests.Session()
with session:
    while True:
        try:
            print("page", session.get(url, timeout=60).status_code, flush=True)
        except Exception as error:
            print("page failed:", error, flush=True)
        time.sleep(0.5)
"""


def command_of(client, site, ttl):
    """Returns the command that crawls the site with the Python client, or under `kubectl px lease hold`."""
    pool = f"{namespace()}/six"
    crawler = [sys.executable, "-c", CRAWLER, site.http]
    if client == "python":
        return [*crawler, pool]
    hold = ["kubectl", "px", "lease", "hold", "--pool", pool, "--site", site.host, f"--ttl={ttl}s", "--no-proxy="]
    if client == "forwarder":
        hold.append("--forward")
    return [*hold, "--", *crawler]


class Team:
    """A new namespace with a ServiceAccount that can be allowed to lease from the pools in the test's namespace."""

    def __init__(self, folder):
        self.name = f"team-{uuid.uuid4().hex[:8]}"
        self.account = f"--serviceaccount={self.name}:crawler"
        self.kubectl_at_team("create", "namespace", self.name)
        self.kubectl_at_team("create", "serviceaccount", "crawler")
        self.kubectl_at_team("create", "rolebinding", "crawler", "--clusterrole=crawl-leaser", self.account)
        rule = {"apiGroups": ["crawl.example.com"], "resources": ["proxypools"], "verbs": ["lease"]}
        role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": self.name}}
        kubectl_at_pools("apply", "-f", "-", input=json.dumps(role | {"rules": [rule]}))
        self.kubeconfig = write_kubeconfig(folder, self.kubectl_at_team("create", "token", "crawler").strip())
        switch = ["config", "set-context", "--current", f"--namespace={self.name}", "--kubeconfig", self.kubeconfig]
        subprocess.check_output(["kubectl", *switch])

    def kubectl_at_team(self, *arguments):
        flags = ["--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"], "-n", self.name]
        return subprocess.check_output(["kubectl", *arguments, *flags], text=True)

    def grant_access(self):
        kubectl_at_pools("create", "rolebinding", self.name, f"--role={self.name}", self.account)

    def revoke_access(self):
        kubectl_at_pools("delete", "rolebinding", self.name)

    def wait_as_the_manual_says(self):
        """Runs the manual's script that waits until the team's leases have ended."""
        blocks = [text for _, _, text in code_blocks(REPOSITORY / "docs/leases/rbac.md")]
        [script] = [text.replace("shop-team", self.name) for text in blocks if text.startswith("holder=")]
        environment = os.environ | {"KUBECONFIG": os.environ["TEST_ADMIN_KUBECONFIG"]}
        subprocess.run(["bash", "-euc", script], env=environment, check=True)

    def has_renewed_all(self, earlier_renewals):
        """Whether each lease in an earlier result of `renewals` is still bound, and has been renewed since."""
        current = self.renewals()
        return all(uid in current and current[uid] != renewed_at for uid, renewed_at in earlier_renewals.items())

    def renewals(self):
        """When each bound lease was last renewed, by its uid."""
        leases = json.loads(self.kubectl_at_team("get", "proxyleases", "--field-selector=status.phase=Bound", "-ojson"))
        return {lease["metadata"]["uid"]: lease["status"].get("renewedAt") for lease in leases["items"]}


@pytest.mark.parametrize("client", ["python", "forwarder", "hold"])
def test_a_client_outlasts_a_short_denial_and_explains_a_lasting_one(client, shop, tmp_path):
    team = Team(tmp_path)
    team.grant_access()
    log = tmp_path / "log"
    environment = os.environ | {"KUBECONFIG": team.kubeconfig, "PYTHONPATH": str(REPOSITORY / "clients/python/src")}

    def start(ttl):
        with log.open("w") as output:
            options = {"stdout": output, "stderr": output, "env": environment, "start_new_session": True}
            return subprocess.Popen(command_of(client, shop, ttl), **options)

    def stop():
        with suppress(ProcessLookupError):
            os.killpg(crawler.pid, signal.SIGKILL)
        crawler.wait()
        team.kubectl_at_team("delete", "proxyleases", "--all")

    crawler = start(TTL)
    try:
        wait_for("a page", lambda: "page 200" in log.read_text())
        team.revoke_access()
        wait_for("a refused renewal", lambda: "suspended" in log.read_text())
        suspended = team.renewals()
        team.grant_access()
        wait_for("a renewal", lambda: team.has_renewed_all(suspended))
        pages = {line for line in log.read_text().splitlines() if line.startswith("page")}
        assert suspended, log.read_text()
        assert pages == {"page 200"}, log.read_text()

        if client == "hold":
            # The other clients learn the reason from their next lease, but this one has only one.
            stop()
            crawler = start(LONG_TTL)
            wait_for("a page", lambda: "page 200" in log.read_text())
        team.revoke_access()
        team.wait_as_the_manual_says()
        assert not team.renewals()

        def has_explained():
            return any(DENIAL in line and "suspended" not in line for line in log.read_text().splitlines())

        wait_for("the reason", has_explained)
        # The pool's owner may also run the script after the client has deleted its lease.
        team.kubectl_at_team("delete", "proxyleases", "--all")
        team.wait_as_the_manual_says()
    finally:
        stop()
        print(*(line for line in log.read_text().splitlines() if line != "page 200"), sep="\n")
