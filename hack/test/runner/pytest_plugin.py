"""The plugin through which the test runner, run-tests.py, controls pytest.

It writes the marks of all tests, which are their groups and needs. It runs only the tests that the runner has chosen,
and writes each result as an event, which is a line of JSON.
"""

import json
from collections import defaultdict
from dataclasses import asdict
from pathlib import Path

import pytest

from .events import Event, EventKind
from .groups import Marks

#: The property that carries a test's name into its reports, also from a worker of pytest-xdist.
NAME_PROPERTY = "name in the runner"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--write-marks", metavar="FILE", help="write the marks of each test to this file, in JSON")
    parser.addoption("--chosen", metavar="FILE", help="run only the tests that this file lists, in JSON")
    parser.addoption("--write-events", metavar="FILE", help="append the result of each test to this file at once")


def pytest_configure(config: pytest.Config) -> None:
    # The workers of pytest-xdist send their reports to the main process.
    is_worker = hasattr(config, "workerinput")
    if config.option.write_events and not is_worker:
        config.pluginmanager.register(EventWriter(Path(config.option.write_events)))


def name_of(item: pytest.Item) -> str:
    classes = [node.name for node in item.listchain() if isinstance(node, pytest.Class)]
    return "::".join([item.path.stem, *classes, item.name])


def marks_of(item: pytest.Item, all_names: set[str]) -> Marks:
    """Returns a test's groups and needs. The cases that a `group` mark lists in `main` stay out of that group."""
    groups: list[str] = []
    for mark in item.iter_markers("group"):
        main_cases = {f"{name_of(item).partition('[')[0]}[{case}]" for case in mark.kwargs.get("main", [])}
        # Otherwise a case that is renamed would leave `make test` unnoticed.
        unknown = main_cases - all_names
        if unknown:
            raise pytest.UsageError(f"there is no case {min(unknown)}; correct `main` in the mark of this test")
        if name_of(item) not in main_cases:
            groups += mark.args
    return Marks(groups, [need for mark in item.iter_markers("needs") for need in mark.args])


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    names = set(map(name_of, items))
    for item in items:
        item.user_properties.append((NAME_PROPERTY, name_of(item)))
    if config.option.write_marks:
        marks = {name_of(item): asdict(marks_of(item, names)) for item in items}
        Path(config.option.write_marks).write_text(json.dumps(marks))
    if config.option.chosen:
        chosen = set(json.loads(Path(config.option.chosen).read_text()))
        lost = chosen - names
        if lost:
            raise pytest.UsageError(f"{min(lost)} was not found again; give it an ID that is the same in each run")
        items[:] = [item for item in items if name_of(item) in chosen]


class EventWriter:
    """Turns pytest's reports on the set-up, the call and the teardown of a test into one event."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._seconds: dict[str, float] = defaultdict(float)
        self._written: dict[str, EventKind] = {}

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """A whole module may be skipped, or fail to load."""
        if not report.passed:
            self._write(event_for(Path(report.nodeid).stem, report, 0.0))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Writes an event for the first report that settles a test's result.

        A test gets a second event only if it was skipped and its teardown then fails.
        """
        # The report on a worker that has crashed has no properties.
        name = str(dict(report.user_properties).get(NAME_PROPERTY, report.nodeid))
        self._seconds[report.nodeid] += report.duration
        written = self._written.get(report.nodeid)
        if report.failed:
            is_news = written is not EventKind.FAILED
        else:
            # A test has passed only when its teardown has.
            is_news = written is None and (report.skipped or report.when == "teardown")
        if is_news:
            event = event_for(name, report, self._seconds[report.nodeid])
            self._written[report.nodeid] = event.kind
            self._write(event)

    def _write(self, event: Event) -> None:
        with self._file.open("a") as file:
            file.write(event.to_line())


def event_for(name: str, report: pytest.CollectReport | pytest.TestReport, seconds: float) -> Event:
    if report.passed:
        return Event(name, EventKind.PASSED, seconds)
    if report.skipped:
        # A skip has the file, the line and the reason. An expected failure has only a reason.
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else getattr(report, "wasxfail", "")
        return Event(name, EventKind.SKIPPED, seconds, reason.removeprefix("Skipped: "))
    crash = getattr(report.longrepr, "reprcrash", None)
    message = crash.message if crash else report.longreprtext
    captured = [f"--- {title} ---\n{text}" for title, text in report.sections]
    output = "\n".join([report.longreprtext, *captured])
    return Event(name, EventKind.FAILED, seconds, message.partition("\n")[0], output)
