"""Tests `kubectl px dashboard` in Chromium. Each test causes a problem on the running system, and looks at the page.

The pool `eu` has three machines of the mock cloud, whose URL is in TEST_CLOUD. Each machine has two slots.

The administrator only prepares the system. Each dashboard runs with a role that the manual names, and that of the
fixture `url` with the owner's.

The page shows all that is in the namespace, so the tests that look at it run alone. They share the running system, the
browser, and that dashboard. The fixture `cleanup` deletes a test's leases, cooldowns and sites, but the server
remembers usage and recent failures. So a test uses site names of its own, and expects to see traces of earlier tests.

`test_a_cloud_token_expires` must stay the last test, because the operator avoids the cloud for some time after it.
"""

import json
import os
import re
import shutil
import subprocess
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import requests
from crawling.system import TIMEOUT, administer, killed, namespace, objects, reserve_port, wait_for, write_kubeconfig
from playwright.sync_api import Locator, Page, expect, sync_playwright

ADMIN = os.environ.get("TEST_ADMIN_KUBECONFIG")
LEASES = "leases.crawl.example.com/v1alpha1"
expect.set_options(timeout=TIMEOUT * 1000)


def kubectl(*arguments, send=None):
    command = ["kubectl", "--kubeconfig", ADMIN, "-n", namespace(), *arguments]
    return subprocess.run(command, input=json.dumps(send), stdout=subprocess.PIPE, text=True, check=True).stdout


def create(*items):
    listed = {"apiVersion": "v1", "kind": "List", "items": items}
    return kubectl("create", "--validate=false", "-o", "json", "-f", "-", send=listed)


def lease(name, pool, **spec):
    spec = {"poolRef": {"name": pool}, "waitSeconds": 300, **spec}
    return {"apiVersion": LEASES, "kind": "ProxyLease", "metadata": {"name": name}, "spec": spec}


def report(name, result, **spec):
    body = {"apiVersion": LEASES, "kind": "LeaseReport", "spec": {"result": result, **spec}}
    return administer("POST", f"proxyleases/{name}/report", body)


def report_counts(name: str, counts: dict[str, int], **spec: object) -> dict:
    """Reports the counts as the totals of a new sender, so that they add to all earlier ones."""
    status = administer("GET", f"proxyleases/{name}")["status"]
    binding = {"proxyUID": status["proxy"]["uid"], "token": status["lastToken"]}
    sender = {"id": uuid.uuid4().hex, "sequence": 1, "totals": counts}
    return report(name, "OK", inTraffic=True, binding=binding, sender=sender, **spec)


def site(name, **spec):
    return {"apiVersion": LEASES, "kind": "ProxySite", "metadata": {"name": name}, "spec": spec}


@contextmanager
def crawl(name):
    """While the block runs, reports for the lease `name` like a holder who has more work than its pace allows."""
    ended = threading.Event()

    def keep_reporting():
        # The pace is the rate that the server allows the lease. A report repeats the latest pace with its serial,
        # to confirm that the holder keeps it. The first report has none to confirm.
        confirmed_pace = {}
        # `heldBack` says that requests had to wait for the pace, so the holder could use a higher one.
        last_second = {"successes": 2, "milliseconds": 1000, "heldBack": True}
        while not ended.wait(1):
            answer = report_counts(name, {"ok": 2}, pace=confirmed_pace | last_second)
            pace = answer["status"]["pace"]
            confirmed_pace = {"serial": pace["serial"], "requestsPerSecond": pace["requestsPerSecond"]}

    with ThreadPoolExecutor() as executor:
        reports = executor.submit(keep_reporting)
        try:
            yield
        finally:
            ended.set()
            reports.result()


@dataclass
class Dashboard:
    process: subprocess.Popen[str]
    url: str


@contextmanager
def dashboard(*flags):
    """Runs `kubectl px dashboard`, which prints its URL in its first line."""
    with subprocess.Popen(["kubectl", "px", "dashboard", *flags], stdout=subprocess.PIPE, text=True) as process:
        printed_url = process.stdout.readline().strip()
        try:
            yield Dashboard(process, printed_url)
        finally:
            process.terminate()


#: Returns the flags for a new user who has only this ClusterRole. Further arguments are the namespace of the binding,
#: which is by default that of the test, or None for the whole cluster. The user's context has the test's namespace.
Login = Callable[..., list[str]]


@pytest.fixture(scope="module")
def login(tmp_path_factory: pytest.TempPathFactory) -> Login:
    def with_role(role: str, where: str | None = "") -> list[str]:
        name = f"user-{uuid.uuid4().hex[:8]}"
        kubectl("create", "serviceaccount", name)
        binding = ["clusterrolebinding"] if where is None else ["rolebinding", "-n", where or namespace()]
        kubectl("create", *binding, name, f"--clusterrole={role}", f"--serviceaccount={namespace()}:{name}")
        flags = [
            "--kubeconfig",
            write_kubeconfig(tmp_path_factory.mktemp(name), kubectl("create", "token", name).strip()),
        ]
        may_list = ["kubectl", "auth", "can-i", "-q", "list", "proxysites", "-n", where or namespace(), *flags]
        wait_for(f"the role {role}", lambda: subprocess.run(may_list).returncode == 0)
        return flags

    return with_role


@pytest.fixture(scope="module")
def owner(login: Login) -> list[str]:
    return [*login("crawl-fleet-owner"), "-n", namespace()]


@pytest.fixture(scope="module")
def url(owner):
    with dashboard(*owner) as served:
        yield served.url


