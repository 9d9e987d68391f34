"""Runs the recipes and examples from the manuals of earlier releases, as tests/released/0.3.0/README.md describes."""

import itertools
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
import yaml
from crawling.node import write_program
from crawling.system import cooldowns, kubectl, pools, reserve_port, wait_for
from crawling.web import DIRECT, Web
from test_docs import build_go_example, code_blocks, prepare_command, run_block
from test_forwarder import SITE, Forwarder, with_installed_chromium
from test_released import QUIET_CRAWLEE, RELEASED, browser_options, programs, run, start_site

from crawl_leases import Client

CONNECT = ["kubectl", "px", "connect", "--pool"]
_numbers = itertools.count()


@dataclass
class Recipe:
    """A code block of an earlier manual, and a regular expression for its output."""

    heading: str
    language: str
    text: str
    expected: str

    def check(self, output):
        assert re.fullmatch(self.expected.strip(), output.strip(), re.DOTALL), output


def each_recipe(group):
    """Runs a test with each recipe that a release has in recipes/GROUP.md."""
    recipes = {}
    for name in programs(f"recipes/{group}.md"):
        release = name.partition("/")[0]
        # Each recipe is followed by a block with its expected output.
        blocks = list(code_blocks(RELEASED / name))
        for block, (heading, _, expected) in zip(blocks[::2], blocks[1::2], strict=True):
            recipes[f"{release}-{heading}"] = Recipe(*block, expected)
    assert recipes, f"no release has recipes/{group}.md"
    return pytest.mark.parametrize("recipe", list(recipes.values()), ids=list(recipes))


def each_example(pattern):
    return pytest.mark.parametrize("name", programs(f"examples/{pattern}"))


def with_pool(text, pool):
    """Replaces the pool `eu` of a recipe."""
    return re.sub(r"\beu\b", pool, text)


def on_site(text, site, pool):
    """Lets a recipe crawl a site with an address of its own, whose pauses and cooldowns affect no other test."""
    return re.sub(r"https?://shop\.example\.com", site.http, with_pool(text, pool)).replace(SITE, site.host)


@pytest.mark.group("slow", main=["0.3.0-Shell", "0.3.0-curl in a pod"])
@each_recipe("leases")
def test_a_released_recipe_takes_its_own_leases(leases, tmp_path, recipe):
    text = recipe.text.replace('"crawlers"', repr(Client().api().namespace))
    recipe.check(run_block(recipe.language, text, tmp_path))


@pytest.mark.group("slow", main=["0.5.0-requests"])
@each_recipe("shop")
def test_a_released_recipe_crawls_a_shop(shop, six, tmp_path, recipe):
    try:
        recipe.check(run_block(recipe.language, on_site(recipe.text, shop, six), tmp_path))
    finally:
        kubectl("delete", "proxyleases", "--all", "--wait=false")


@pytest.mark.group("slow")
@each_recipe("logins")
def test_a_released_recipe_loses_its_login_with_its_lease(shop, tmp_path, recipe):
    text = recipe.text.replace(f"http://{SITE}", shop.http).replace(SITE, shop.host)
    recipe.check(run_block(recipe.language, text, tmp_path))


@pytest.mark.group("slow")
@each_recipe("bans")
@pytest.mark.parametrize("kind", ["BANNING", "BUSY", "QUOTA"])
def test_a_released_recipe_gets_its_page_after_a_refusal(web, six, leases, tmp_path, recipe, kind):
    site = start_site(web, kind)
    recipe.check(run_block(recipe.language, on_site(recipe.text, site, six), tmp_path))
    assert site.visits[0].was_refused


@each_example("readme.py")
def test_the_example_of_a_released_package_reports_a_ban(shop, six, tmp_path, name):
    shop.ban_first()
    run_block("python", on_site((RELEASED / name).read_text(), shop, six), tmp_path)
    wait_for("the cooldown", lambda: cooldowns(shop) == {shop.visits[0].address})


@pytest.mark.group("slow")
@each_example("spider.py")
def test_a_released_example_gets_all_pages_of_a_site_that_bans(leases, site, tmp_path, name):
    spider = RELEASED / name
    shutil.copy(spider.with_name("settings.py"), tmp_path)
    arguments = ["-a", f"start={site}", "-s", "CRAWL_LEASES_MAX=1", "-O", "pages.json"]
    run([sys.executable, "-m", "scrapy", "runspider", spider, *arguments], tmp_path, SCRAPY_SETTINGS_MODULE="settings")
    assert len({page["title"] for page in json.loads((tmp_path / "pages.json").read_text())}) == 101


