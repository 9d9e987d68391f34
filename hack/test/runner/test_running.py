"""Tests what a run shows while it goes on, and that it leaves no process behind. The test programs are fakes."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from . import REPOSITORY

#: Runs the file `program` of the current folder as a program with the Rust tests `a` and `b`.
RUNNER = """
import signal, sys
from pathlib import Path
from runner.jobs import Job, run_all
from runner.programs import RustProgram
from runner.progress import Progress
from runner.results import Results
from runner.supervisor import supervise

def work():
    progress = Progress(interval=0.05)
    results = Results(skips_fail=False)
    with progress.step("Run the tests"):
        run_all([Job(RustProgram("fake", ["./program"], Path.cwd()), ["fake::a", "fake::b"])], results, progress)
    print(results.summary())
    sys.exit(1 if results.failed else 0)

# A shell makes its background jobs ignore Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)
supervise(work, grace_seconds=0.1)
"""
#: The pieces from which the tests build that program, as lines of a shell script.
A_FAILS = """echo '{ "type": "test", "name": "a", "event": "failed", "stdout": "no lease came" }'\n"""
B_PASSES = """echo '{ "type": "test", "name": "b", "event": "ok" }'\n"""
#: Blocks until the test writes to the named pipe `gate`.
WAIT_FOR_THE_TEST = "read -r line <gate\n"
#: Starts a child, an orphan in a session of its own that ignores SIGTERM, and a paused process, and records their IDs.
START_SERVERS = """
echo $$ >>pids
sleep 600 & echo $! >>pids
setsid sh -c 'trap "" TERM INT; sleep 600 & echo $! >>pids'
setsid sh -c 'sleep 600 & echo $! >>pids; kill -STOP $!'
"""


@contextmanager
def running(folder: Path, program: str, *command: str) -> Iterator[subprocess.Popen[str]]:
    """Starts the runner in a process group of its own, as a terminal does."""
    os.mkfifo(folder / "gate")
    (folder / "hack/test").mkdir(parents=True)
    scripts = {"program": f"#!/bin/sh\n{program}", "hack/test/run-tests.py": f"#!{sys.executable}\n{RUNNER}"}
    for name, text in scripts.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(REPOSITORY / "hack/test"),
        "CARGO_TARGET_DIR": str(folder / "target"),
    }
    with subprocess.Popen(
        command or ["hack/test/run-tests.py"],
        cwd=folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as runner:
        try:
            yield runner
        finally:
            runner.terminate()


def read_until(runner: subprocess.Popen[str], text: str) -> None:
    assert runner.stdout
    # A run that never prints the text would go on for ever, so this gives up after many lines of progress.
    for _ in range(5000):
        if text in runner.stdout.readline():
            return
    pytest.fail(f"the runner has not printed {text!r}")


def kill_survivors(folder: Path) -> list[int]:
    """Returns the IDs of the processes of START_SERVERS that were still there."""
    started = [int(line) for line in (folder / "pids").read_text().split()]
    assert len(started) == 4
    survivors = []
    for process in started:
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGKILL)
            survivors.append(process)
    return survivors


def test_a_failure_and_the_progress_are_shown_while_the_program_still_runs(tmp_path: Path) -> None:
    with running(tmp_path, A_FAILS + WAIT_FOR_THE_TEST + B_PASSES + "exit 101") as runner:
        read_until(runner, "FAILED fake::a")
        read_until(runner, "no lease came")
        for _ in range(2):
            read_until(runner, "Run the tests: 1 of 2 have ended, 1 failed; running fake")
        (tmp_path / "gate").write_text("go on\n")
        read_until(runner, "1 passed, 1 failed, 0 skipped")
        assert runner.wait() == 1
    assert "test a ... failed\nno lease came" in (tmp_path / "target/test-logs/fake.log").read_text()


def test_a_crash_after_a_failure_is_shown_with_its_output(tmp_path: Path) -> None:
    with running(tmp_path, A_FAILS + "echo stack overflow >&2; exit 134") as runner:
        read_until(runner, "FAILED fake has ended with status 134")
        read_until(runner, "stack overflow")
        read_until(runner, "0 passed, 2 failed, 0 skipped")


@pytest.mark.parametrize("through_make", [False, True], ids=["runner", "make"])
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "Ctrl-C"])
def test_a_signal_leaves_no_process_behind(tmp_path: Path, stop: signal.Signals, through_make: bool) -> None:
    command = ["make", "--file", str(REPOSITORY / "Makefile"), "test"] if through_make else []
    with running(tmp_path, START_SERVERS + A_FAILS + WAIT_FOR_THE_TEST, *command) as runner:
        read_until(runner, "FAILED fake::a")
        if stop == signal.SIGINT:
            os.killpg(runner.pid, stop)
        else:
            runner.send_signal(stop)
        status = runner.wait()
        assert kill_survivors(tmp_path) == []
        assert status != 0


def test_a_run_that_ends_by_itself_leaves_no_process_behind(tmp_path: Path) -> None:
    with running(tmp_path, START_SERVERS + B_PASSES) as runner:
        read_until(runner, "1 passed, 0 failed, 0 skipped")
        status = runner.wait()
        assert kill_survivors(tmp_path) == []
        assert status == 0