@pytest.fixture(scope="module")
def browser():
    chromium = shutil.which("chromium")
    if not chromium:
        pytest.skip("chromium is not installed")
    flags = ["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*"]
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=flags)


@pytest.fixture(scope="module")
def no_leftovers():
    """Deletes what the earlier tests of all workers have left, because the page of a viewer of the cluster shows it."""
    # kubectl refuses to delete in all namespaces while it has one.
    everywhere = ["--namespace=", "--all-namespaces"]
    kubectl("delete", "proxyleases,proxycooldowns,proxysites", "--all", *everywhere, "--wait=false")


@pytest.fixture
def page(browser, no_leftovers):
    """Fails on errors of scripts, on what the Content-Security-Policy blocks, and on requests to other hosts."""
    faults = []

    def note_blocked_content(line):
        if re.search("Content.Security|Trusted", line.text):
            faults.append(line.text)

    def note_other_host(request):
        if urlsplit(request.url).hostname != "127.0.0.1":
            faults.append(request.url)

    with browser.new_context(viewport={"width": 1366, "height": 768}) as context:
        page = context.new_page()
        # The failures of other tests keep their cards for ten minutes, and must not hide those of this one.
        page.add_init_script(
            "setInterval(() => document.querySelector('[data-key=more]')?.setAttribute('open', ''), 200)"
        )
        page.on("pageerror", faults.append)
        page.on("console", note_blocked_content)
        page.on("request", note_other_host)
        yield page
    assert faults == []


@pytest.fixture
def cleanup():
    yield
    kubectl("delete", "proxyleases,proxycooldowns,proxysites", "--all", "--wait=false")


@dataclass
class Team:
    """A namespace without pools, whose ServiceAccount `crawler` has the role `crawl-leaser`."""

    name: str
    flags: list[str]

    def kubectl(self, *arguments: str, send: object = None) -> Any:
        output = subprocess.check_output(["kubectl", *arguments, *self.flags], input=json.dumps(send), text=True)
        return json.loads(output)

    def lease(self, name: str, pool: str, **spec: object) -> Any:
        wanted = lease(name, pool, poolRef={"name": pool, "namespace": namespace()}, **spec)
        return self.kubectl("create", "--validate=false", "-o", "json", "-f", "-", send=wanted)

    def report(self, held: Any, result: str, counts: dict[str, int] | None = None, **spec: object) -> None:
        if counts:
            binding = {"proxyUID": held["status"]["proxy"]["uid"], "token": held["status"]["lastToken"]}
            sender = {"id": uuid.uuid4().hex, "sequence": 1, "totals": counts}
            spec |= {"inTraffic": True, "binding": binding, "sender": sender}
        path = f"/apis/{LEASES}/namespaces/{self.name}/proxyleases/{held['metadata']['name']}/report"
        body = {"apiVersion": LEASES, "kind": "LeaseReport", "spec": {"result": result, **spec}}
        self.kubectl("create", "--raw", path, "-f", "-", send=body)


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    name = f"team-{uuid.uuid4().hex[:6]}"
    kubectl("create", "namespace", name)
    kubectl("create", "serviceaccount", "crawler", "-n", name)
    kubectl(
        "create", "rolebinding", "crawler", "-n", name, "--clusterrole=crawl-leaser", f"--serviceaccount={name}:crawler"
    )
    token = kubectl("create", "token", "crawler", "-n", name).strip()
    yield Team(name, ["--kubeconfig", write_kubeconfig(tmp_path, token), "-n", name])
    kubectl("delete", "proxyleases,proxycooldowns", "--all", "-n", name, "--wait=false")
    kubectl("delete", "namespace", name, "--wait=false")


@contextmanager
def other_pool(name: str, replicas: int = 3, **spec: object) -> Iterator[None]:
    """Creates a pool of the mock cloud for the block, and waits until all its proxies accept leases."""
    member = {"provider": "local", "maxLeases": 2, "auth": {"generate": True, "perLease": True}}
    spec = {"replicas": replicas, "template": {"spec": member}, **spec}
    create({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "metadata": {"name": name}, "spec": spec})
    try:
        wait_for(name, lambda: administer("GET", f"leasedemands/{name}").get("status", {}).get("leasable") == replicas)
        yield
    finally:
        kubectl("delete", "proxyleases", "--all", "--all-namespaces", "--namespace=", "--wait=false")
        kubectl("delete", f"proxypool/{name}", "--cascade=foreground")


def problem(page, title):
    """Finds the card of a problem on the overview."""
    return page.get_by_role("region", name="Problems").get_by_role("article").filter(has_text=title)


def row(page, text):
    return page.get_by_role("row").filter(has_text=text)


def pool_row(page, name="eu"):
    return page.locator(f'[data-key="Pools"] [data-key="{namespace()}/{name}"]')


def cell(line: Locator, title: str) -> Locator:
    return line.locator(f'[data-title="{title}"]')


def filter_by(page: Page, text: str) -> Locator:
    """Types the text into the filter, and returns the rows of the first table."""
    page.get_by_label("Filter", exact=True).fill(text)
    return page.locator("tbody").first.locator("tr")


def site_row(page, site):
    return page.get_by_role("row").filter(has=page.get_by_role("link", name=site, exact=True))


def adjacent(*texts: str) -> str:
    """The text of neighbouring elements, such as a value and the note below it. The DOM has no space between them."""
    return "".join(texts)