def test_the_released_manifests_are_accepted():
    files = [f"--filename={RELEASED / name}" for name in programs("examples/*.yaml")]
    kubectl("apply", "--server-side", "--dry-run=server", *files)


@pytest.mark.group("other-clients")
@pytest.mark.needs("go")
@each_example("go")
def test_a_released_example_for_colly_works(leases, tmp_path, name):
    build_go_example(tmp_path, RELEASED / name)
    assert run_block("bash", "./crawler", tmp_path) == "net/http: 200 OK\nColly: 200\n"


@pytest.fixture
def pool(web, per_lease):
    """The name of a new pool. The server remembers the exits of sessions for each pool, and some recipes move them."""
    name = f"released-{next(_numbers)}"
    with pools(web, {name: (web.static[:4], {"maxLeases": 2})}, per_lease=per_lease):
        yield name


@pytest.fixture
def forwarder(web, pool, leases, shop, tmp_path):
    """A forwarder that the test has yet to start."""
    web.name(shop, [SITE])
    yield Forwarder(web, tmp_path)
    assert DIRECT not in shop.addresses()


@pytest.fixture
def connected(forwarder, pool):
    with forwarder.running(*CONNECT, pool, "--site", SITE):
        yield forwarder


@pytest.fixture
def connected_without_site(forwarder: Forwarder, pool: str) -> Iterator[Forwarder]:
    with forwarder.running(*CONNECT, pool):
        yield forwarder


@pytest.mark.group("slow", main=["0.3.0-curl"])
@each_recipe("forwarder")
def test_a_released_recipe_uses_the_forwarder(connected, recipe):
    recipe.check(connected.run_block(recipe.language, recipe.text))


@pytest.mark.group("slow")
@each_recipe("reports")
def test_a_released_recipe_uses_a_forwarder_without_a_site(connected_without_site, pool, recipe):
    recipe.check(connected_without_site.run_block(recipe.language, with_pool(recipe.text, pool)))


@pytest.mark.group("slow")
@pytest.mark.needs("wget")
@each_recipe("downloaders")
def test_a_released_recipe_for_a_downloader_passes_a_ban(forwarder, pool, shop, recipe):
    shop.ban_first()
    without_auth = f"127.0.0.1:{reserve_port()}"
    (forwarder.folder / "wgetrc").write_text("ca_certificate = ca.crt\n")
    with forwarder.running(*CONNECT, pool, "--rotate", without_auth=without_auth):
        recipe.check(forwarder.run_block("bash", recipe.text.replace("127.0.0.1:3129", without_auth), WGETRC="wgetrc"))
    assert shop.visits[0].was_refused


@pytest.mark.group("other-clients")
@pytest.mark.needs("go")
@each_recipe("go")
def test_a_released_recipe_in_go_works(connected, recipe):
    recipe.check(connected.run_block("go", recipe.text, HTTPS_PROXY=f"http://account-7:x@{connected.address}"))


@pytest.mark.group("other-clients")
@pytest.mark.needs("go")
@each_recipe("turns")
def test_a_released_loop_in_go_gets_the_pages_that_are_not_forbidden(
    web: Web, connected_without_site: Forwarder, recipe: Recipe
) -> None:
    forwarder = connected_without_site
    command = prepare_command("go", forwarder.adapt(recipe.text), forwarder.folder)
    for kind in ["BANNING", "BUSY"]:
        site = start_site(web, kind)
        recipe.check(forwarder.run(*command, *(f"{site.http}/{path}" for path in ["first", "forbidden", "last"])))
        assert site.visits[0].was_refused
        assert DIRECT not in site.addresses()


def run_with_npm_package(forwarder: Forwarder, text: str) -> str:
    return forwarder.run("node", write_program(text), HTTPS_PROXY=f"http://{forwarder.address}", **QUIET_CRAWLEE)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@each_recipe("npm")
