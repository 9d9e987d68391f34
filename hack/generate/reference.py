#!/usr/bin/env python3
"""Writes docs/reference from the schemas of the API types and the help of the programs. `make reference` runs it."""

import argparse
import difflib
import sys
from pathlib import Path

from reference_common import REPOSITORY
from reference_flags import flags_page
from reference_kinds import kind_pages


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a page would change")
    parser.add_argument("programs", type=Path, help="the folder with the compiled programs")
    args = parser.parse_args()
    for name, text in [*kind_pages(args.programs), ("flags.md", flags_page(args.programs))]:
        page = REPOSITORY / "docs/reference" / name
        present = page.read_text("utf-8") if page.exists() else ""
        if not args.check:
            page.write_text(text, "utf-8")
            continue
        changes = list(difflib.unified_diff(present.splitlines(), text.splitlines(), n=0, lineterm=""))
        if changes:
            sys.exit("\n".join([f"docs/reference/{name} is out of date: run make reference", *changes[2:]]))


if __name__ == "__main__":
    main()
