"""Tests that a team crawls through a part of another namespace's pool, which it chooses by a label.

The team has only the role crawl-leaser in its own namespace. The pool `dc` falls back to `home`. Both have members with
`geo=de`, which were labelled by hand, and others with the template's `geo=us`.
"""

import json
import os
import re
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import requests
from crawling import REPOSITORY
from crawling.node import connect
from crawling.run import Run, crawl, pages
from crawling.system import (
    API_VERSION,
    administer,
    kubectl,
    members,
    namespace,
    objects,
    own_kubeconfig,
    pools,
    reserve_port,
    wait_for,
)
from crawling.web import EXITS, FORBIDDEN, Site, Web
from test_nodejs import FETCH, run

from crawl_leases import Client, NoProxyAvailable
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.group("slow")

GERMAN_IN_DC = {EXITS[0], EXITS[1]}
GERMAN_AT_HOME = EXITS[4]
GERMAN = {*GERMAN_IN_DC, GERMAN_AT_HOME}


@dataclass
class Team:
    name: str
    kubeconfig: str
    #: The pool `dc`, as NAMESPACE/NAME.
    pool: str

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        environment = os.environ | {"KUBECONFIG": self.kubeconfig, "PYTHONPATH": str(REPOSITORY / "clients/python/src")}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def kubectl(self, *arguments: str) -> str:
        result = self.run("kubectl", *arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()


def create_account(name: str, folder: Path) -> str:
    """Creates a team's namespace and its ServiceAccount, and returns the path of a kubeconfig for that."""

    def in_team(*arguments: str) -> str:
        flags = ["--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"], "-n", name]
        return subprocess.check_output(["kubectl", *arguments, *flags], text=True).strip()

    in_team("create", "namespace", name)
    in_team("create", "serviceaccount", "crawler")
    in_team("create", "rolebinding", "crawler", "--clusterrole=crawl-leaser", f"--serviceaccount={name}:crawler")
    config = own_kubeconfig()
    config["contexts"][0]["context"]["namespace"] = name
    config["users"][0]["user"] = {"token": in_team("create", "token", "crawler")}
    file = folder / "kubeconfig"
    file.write_text(json.dumps(config))
    return str(file)


@pytest.fixture(scope="module")
def team(web: Web, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Team]:
    name = f"team-{uuid.uuid4().hex[:8]}"
    kubeconfig = create_account(name, tmp_path_factory.mktemp("team"))
    wanted = {"home": (web.static[4:], {"maxLeases": 8}), "dc": (web.static[:4], {"maxLeases": 8})}
    shared = {"allowedNamespaces": {"names": [name]}}

    def count(geo: str) -> int:
        return sum(item["metadata"].get("labels", {}).get("geo") == geo for item in objects("proxyendpoints"))

    with pools(web, wanted, {"home": shared, "dc": shared | {"fallbackPools": ["home"]}}):
        patch = json.dumps({"spec": {"template": {"metadata": {"labels": {"geo": "us"}}}}})
        kubectl("patch", "proxypool", *wanted, "--type=merge", "-p", patch)
        wait_for("the labels of the template", lambda: count("us") == len(EXITS))
        german = [it for pool in wanted for it in members(pool) if it["spec"]["endpoint"]["host"] in GERMAN]
        kubectl("label", "proxies", *(it["metadata"]["name"] for it in german), "--overwrite", "geo=de")
        wait_for("the labels of the German members", lambda: count("de") == len(GERMAN))
        yield Team(name, kubeconfig, f"{namespace()}/dc")


def crawl_with_kubectl(team: Team, shop: Site) -> None:
    create = ["create", "lease", "shop", "--pool", team.pool, "-l", "geo=de", "--site", shop.host, "--wait=60s"]
    for _ in GERMAN:
        proxy = team.kubectl(*create, "-o", "url")
        if requests.get(f"{shop.http}/page", proxies={"http": proxy}, timeout=60).ok:
            break
        team.kubectl("px", "lease", "report", "shop", "--result", "Banned")
        team.kubectl("delete", "proxylease", "shop")
    team.kubectl("delete", "proxylease", "shop")


def crawl_with_forwarder(team: Team, shop: Site) -> None:
    with connect(team.pool, kubeconfig=team.kubeconfig) as url:
        proxies = {"http": url.replace("//", f"//selector=geo=de,session=ann,site={shop.host}:x@")}
        for _ in GERMAN:
            if requests.get(f"{shop.http}/page", proxies=proxies, timeout=60).ok:
                break
            report = {"target": shop.host}
            requests.post("http://px.invalid/report", report, proxies=proxies, timeout=60).raise_for_status()


def crawl_with_python(team: Team, shop: Site) -> None:
    with LeaseSession(team.pool, selector={"geo": "de"}, client=Client(team.kubeconfig)) as session:
        for number in range(5):
            assert session.get(f"{shop.http}/page/{number}").ok


def crawl_with_node(team: Team, shop: Site) -> None:
    """The pool comes from the options and the selector from the forwarder, which must also keep it in `home`."""
    text = """
        const get = leaseFetch({ pool });
        for (let number = 0; number < 5; number++) assert.equal((await get(`${site}/page/${number}`)).status, 200);
        const nowhere = leaseFetch({ pool, selector: { geo: "fr" } });
        await assert.rejects(nowhere(`${site}/page`), (error) => /SelectorMismatch/.test(error.message));"""
    with connect("", "-l", "geo=de", kubeconfig=team.kubeconfig) as url:
        run(url, FETCH + text, site=shop.http, pool=team.pool)


