"""Checks that every link into the repository leads to a file that exists, and to a heading that this file has.

It also checks that the contents of the manual list every page.
"""

import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
LINK_INTO_MANUAL = r"\bdocs/[a-z/-]+\.md(?:#[a-z0-9_-]+)?"
FOLDERS = r"\.ci|apiserver|benches|charts|clients|config|crates|docs|examples|hack|manifests|src|testing|tests"


def tracked_texts() -> Iterator[tuple[Path, str]]:
    command = ["git", "grep", "-I", "--untracked", "--files-with-matches", "-z", ""]
    for name in subprocess.check_output(command, cwd=REPOSITORY, text=True).split("\0")[:-1]:
        yield REPOSITORY / name, (REPOSITORY / name).read_text(errors="replace")


def without_code_blocks(page: str) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page, flags=re.MULTILINE | re.DOTALL)


def anchors(page: str) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ +(.*)$", without_code_blocks(page), re.MULTILINE)
    counts = Counter(re.sub(r"[^\w -]", "", heading.strip().lower()).replace(" ", "-") for heading in headings)
    return {f"{anchor}-{number}" if number else anchor for anchor in counts for number in range(counts[anchor])}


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
    broken = [
        f"{file.relative_to(REPOSITORY)}: {link}"
        for file, text in tracked_texts()
        if file.suffix != ".md"
        for link in re.findall(LINK_INTO_MANUAL, text)
        if not leads_somewhere(link, REPOSITORY / "README.md")
    ]
    assert not broken, "\n".join(broken)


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


def test_all_content_is_in_the_folders_of_the_manual() -> None:
    assert [page.name for page in REPOSITORY.glob("docs/*.md")] == ["README.md"]
