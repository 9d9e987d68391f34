"""Runs test programs side by side. `cargo test` runs one at a time, which is slow, because most tests wait.

A program reports the result of each test as an event, which is a line of JSON that events.py parses.
"""

import os
import subprocess
import time
from dataclasses import dataclass

from .events import Event, EventKind, parse_line
from .programs import Program
from .progress import Progress
from .results import Results

CORES = len(os.sched_getaffinity(0))
JOBS = int(os.environ.get("TEST_JOBS", CORES + 1))
DEFAULT_ENVIRONMENT = {
    "RUST_TEST_THREADS": str(2 * CORES),
    "TEST_PROGRAMS_ARE_BUILT": "1",
    # kube-apiserver and kubectl need over a tenth less processor time if Go collects garbage less often.
    "GOGC": "400",
    "GOMEMLIMIT": "800MiB",
}
#: These programs start first and in this order, so that they do not end last.
LONGEST = ["proxy-operator/integration", "e2e", "lease-apiserver/integration", "python/unit", "kubectl-px/integration"]
#: The seconds between two looks at the running programs.
POLL_SECONDS = 0.1


@dataclass
class Job:
    """A program, and those of its tests that shall run."""

    program: Program
    tests: list[str]


class RunningJob:
    """A job whose program has started.

    The program writes to files, because a server that a test leaves behind would keep a pipe open.
    """

    def __init__(self, job: Job, results: Results) -> None:
        self.job = job
        self._results = results
        self._started = time.monotonic()
        self._ended_tests: set[str] = set()
        self._has_failed_test = False
        self._log = job.program.file("log")
        self._log.write_text("")
        self._events = job.program.file("events")
        self._events.write_text("")
        self._read_bytes = 0
        standard_output = self._events if job.program.prints_events else self._log
        with standard_output.open("a") as output, self._log.open("a") as errors:
            self._process = subprocess.Popen(
                job.program.command_for(job.tests),
                cwd=job.program.folder,
                env={**DEFAULT_ENVIRONMENT, **os.environ},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
            )

    @property
    def tests_left(self) -> int:
        return max(0, len(self.job.tests) - len(self._ended_tests))

    @property
    def has_ended(self) -> bool:
        return self._process.returncode is not None

    def follow(self) -> None:
        """Passes on the results that have come since the last call, and notices the end of the program."""
        # The status is read first, so that no event can come after the last look at the file.
        status = self._process.poll()
        for line in self._new_lines():
            other_text, event = parse_line(line)
            self._append_to_log(other_text)
            if event:
                self._add_event(event)
        if status is not None:
            self._finish(status)

    def _new_lines(self) -> list[str]:
        """Returns the new lines of the file of events. An unfinished line waits until the program has ended."""
        with self._events.open("rb") as events:
            events.seek(self._read_bytes)
            lines = [line for line in events if line.endswith(b"\n") or self.has_ended]
        self._read_bytes += sum(map(len, lines))
        return [line.decode(errors="replace") for line in lines]

    def _append_to_log(self, text: str) -> None:
        if text:
            with self._log.open("a", errors="replace") as log:
                log.write(text)

    def _add_event(self, event: Event) -> None:
        self._results.add_event(self.job.program.name, event)
        if event.kind is not EventKind.SLOW:
            self._ended_tests.add(event.test)
        if event.kind is EventKind.FAILED:
            self._has_failed_test = True
        # A program that prints its events has nothing about its tests in the log, so add that.
        if self.job.program.prints_events:
            self._append_to_log(f"test {event.test} ... {event.kind}\n{event.output}")

    def _finish(self, status: int) -> None:
        name = self.job.program.name
        tells_no_events = not self._ended_tests
        failures_explain_status = self._has_failed_test and self.tests_left == 0
        has_crashed = status != 0 and not failures_explain_status
        if tells_no_events or has_crashed:
            self._results.add_program(name, status, self._log.read_text(errors="replace"))
        seconds = time.monotonic() - self._started
        if status:
            print(f"{'FAILED':6} {seconds:5.0f} s  {name}, whose output is in {self._log}", flush=True)
        else:
            print(f"{'ok':6} {seconds:5.0f} s  {name}", flush=True)


def start_order(job: Job) -> tuple[int, bool]:
    """The longest programs come first, and the unit tests of Rust last, because they fill the gaps."""
    name = job.program.name
    rank = LONGEST.index(name) if name in LONGEST else len(LONGEST)
    return rank, name.endswith("/lib")


def run_all(jobs: list[Job], results: Results, progress: Progress) -> None:
    total = sum(len(job.tests) for job in jobs)
    waiting = sorted(jobs, key=start_order)
    running: list[RunningJob] = []
    while waiting or running:
        while waiting and len(running) < JOBS:
            next_job = waiting.pop(0)
            running.append(RunningJob(next_job, results))
        left = sum(len(job.tests) for job in waiting) + sum(job.tests_left for job in running)
        names = ", ".join(started.job.program.name for started in running)
        progress.state = f"{total - left} of {total} have ended, {results.failed} failed; running {names}"
        time.sleep(POLL_SECONDS)
        for job in running:
            job.follow()
        running = [job for job in running if not job.has_ended]
