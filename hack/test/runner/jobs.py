"""Runs test programs side by side. `cargo test` runs one at a time, which is slow, because most tests wait."""

import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass

from .programs import Program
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
# These start first and in this order, so that they do not end last.
LONGEST = ["proxy-operator/integration", "e2e", "lease-apiserver/integration", "python/unit", "kubectl-px/integration"]


@dataclass
class Job:
    program: Program
    tests: list[str]

    def run(self) -> tuple[int, float]:
        """Returns the exit status and the duration. If the program runs pytest, its results are in the XML file."""
        started = time.monotonic()
        self.program.file("xml").unlink(missing_ok=True)
        environment = {**DEFAULT_ENVIRONMENT, **os.environ}
        with self.program.file("log").open("w") as log:
            command, folder = self.program.command_for(self.tests), self.program.folder
            status = subprocess.call(
                command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        return status, time.monotonic() - started


def run_all(jobs: list[Job], results: Results) -> None:
    ranks = {name: rank for rank, name in enumerate(LONGEST)}
    jobs = sorted(jobs, key=lambda job: (ranks.get(job.program.name, len(ranks)), job.program.name.endswith("/lib")))
    pool = ThreadPoolExecutor(JOBS)
    try:
        running = {pool.submit(job.run): job for job in jobs}
        for future in as_completed(running):
            job, (status, seconds) = running[future], future.result()
            output = job.program.file("log").read_text(errors="replace")
            results.add_program(job.program.name, status, output)
            if job.program.file("xml").exists():
                results.add_pytest(job.program.name, job.program.file("xml").read_text())
            if status:
                print(output)
            print(f"{'FAILED' if status else 'ok':6} {seconds:5.0f} s  {job.program.name}", flush=True)
    finally:
        # After Ctrl-C, no further program starts.
        pool.shutdown(cancel_futures=True)
