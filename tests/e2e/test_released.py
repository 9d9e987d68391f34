"""Runs the spiders and scripts that were written for earlier releases. They are in tests/released of the repository."""

import json
import os
import re
import runpy
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from crawling import REPOSITORY
from crawling.node import connect, write_program
from crawling.proxy_sites import apply_site
from crawling.system import kubectl, namespace, pools, wait_for
from crawling.usage import usage
from crawling.web import DIRECT, EXITS, FORBIDDEN, Site, Web
from released_sites import (
    echo_uploads,
    fail_once,
    redirect_first_address,
    refuse_replays,
    require_login,
    require_pass,
    require_ticket,
    serve_one_time_links,
    show_captcha,
    show_yandex_captcha,
)
from test_forwarder import installed_chromium

RELEASED = REPOSITORY / "tests/released"
ENVIRONMENT = {"PYTHONPATH": str(REPOSITORY / "clients/python/src"), "PYTHONDONTWRITEBYTECODE": "1"}
QUIET_CRAWLEE = {"CRAWLEE_LOG_LEVEL": "ERROR", "CRAWLEE_PERSIST_STORAGE": "false"}
#: The number of exits in the cheap list of an owner. The others are in the expensive one.
CHEAP = 4


def programs(pattern):
    """Returns the files of all releases that match this pattern, relative to tests/released."""
    return [str(file.relative_to(RELEASED)) for file in sorted(RELEASED.glob(f"*/{pattern}"))]


def start_site(web, kind):
    """Starts one of the sites that the READMEs in tests/released describe."""
    site = web.site()
    match kind:
        case "BANNING":
            site.ban_first()
        case "BUSY":
            site.policy = lambda visit: (429, {"Retry-After": "1"}, "Slow down") if len(site.visits) == 1 else None
        case "QUOTA":
            site.ban_first(response=(429, {"Retry-After": "3600"}, "Come back later"))
        case "BLOCKED":
            apply_site(site, blocked=True)
        case "CEILING":
            apply_site(site, maxRequestsPerSecond=20)
        case "LOGIN":
            require_login(site)
        case "AWS":
            require_pass(site, 202, "x-amzn-waf-action")
        case "CLOUDFLARE":
            require_pass(site, 403, "cf-mitigated")
        case "CLOSED":
            site.policy = lambda visit: (
                FORBIDDEN if visit.path == "/search" and visit.address in EXITS[:CHEAP] else None
            )
        case "AMAZON":
            show_captcha(site)
        case "DETOUR":
            redirect_first_address(site)
        case "FLAKY":
            require_login(site)
            fail_once(site, {"/mail/crash": 500, "/mail/limited": 429})
        case "OUTAGE":
            answers = iter([402] * 6)
            site.proxy_error = lambda exit: next(answers, None)
        case "ROBOTS":
            rules = (200, {"Content-Type": "text/plain"}, "User-agent: *\nDisallow: /private\n")
            site.policy = lambda visit: rules if visit.path == "/robots.txt" else None
            fail_once(site, {"/robots.txt": 503})
        case "LINK":
            serve_one_time_links(site)
        case "LOCKED":
            site.page = (429, {"Retry-After": "100"}, "Come back later")
        case "SILENT":
            site.delay = 600
        case "UPLOAD":
            echo_uploads(site)
        case "YANDEX":
            show_yandex_captcha(site)
        case "TICKET":
            require_ticket(site)
        case "NONCE":
            refuse_replays(site)
        case _:
            raise ValueError(f"there is no site of the kind {kind}")
    return site


@pytest.fixture
def sites(web: Web, name: str) -> dict[str, Site]:
    """The sites that the program names, by their environment variables."""
    variables = set(re.findall(r"\b[A-Z]+(?:_HTTPS)?_SITE\b", (RELEASED / name).read_text()))
    return {variable: start_site(web, variable.partition("_")[0]) for variable in variables}


@pytest.fixture
def site_urls(sites):
    """The environment variables with the URLs of the sites that the program names."""
    yield {variable: f"{site.https if 'HTTPS' in variable else site.http}/" for variable, site in sites.items()}
    for variable, site in sites.items():
        expects_visits = not variable.startswith("BLOCKED")
        assert bool(site.visits) == expects_visits, variable
        assert DIRECT not in site.addresses(), variable


def run(command, folder, **variables):
    environment = os.environ | ENVIRONMENT | variables
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stderr


@pytest.mark.group(
    "slow", main=["0.1.0/spider_with_subclass.py", "0.2.0/spider_with_errback.py", "0.4.0/spider_with_login.py"]
)
@pytest.mark.parametrize("name", programs("spider*.py"))
def test_a_released_spider_yields_the_items_that_it_expects(shop, six, site_urls, tmp_path, name):
    spider = str(RELEASED / name)
    arguments = ["-a", f"http={shop.http}", "-a", f"https={shop.https}", "-O", "items.json"]
    settings = [f"CRAWL_LEASES_POOL={six}", "TELNETCONSOLE_ENABLED=0", "REMOTE_CONTROL_ENABLED=0"]
    arguments += [f"--set={setting}" for setting in settings]
    log = run([sys.executable, "-m", "scrapy", "runspider", spider, *arguments], tmp_path, **site_urls)
    items = json.loads((tmp_path / "items.json").read_text())
    assert sorted(items, key=str) == sorted(runpy.run_path(spider)["EXPECTED"], key=str), log[-6000:]


