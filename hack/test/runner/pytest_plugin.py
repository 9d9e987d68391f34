"""A plugin of pytest that tells the runner the marks of all tests, and runs those that the runner has chosen."""

import json
from dataclasses import asdict
from pathlib import Path

import pytest

from .groups import Marks


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--write-marks", metavar="FILE", help="write the marks of each test to this file, in JSON")
    parser.addoption("--chosen", metavar="FILE", help="run only the tests that this file lists, in JSON")


def name_of(item: pytest.Item) -> str:
    classes = [node.name for node in item.listchain() if isinstance(node, pytest.Class)]
    return "::".join([item.path.stem, *classes, item.name])


def marks_of(item: pytest.Item, all_names: set[str]) -> Marks:
    groups: list[str] = []
    for mark in item.iter_markers("group"):
        main_cases = {f"{name_of(item).partition('[')[0]}[{case}]" for case in mark.kwargs.get("main", [])}
        # Otherwise a case that is renamed would leave `make test` unnoticed.
        if unknown := main_cases - all_names:
            raise pytest.UsageError(f"there is no case {min(unknown)}; correct `main` in the mark of this test")
        if name_of(item) not in main_cases:
            groups += mark.args
    return Marks(groups, [need for mark in item.iter_markers("needs") for need in mark.args])


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    names = set(map(name_of, items))
    if file := config.option.write_marks:
        Path(file).write_text(json.dumps({name_of(item): asdict(marks_of(item, names)) for item in items}))
    if file := config.option.chosen:
        chosen = set(json.loads(Path(file).read_text()))
        if lost := chosen - names:
            raise pytest.UsageError(f"{min(lost)} was not found again; give it an ID that is the same in each run")
        items[:] = [item for item in items if name_of(item) in chosen]
