"""Tests that the summary hides no failure and no skip."""

import subprocess
import sys
from pathlib import Path

from .results import Results

RUST = "test result: {}. {} passed; {} failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.01s\n"


def test_programs_are_counted_once_and_a_crash_is_a_failure() -> None:
    results = Results(skips_fail=False)
    results.add_program("a/lib", 101, RUST.format("ok", 1, 0) + RUST.format("FAILED", 5, 2))
    results.add_program("doc-tests", 0, RUST.format("ok", 10, 0) * 2)
    results.add_program("conformance", 0, "100 passed, 0 failed, 0 skipped\n")
    results.add_program("crashed", -6, "running 3 tests\n")
    assert results.summary().endswith("\n125 passed, 3 failed, 0 skipped")


def test_the_summary_says_why_a_rust_test_has_failed() -> None:
    results = Results(skips_fail=False)
    panic = "thread 'a::b' (17) panicked at tests/a.rs:3:5:\nno lease came\n"
    results.add_program("a/lib", 101, f"a long log\n{panic}more of it\n{RUST.format('FAILED', 0, 1)}")
    assert results.summary() == f"failed: a/lib\n{panic}0 passed, 1 failed, 0 skipped"


def test_skips_of_pytest_are_named_and_fail_in_ci(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(
        "import pytest\ndef test_good(): pass\ndef test_bad(): 1 / 0\ndef test_page(): pytest.skip('no browser')"
    )
    (tmp_path / "test_b.py").write_text("import pytest\npytest.skip('no driver', allow_module_level=True)")
    subprocess.run([sys.executable, "-m", "pytest", "--junitxml=report.xml"], cwd=tmp_path, check=False)
    for in_ci, last in [(False, "1 passed, 1 failed, 2 skipped"), (True, "1 passed, 3 failed, 0 skipped")]:
        results = Results(skips_fail=in_ci)
        results.add_pytest("python", (tmp_path / "report.xml").read_text())
        assert results.summary().splitlines()[-1] == last
        for text in ["test_a::test_page", "no browser", "test_b", "no driver"]:
            assert text in results.summary()


def test_the_slowest_tests_of_both_languages_come_first() -> None:
    results = Results(skips_fail=False)
    results.add_program("a/lib", 101, "test b::quick ... ok <0.100s>\ntest b::slow ... FAILED <61.000s>\n")
    results.add_pytest("python", '<testsuite><testcase classname="tests.test_c" name="test_d" time="7"/></testsuite>')
    assert [line.strip() for line in results.durations()] == [
        "61.0 s  a/lib::b::slow",
        "7.0 s  python::test_c::test_d",
        "0.1 s  a/lib::b::quick",
    ]