def cell_below(title: str, header: str, line: str) -> str:
    """Returns one cell of a line of kubectl's table. It starts at the same position as its title in the header."""
    start = header.index(title)
    return line[start:].split(" ")[0]


def change_responses(page: Page, statements: str) -> None:
    """Runs JavaScript statements on each JSON response before the page sees it. They may change its content, `data`."""
    page.add_init_script(f"""
        const realJson = Response.prototype.json;
        Response.prototype.json = async function () {{
          const data = await realJson.call(this);
          {statements}
          return data;
        }};
    """)


def test_only_the_printed_url_works_and_only_for_reading(url):
    origin = url.rsplit("/", 2)[0]
    assert origin.startswith("http://127.0.0.1:")
    assert "default-src 'none'" in requests.get(url).headers["Content-Security-Policy"]
    for wrong in ["/", "/api/overview", "//api/overview", f"/{'0' * 32}/api/overview"]:
        assert requests.get(origin + wrong).status_code == 403
    for host, status in {"localhost:1": 200, "shop.example": 403, "localhost.shop.example": 403}.items():
        assert requests.get(url, headers={"Host": host}).status_code == status
    assert requests.post(f"{url}api/overview").status_code == 405
    again = ["kubectl", "px", "dashboard", "--port", str(urlsplit(url).port)]
    assert "Choose another --port" in subprocess.run(again, capture_output=True, text=True, timeout=TIMEOUT).stderr


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_the_usage_from_before_the_start_of_the_dashboard_is_shown(page, login, cleanup):
    create(lease("counted", "eu", target="counted.example"))
    report_counts("counted", {"ok": 1200, "refusals": 34, "bytes": 5_600_000})
    with dashboard(*login("view")) as served:
        page.goto(served.url)
        page.get_by_role("link", name="By day, site and pool").click()
        # The first day has no chart. The tests can also run across midnight.
        expect(page.get_by_text(re.compile("^Pages (today|a day)$"))).to_be_visible()
        assert page.locator(".pages rect").count() <= 2
        cells_by_title = {
            "Site": "counted.example",
            "Pool": f"{namespace()}/eu",
            "Namespace": namespace(),
            "Pages": "1,200",
            "Refusals": "34",
            "Traffic": "5.6 MB",
            "Cost": "0.00",
            "Cost of 1,000 pages": "0.00",
        }
        expect(row(page, "counted.example").get_by_role("cell")).to_have_text(list(cells_by_title.values()))
        # The chosen period keeps the focus, also after its figures have come.
        today = page.get_by_role("link", name="Today", exact=True)
        with page.expect_response("**/api/usage?1"):
            today.press("Enter")
        expect(today).to_have_attribute("aria-current", "true")
        expect(today).to_be_focused()


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_the_owner_sees_the_machines_and_their_cost(page: Page, owner: list[str]) -> None:
    placement = {"zone": "local-b", "spot": True, "pricePerHour": "1.25"}
    template = {"spec": {"provider": "local", "placement": {"machineType": "tiny-1"}}}
    spec = {"replicas": 2, "placements": [placement], "template": template}
    create({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "metadata": {"name": "vms"}, "spec": spec})
    try:
        with dashboard(*owner) as served:
            page.goto(served.url)
            # Two machines at 1.25 an hour cost 60.00 a day. The machines of the pool eu have no price.
            machine_cost = page.get_by_role("group", name="Machine cost a day")
            expect(machine_cost).to_contain_text(adjacent("60.00", "some machines of the pools have no"))
            # Any amount may follow the title, because earlier tests may have paid for a little traffic.
            traffic_cost = page.get_by_role("group", name="Traffic cost today")
            expect(traffic_cost).to_contain_text(re.compile(adjacent("today", r"\d+\.\d\d")))
            costs = '[data-title="Machines a day"], [data-title="Traffic today"]'
            expect(row(page, f"{namespace()}/vms").locator(costs)).to_have_text(["60.00", "0.00"])
            expect(pool_row(page).locator(costs)).to_have_text(["no price", "0.00"])

            # The cell Provider also has the zone, and the cell Machine has the type and a note for spot machines.
            machine = '[data-title="Provider"], [data-title="Machine"], [data-title="Age"]'
            age = re.compile(r"^\d+ (s|min|h)$")
            page.goto(f"{served.url}#proxies?q=spot+tiny-1")
            spot_machine = [adjacent("local", "local-b"), adjacent("tiny-1", "spot"), age]
            expect(page.locator(machine)).to_have_text(spot_machine * 2)
            # The pool eu names no zone, so this one is the provider's default.
            page.get_by_label("Filter", exact=True).fill(f"{namespace()}/eu")
            default_machine = [adjacent("local", "local-a"), "default", age]
            expect(page.locator(machine)).to_have_text(default_machine * 3)

        wide = ["get", "proxies", "-o", "wide", "-l", "crawl.example.com/pool=vms"]
        wait_for("both instances", lambda: kubectl(*wide).count("local-b") == 2)
        header, first, _ = kubectl(*wide).splitlines()
        cells = [cell_below(title, header, first) for title in ["PROVIDER", "ZONE", "TYPE", "SPOT"]]
        assert cells == ["local", "local-b", "tiny-1", "true"]
    finally:
        kubectl("delete", "proxypool/vms", "--cascade=foreground")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_idle_sites_are_folded_away(page: Page, owner: list[str], cleanup: None) -> None:
    create(*(site(f"idle-{n}.example") for n in range(3)), site("busy.example", maxRequestsPerSecond=2))
    create(lease("busy", "eu", target="busy.example", keepsPace=True))
    with crawl("busy"), dashboard(*owner) as served:
        page.goto(served.url)
        expect(site_row(page, "busy.example")).to_be_visible()
        show = page.get_by_role("link", name=re.compile(r"^Show \d+ idle sites$"))
        expect(show).to_be_visible()
        # The idle sites of earlier tests may fill the first page.
        idle = row(page, re.compile("Idle"))
        expect(idle).to_have_count(0)
        show.press("Enter")
        expect(idle.nth(2)).to_be_visible()
        # The link keeps the focus.
        page.keyboard.press("Enter")
        expect(idle).to_have_count(0)
        page.get_by_label("Filter", exact=True).fill("idle-1")
        expect(site_row(page, "idle-1.example")).to_be_visible()


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_site_bans_most_exits(page, url, cleanup):
    """The three leases hold all three exits, and two of them report a ban.

    So a further lease can get none: two exits are in cooldown, and the third already has a lease for this site.
    """
    create(*(lease(f"shop-{n}", "eu", target="banning.example") for n in range(3)))
    for n, result in enumerate(["Banned", "Banned", "OK"]):
        report(f"shop-{n}", result, httpStatus=200 if result == "OK" else 403)
    page.goto(url)
    expect(problem(page, "Mostly banned").first).to_be_visible()
    page.get_by_label("Filter", exact=True).fill("banning.example")
    found = site_row(page, "banning.example")
    expect(found).to_contain_text("banning.example has banned 2 of 3 proxies (403)")
    exits = [re.compile(r"^banned, \d+ min left 0 ok · 1 refused \(403\)$")] * 2 + ["100% succeed 1 ok"]
    expect(found.locator(".counts")).to_have_text(exits)
    found.get_by_role("link", name="Why no proxy?").click()
    expect(page.get_by_role("status")).to_contain_text(adjacent("A lease can get 0 of 3 proxies.", "2 InCooldown"))
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.get_by_role("button", name="Copy kubectl px forgive").click()
    forgive = f"kubectl px forgive --pool {namespace()}/eu --site banning.example"
    wait_for("the command in the clipboard", lambda: page.evaluate("navigator.clipboard.readText()") == forgive)


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_block_page_is_named(page, url, cleanup):
    create(lease("walled", "eu", target="walled.example"))
    report("walled", "OK", failure={"owner": "Host", "host": "walled.example", "answer": "202", "block": "aws-waf"})
    page.goto(f"{url}#sites?q=walled.example")
    expect(site_row(page, "walled.example")).to_contain_text("(aws-waf): only a browser can help")
    expect(page.locator(".counts").first).to_have_text("block page aws-waf")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_the_status_of_error_pages_is_named(page: Page, url: str, cleanup: None) -> None:
    create(lease("expired", "eu", target="expired.example"))
    report_counts("expired", {"ok": 30, "errorPages": 24, "errorStatus": 401})
    page.goto(url)
    expect(problem(page, "expired.example: Mostly 4xx")).to_contain_text("(401)")
    page.goto(f"{url}#sites?q=expired.example")
    expect(site_row(page, "expired.example")).to_contain_text("80% with 401")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_tunnels_are_not_shown_as_successes(page, url, cleanup):
    create(lease("blind", "eu", target="blind.example"))
    report_counts("blind", {"ok": 30, "tunnels": 30})
    page.goto(f"{url}#sites?q=blind.example")
    expect(page.locator(".counts").first).to_have_text("responses not seen 30 tunnels")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_pool_is_too_small(page, url, cleanup):
    pool_kind = {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool"}
    template = {"spec": {"provider": "local", "maxLeases": 1}}
    pool = {**pool_kind, "metadata": {"name": "small"}, "spec": {"template": template}}
    metric = {"name": "leases", "type": "LeaseDemand", "poolRef": {"name": "small"}, "targetPerReplica": 1}
    scaler = {
        "apiVersion": "autoscale.example.com/v1alpha1",
        "kind": "AutoScaler",
        "metadata": {"name": "small"},
        "spec": {"targetRef": {**pool_kind, "name": "small"}, "minReplicas": 1, "maxReplicas": 2, "metrics": [metric]},
    }
    create(pool)
    try:
        wait_for("the pool", lambda: "small" in [demand["metadata"]["name"] for demand in objects("leasedemands")])
        create(*(lease(f"small-{n}", "small") for n in range(5)), scaler)
        page.goto(url)
        # At most two proxies with one slot each serve two of the five leases.
        found = problem(page, f"No proxy of pool {namespace()}/small for 3 leases")
        expect(found).to_contain_text("2 AtCapacity: every slot is taken")
        expect(problem(page, f"AutoScaler {namespace()}/small")).to_contain_text("maxReplicas")
        found.get_by_role("link", name="Why no proxy?").click()
        expect(page.get_by_role("status")).to_contain_text("2 AtCapacity: every slot is taken")
        page.get_by_role("link", name="AutoScalers").click()
        expect(page.get_by_role("listitem")).to_contain_text("1 to 2")
        expect(page.get_by_role("img", name="Replicas over time: 1, 2")).to_be_visible()
        expect(page.get_by_role("article")).to_contain_text("TooManyReplicas")
        expect(page.get_by_role("article")).to_contain_text(re.compile("needs 5 replicas, because .*5 leases"))
    finally:
        kubectl("delete", "autoscaler/small", "proxypool/small", "--ignore-not-found", "--wait=false")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_crawl_reaches_its_ceiling(page, url, owner, cleanup):
    """One lease crawls at the ceiling, and three ignore it. Only two of these get a proxy, because the pool has three.

    The page, `why` and the doctor must blame the ceiling or these leases, and must not advise more proxies.
    """
    create(site("capped.example", maxRequestsPerSecond=2), site("closed.example", blocked=True))
    create(
        lease("paced", "eu", target="www.capped.example", keepsPace=True),
        *(lease(f"unpaced-{n}", "eu", target="capped.example") for n in range(3)),
    )
    with crawl("paced"):
        # The first three checks continue on the same page, so their order matters.
        check_overview_shows_capped_site(page, url)
        check_chart_shows_the_crawl(page, url)
        check_filter_finds_blocked_site(page)
        check_why_blames_the_ceiling(page, url)
        check_doctor_blames_unpaced_leases(owner)


def check_overview_shows_capped_site(page: Page, url: str) -> None:
    page.goto(url)
    expect(problem(page, "capped.example has a ceiling, but 2 leases keep no pace")).to_be_visible()
    filter_by(page, "www.capped.example")
    expect(site_row(page, "capped.example")).to_contain_text("more proxies would not help")


def check_chart_shows_the_crawl(page: Page, url: str) -> None:
    """The chart of capped.example has a rate other than 0, and so has the last sample of its data."""
    expect(page.get_by_role("img", name=re.compile(r"now (?!0 )[\d.]+ pages and 0 refusals"))).to_be_visible()
    key = f"{namespace()}/capped.example/{namespace()}/eu"
    samples = requests.get(f"{url}api/rates?{key}").json()[key]
    assert samples[-1]["successes"] > 0


def check_filter_finds_blocked_site(page: Page) -> None:
    page.get_by_label("Filter", exact=True).fill("blocked")
    expect(site_row(page, "closed.example")).to_be_visible()


def check_why_blames_the_ceiling(page: Page, url: str) -> None:
    """Checks both the view "Why no proxy?" and the command `kubectl px why`."""
    page.goto(f"{url}#why?namespace={namespace()}&pool=eu&site=capped.example")
    expect(page.get_by_role("status")).to_contain_text("More proxies would not make this crawl faster")
    why = subprocess.check_output(["kubectl", "px", "why", "eu", "--site", "www.capped.example"], text=True)
    assert "The ceiling is 2 requests a second" in why
    assert "add proxies" not in why.lower()


def check_doctor_blames_unpaced_leases(owner: list[str]) -> None:
    doctor = subprocess.run(["kubectl", "px", "doctor", *owner], capture_output=True, text=True)
    assert "capped.example has a ceiling, but 2 leases keep no pace" in doctor.stdout


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_text_stays_text_and_passwords_stay_out(page, url, cleanup):
    markup = '<img src=x onerror="alert(1)">'
    created = json.loads(create(lease("marked", "eu", target="https://shop.example/?key=hunter2", session=markup)))
    password = urlsplit(created["status"]["proxyURL"]).password
    page.goto(f"{url}#leases")
    expect(row(page, "marked")).to_contain_text(markup)
    data = "".join(requests.get(f"{url}api/{view}").text for view in ["overview", "leases", "proxies", "exits", "ends"])
    assert "shop.example" in data
    assert password not in data
    assert "hunter2" not in data
    page.goto(f"{url}#why")
    page.get_by_label("Pool").fill(markup)
    page.keyboard.press("Enter")
    expect(page.get_by_text("must be NAME or NAMESPACE/NAME")).to_contain_text("<img src=x")
    expect(page.locator("main img")).to_have_count(0)


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_crawler_sees_what_is_forbidden_and_a_stale_page_says_so(page):
    """This dashboard has only the crawler's rights. After it has ended, the page must call its data stale."""
    with dashboard() as served:
        page.goto(served.url)
        expect(page.get_by_text("Forbidden, so not checked").locator("..")).to_contain_text("proxies, proxypools")
        expect(page.get_by_text(f"only namespace {namespace()} of your context was tried")).to_be_visible()
        expect(pool_row(page)).to_contain_text(re.compile("forbidden.*0 of 6"))
        expect(pool_row(page).locator(".number")).to_have_text(
            ["forbidden", adjacent("0.00", f"only by {namespace()}")]
        )
        page.get_by_role("link", name="AutoScalers").click()
        expect(page.get_by_text("autoscalers: forbidden")).to_be_visible()
        expect(page.get_by_text("There are no")).to_have_count(0)
        page.get_by_role("link", name="Proxies", exact=True).click()
        expect(row(page, f"{namespace()}/eu")).to_have_count(3)
        expect(page.get_by_role("alert")).to_be_empty()
    served.process.wait()
    expect(page.get_by_role("alert")).to_contain_text("This page is stale")
    expect(row(page, f"{namespace()}/eu")).to_have_count(3)


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_lease_api_that_is_down_is_not_taken_for_empty(page, url):
    with killed("lease-apiserver"):
        page.goto(f"{url}#leases")
        expect(page.get_by_text("proxyleases: unavailable")).to_be_visible()
        expect(page.get_by_text("There are no")).to_have_count(0)
        page.get_by_role("link", name="The lease API is unavailable").click()
        expect(pool_row(page)).to_contain_text(re.compile("3 of 3.*unavailable"))


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_each_role_is_told_whose_crawls_and_leases_it_sees(page: Page, login: Login, team: Team, cleanup: None) -> None:
    """The pool's namespace has paid 2.00 for its traffic, and the team 3.00."""
    with other_pool("paid", pricePerGB="1000", allowedNamespaces={"names": [team.name]}):
        create(lease("ours", "paid", target="paid.example"))
        report_counts("ours", {"ok": 20, "bytes": 2_000_000})
        theirs = team.lease("theirs", "paid", target="paid.example")
        team.report(theirs, "OK", {"ok": 30, "bytes": 3_000_000})
        traffic = cell(pool_row(page, "paid"), "Traffic today")
        headline = page.get_by_role("group", name="Traffic cost today")

        for role, where, label in [
            ("crawl-fleet-owner", namespace(), [f"namespace {namespace()} and its pools"]),
            ("crawl-lease-manager", namespace(), [f"namespace {namespace()} and its pools"]),
            ("view", None, []),
        ]:
            with dashboard(*login(role, where)) as served:
                page.goto(served.url)
                expect(traffic).to_have_text(re.compile(adjacent(r"^5\.00", "probes add")))
                expect(headline.locator(".partial")).to_have_text(label)
                expect(cell(site_row(page, "paid.example").filter(has_text=team.name), "Cost today")).to_have_text(
                    "3.00"
                )
                page.get_by_role("link", name="Leases", exact=True).click()
                expect(cell(filter_by(page, "theirs"), "Holder")).to_have_text(f"ServiceAccount {team.name}/crawler")
                password = urlsplit(theirs["status"]["proxyURL"]).password
                assert password not in requests.get(f"{served.url}api/leases").text

        with dashboard(*login("view")) as served:
            page.goto(served.url)
            expect(traffic).to_contain_text(adjacent("2.00", f"only by {namespace()}"))
            expect(headline).to_contain_text(f"only namespace {namespace()}")
            gap = page.get_by_text("The figures lack what other namespaces crawl")
            expect(gap).to_be_visible()
            page.get_by_role("link", name="Usage", exact=True).click()
            expect(page.get_by_role("heading", name="By site")).to_be_visible()
            expect(gap).to_be_visible()
            page.get_by_role("link", name="Leases", exact=True).click()
            expect(page.get_by_text("Those of other namespaces on its proxies are missing")).to_be_visible()


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_team_sees_the_limit_that_holds_and_what_lies_elsewhere(page: Page, team: Team, cleanup: None) -> None:
    with other_pool("open", allowedNamespaces={"names": [team.name]}), dashboard(*team.flags) as served:
        create(site("slowed.example", maxRequestsPerSecond=1))
        banned, working = (team.lease(name, "open", target="slowed.example", keepsPace=True) for name in "ab")
        team.report(banned, "Banned", httpStatus=403)
        team.report(working, "OK", {"ok": 5})
        page.goto(f"{served.url}#overview?q=slowed.example")
        found = site_row(page, "slowed.example")
        expect(cell(found, "Limit")).to_have_text("1/s in total")
        expect(found).to_contain_text("1 banned")
        elsewhere = f"This page has not read namespace {namespace()}."
        expect(found).to_contain_text(f"The exits belong to another namespace. {elsewhere}")
        pools = page.locator('[data-key="Pools"]')
        expect(pools).to_contain_text(f"There are no pools in namespace {team.name}.")
        expect(pools).to_contain_text(f"Your crawls use {namespace()}/open. {elsewhere}")
        expect(pools).not_to_contain_text("forbidden")
        expect(page.get_by_text("No problems found")).to_have_count(0)

        # The pool eu is not open to the team. Then the user gets the verb lease on it, which other crawlers lack.
        page.goto(f"{served.url}#why?namespace={team.name}&pool={namespace()}/eu")
        expect(page.get_by_text(f'is not open to namespace "{team.name}"')).to_be_visible()
        rule = {"apiGroups": ["crawl.example.com"], "resources": ["proxypools"], "verbs": ["lease"]}
        create(
            {
                "apiVersion": "rbac.authorization.k8s.io/v1",
                "kind": "Role",
                "metadata": {"name": team.name},
                "rules": [rule],
            }
        )
        kubectl("create", "rolebinding", team.name, f"--role={team.name}", f"--serviceaccount={team.name}:crawler")
        expect(page.get_by_role("status")).to_contain_text("this answer rests on your own permission")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_user_whose_role_is_in_another_namespace_is_told_about_n(
    page: Page, login: Login, team: Team, capfd: pytest.CaptureFixture[str]
) -> None:
    with dashboard(*login("view", team.name)) as served:
        wait_for("the hint on the terminal", lambda: "Choose another with -n" in capfd.readouterr().err)
        page.goto(served.url)
        expect(problem(page, f"You may read nothing in namespace {namespace()}")).to_contain_text("with -n")
        expect(page.locator("#scope")).to_contain_text(f"namespace {namespace()}")
        expect(page.get_by_role("group", name="Traffic cost today").locator("strong")).to_have_text("–")
        for view in ["Overview", "Proxies", "History", "Usage", "Leases", "AutoScalers", "Why no proxy?"]:
            page.get_by_label("Views").get_by_text(view).click()
            expect(page).to_have_title(re.compile(re.escape(view)))
            expect(page.get_by_text("start the dashboard with -n NAMESPACE")).to_be_visible()
            expect(page.get_by_text(": forbidden.").first).to_be_visible()
            expect(page.get_by_text(re.compile("^Reading |There are no|[Nn]o problem|No lease waits"))).to_have_count(0)


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_spent_budget_and_the_cost_of_probes_are_named(page: Page, url: str, owner: list[str], cleanup: None) -> None:
    health = {"intervalSeconds": 1, "timeoutSeconds": 1}
    template = {"spec": {"provider": "local", "maxLeases": 2, "healthCheck": health}}
    with other_pool("thrifty", pricePerGB="1000", budgetPerDay="1", template=template):
        create(lease("spender", "thrifty", target="dear.example"))
        report_counts("spender", {"ok": 20, "bytes": 2_000_000})
        kubectl("delete", "proxylease", "spender", "--ignore-not-found")
        create(lease("broke", "thrifty", target="dear.example"), lease("siteless", "thrifty"))
        page.goto(url)
        expect(problem(page, "dear.example: Budget spent")).to_contain_text("raise the pool's budgetPerDay")
        expect(problem(page, f"pool {namespace()}/thrifty grants no lease: BudgetSpent")).to_be_visible()
        expect(page.get_by_role("main")).not_to_contain_text("suitable")
        probes = re.compile(r"probes of pool thrifty use about \S+ a day, which costs")
        expect(problem(page, probes)).to_contain_text("kubectl patch proxypool thrifty")
        assert probes.search(subprocess.run(["kubectl", "px", "doctor", *owner], capture_output=True, text=True).stdout)
        expect(page.get_by_role("group", name="Traffic cost today")).to_contain_text("probes add about")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_each_pool_of_a_site_has_its_own_row_and_exits(page: Page, url: str, cleanup: None) -> None:
    with other_pool("second", replicas=2):
        create(*(lease(f"{pool}-{n}", pool, target="both.example") for pool in ["eu", "second"] for n in range(2)))
        for name, result in {"eu-0": "Banned", "eu-1": "Banned", "second-0": "Banned", "second-1": "OK"}.items():
            report(name, result, httpStatus=200 if result == "OK" else 403)
        page.goto(f"{url}#sites?q=both.example")
        expect(site_row(page, "both.example")).to_have_count(2)
        for pool, exits, bans in [("eu", 3, 2), ("second", 2, 1)]:
            found = site_row(page, "both.example").filter(has_text=f"{namespace()}/{pool}")
            found.get_by_role("link", name="both.example", exact=True).click()
            expect(cell(found, "Proxies that work there")).to_contain_text(f"{bans} banned")
            expect(found.get_by_role("listitem")).to_have_count(exits)
            expect(found.locator(".cooldown")).to_have_text([re.compile(r"until .*\d\d:\d\d:\d\d UTC")] * bans)
        # The filter also reads the exits of rows that are not open.
        proxy = administer("GET", "proxyleases/second-1")["status"]["proxy"]["name"]
        expect(filter_by(page, f"both.example {proxy}")).to_have_text([re.compile(f"{namespace()}/second")])


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_the_on_call_finds_what_the_page_shows(page: Page, login: Login, cleanup: None) -> None:
    on_call = login("crawl-lease-manager")
    # The kubeconfig of the tests is that of a pod.
    held = json.dumps(lease("of-pod", "eu", target="found.example"))
    subprocess.run(["kubectl", "create", "--validate=false", "-f", "-"], input=held, text=True, check=True)
    status = administer("GET", "proxyleases/of-pod")["status"]
    proxy = status["proxy"]["name"]
    subprocess.run(["kubectl", "px", "cool", proxy, "--for", "10m", *on_call], check=True)
    with dashboard(*on_call) as served:
        page.goto(f"{served.url}#leases")
        holder = adjacent("crawler-0", f"ServiceAccount {namespace()}/crawler")
        expect(cell(filter_by(page, f"serviceaccount {namespace()}/crawler"), "Holder")).to_have_text([holder])
        page.goto(f"{served.url}#proxies")
        expect(filter_by(page, f"{namespace()[2:]}/e")).to_have_count(3)
        cooled = re.compile(rf"^{proxy}.*In cooldown.*all sites: cooldown until .*\d\d:\d\d:\d\d UTC")
        for text in [
            "cooldown",
            f"http://{status['endpoint']['host']}:{status['endpoint']['port']}",
            f"{namespace()}/{proxy}",
        ]:
            expect(filter_by(page, text)).to_have_text([cooled])
        expect(filter_by(page, f'"{namespace()}/e"')).to_have_count(0)
        spec = {"mode": "External", "endpoint": {"host": "127.0.0.1", "port": reserve_port()}}
        create({"apiVersion": "crawl.example.com/v1alpha1", "kind": "Proxy", "metadata": {"name": "own"}, "spec": spec})
        try:
            # The pools of other tests may have external members too.
            external = filter_by(page, '"External"')
            expect(external.filter(has_text=re.compile("^own"))).to_have_count(1)
            expect(external.filter(has_not_text="External")).to_have_count(0)
        finally:
            kubectl("delete", "proxy", "own")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_the_end_of_a_machine_is_shown_with_its_cause(page: Page, url: str, owner: list[str]) -> None:
    with other_pool("brief", replicas=1):
        [name] = kubectl("get", "proxies", "-l", "crawl.example.com/pool=brief", "-o", "name").split()
        name = name.split("/")[1]
        subprocess.run(["kubectl", "delete", "proxy", name, *owner], check=True)
        page.goto(f"{url}#history")
        expect(cell(filter_by(page, name), "Cause")).to_contain_text("Deleted")


LONG_ZONE = """
const zone = "northamerica-northeast2-with-a-local-zone-in-a-distant-city-a";
for (const pool of data.pools ?? []) pool.members.zones = {[`provider/${zone} (a-large-machine-type)`]: 3};
for (const { machine } of data.proxies ?? []) if (machine) machine.zone = zone;
"""


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_long_zone_stays_in_its_column(page: Page, url: str) -> None:
    change_responses(page, LONG_ZONE)
    for view in ["overview", "proxies"]:
        page.goto(f"{url}#{view}")
        expect(page).to_have_title(re.compile(view, re.IGNORECASE))
        expect(page.get_by_text("northamerica").first).to_be_visible()
        overflowing = "all => all.filter(it => it.scrollWidth > it.clientWidth).map(it => it.textContent)"
        assert page.locator("td, .scroll").evaluate_all(overflowing) == []


# Gives the page the data of a fleet that has no echo target, so that its exit IPs are unknown. It also gives it two
# AutoScalers. A `hold` is the reason why the replicas differ from what the metrics ask for. The first is routine.
DEFAULT_INSTALLATION = """
for (const lease of data.leases ?? []) {
  lease.exitIP = null;
}
if (data.scalers) {
  const samples = [{time: data.now, replicas: 1, recommended: 1}];
  const common = {namespace: "n", min: 1, max: 2, why: "", changes: [], samples};
  data.scalers = [
    {...common, name: "s0", hold: "WindowIncomplete"},
    {...common, name: "s1", hold: "TooManyReplicas"},
  ];
}
"""


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_unknown_exits_have_a_name_and_a_routine_wait_is_no_warning(page, url, cleanup):
    create(lease("unnamed", "eu"))
    change_responses(page, DEFAULT_INSTALLATION)
    page.goto(f"{url}#leases")
    expect(row(page, "unnamed")).to_contain_text("via 127.")
    page.get_by_role("link", name="AutoScalers").click()
    expect(page.locator("h3 .badge.warn")).to_have_text(["TooManyReplicas"])


# Hides the sites from the page, because those of earlier tests may still count as running.
NO_SITES = "if (data.sites) data.sites = [];"


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_leases_without_a_site_are_not_taken_for_an_idle_fleet(page: Page, url: str, cleanup: None) -> None:
    create(lease("siteless", "eu"))
    change_responses(page, NO_SITES)
    page.goto(url)
    crawls = page.get_by_role("group", name="Crawls that are all right")
    expect(crawls).to_contain_text("leases without a site are not counted")
    expect(page.get_by_role("group", name="Pages a second").locator("strong")).to_have_text("–")


# Replaces the proxies, leases and sites by copies of the first real one, which are called copy-0, copy-1 and so on.
COPIES = """
function copiesOfFirst(rows, count) {
  if (rows.length === 0) return [];
  return Array.from({length: count}, (_, n) => ({...rows[0], name: `copy-${n}`}));
}
if (data.proxies) data.proxies = copiesOfFirst(data.proxies, 1000);
if (data.leases) data.leases = copiesOfFirst(data.leases, 10000);
if (data.sites) {
  // The level "ok" makes a site count as running. The page would fold idle ones away.
  const sites = copiesOfFirst(data.sites, 500);
  data.sites = sites.map((copy) => ({...copy, key: copy.name, site: copy.name, level: "ok"}));
}
"""


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_large_fleet_is_usable_by_keyboard(page, url, cleanup):
    """COPIES makes 500 sites, 1,000 proxies and 10,000 leases of the real ones. The window is as narrow as a phone."""
    create(lease("model", "eu", target="model.example"))
    change_responses(page, COPIES)
    page.set_viewport_size({"width": 390, "height": 800})
    # The table of sites has 20 rows a page, so its second page begins with copy-20.
    page.goto(f"{url}#sites?page=2")
    page.get_by_role("link", name="copy-20", exact=True).press("Enter")
    expect(site_row(page, "copy-20").get_by_role("heading", name="Exits")).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    page.goto(f"{url}#proxies")
    page.get_by_role("link", name="Next").press("Enter")
    expect(page.get_by_text("51 to 100 of 1,000")).to_be_visible()
    page.keyboard.press("Enter")
    expect(page.get_by_text("101 to 150 of 1,000")).to_be_visible()
    page.get_by_label("Views").get_by_text("Leases").press("Enter")
    expect(page.get_by_text("1 to 50 of 10,000")).to_be_visible()
    # The key "/" moves the focus to the filter, which gets the rest of the text.
    page.keyboard.type("/copy-9999")
    expect(page.locator("tbody tr")).to_have_count(1)

    # An update keeps the focus and the text.
    kubectl("delete", "proxylease", "model")
    expect(page.get_by_text("There are no leases")).to_be_visible()
    expect(page.get_by_label("Filter", exact=True)).to_be_focused()
    expect(page.get_by_label("Filter", exact=True)).to_have_value("copy-9999")


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.alone
def test_a_cloud_token_expires(page, url):
    """The last test, because the operator leaves the cloud alone for some time afterwards."""
    faults = f"{os.environ['TEST_CLOUD']}/admin/faults"
    refusal = {"op": "get", "count": 1000, "fault": {"type": "fail", "with": "unauthorized"}}
    requests.post(faults, json=refusal).raise_for_status()
    try:
        page.goto(url)
        found = problem(page, re.compile("Provider localCredentialsRejected"))
        expect(found).to_contain_text("providers file")
        found.get_by_role("link", name="Proxies").click()
        expect(row(page, "CredentialsRejected").first).to_contain_text("the credentials are not accepted")
    finally:
        requests.delete(faults).raise_for_status()
