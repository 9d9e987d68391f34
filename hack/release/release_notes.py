#!/usr/bin/env python3
"""Prints the notes of a release, which are its section of the changelog."""

import argparse
import re
import sys
from pathlib import Path
from urllib.parse import urljoin

UNRELEASED = "not released yet"
#: Each pattern below starts with this alternative, so that it matches nothing within a block or a span of code.
CODE = r"^ *```(?s:.*?)^ *```|`[^`\n]*`"
HEADING = re.compile(rf"{CODE}|^## +(?P<version>\S+).*$", re.MULTILINE)
LINK = re.compile(rf"{CODE}|(?P<start>\]\(|^\[[^\]\n]+\]: +)(?P<target>[^\s)]+)", re.MULTILINE)


def find_section(changelog: str, version: str) -> str:
    """Returns the text below the version's heading, which is empty if there is no such heading."""
    headings = [match for match in HEADING.finditer(changelog) if match["version"]]
    ends = [*(heading.start() for heading in headings), len(changelog)][1:]
    for heading, end in zip(headings, ends, strict=True):
        if heading["version"] == version:
            return changelog[heading.end() : end].strip()
    return ""


def with_absolute_links(text: str, changelog_url: str) -> str:
    def resolve(match: re.Match[str]) -> str:
        return match["start"] + urljoin(changelog_url, match["target"]) if match["target"] else match[0]

    return LINK.sub(resolve, text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tag", help="the git tag of a real release, whose section must be finished")
    parser.add_argument("--repository-url", help="where the links lead, such as https://github.com/OWNER/NAME")
    parser.add_argument("changelog", type=Path)
    parser.add_argument("version")
    args = parser.parse_args()
    notes = find_section(args.changelog.read_text(), args.version)
    if not notes:
        sys.exit(f'error: {args.changelog}: describe this version under the heading "## {args.version}"')
    if args.tag and UNRELEASED in " ".join(notes.lower().split()):
        sys.exit(f'error: {args.changelog}: {args.version} is "{UNRELEASED}": remove that, and move the tag {args.tag}')
    if args.repository_url:
        notes = with_absolute_links(notes, f"{args.repository_url}/blob/v{args.version}/{args.changelog.name}")
    print(notes)


if __name__ == "__main__":
    main()
