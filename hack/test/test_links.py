"""Checks that every link into the repository leads to a file that exists, and to a heading that this file has.

It also checks that the links of earlier releases still work, and that the contents of the manual list every page.
"""

import re
import runpy
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
SITE_BUILDER = runpy.run_path(str(REPOSITORY / "hack/docs/build.py"))
MOVED_LINKS: dict[str, str] = SITE_BUILDER["moved_links"]()
RELEASED = REPOSITORY / "tests/released"
LINK_INTO_MANUAL = r"\bdocs/[a-z/-]+\.md(?:#[a-z0-9_-]+)?"
FOLDERS = r"\.ci|apiserver|benches|charts|clients|config|crates|docs|examples|hack|manifests|src|testing|tests"


def tracked_texts() -> Iterator[tuple[Path, str]]:
    command = ["git", "grep", "-I", "--untracked", "--files-with-matches", "-z", ""]
    for name in subprocess.check_output(command, cwd=REPOSITORY, text=True).split("\0")[:-1]:
        yield REPOSITORY / name, (REPOSITORY / name).read_text(errors="replace")


def without_code_blocks(page: str) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page, flags=re.MULTILINE | re.DOTALL)


def anchors(page: str) -> set[str]:
    """The anchors that GitHub gives to the headings of a page, and those that keep an old link working."""
    headings = re.findall(r"^#+ +(.*)$", without_code_blocks(page), re.MULTILINE)
    counts = Counter(re.sub(r"[^\w -]", "", heading.strip().lower()).replace(" ", "-") for heading in headings)
    kept = set(re.findall(r'<a id="([^"]+)">', without_code_blocks(page)))
    return kept | {f"{anchor}-{number}" if number else anchor for anchor in counts for number in range(counts[anchor])}


def leads_somewhere(link: str, page: Path) -> bool:
    path, _, anchor = link.partition("#")
    file = page.parent / path if path else page
    if not file.exists():
        return False
    names_a_heading = anchor and file.suffix == ".md"
    return not names_a_heading or anchor in anchors(file.read_text())


def test_anchors_are_those_of_github() -> None:
    page = "# `kubectl px`: 1,000 proxies\n```bash\n# a comment\n```\n## Node.js\n## Limits\n### Limits\n"
    assert anchors(page) == {"kubectl-px-1000-proxies", "nodejs", "limits", "limits-1"}
    assert anchors('<a id="old"></a>\n\n## New\n') == {"old", "new"}


def test_the_links_of_all_pages_lead_somewhere() -> None:
    links = [
        (file, link)
        for file, text in tracked_texts()
        if file.suffix == ".md"
        for link in re.findall(r'(?:\]\(|src=")([^):" ]+)[)"]', re.sub("`[^`\n]*`", "", without_code_blocks(text)))
    ]
    assert links
    broken = [f"{file.relative_to(REPOSITORY)}: {link}" for file, link in links if not leads_somewhere(link, file)]
    assert not broken, "\n".join(broken)


def test_the_pages_that_programs_and_alerts_name_exist() -> None:
    """Today's programs must name today's pages. The table of moved pages is only for earlier releases."""
    with_old_links = {Path(__file__).resolve(), SITE_BUILDER["MOVED_PAGES"]}
    broken = [
        f"{file.relative_to(REPOSITORY)}: {link}"
        for file, text in tracked_texts()
        if file.suffix != ".md" and file not in with_old_links and not file.is_relative_to(RELEASED)
        for link in re.findall(LINK_INTO_MANUAL, text)
        if not leads_somewhere(link, REPOSITORY / "README.md")
    ]
    assert not broken, "\n".join(broken)


def test_each_released_link_leads_somewhere() -> None:
    """links.txt has every page and anchor of the earlier manuals."""
    links = {
        link
        for file, text in tracked_texts()
        if file.suffix != ".md" and file.is_relative_to(RELEASED)
        for link in re.findall(LINK_INTO_MANUAL, text)
    }
    links.update((RELEASED / "links.txt").read_text().split())
    broken = [link for link in links if not leads_somewhere(MOVED_LINKS.get(link, link), REPOSITORY / "README.md")]
    assert not broken, "\n".join(sorted(broken))


def test_the_paths_in_all_pages_exist() -> None:
    """A changelog may name files that were deleted later. A part in capitals, such as CLOUD, stands for any name."""
    broken = [
        f"{file.relative_to(REPOSITORY)}: {path}"
        for file, text in tracked_texts()
        if file.suffix == ".md" and file.name != "CHANGELOG.md"
        for path in re.findall(rf"`((?:{FOLDERS})/[^` ]+)", text)
        for pattern in [re.sub(r"/[A-Z]+(?=/|$)", "/*", path)]
        if not any(REPOSITORY.glob(pattern)) and not any(file.parent.glob(pattern))
    ]
    assert not broken, "\n".join(broken)


def test_the_readme_leads_to_every_page() -> None:
    """It does so through the contents, which are the site's navigation. The kinds have their own index."""
    assert "(docs/README.md)" in (REPOSITORY / "README.md").read_text()
    contents = (REPOSITORY / "docs/README.md").read_text()
    kinds = (REPOSITORY / "docs/reference/fields.md").read_text().replace("(kinds/", "(reference/kinds/")
    pages = [page.relative_to(REPOSITORY / "docs") for page in REPOSITORY.glob("docs/*/**/*.md")]
    assert pages
    assert [page for page in pages if f"({page})" not in contents + kinds] == []


def test_the_site_redirects_each_released_link_of_a_moved_page() -> None:
    released = (RELEASED / "links.txt").read_text().split()
    redirects = {
        f"{page}{anchor}": url for page, urls in SITE_BUILDER["redirects"]().items() for anchor, url in urls.items()
    }
    assert set(redirects) == {link for link in released if not (REPOSITORY / link.partition("#")[0]).exists()}
    assert redirects["docs/operations.md"] == "operate/runbook.html"
    assert redirects["docs/operations.md#leaseapidown"] == "operate/runbook.html#leaseapidown"
    assert redirects["docs/upgrade.md#from-030"].endswith("/CHANGELOG.md#upgrade-from-030")


def test_all_content_is_in_the_folders_of_the_manual() -> None:
    assert [page.name for page in REPOSITORY.glob("docs/*.md")] == ["README.md"]