def check_crawl(client: Callable[[Team, Site], None], team: Team, shop: Site) -> None:
    shop.policy = lambda visit: FORBIDDEN if visit.address in GERMAN_IN_DC else None
    client(team, shop)
    assert set(shop.addresses()) == GERMAN
    assert GERMAN_AT_HOME in {visit.address for visit in shop.visits if not visit.was_refused}


@pytest.mark.parametrize("client", [crawl_with_kubectl, crawl_with_forwarder, crawl_with_python])
def test_a_team_stays_within_its_selector_across_bans_and_a_fallback(
    client: Callable[[Team, Site], None], team: Team, shop: Site
) -> None:
    check_crawl(client, team, shop)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_node_stays_within_the_selector_of_its_forwarder(team: Team, shop: Site) -> None:
    check_crawl(crawl_with_node, team, shop)


def test_a_spider_selects_within_the_pool_of_its_settings(
    team: Team, shop: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", team.kubeconfig)
    urls = [(url, {"lease_selector": {"geo": "de"}}) for url in pages(shop.http, 10, "de")]
    settings = {"CRAWL_LEASES_POOL": team.pool, "CRAWL_LEASES_SELECTOR": {"geo": "us"}}
    crawl(tmp_path, urls + pages(shop.http, 10, "us"), **settings)
    assert len(shop.visits) == 20
    assert all((visit.address in GERMAN) == visit.path.startswith("/de/") for visit in shop.visits)

    settings["CRAWL_LEASES_SELECTOR"] = {"geo": "fr"}
    with Run(tmp_path, pages(shop.http, 10), exit_status=1, **settings) as spider:
        pass
    assert re.search("the spider is closed.*matches the selector geo=fr", spider.log)


def test_a_selector_that_the_template_matches_wakes_an_empty_pool(team: Team) -> None:
    template = {
        "metadata": {"labels": {"geo": "de"}},
        "spec": {"mode": "External", "endpoint": {"host": "127.0.0.1", "port": reserve_port()}},
    }
    spec = {"replicas": 0, "template": template, "allowedNamespaces": {"names": [team.name]}}
    pool = {"apiVersion": API_VERSION, "kind": "ProxyPool", "metadata": {"name": "empty"}, "spec": spec}
    administer("POST", "proxypools", pool, API_VERSION)
    try:
        wait_for("the pool", lambda: administer("GET", "leasedemands/empty"))
        for geo in ("de", "fr"):
            assert team.run("kubectl", "create", "lease", "--pool", f"{namespace()}/empty", f"-lgeo={geo}").returncode
        demand = administer("GET", "leasedemands/empty")["status"]
        assert (demand["forScaling"]["denied"], demand["fitNoProxy"]) == (1, 1)
    finally:
        administer("DELETE", "proxypools/empty", version=API_VERSION)


def test_why_answers_for_the_selector_of_the_crawl(team: Team, shop: Site) -> None:
    team.kubectl("create", "lease", "--pool", team.pool, "-l", "geo=de", "--site", shop.host)
    answer = team.kubectl("px", "why", "--pool", team.pool, "--site", shop.host)
    assert "The crawl selects geo=de" in answer
    assert "2 of 2 working" in answer
    assert "A lease can get 1 of 2 proxies" in answer


def test_a_selector_without_a_match_is_named_and_makes_no_pool_grow(team: Team, shop: Site) -> None:
    refused = team.run("kubectl", "create", "lease", "--pool", team.pool, "-l", "geo=fr")
    assert f"no proxy of pool {team.pool} matches the selector geo=fr" in refused.stderr
    assert "kubectl px pool list" in team.run("kubectl", "create", "lease", "-l", "geo=de").stderr
    session = LeaseSession(team.pool, selector={"geo": "fr"}, client=Client(team.kubeconfig), deadline=3600)
    with session, pytest.raises(NoProxyAvailable, match="SelectorMismatch"):
        session.get(shop.http)
    with connect(team.pool, "-l", "geo=fr", "--wait=1h", kubeconfig=team.kubeconfig) as url:
        answer = requests.get(shop.http, proxies={"http": url.replace("//", "//-:x@")}, timeout=60)
    assert "SelectorMismatch" in answer.reason
    demand = json.loads(kubectl("get", "leasedemand", "dc", "-ojson"))["status"]
    assert demand["fitNoProxy"] > 0
    assert (demand["forScaling"]["waiting"], demand["forScaling"]["denied"]) == (0, 0)
    assert shop.visits == []


def test_the_examples_of_the_manual_work(team: Team, shop: Site) -> None:
    page = (REPOSITORY / "docs/leases/leasing.md").read_text()
    blocks = re.findall(r"role of a team\. -->\n```(\w+)\n(.*?)```", page, re.DOTALL)
    for language, block in blocks:
        text = block.replace("fleet/dc", team.pool).replace("https://shop.example.com", shop.http)
        # By default, `hold` lets requests for the loopback addresses of the test bypass the proxy.
        text = text.replace("--site shop.example.com", f"--site {shop.host} --no-proxy=")
        result = team.run({"bash": "bash", "python": sys.executable}[language], "-c", text)
        assert result.returncode == 0, result.stderr
    assert [visit.address in GERMAN_IN_DC for visit in shop.visits] == [True, True]
