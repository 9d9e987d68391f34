"""Tests that each test runs in one group, and that none is left out unnoticed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from . import REPOSITORY
from .groups import MAIN, Marks
from .needs import NEEDS
from .programs import PytestProgram, marks_of_ignored
from .selection import SelectionError, reason_to_skip, select

TESTS = {"a::plain": Marks(), "a::squid": Marks(["slow", "proxy-servers"], ["squid"])}
ALL = re.compile("")
MODULE = """
import pytest
pytestmark = pytest.mark.needs("go")

@pytest.mark.group("slow", main=["{main}"])
@pytest.mark.parametrize("case", ["good", pytest.param("bad", marks=pytest.mark.needs("jq"))])
def test_it(case):
    assert case == "good"
"""


def test_each_test_is_in_one_group() -> None:
    assert select(TESTS, [MAIN, "slow"], ALL) == ["a::plain"]
    assert select(TESTS, ["proxy-servers"], ALL) == ["a::squid"]


def test_any_missing_need_is_a_reason_to_skip(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(NEEDS, "present", lambda: None)
    monkeypatch.setitem(NEEDS, "absent", lambda: "it is absent")
    assert reason_to_skip(Marks(needs=["present"])) is None
    assert reason_to_skip(Marks(needs=["present", "absent"])) == "it is absent"


@pytest.mark.parametrize("marks", [Marks(groups=["other"]), Marks(needs=["other"])])
def test_an_unknown_name_is_an_error(marks: Marks) -> None:
    with pytest.raises(SelectionError, match=r"a::new has the unknown \w+ other"):
        select(TESTS | {"a::new": marks}, [MAIN], ALL)


@pytest.mark.parametrize(("only", "remedy"), [("squid", "such tests in proxy-servers"), ("dante", "prints all names")])
def test_a_run_without_tests_is_an_error(only: str, remedy: str) -> None:
    with pytest.raises(SelectionError, match=remedy):
        select(TESTS, [MAIN], re.compile(only))


def test_an_ignored_rust_test_has_a_group_or_says_what_runs_it() -> None:
    assert marks_of_ignored("a", "group: slow; needs: go, jq") == Marks(["slow"], ["go", "jq"])
    assert marks_of_ignored("a", "it starts bash; group: main") == Marks([MAIN], [])
    assert marks_of_ignored("a", "it takes an hour; `make soak` runs it") is None
    for reason in ["", "slow", "group: slow, needs: go"]:
        with pytest.raises(SelectionError):
            marks_of_ignored("a", reason)


@pytest.mark.usefixtures("own_logs")
def test_pytest_tells_the_marks_of_each_case_and_runs_the_chosen_ones(tmp_path: Path) -> None:
    program = PytestProgram("example", [sys.executable, "-m", "pytest"], tmp_path)
    (tmp_path / "test_a.py").write_text(MODULE.format(main="good"))
    good = "example::test_a::test_it[good]"
    bad = "example::test_a::test_it[bad]"
    assert program.tests() == {good: Marks([], ["go"]), bad: Marks(["slow"], ["jq", "go"])}
    assert subprocess.call(program.command_for([good]), cwd=tmp_path) == 0
    (tmp_path / "test_a.py").write_text(MODULE.format(main="renamed"))
    with pytest.raises(subprocess.CalledProcessError):
        program.tests()


def test_missing_tools_are_named_before_anything_is_compiled(tmp_path: Path) -> None:
    command = [sys.executable, str(REPOSITORY / "hack/test/run-tests.py")]
    done = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    assert done.returncode == 1
    assert "openssl" in done.stderr
    assert "Compile" not in done.stderr
