"""Builds the test programs, lists their tests, and knows the command that runs some of them."""

import json
import os
import shlex
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from . import REPOSITORY, TARGET

LOGS = TARGET / "test-logs"
PYTHON_CLIENT = REPOSITORY / "clients/python"
CARGO_FLAGS = shlex.split(os.environ.get("CARGO_FLAGS", "--locked"))


@dataclass
class Program:
    """A command that always runs as a whole, so it is selected like one test."""

    name: str
    command: list[str]
    folder: Path = REPOSITORY

    def tests(self) -> list[str]:
        return [self.name]

    def command_for(self, tests: list[str]) -> list[str]:
        return self.command

    def pytest_options(self, tests: list[str]) -> list[str]:
        return []


@dataclass
class RustProgram(Program):
    """A program with Rust's test harness."""

    def _list(self, *flags: str) -> set[str]:
        lines = output_of(*self.command, "--list", *flags).splitlines()
        return {f"{self.name}::{line.removesuffix(': test')}" for line in lines if line.endswith(": test")}

    def tests(self) -> list[str]:
        # A unit test is ignored if it starts another program. Other ignored tests have a target in the Makefile.
        left_out = set() if self.name.endswith("/lib") else self._list("--ignored") | self._list(PythonProgram.STARTER)
        return sorted(self._list() - left_out)

    def command_for(self, tests: list[str]) -> list[str]:
        # The harness prints the duration of each test only with an unstable flag, which this variable allows.
        timed = ["env", "RUSTC_BOOTSTRAP=1", *self.command, "-Zunstable-options", "--report-time"]
        return [*timed, "--include-ignored", "--exact", *(test.removeprefix(f"{self.name}::") for test in tests)]


@dataclass
class PythonProgram(Program):
    """The tests of clients/python that need a cluster. A Rust test starts the system, and then runs pytest."""

    STARTER = "python_client::"
    pytest: list[str] = field(default_factory=list)

    def tests(self) -> list[str]:
        lines = output_of(*self.pytest, "--collect-only", "-q", "tests/cluster", folder=PYTHON_CLIENT).splitlines()
        ids = (line.removeprefix("tests/cluster/") for line in lines if line.startswith("tests/cluster/"))
        return [f"{self.name}::{test.replace('.py::', '::', 1)}" for test in ids if ".py::" in test]

    def pytest_options(self, tests: list[str]) -> list[str]:
        return ["tests/cluster/" + test.removeprefix(f"{self.name}::").replace("::", ".py::", 1) for test in tests]


def output_of(*command: str, folder: Path = REPOSITORY) -> str:
    return subprocess.check_output(command, cwd=folder, text=True).strip()


def build() -> dict[str, RustProgram]:
    """Compiles our programs and all tests. A test program has a name such as `scaling/lib` or `scaling/integration`."""
    packages = json.loads(output_of("cargo", "metadata", "--no-deps", "--format-version=1"))["packages"]
    names = {package["id"]: package["name"] for package in packages}
    command = ["cargo", "build", *CARGO_FLAGS, "--workspace", "--bins", "--examples", "--tests"]
    done = subprocess.run(
        [*command, "--message-format=json-render-diagnostics"], cwd=REPOSITORY, stdout=subprocess.PIPE
    )
    if done.returncode:
        raise subprocess.CalledProcessError(done.returncode, command)
    programs = {}
    for message in map(json.loads, done.stdout.splitlines()):
        if message["reason"] == "compiler-artifact" and message["profile"]["test"] and message["executable"]:
            target = message["target"]
            name = f"{names[message['package_id']]}/{'lib' if target['kind'] == ['lib'] else target['name']}"
            programs[name] = RustProgram(name, [message["executable"]], Path(message["manifest_path"]).parent)
    return programs


def all_programs(built: dict[str, RustProgram], python_folder: str) -> list[Program]:
    pytest = [f"{python_folder}/pytest", "-p", "no:cacheprovider"]
    starter = [*built["proxy-operator/integration"].command, PythonProgram.STARTER]
    # This one has a harness of its own, which lists no tests.
    conformance = built["aggregated-api/conformance"]
    return [
        *built.values(),
        PythonProgram("python/cluster", starter, pytest=pytest),
        Program("python/unit", pytest, PYTHON_CLIENT),
        Program("python/simulation", [*pytest, "benches/simulation"]),
        Program("scripts", [*pytest, "hack/test/runner", "hack/test/test_links.py"]),
        Program("doc-tests", ["cargo", "test", *CARGO_FLAGS, "--quiet", "--workspace", "--doc"]),
        Program(conformance.name, conformance.command, conformance.folder),
        Program("own-list", [f"{python_folder}/python", "hack/test/test-own-list.py"]),
        Program("oldest-kubernetes", ["env", "--unset=KUBEBUILDER_ASSETS", "hack/test/test-oldest-kubernetes.sh"]),
        *(
            Program(f"{crate}/alone", ["cargo", "check", *CARGO_FLAGS, "--quiet", "--package", crate])
            for crate in ["crawl-api", "lease-client"]
        ),
    ]
