"""Counts the passed, failed and skipped tests of all test programs, and writes the summary of a run.

Most programs report each test as an event. For the others, the counts are read from their output.
"""

import re
from dataclasses import dataclass, field

from .events import PANIC, Event, EventKind

#: The last line of the doc tests of a crate, or of the conformance cases.
COUNTS = re.compile(r"^(?:test result: \w+\. )?(\d+) passed[;,] (\d+) failed[;,]", re.MULTILINE)


@dataclass
class Results:
    skips_fail: bool
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    #: The lines of the summary. They repeat each cause, because a CI service may show only the end of the output.
    notes: list[str] = field(default_factory=list)
    seconds: dict[str, float] = field(default_factory=dict)

    def skip(self, test: str, reason: str) -> None:
        if self.skips_fail:
            self.failed += 1
            self.notes.append(f"failed: {test} may not be skipped in CI: {reason}")
            print(f"FAILED {test} may not be skipped in CI: {reason}", flush=True)
        else:
            self.skipped += 1
            self.notes.append(f"skipped: {test}: {reason}")

    def add_event(self, program: str, event: Event) -> None:
        """Counts one test, and prints a failure at once."""
        test = f"{program}::{event.test}"
        if event.kind is EventKind.SLOW:
            return
        self.seconds[test] = event.seconds
        if event.kind is EventKind.PASSED:
            self.passed += 1
        elif event.kind is EventKind.SKIPPED:
            self.skip(test, event.cause)
        else:
            self.failed += 1
            self.notes.append(f"failed: {test}\n{event.cause}".rstrip())
            print(f"FAILED {test}\n{event.output or event.cause}", flush=True)

    def add_program(self, title: str, status: int, output: str) -> None:
        """Counts a program that tells no events, or one that has crashed, and prints its output if it has failed."""
        counts = COUNTS.findall(output)
        # Doc tests have a line for each crate. Elsewhere, earlier lines come from programs that a test has started.
        if title != "doc-tests":
            counts = counts[-1:]
        self.passed += sum(int(passed) for passed, _ in counts)
        if status:
            # A program that crashes prints no counts.
            self.failed += max(1, sum(int(failed) for _, failed in counts))
            self.notes.append(f"failed: {title}")
            self.notes += PANIC.findall(output)
            print(f"FAILED {title} has ended with status {status}\n{output}", flush=True)

    def durations(self) -> list[str]:
        """Returns a line for each test, the slowest first."""
        tests = sorted(self.seconds, key=lambda test: -self.seconds[test])
        return [f"{self.seconds[test]:7.1f} s  {test}" for test in tests]

    def summary(self) -> str:
        return "\n".join([*self.notes, f"{self.passed} passed, {self.failed} failed, {self.skipped} skipped"])
