"""Runs the pip lines of the guides in an empty environment, and then the guide's example for the installed library.

All other tests have every library, so they cannot notice that an extra lacks something.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib

import pytest
from crawling import REPOSITORY
from crawling.web import EXITS
from test_docs import code_blocks
from test_forwarder import with_installed_chromium

pytestmark = pytest.mark.group("install")

PACKAGE = REPOSITORY / "clients/python"
GUIDE = REPOSITORY / "docs/crawlers/python.md"
FROM_CLONE, FROM_GIT = re.findall(r"^pip install .*", GUIDE.read_text(), re.MULTILINE)
EXTRAS = sorted(
    tomllib.loads((PACKAGE / "pyproject.toml").read_text())["project"]["optional-dependencies"].keys() - {"test"}
)


def install(folder, line):
    """Runs the line in a new environment and a new repository, because pip builds in the source. Returns its Python."""
    clone = folder / "clone"
    shutil.copytree(PACKAGE, clone / "clients/python", ignore=shutil.ignore_patterns(".*", "__pycache__", "build"))
    script = f"""
        git init --quiet && git add . && git -c user.name=test -c user.email=test@example.com commit --quiet -m copy
        {sys.executable} -m venv ../environment && source ../environment/bin/activate
        {line}"""
    environment = {**without_our_source(), "REPOSITORY_URL": f"file://localhost{clone}"}
    if os.environ.get("UNPINNED") != "1":
        environment["PIP_CONSTRAINT"] = str(REPOSITORY / "hack/setup/requirements.txt")
    subprocess.run(["bash", "-ec", script], cwd=clone, env=environment, check=True, timeout=900)
    return folder / "environment/bin/python"


def without_our_source():
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}


def example_for(extra, url):
    """Returns the arguments of Python that run the example for this extra."""
    if extra == "scrapy":
        spider = REPOSITORY / "examples/crawlers/spider.py"
        return ["-m", "scrapy", "runspider", spider, "-a", f"start={url}", "-s", "CRAWL_LEASES_POOL=six"]
    blocks = [*code_blocks(GUIDE), *code_blocks(REPOSITORY / "docs/crawlers/browsers.md")]
    example = next(text for _, _, text in blocks if f"from crawl_leases.{extra.replace('-', '_')} import" in text)
    if extra == "playwright":
        example = with_installed_chromium(example)
    return ["-c", example.replace("https://shop.example.com", url).replace('"eu"', '"six"')]


@pytest.mark.parametrize(
    ("line", "extra"),
    [
        pytest.param(FROM_GIT, "requests", id="git"),
        *(
            pytest.param(FROM_CLONE, it, id=it, marks=[pytest.mark.needs("chromium")] * (it == "playwright"))
            for it in EXTRAS
        ),
    ],
)
def test_the_example_for_a_library_works_with_its_extra_alone(shop, tmp_path, line, extra):
    assert f"`{extra}`" in GUIDE.read_text()
    python = install(tmp_path, line.replace("[requests]", f"[{extra}]"))
    subprocess.run(
        [python, *example_for(extra, shop.http)], cwd=tmp_path, env=without_our_source(), check=True, timeout=300
    )
    assert shop.visits
    assert set(shop.addresses()) <= set(EXITS)


def test_every_pip_line_for_our_package_names_an_extra():
    files = [
        REPOSITORY / "README.md",
        PACKAGE / "README.md",
        *REPOSITORY.glob("docs/*/*.md"),
        *REPOSITORY.glob("examples/*.yaml"),
    ]
    lines = [
        line
        for file in files
        for line in re.findall(r"pip install [^`\n]*(?:client|crawl-leases)[^`\n]*", file.read_text())
    ]
    assert FROM_GIT in lines
    assert [line for line in lines if not any(f"[{extra}]" in line for extra in EXTRAS)] == []
