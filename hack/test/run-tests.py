#!/usr/bin/env python3
"""Builds all tests of the workspace and runs the test programs side by side.

`cargo test` runs one program at a time. That is slow, because most tests wait for other processes. The output of each
program is in target/test-logs; this script prints it if the program fails. TEST_JOBS sets how many programs run at
once, and RUST_TEST_THREADS how many tests each of them runs at once.

Tests that need something that this machine lacks are skipped (runner/needs.py). With CI=true they count as failed.

usage: run-tests.py [CARGO FLAG ...]
"""

import json
import os
import shlex
import subprocess
import sys
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path

from runner.needs import reason_to_skip
from runner.results import Results

REPOSITORY = Path(__file__).resolve().parents[2]
LOGS = REPOSITORY / "target/test-logs"
CORES = os.cpu_count() or 1
JOBS = int(os.environ.get("TEST_JOBS", CORES + 1))
LONGEST = {
    "-p proxy-operator --test integration",
    "-p proxy-operator --test integration python_client",
    "-p lease-apiserver --test integration",
    "-p aggregated-api --test clients",
}
# Tests that run beside their program, and get more of the cores than all others. Those of the Python client run one after the
# other, and would end last. Those of the forwarder have default timeouts, which a starved kube-apiserver exceeds.
SEPARATE = {"-p proxy-operator --test integration": {"python_client": [], "forwarder::": ["--test-threads=2"]}}
os.environ.setdefault("RUST_TEST_THREADS", str(2 * CORES))
# kube-apiserver and kubectl need over a tenth less processor time if Go collects garbage less often.
os.environ.setdefault("GOGC", "400")
os.environ.setdefault("GOMEMLIMIT", "800MiB")


def cargo(*arguments):
    """Returns the standard output of a cargo command."""
    return subprocess.check_output(["cargo", *arguments], cwd=REPOSITORY, text=True)


def skip_flags(executable: str, results: Results) -> list[str]:
    """Records the tests of a program that cannot run here, and returns the flags that leave them out."""

    def tests(*flags: str) -> set[str]:
        lines = subprocess.check_output([executable, "--list", *flags], text=True).splitlines()
        return {line.removesuffix(": test") for line in lines if line.endswith(": test")}

    flags = []
    for test in sorted(tests() - tests("--ignored")):
        if reason := reason_to_skip(test):
            results.skip(test, reason)
            flags += ["--skip", test]
    return flags


def build(flags, results):
    """Compiles all tests. Returns a title, a command and a folder for each program."""
    packages = json.loads(cargo("metadata", "--no-deps", "--format-version=1"))["packages"]
    names = {package["id"]: package["name"] for package in packages}
    messages = cargo("test", *flags, "--workspace", "--no-run", "--message-format=json-render-diagnostics")
    programs = []
    for message in map(json.loads, messages.splitlines()):
        if message["reason"] == "compiler-artifact" and message["profile"]["test"] and message["executable"]:
            target, kind = message["target"]["name"], message["target"]["kind"][0]
            selector = f"--{kind} {target}" if kind in ("test", "bin") else "--lib"
            title = f"-p {names[message['package_id']]} {selector}"
            command, folder = [message["executable"]], Path(message["manifest_path"]).parent
            command += skip_flags(message["executable"], results)
            for separate, options in SEPARATE.get(title, {}).items():
                programs.append((f"{title} {separate.rstrip(':')}", [*command, separate, *options], folder))
                command += ["--skip", separate]
            programs.append((title, ["nice", "-n", "3", *command], folder))
    # The longest start first: integration tests, and of these the ones in LONGEST.
    programs.sort(key=lambda program: (program[0] not in LONGEST, "--test" not in program[0]))
    doc_tests = ["cargo", "test", *flags, "--quiet", "--workspace", "--doc"]
    own_tests = ["sh", "-c", '"$(hack/setup/python.sh)/pytest" -p no:cacheprovider hack/test/runner hack/test/test_links.py']
    return [*programs, ("--doc", doc_tests, REPOSITORY), ("runner", own_tests, REPOSITORY)]


def run(title, command, folder):
    started = time.monotonic()
    log = LOGS / (title.replace("-p ", "").replace(" --", "-").replace(" ", "-").strip("-") + ".log")
    # If the program runs pytest, this file has its results.
    report = log.with_suffix(".xml")
    report.unlink(missing_ok=True)
    options = f"{os.environ.get('PYTEST_ADDOPTS', '')} --junitxml={shlex.quote(str(report))}"
    env = {**os.environ, "PYTEST_ADDOPTS": options}
    with log.open("w") as output:
        status = subprocess.call(command, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    return title, status, log, report, time.monotonic() - started


def main():
    results = Results(skips_fail=os.environ.get("CI") == "true")
    try:
        programs = build(sys.argv[1:], results)
    except subprocess.CalledProcessError as error:
        programs = []
        results.add_program(shlex.join(error.cmd), error.returncode, "")
    LOGS.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(JOBS) as pool:
        running = {pool.submit(run, *program) for program in programs}
        while running:
            finished, running = wait(running, return_when=FIRST_COMPLETED)
            for title, status, log, report, seconds in (future.result() for future in finished):
                output = log.read_text(errors="replace")
                results.add_program(title, status, output)
                if report.exists():
                    results.add_pytest(report.read_text())
                if status:
                    print(output)
                print(f"{'FAILED' if status else 'ok':6} {seconds:5.0f} s  {title}", flush=True)
    print(results.summary())
    sys.exit(1 if results.failed else 0)


if __name__ == "__main__":
    main()