def test_a_released_recipe_of_the_package_for_node_works(
    connected_without_site: Forwarder, pool: str, recipe: Recipe
) -> None:
    recipe.check(run_with_npm_package(connected_without_site, with_pool(recipe.text, pool)))


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium", "npm")
@each_recipe("npm-browser")
def test_a_released_recipe_for_a_browser_in_node_works(
    connected_without_site: Forwarder, pool: str, recipe: Recipe
) -> None:
    options = browser_options()
    text = re.sub(r"launch\(.*\)", lambda _: f"launch({options})", with_pool(recipe.text, pool))
    text = text.replace("requestHandler:", f"launchContext: {{ launchOptions: {options} }}, requestHandler:")
    recipe.check(run_with_npm_package(connected_without_site, text))


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@each_recipe("node")
def test_a_released_recipe_for_node_works(connected, shop, recipe):
    variables = {"CRAWLEE_LOG_LEVEL": "WARNING"}
    if recipe.heading == "undici":
        shop.ban_first()
    elif recipe.heading == "axios":
        variables["https_proxy"] = f"http://session=account-7:x@{connected.address}"
    recipe.check(connected.run_block("js", recipe.text, **variables))


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@each_recipe("browser")
def test_a_released_recipe_for_a_browser_works(connected, pool, shop, recipe):
    shop.policy = lambda visit: (200, {}, "<title>Shop</title>")
    recipe.check(connected.run_block("python", with_installed_chromium(with_pool(recipe.text, pool))))


@pytest.mark.group("other-clients")
@pytest.mark.needs("java")
@each_recipe("java")
@pytest.mark.skipif(not shutil.which("javac"), reason="no JDK is installed")
def test_the_released_settings_for_java_work(forwarder, pool, recipe):
    forwarder.run_block("bash", "keytool -importcert -noprompt -file ca.crt -keystore trusted -storepass changeit")
    trust = "-Djavax.net.ssl.trustStore=trusted -Djavax.net.ssl.trustStorePassword=changeit"
    # The recipe names the forwarder's default ports: 3128, and 3129 for clients that send no user name.
    ports = {"3128": forwarder.address.partition(":")[2], "3129": str(reserve_port())}
    text = re.sub("312[89]", lambda port: ports[port[0]], recipe.text)
    with forwarder.running(*CONNECT, pool, "--site", SITE, without_auth=f"127.0.0.1:{ports['3129']}"):
        recipe.check(forwarder.run_block("bash", text, JAVA_TOOL_OPTIONS=trust))


@contextmanager
def started(command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.mark.group("other-clients")
@pytest.mark.needs("redis")
@each_example("redis-workers.yaml")
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_a_released_worker_empties_its_queue_in_redis(forwarder, pool, tmp_path, name):
    def redis(*words):
        return subprocess.run(["redis-cli", "-p", port, *words], capture_output=True, text=True).stdout.split()

    documents = yaml.safe_load_all((RELEASED / name).read_text())
    manifests = {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in documents}
    (container,) = manifests["Deployment", "crawler"]["spec"]["template"]["spec"]["containers"]
    port = str(reserve_port())
    sidecar = f"127.0.0.1:{reserve_port()}"
    environment = forwarder.environment | {"QUEUE": f"127.0.0.1:{port}", "https_proxy": f"http://{sidecar}"}
    page, *refused = (f"https://{SITE}/{path}" for path in ("page", "forbidden", "limited"))
    command = [part.replace('LeaseSession("crawler"', f'LeaseSession("{pool}"') for part in container["command"]]
    uses_our_adapter = command != container["command"]
    if uses_our_adapter:
        # This worker would wait for more than a minute before it gives up a page that always gets 429.
        refused.pop()
    with (
        started(["redis-server", "--bind", "127.0.0.1", "--port", port], cwd=tmp_path),
        forwarder.running(*CONNECT, pool, without_auth=sidecar),
    ):
        wait_for("Redis", lambda: redis("ping") == ["PONG"])
        redis("rpush", "crawler:waiting", page, *refused)
        with started(command, env=environment, stdout=subprocess.PIPE, text=True) as worker:
            wait_for("an empty queue", lambda: redis("exists", "crawler:waiting", "crawler:running") == ["0"])
            worker.terminate()
            output, _ = worker.communicate(timeout=90)
        assert worker.returncode == 0
        assert f"{page} {len('Hello, 127.0.1.1.')}" in output.replace("fetched ", "").splitlines()
        assert sorted(redis("lrange", "crawler:failed", "0", "-1")) == refused
