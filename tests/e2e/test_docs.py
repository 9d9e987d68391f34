"""Runs the code blocks of the guides for Python and the example for Go, and submits the manifests of the manual.

shop.example.com is replaced by TEST_TARGET, an HTTPS URL with a certificate of TEST_TARGET_CA. TEST_ACCOUNT is a folder
like the one that a pod has, and TEST_SERVER the URL of the API server.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from conftest import Leases
from crawling import REPOSITORY
from crawling.system import cooldowns, kubectl, wait_for
from crawling.web import Site

GO_EXAMPLE = REPOSITORY / "examples/crawlers/go"
#: A code block is skipped if the HTML comment before it has this text.
NOT_RUN = "The tests do not run this block"


def code_blocks(file: Path) -> Iterator[tuple[str, str, str]]:
    """Yields the last heading, the language and the text of each block."""
    page = file.read_text()
    heading = ""
    for part in re.finditer(r"^#+ ([^\n]*)$|^(<!--.*?-->\n)?```(\w+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        title, comment, language, text = part.groups()
        if title:
            heading = title
        elif NOT_RUN not in (comment or ""):
            yield heading, language, text


PAGES = ["docs/crawlers/scrapy.md", "docs/crawlers/python.md", "docs/crawlers/single-proxy.md", "docs/sites/retries.md"]
ALL_BLOCKS = [block for page in PAGES for block in code_blocks(REPOSITORY / page)]
#: The heading of the blocks that need a running forwarder.
FORWARDER = "Without a library"
BLOCKS = [(heading, language, text) for heading, language, text in ALL_BLOCKS if heading != FORWARDER]
#: test_forwarder.py runs these.
FORWARDER_BLOCKS = [text for heading, _, text in ALL_BLOCKS if heading == FORWARDER]


def build_go(folder: Path, source: str) -> None:
    # With the flags of the other Go builds, the standard library is compiled only once.
    build = ["go", "build", "-trimpath", "-ldflags=-s -w", "-o", "crawler", source]
    subprocess.run(build, cwd=folder, env={**os.environ, "CGO_ENABLED": "0"}, check=True, timeout=600)


def in_test(text: str) -> str:
    """Replaces the addresses and paths in an example with those of the test system."""
    return (
        text.replace("https://shop.example.com/", os.environ["TEST_TARGET"])
        .replace("/var/run/secrets/kubernetes.io/serviceaccount", os.environ["TEST_ACCOUNT"])
        .replace("https://kubernetes.default.svc", os.environ["TEST_SERVER"])
    )


def prepare_command(language: str, text: str, folder: Path) -> list[str]:
    """Returns the command that runs a block in this folder. A block in the language `scrapy` is a spider."""
    match language:
        case "python":
            return [sys.executable, "-c", text]
        case "bash":
            return ["bash", "-e", "-u", "-o", "pipefail", "-c", text]
        case "scrapy":
            (folder / "spider.py").write_text(text)
            return [sys.executable, "-m", "scrapy", "runspider", "spider.py", "-L", "WARNING", "-O", "-:csv"]
        case "go":
            (folder / "main.go").write_text(text)
            build_go(folder, "main.go")
            return ["./crawler"]
        case "js":
            if not (shutil.which("node") and shutil.which("npm")):
                pytest.skip("Node.js with npm is not installed")
            modules = subprocess.check_output([REPOSITORY / "hack/setup/node-modules.sh"], text=True, timeout=900)
            (folder / "node_modules").symlink_to(modules.strip())
            (folder / "crawler.mjs").write_text(text)
            return ["node", "crawler.mjs"]
    raise ValueError(f"there is no way to run a block in {language}")


def run_block(language: str, text: str, folder: Path) -> str:
    """Runs a block that takes its own leases, and returns its output."""
    command = prepare_command(language, in_test(text), folder)
    certificates = dict.fromkeys(
        ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"], os.environ["TEST_TARGET_CA"]
    )
    # The target is on loopback. Some libraries reach it without the proxy by default.
    environment = {**os.environ, **certificates, "NO_PROXY": "", "PYTHONPATH": str(REPOSITORY / "clients/python/src")}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=300)


@pytest.mark.parametrize(
    ("heading", "language", "text"), BLOCKS, ids=[f"{heading}-{language}" for heading, language, _ in BLOCKS]
)
def test_a_code_block_works(heading: str, language: str, text: str, leases: Leases, tmp_path: Path) -> None:
    assert run_block(language, text, tmp_path), "each block prints something"


def run_on_site(text: str, site: Site, folder: Path) -> str:
    """Runs a block in Python on a site with an address of its own, whose cooldowns affect no other test."""
    text = text.replace("https://shop.example.com", site.http).replace("shop.example.com", site.host)
    return run_block("python", text.replace('"eu"', '"six"'), folder)


@pytest.mark.group("slow")
@pytest.mark.parametrize(("status", "headers"), [(403, {}), (429, {"Retry-After": "3600"})], ids=["ban", "quota"])
def test_the_recipe_for_bans_gets_its_page_through_another_exit(
    status: int, headers: dict[str, str], shop: Site, tmp_path: Path
) -> None:
    (recipe,) = (text for heading, _, text in BLOCKS if heading == "Report bans")
    shop.ban_first(response=(status, headers, "Not for you"))
    assert run_on_site(recipe, shop, tmp_path) == "200 after 1 bans\n"
    assert cooldowns(shop) == {shop.visits[0].address}


def test_the_example_in_the_readme_of_the_package_reports_a_ban(shop: Site, tmp_path: Path) -> None:
    _, _, example = next(code_blocks(REPOSITORY / "clients/python/README.md"))
    shop.ban_first()
    run_on_site(example, shop, tmp_path)
    wait_for("the cooldown", lambda: cooldowns(shop) == {shop.visits[0].address})


def test_the_servers_accept_the_manifests_of_our_kinds() -> None:
    manifests = [
        manifest
        for page in sorted(REPOSITORY.glob("docs/*/*.md"))
        for _, language, text in code_blocks(page)
        if language == "yaml" and re.match(r"apiVersion: \S+\.example\.com/", text)
        for manifest in yaml.safe_load_all(text)
    ]
    assert {manifest["kind"] for manifest in manifests} >= {"AutoScaler", "Proxy", "ProxyPool", "ProxySite"}
    for manifest in manifests:
        # The test's namespace already has a pool `eu`.
        manifest["metadata"]["name"] = f"manual-{manifest['metadata']['name']}"
        manifest["metadata"].pop("namespace", None)
    kubectl("create", "--dry-run=server", "--filename=-", input=yaml.safe_dump_all(manifests))


@pytest.mark.group("other-clients")
@pytest.mark.needs("go")
def test_go_example_works(leases: Leases, tmp_path: Path) -> None:
    shutil.copytree(GO_EXAMPLE, tmp_path, dirs_exist_ok=True)
    for file in tmp_path.glob("*.go"):
        file.write_text(in_test(file.read_text()))
    build_go(tmp_path, ".")
    assert re.fullmatch(r"net/http: 200 .*\nColly: 200\n", run_block("bash", "./crawler", tmp_path))


def test_the_blocks_are_found() -> None:
    assert {language for _, language, _ in BLOCKS} == {"python"}
