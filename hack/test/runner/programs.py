"""Builds the test programs, lists their tests, and knows the command that runs some of them.

A test's `Marks` are its groups and its needs, which are the programs or features of the machine that it requires.
"""

import json
import os
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from . import REPOSITORY, TARGET
from .groups import Marks
from .progress import Progress
from .selection import SelectionError

LOGS = TARGET / "test-logs"
PYTHON_CLIENT = REPOSITORY / "clients/python"
CARGO_FLAGS = shlex.split(os.environ.get("CARGO_FLAGS", "--locked"))
#: The tests of the whole system mostly wait, so four workers suit two cores.
E2E_WORKERS = 4


@dataclass
class Program:
    """A test program. This base class cannot list its tests, so it counts as a single test and always runs whole."""

    name: str
    command: list[str]
    folder: Path = REPOSITORY
    marks: Marks = Marks()
    #: Whether its standard output has the events of events.py.
    prints_events: ClassVar[bool] = False

    def tests(self) -> dict[str, Marks]:
        return {self.name: self.marks}

    def command_for(self, tests: list[str]) -> list[str]:
        return self.command

    def file(self, extension: str) -> Path:
        LOGS.mkdir(parents=True, exist_ok=True)
        return LOGS / f"{self.name.replace('/', '-')}.{extension}"


def marks_of_ignored(test: str, reason: str) -> Marks | None:
    """Reads the reason in the attribute `ignore` of a Rust test. Returns None if something else runs the test."""
    found = re.search(r"\bgroup: ([\w-]+)(?:; needs: (.+))?$", reason)
    if found:
        group, needs = found.groups()
        return Marks([group], needs.split(", ") if needs else [])
    if "runs it" in reason:
        return None
    raise SelectionError(f'nothing runs {test}; give it a reason like #[ignore = "group: slow; needs: go, jq"]')


@dataclass
class RustProgram(Program):
    """A program with Rust's test harness."""

    prints_events = True

    def _list(self, *flags: str) -> list[str]:
        return re.findall(r"^(\S+): test$", output_of(*self.command, "--list", *flags), re.MULTILINE)

    def tests(self) -> dict[str, Marks]:
        tests: dict[str, Marks | None] = dict.fromkeys(self._list(), Marks())
        ignored = self._list("--ignored")
        if ignored:
            # This runs nothing, but prints why each test is ignored.
            output = output_of(*self.command, "--exact", *ignored)
            reasons = dict(re.findall(r"^test (\S+) .*? ignored, (.*)$", output, re.MULTILINE))
            tests |= {test: marks_of_ignored(test, reasons.get(test, "")) for test in ignored}
        return {f"{self.name}::{test}": marks for test, marks in tests.items() if marks}

    def command_for(self, tests: list[str]) -> list[str]:
        # Only in JSON does the harness print the output of a failed test at once. That format and the durations are
        # unstable, and the variable allows them.
        command = ["env", "RUSTC_BOOTSTRAP=1", *self.command, "-Zunstable-options", "--format=json", "--report-time"]
        return [*command, "--include-ignored", "--exact", *(test.removeprefix(f"{self.name}::") for test in tests)]


@dataclass
class PytestProgram(Program):
    """A run of pytest, to which the runner talks through pytest_plugin.py."""

    def _with_plugin(self, *options: str) -> list[str]:
        plugins = ["-p", "runner.pytest_plugin", "-p", "no:cacheprovider"]
        return ["env", f"PYTHONPATH={REPOSITORY / 'hack/test'}", *self.command, *plugins, *options]

    def tests(self) -> dict[str, Marks]:
        file = self.file("marks.json")
        output_of(*self._with_plugin("--collect-only", "-qq", f"--write-marks={file}"), folder=self.folder)
        return {f"{self.name}::{test}": Marks(**marks) for test, marks in json.loads(file.read_text()).items()}

    def command_for(self, tests: list[str]) -> list[str]:
        file = self.file("chosen.json")
        file.write_text(json.dumps([test.removeprefix(f"{self.name}::") for test in tests]))
        return self._with_plugin(f"--chosen={file}", f"--write-events={self.file('events')}")


def output_of(*command: str, folder: Path = REPOSITORY) -> str:
    return subprocess.check_output(command, cwd=folder, text=True).strip()


def build(progress: Progress) -> dict[str, RustProgram]:
    """Compiles our programs and all tests. A test program has a name such as `scaling/lib` or `scaling/integration`."""
    packages = json.loads(output_of("cargo", "metadata", "--no-deps", "--format-version=1"))["packages"]
    names = {package["id"]: package["name"] for package in packages}
    command = ["cargo", "build", *CARGO_FLAGS, "--bins", "--examples", "--tests"]
    artifacts = []
    with subprocess.Popen(
        [*command, "--message-format=json-render-diagnostics"], cwd=REPOSITORY, stdout=subprocess.PIPE
    ) as cargo:
        assert cargo.stdout
        for message in map(json.loads, cargo.stdout):
            if message["reason"] == "compiler-artifact":
                artifacts.append(message)
                progress.state = f"{len(artifacts)} parts are compiled, most recently {message['target']['name']}"
    if cargo.returncode:
        raise subprocess.CalledProcessError(cargo.returncode, command)
    programs = {}
    for artifact in artifacts:
        if artifact["profile"]["test"] and artifact["executable"]:
            target = artifact["target"]
            target_name = "lib" if target["kind"] == ["lib"] else target["name"]
            name = f"{names[artifact['package_id']]}/{target_name}"
            programs[name] = RustProgram(name, [artifact["executable"]], Path(artifact["manifest_path"]).parent)
    return programs


def all_programs(built: dict[str, RustProgram], python_folder: str) -> list[Program]:
    pytest = f"{python_folder}/pytest"
    # This one has a harness of its own, which lists no tests.
    conformance = built["aggregated-api/conformance"]
    return [
        *(program for program in built.values() if program is not conformance),
        PytestProgram("e2e", [pytest, "tests/e2e", f"--numprocesses={E2E_WORKERS}"]),
        PytestProgram("python/unit", [pytest, "tests/unit"], PYTHON_CLIENT),
        PytestProgram("python/simulation", [pytest, "benches/simulation"]),
        PytestProgram("scripts", [pytest, "hack/test"]),
        Program("npm/unit", ["hack/lib/npm-in-package.sh", "test"], marks=Marks(["node"], ["npm"])),
        Program("doc-tests", ["cargo", "test", *CARGO_FLAGS, "--quiet", "--doc"]),
        Program(
            conformance.name,
            conformance.command,
            conformance.folder,
            Marks(["conformance"], ["pinned-kubernetes", "sample-apiserver"]),
        ),
        Program(
            "own-list",
            [f"{python_folder}/python", "tests/e2e/scripts/test-own-list.py"],
            marks=Marks(["proxy-servers"], ["tinyproxy", "namespaces"]),
        ),
        Program(
            "oldest-kubernetes",
            ["env", "--unset=KUBEBUILDER_ASSETS", "tests/e2e/scripts/test-oldest-kubernetes.sh"],
            marks=Marks(["install"], ["micromamba", "pinned-clients", "namespaces"]),
        ),
        *(
            Program(
                f"{crate}/alone",
                ["cargo", "check", *CARGO_FLAGS, "--quiet", "--package", crate],
                marks=Marks(["install"]),
            )
            for crate in ["crawl-api", "lease-client"]
        ),
    ]
