#!/usr/bin/env python3
"""Builds the manual's web site into target/docs/site, and fails if a link or an anchor is broken.

The pages are written for GitHub, so the site generator, Zensical, gets adapted copies of them. Links to the other files
of the repository begin with SOURCE_URL, such as https://github.com/OWNER/NAME/blob/main. Without it, they lead into
this checkout.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]
BUILD = REPOSITORY / "target/docs"
SOURCE_URL = (os.environ.get("SOURCE_URL") or REPOSITORY.as_uri()).rstrip("/")
#: It stands for SOURCE_URL until the site is built, because Zensical takes a `file:` URL for one of its own pages.
SOURCE_PLACEHOLDER = "https://source.invalid"
README = REPOSITORY / "README.md"
DOCS = REPOSITORY / "docs"
#: The table of contents, which is also the site's navigation.
CONTENTS = DOCS / "README.md"
#: The files of the site.
FILES = {README, REPOSITORY / "CONTRIBUTING.md", CONTENTS, *filter(Path.is_file, DOCS.glob("*/**/*"))}
#: The target of a link, with its anchor. Code in backticks also matches, so that nothing in it is taken for a link.
LINK = re.compile(r"`[^`]*`|(?<=\]\()([^):# ]+)(#[^) ]*)?(?=\))")


def point_to_repository(link: re.Match[str], page: Path) -> str:
    """Returns the new target of a match of LINK. Only a link to a file outside the site changes."""
    path, anchor = link.groups(default="")
    if not path:
        return link.group()
    file = (page.parent / path).resolve()
    if file in FILES:
        return link.group()
    if not file.exists():
        sys.exit(f"error: {page.relative_to(REPOSITORY)} links to {path}, which does not exist")
    return f"{SOURCE_PLACEHOLDER}/{file.relative_to(REPOSITORY)}{anchor}"


def adapt_prose(line: str, page: Path) -> str:
    """Adapts the links, the HTML and the table cells in a line outside of code blocks."""
    line = LINK.sub(lambda link: point_to_repository(link, page), line)
    line = line.replace("<details>", "<details markdown>")
    # In a table, only GitHub needs a backslash before a | in code.
    if line.startswith("|"):
        line = re.sub(r"`[^`]*`", lambda code: code[0].replace("\\|", "|"), line)
    return line


def adapt(page: Path) -> str:
    """Returns a page's text as Zensical needs it.

    Unlike GitHub, Zensical needs four spaces for the blocks of a list item, and a mark for Markdown inside HTML.
    """
    lines = []
    # The indentation of the code block that the line is in, or None outside of one.
    fence_indent = None
    for line in page.read_text().splitlines():
        spaces = len(line) - len(line.lstrip(" "))
        is_fence = line.lstrip().startswith("```")
        if fence_indent is not None:
            # The lines of a code block move together with its opening fence.
            indent = fence_indent
            if is_fence:
                fence_indent = None
        elif is_fence:
            indent = spaces
            fence_indent = spaces
        else:
            indent = spaces
            line = adapt_prose(line, page)
        missing_spaces = 4 - indent if indent in (2, 3) else 0
        lines.append(" " * missing_spaces + line)
    return "\n".join(lines) + "\n"


def navigation_entry(path: str) -> object:
    """Returns a page's entry in the navigation. The index of the kinds becomes a section with their pages."""
    kinds = re.findall(r"\]\((kinds/\w+\.md)\)", (REPOSITORY / path).read_text())
    is_index = path == "docs/reference/fields.md"
    return {"Kinds": [path, *(f"docs/reference/{kind}" for kind in kinds)]} if is_index else path


def navigation() -> list[dict[str, object]]:
    """Each row of the table of contents becomes a section."""
    sections: list[dict[str, object]] = [{"Overview": README.name}, {"Contents": str(CONTENTS.relative_to(REPOSITORY))}]
    for title, cell in re.findall(r"^\| (.+?) \| (\[.+) \|$", CONTENTS.read_text(), re.MULTILINE):
        files = [(DOCS / path).resolve() for path, _ in LINK.findall(cell)]
        pages = [navigation_entry(str(file.relative_to(REPOSITORY))) for file in files if file in FILES]
        sections.append({title.capitalize(): pages})
    return sections


def write_search_script(site: Path) -> None:
    """Writes a script that makes the search work when the site is opened from disk.

    A browser loads no worker from a `file:` URL, so the script contains the worker's code.
    """
    (worker,) = site.glob("assets/javascripts/workers/search.*.js")
    (site / "iframe-worker.js").write_text(
        f"const searchCode = new Blob([{json.dumps(worker.read_text())}]);\n"
        "if (location.protocol === 'file:') {\n"
        "  window.Worker = class extends Worker { constructor() { super(URL.createObjectURL(searchCode)); } };\n"
        "}\n"
    )


def main() -> None:
    shutil.rmtree(BUILD, ignore_errors=True)
    for file in sorted(FILES):
        copy = BUILD / "pages" / file.relative_to(REPOSITORY)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(adapt(file).encode() if file.suffix == ".md" else file.read_bytes())
    (BUILD / "mkdocs.yml").write_text(f"{(HERE / 'mkdocs.yml').read_text()}nav: {json.dumps(navigation())}\n")
    install = [str(REPOSITORY / "hack/setup/python.sh"), "markdown", "pymdown-extensions", "zensical"]
    tools = Path(subprocess.check_output(install, text=True).strip())
    build = subprocess.run([tools / "zensical", "build", "--strict"], cwd=BUILD, stderr=subprocess.PIPE, text=True)
    # Zensical colours each letter of its warnings, even in a log, and ends them with a traceback.
    print(re.sub(r"(?s)\x1b\[[\d;]*m|Traceback.*--strict flag is set\n", "", build.stderr), end="", file=sys.stderr)
    if build.returncode:
        sys.exit("error: the site was not built; mend the links that are named above")
    for page in BUILD.glob("site/**/*.html"):
        page.write_text(page.read_text().replace(SOURCE_PLACEHOLDER, SOURCE_URL))
    write_search_script(BUILD / "site")
    print(f"Open {(BUILD / 'site/index.html').as_uri()}")


if __name__ == "__main__":
    main()
