"""Checks that the manual describes the present product: only the pages about upgrades name an earlier release."""

import re
import subprocess
import tomllib
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
PAGES_WITH_HISTORY = {"CHANGELOG.md", "docs/operate/upgrade.md"}


def earlier_releases() -> set[str]:
    """Returns the versions that have a section in the changelog, except the present one."""
    present = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    versions = re.findall(r"^## (\d+\.\d+\.\d+)$", (REPOSITORY / "CHANGELOG.md").read_text(), re.MULTILINE)
    return set(versions) - {present}


def versions_in(text: str) -> set[str]:
    """Returns the numbers with exactly three parts, so no address or part of one."""
    return set(re.findall(r"(?<![\d.])\d+\.\d+\.\d+(?!\.?\d)", text))


@pytest.mark.parametrize(
    ("text", "versions"),
    [
        ("Since 0.8.0.", {"0.8.0"}),
        ("v0.7.0 or crawl-leases-0.6.0.tgz", {"0.7.0", "0.6.0"}),
        ("10.0.1.0/24 and 0.1.0.7 need 0.8 s", set()),
    ],
)
def test_versions_are_told_from_other_numbers(text: str, versions: set[str]) -> None:
    assert versions_in(text) == versions


def test_no_other_page_names_an_earlier_release() -> None:
    releases = earlier_releases()
    assert releases
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    pages = set(subprocess.check_output(command, cwd=REPOSITORY, text=True).splitlines())
    named = {page: versions_in((REPOSITORY / page).read_text()) & releases for page in pages - PAGES_WITH_HISTORY}
    found = {page: versions for page, versions in named.items() if versions}
    assert not found, f"only docs/operate/upgrade.md may name an earlier release: {found}"
