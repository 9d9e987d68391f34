"""Our clients crawl on while a RoleBinding is recreated, and say why their lease has ended if it stays away."""

import json
import os
import signal
import subprocess
import sys
import uuid
from contextlib import suppress

import pytest
from crawling import REPOSITORY
from crawling.system import kubectl, namespace, wait_for
from test_docs import code_blocks
from test_released import write_kubeconfig

pytestmark = pytest.mark.group("slow")

#: A client renews within the grace period of a denial, and then has enough time left to try again.
TTL = 50
DENIAL = "is not open to namespace"
CRAWLER = f"""
import logging, sys, time
import requests
from crawl_leases.requests import LeaseSession

logging.basicConfig(level=logging.WARNING)
url, *pool = sys.argv[1:]
with LeaseSession(*pool, ttl={TTL}) if pool else requests.Session() as session:
    while True:
        try:
            print("page", session.get(url, timeout=60).status_code, flush=True)
        except Exception as error:
            print("page failed:", error, flush=True)
        time.sleep(0.5)
"""


def command_of(client, site):
    pool = f"{namespace()}/six"
    crawler = [sys.executable, "-c", CRAWLER, site.http]
    if client == "python":
        return [*crawler, pool]
    hold = ["kubectl", "px", "lease", "hold", "--pool", pool, "--site", site.host, f"--ttl={TTL}s", "--no-proxy="]
    return [*hold, *(["--forward"] if client == "forwarder" else []), "--", *crawler]


class Team:
    """A namespace whose ServiceAccount gets the pool `six` through the verb `lease`."""

    def __init__(self, folder):
        self.name = f"team-{uuid.uuid4().hex[:8]}"
        self.account = f"--serviceaccount={self.name}:crawler"
        self.kubectl("create", "namespace", self.name)
        self.kubectl("create", "serviceaccount", "crawler")
        self.kubectl("create", "rolebinding", "crawler", "--clusterrole=crawl-leaser", self.account)
        rule = {"apiGroups": ["crawl.example.com"], "resources": ["proxypools"], "verbs": ["lease"]}
        role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": self.name}}
        kubectl("apply", "-f", "-", input=json.dumps(role | {"rules": [rule]}))
        self.kubeconfig = write_kubeconfig(folder, self.kubectl("create", "token", "crawler").strip())
        switch = ["config", "set-context", "--current", f"--namespace={self.name}", "--kubeconfig", self.kubeconfig]
        subprocess.check_output(["kubectl", *switch])

    def kubectl(self, *arguments):
        flags = ["--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"], "-n", self.name]
        return subprocess.check_output(["kubectl", *arguments, *flags], text=True)

    def grant(self):
        kubectl("create", "rolebinding", self.name, f"--role={self.name}", self.account)

    def remove(self):
        kubectl("delete", "rolebinding", self.name)

    def wait_as_the_manual_says(self):
        blocks = [text for _, _, text in code_blocks(REPOSITORY / "docs/leases/rbac.md")]
        [script] = [text.replace("shop-team", self.name) for text in blocks if text.startswith("holder=")]
        environment = os.environ | {"KUBECONFIG": os.environ["TEST_ADMIN_KUBECONFIG"]}
        subprocess.run(["bash", "-euc", script], env=environment, check=True)

    def renewals(self):
        """When each bound lease was last renewed, by its uid."""
        leases = json.loads(self.kubectl("get", "proxyleases", "--field-selector=status.phase=Bound", "-ojson"))
        return {lease["metadata"]["uid"]: lease["status"].get("renewedAt") for lease in leases["items"]}


@pytest.mark.parametrize("client", ["python", "forwarder", "hold"])
def test_a_client_outlasts_a_short_denial_and_explains_a_lasting_one(client, shop, tmp_path):
    team = Team(tmp_path)
    team.grant()
    log = tmp_path / "log"
    environment = os.environ | {"KUBECONFIG": team.kubeconfig, "PYTHONPATH": str(REPOSITORY / "clients/python/src")}
    with log.open("w") as output:
        options = {"stdout": output, "stderr": output, "env": environment, "start_new_session": True}
        crawler = subprocess.Popen(command_of(client, shop), **options)
    try:
        wait_for("a page", lambda: "page 200" in log.read_text())
        team.remove()
        wait_for("a refused renewal", lambda: "suspended" in log.read_text())
        suspended = team.renewals()
        team.grant()
        wait_for("a renewal", lambda: all(team.renewals().get(uid, at) != at for uid, at in suspended.items()))
        pages = {line for line in log.read_text().splitlines() if line.startswith("page")}
        assert suspended and pages == {"page 200"}, log.read_text()

        team.remove()
        team.wait_as_the_manual_says()
        assert not team.renewals()

        def has_explained():
            return any(DENIAL in line and "suspended" not in line for line in log.read_text().splitlines())

        wait_for("the reason", has_explained)
        # The owner may also come after the client has deleted its lease.
        team.kubectl("delete", "proxyleases", "--all")
        team.wait_as_the_manual_says()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(crawler.pid, signal.SIGKILL)
        crawler.wait()
        team.kubectl("delete", "proxyleases", "--all")
        print(*(line for line in log.read_text().splitlines() if line != "page 200"), sep="\n")
