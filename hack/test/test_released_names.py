"""Checks that today's code has the names that the guides of the last release show."""

import runpy
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
NAMES = "tests/released/last/names.txt"


def test_the_names_in_the_guides_of_the_last_release_exist() -> None:
    script = runpy.run_path(str(REPOSITORY / "hack/generate/documented_names.py"))
    released = script["parse_names"]((REPOSITORY / NAMES).read_text())
    assert released
    gone = script["format_names"](released - script["defined_names"]())
    assert not gone, f"Keep these names, or give the changelog their upgrade step and delete them from {NAMES}:\n{gone}"
