"""Tests that the summary hides no failure and no skip."""

import sys
from pathlib import Path

import pytest

from .events import parse_line
from .jobs import Job, run_all
from .programs import PytestProgram
from .progress import Progress
from .results import Results

#: The last line of Rust's test harness. Its fields are the verdict, the passed tests and the failed tests.
RUST = "test result: {}. {} passed; {} failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.01s\n"
MODULE = """
import pytest

@pytest.fixture
def leaky():
    yield
    raise RuntimeError("a lease is left")

def test_good(): pass
def test_bad(leaky): 1 / 0
def test_untidy(leaky): pass
def test_page(): pytest.skip("no browser")
"""


def add_lines(results: Results, program: str, *lines: str) -> None:
    for line in lines:
        _, event = parse_line(line)
        if event:
            results.add_event(program, event)


def test_programs_are_counted_once_and_a_crash_is_a_failure() -> None:
    results = Results(skips_fail=False)
    results.add_program("a/lib", 101, RUST.format("ok", 1, 0) + RUST.format("FAILED", 5, 2))
    results.add_program("doc-tests", 0, RUST.format("ok", 10, 0) * 2)
    results.add_program("conformance", 0, "100 passed, 0 failed, 0 skipped\n")
    results.add_program("crashed", -6, "running 3 tests\n")
    # Passed: 5 from the last line of a/lib, 20 doc tests and 100. Failed: 2 in a/lib, and the crash.
    assert results.summary().endswith("\n125 passed, 3 failed, 0 skipped")


def test_the_summary_says_why_a_rust_test_has_failed() -> None:
    results = Results(skips_fail=False)
    panic = r"thread 'a::b' (17) panicked at tests/a.rs:3:5:\nno lease came\n"
    output = rf"a long log\n{panic}more of it\n"
    add_lines(results, "a/lib", f'{{ "type": "test", "name": "a::b", "event": "failed", "stdout": "{output}" }}\n')
    assert results.summary().splitlines() == [
        "failed: a/lib::a::b",
        "thread 'a::b' (17) panicked at tests/a.rs:3:5:",
        "no lease came",
        "0 passed, 1 failed, 0 skipped",
    ]


@pytest.mark.usefixtures("own_logs")
def test_skips_of_pytest_are_named_and_fail_in_ci(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(MODULE)
    (tmp_path / "test_b.py").write_text("import pytest\npytest.skip('no driver', allow_module_level=True)")
    # `test_bad` fails in its body and in its teardown, and counts once. `test_untidy` fails only in its teardown.
    tests = [f"python::test_a::test_{name}" for name in ["good", "bad", "untidy", "page"]]
    # The second run also shows that the results come from a worker of pytest-xdist, and only once.
    # Two tests fail. One test and one module are skipped, which CI counts as two more failures.
    for in_ci, workers, last in [
        (False, 0, "1 passed, 2 failed, 2 skipped"),
        (True, 1, "1 passed, 4 failed, 0 skipped"),
    ]:
        program = PytestProgram("python", [sys.executable, "-m", "pytest", f"--numprocesses={workers}"], tmp_path)
        results = Results(skips_fail=in_ci)
        run_all([Job(program, tests)], results, Progress())
        assert results.summary().splitlines()[-1] == last
        for text in ["test_a::test_page", "no browser", "test_b", "no driver", "ZeroDivisionError", "a lease is left"]:
            assert text in results.summary()


def test_the_slowest_tests_of_both_languages_come_first() -> None:
    results = Results(skips_fail=False)
    add_lines(
        results,
        "a/lib",
        '{ "type": "test", "event": "started", "name": "b::quick" }\n',
        'other output{ "type": "test", "name": "b::quick", "event": "ok", "exec_time": 0.1 }\n',
        '{ "type": "test", "event": "timeout", "name": "b::slow" }\n',
        '{ "type": "test", "name": "b::slow", "event": "failed", "exec_time": 61.0 }\n',
        '{ "type": "suite", "event": "failed", "passed": 1, "failed": 1, "exec_time": 61.1 }\n',
    )
    add_lines(results, "python", '{"type": "test", "name": "test_c::test_d", "event": "ok", "exec_time": 7}\n')
    assert [line.strip() for line in results.durations()] == [
        "61.0 s  a/lib::b::slow",
        "7.0 s  python::test_c::test_d",
        "0.1 s  a/lib::b::quick",
    ]
