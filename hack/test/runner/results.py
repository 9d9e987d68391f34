"""Counts the tests of all programs, and keeps their durations."""

import re
from dataclasses import dataclass, field
from xml.etree import ElementTree

# The last line of Rust's test harness, or of the conformance cases.
COUNTS = re.compile(r"^(?:test result: \w+\. )?(\d+) passed[;,] (\d+) failed[;,]", re.MULTILINE)
# Where a Rust test has panicked, and the first line of its message.
PANIC = re.compile(r"^thread '[^\n]* panicked at [^\n]*\n[^\n]{0,1500}", re.MULTILINE)
# The result of one Rust test, with the flag --report-time.
DURATION = re.compile(r"test (\S+) \.\.\. \w+ <([\d.]+)s>")


@dataclass
class Results:
    skips_fail: bool
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    notes: list[str] = field(default_factory=list)
    seconds: dict[str, float] = field(default_factory=dict)

    def skip(self, test: str, reason: str) -> None:
        if self.skips_fail:
            self.failed += 1
            self.notes.append(f"failed: {test} may not be skipped in CI: {reason}")
        else:
            self.skipped += 1
            self.notes.append(f"skipped: {test}: {reason}")

    def add_program(self, title: str, status: int, output: str) -> None:
        self.seconds |= {f"{title}::{test}": float(seconds) for test, seconds in DURATION.findall(output)}
        counts = COUNTS.findall(output)
        # Doc tests have a line for each crate. Elsewhere, earlier lines come from programs that a test has started.
        if title != "doc-tests":
            counts = counts[-1:]
        self.passed += sum(int(passed) for passed, _ in counts)
        if status:
            # A program that crashes prints no counts.
            self.failed += max(1, sum(int(failed) for _, failed in counts))
            self.notes.append(f"failed: {title}")
            # The logs of a failed test are long, and a CI service may show only the end of the output.
            self.notes += PANIC.findall(output)

    def add_pytest(self, title: str, junit_xml: str) -> None:
        for case in ElementTree.fromstring(junit_xml).iter("testcase"):
            module = case.get("classname", "").rpartition(".")[2]
            test = "::".join(filter(None, [title, module, case.get("name")]))
            self.seconds[test] = float(case.get("time", 0))
            if case.find("failure") is not None or case.find("error") is not None:
                self.failed += 1
                self.notes.append(f"failed: {test}")
            elif (skipped := case.find("skipped")) is not None:
                # For a whole module, only the text has the reason.
                self.skip(test, (skipped.get("message") if case.get("classname") else skipped.text) or "")
            else:
                self.passed += 1

    def durations(self) -> list[str]:
        """A line for each test, the slowest first."""
        tests = sorted(self.seconds, key=lambda test: -self.seconds[test])
        return [f"{self.seconds[test]:7.1f} s  {test}" for test in tests]

    def summary(self) -> str:
        return "\n".join([*self.notes, f"{self.passed} passed, {self.failed} failed, {self.skipped} skipped"])