@pytest.mark.group(
    "slow",
    main=[
        "0.1.0/script.py",
        "0.1.0/script.sh",
        "0.2.0/script.py",
        "0.2.0/script.sh",
        "0.3.0/script.sh",
        "0.3.0/script_forwarder.py",
        "0.3.0/script_httpx.py",
        "0.5.0/script_batches.py",
    ],
)
@pytest.mark.parametrize("name", programs("script*"))
def test_a_released_script_succeeds(shop, six, site_urls, tmp_path, name):
    interpreter = sys.executable if name.endswith(".py") else "bash"
    run([interpreter, str(RELEASED / name), six, f"{shop.http}/page"], tmp_path, **site_urls)
    assert shop.visits


@pytest.fixture
def large_pool(web: Web, shop: Site, per_lease: bool) -> Iterator[str]:
    """The name of a new pool. It has slots for a forwarder that keeps the leases of several sites."""
    name = f"released-{uuid.uuid4().hex[:8]}"
    with pools(web, {name: (web.static, {"maxLeases": 16})}, per_lease=per_lease):
        yield name


def write_kubeconfig(folder: Path, token: str | None = None) -> str:
    """Writes a kubeconfig for the crawler's namespace. Without a token, its user is the administrator."""
    config = json.loads(kubectl("config", "view", "--raw", "--minify", "--flatten", "--output=json"))
    config["contexts"][0]["context"]["namespace"] = namespace()
    if token:
        config["users"][0]["user"] = {"token": token}
    file = folder / "kubeconfig"
    file.write_text(json.dumps(config))
    return str(file)


@pytest.mark.group("slow", main=["0.5.0/roles/turns.py"])
@pytest.mark.parametrize("name", programs("roles/*.py"))
def test_a_released_program_needs_only_its_own_role(
    large_pool: str, sites: dict[str, Site], site_urls: dict[str, str], tmp_path: Path, name: str
) -> None:
    program = RELEASED / name
    kubectl("apply", "-f", program.with_suffix(".yaml"))
    kubeconfig = write_kubeconfig(tmp_path, kubectl("create", "token", program.stem).strip())
    can_lease = ["kubectl", "auth", "can-i", "create", "proxyleases", "--quiet", "--kubeconfig", kubeconfig]
    wait_for("the role", lambda: subprocess.run(can_lease).returncode == 0)
    log = run([sys.executable, program, large_pool], tmp_path, KUBECONFIG=kubeconfig, **site_urls)
    assert not re.search("is forbidden|may not", log), log
    wait_for("the reported pages", lambda: usage(sites["CEILING_SITE"])["pages"])


@pytest.mark.group("slow", main=["0.5.0/owner.py"])
@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("name", programs("owner.py"))
def test_a_released_script_of_an_owner_succeeds(web: Web, site_urls: dict[str, str], tmp_path: Path, name: str) -> None:
    lists = {"datacenter": web.static[:CHEAP], "residential": web.static[CHEAP:]}
    for pool, urls in lists.items():
        (tmp_path / f"{pool}.txt").write_text("\n".join(urls))
    try:
        run([sys.executable, RELEASED / name], tmp_path, KUBECONFIG=write_kubeconfig(tmp_path), **site_urls)
    finally:
        kubectl("delete", "proxypools,secrets", *lists, "--ignore-not-found")


@pytest.mark.group("slow")
@pytest.mark.parametrize("name", programs("machines.py"))
def test_a_released_script_replaces_machines(shop: Site, tmp_path: Path, name: str) -> None:
    try:
        run([sys.executable, RELEASED / name, f"{shop.http}/page"], tmp_path, KUBECONFIG=write_kubeconfig(tmp_path))
    finally:
        kubectl("delete", "proxypool", "vms", "--ignore-not-found")
        kubectl("delete", "proxies", "--selector", "crawl.example.com/pool=vms")
        kubectl("delete", "secret", "vms", "--ignore-not-found")
    assert shop.visits
    assert DIRECT not in shop.addresses()


def browser_options() -> str:
    """The options with which Playwright and Puppeteer start the Chromium of this machine, in JSON."""
    chromium, flags = installed_chromium()
    return json.dumps({"executablePath": chromium, "args": [*flags, "--no-sandbox"]})


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.parametrize("name", programs("browser.py"))
def test_a_released_program_for_a_browser_succeeds(
    shop: Site, six: str, site_urls: dict[str, str], tmp_path: Path, name: str
) -> None:
    command = [sys.executable, RELEASED / name, six, f"{shop.http}/page"]
    run(command, tmp_path, LAUNCH_OPTIONS=browser_options(), **site_urls)


def run_in_node(name: str, pool: str, **variables: str) -> None:
    file = write_program((RELEASED / name).read_text())
    with connect(pool) as forwarder:
        run(["node", file], file.parent, HTTPS_PROXY=forwarder, **QUIET_CRAWLEE, **variables)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize("name", [name for name in programs("node/*.mjs") if "browser" not in name])
def test_a_released_program_for_node_succeeds(large_pool: str, site_urls: dict[str, str], name: str) -> None:
    run_in_node(name, large_pool, **site_urls)


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium", "npm")
@pytest.mark.parametrize("name", programs("node/browser*.mjs"))
def test_a_released_program_for_a_browser_in_node_succeeds(
    large_pool: str, site_urls: dict[str, str], name: str
) -> None:
    run_in_node(name, large_pool, LAUNCH_OPTIONS=browser_options(), **site_urls)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize("name", programs("node/*.mts"))
def test_a_released_program_for_node_has_the_right_types(name: str) -> None:
    file = write_program((RELEASED / name).read_text(), "program.mts")
    options = ["--noEmit", "--strict", "--skipLibCheck", "--module", "node16", "--types", "node"]
    subprocess.run([file.parents[2] / "node_modules/.bin/tsc", *options, file], cwd=file.parent, check=True)
