#!/usr/bin/env python3
"""Builds all tests of the workspace and runs the test programs side by side.

`cargo test` runs one program at a time. That is slow, because most tests wait for other processes. The output of each
program is in target/test-logs; this script prints it if the program fails. TEST_JOBS sets how many programs run at
once, and RUST_TEST_THREADS how many tests each of them runs at once.

usage: run-tests.py [CARGO FLAG ...]
"""

import json
import os
import subprocess
import sys
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
LOGS = REPOSITORY / "target/test-logs"
CORES = os.cpu_count() or 1
JOBS = int(os.environ.get("TEST_JOBS", CORES + 1))
LONGEST = {
    "-p proxy-operator --test integration",
    "-p proxy-operator --test integration python_client",
    "-p lease-apiserver --test integration",
    "-p aggregated-api --test clients",
}
# Long tests that would start last, because the tests of a program start in alphabetical order. They run beside it.
SEPARATE = {"-p proxy-operator --test integration": "python_client"}
os.environ.setdefault("RUST_TEST_THREADS", str(2 * CORES))
# kube-apiserver and kubectl need over a tenth less processor time if Go collects garbage less often.
os.environ.setdefault("GOGC", "400")
os.environ.setdefault("GOMEMLIMIT", "800MiB")


def cargo(*arguments):
    """Returns the standard output of a cargo command."""
    done = subprocess.run(["cargo", *arguments], cwd=REPOSITORY, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(done.returncode)
    return done.stdout


def build(flags):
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
            if separate := SEPARATE.get(title):
                programs.append((f"{title} {separate}", [*command, separate], folder))
                command += ["--skip", separate]
            programs.append((title, command, folder))
    # The longest start first: integration tests, and of these the ones in LONGEST.
    programs.sort(key=lambda program: (program[0] not in LONGEST, "--test" not in program[0]))
    return [*programs, ("--doc", ["cargo", "test", *flags, "--quiet", "--workspace", "--doc"], REPOSITORY)]


def run(title, command, folder):
    started = time.monotonic()
    log = LOGS / (title.replace("-p ", "").replace(" --", "-").replace(" ", "-").strip("-") + ".log")
    with log.open("w") as output:
        status = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output).returncode
    return title, status, log, time.monotonic() - started


def main():
    programs = build(sys.argv[1:])
    LOGS.mkdir(parents=True, exist_ok=True)
    failed = []
    with ThreadPoolExecutor(JOBS) as pool:
        running = {pool.submit(run, *program) for program in programs}
        while running:
            finished, running = wait(running, return_when=FIRST_COMPLETED)
            for title, status, log, seconds in (future.result() for future in finished):
                if status:
                    failed.append(title)
                    print(log.read_text(errors="replace"))
                print(f"{'FAILED' if status else 'ok':6} {seconds:5.0f} s  {title}", flush=True)
    if failed:
        sys.exit("".join(f"\nfailed: cargo test {title}" for title in failed))


if __name__ == "__main__":
    main()
