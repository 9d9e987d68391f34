"""Runs the benchmark `simulation`, in which our client and round robin crawl simulated sites in virtual time.

A case is one crawl that a seed draws at random, and a kind is a family of cases, such as `ordinary/one-site`.
benches/simulation/README.md describes the environment variables that select the cases.
"""

import multiprocessing
import os
import re
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from crawling import REPOSITORY
from crawls.failures import parse_seeds

from . import job
from .compare import compare
from .kinds import KINDS
from .lease_server import ServerFiles, compile_seeded_random
from .mechanisms import MECHANISMS
from .results import Result, read_results, summary

DEFAULT_SEEDS = "0-1"
DEFAULT_RESULTS = "target/bench/simulation.jsonl"


def _selected_cases() -> list[tuple[str, int]]:
    try:
        pattern = re.compile(os.environ.get("KINDS", ""))
    except re.error as error:
        sys.exit(f"error: KINDS is no regular expression: {error}")
    kinds = [kind for kind in KINDS if pattern.search(kind)]
    if not kinds:
        sys.exit(f"error: KINDS matches none of these kinds: {', '.join(KINDS)}")
    return [(kind, seed) for seed in parse_seeds(os.environ.get("SEEDS") or DEFAULT_SEEDS) for kind in kinds]


def _processes() -> int:
    text = os.environ.get("JOBS") or str(os.cpu_count() or 1)
    if not text.isdecimal() or int(text) < 1:
        sys.exit("error: JOBS must be a whole number above 0. It says how many crawls run side by side")
    return int(text)


def _mechanism() -> str:
    """Returns the name of the client's mechanism that WITHOUT turns off, or an empty string."""
    name = os.environ.get("WITHOUT", "")
    if name and name not in MECHANISMS:
        sys.exit(f"error: WITHOUT must name one of these mechanisms: {', '.join(MECHANISMS)}")
    return name


def _server_program() -> Path:
    built = Path(os.environ.get("CARGO_TARGET_DIR") or "target", "debug/examples/simulated_server")
    program = REPOSITORY / (os.environ.get("SIMULATED_SERVER") or built)
    if not program.is_file():
        sys.exit(f"error: {program} is missing; run cargo build --example simulated_server")
    return program


def _baseline() -> list[Result] | None:
    """Returns the results of the earlier run that BASELINE names, to compare with."""
    name = os.environ.get("BASELINE")
    if not name:
        return None
    try:
        return read_results(REPOSITORY / name)
    except (OSError, ValueError, KeyError, TypeError) as error:
        sys.exit(f"error: BASELINE must name the results of an earlier run: {error}")


def _simulate(cases: list[tuple[str, int]], program: Path, processes: int, without: str) -> Iterator[Result]:
    """Crawls each case with our client and with round robin, each in a new process, and yields the results."""
    variant = os.environ.get("VARIANT", "")
    prints_log = os.environ.get("LOG") == "1"
    forks = multiprocessing.get_context("fork")
    with (
        tempfile.TemporaryDirectory() as folder,
        forks.Pool(1 if prints_log else processes, maxtasksperchild=1) as pool,
    ):
        server = ServerFiles(program, compile_seeded_random(Path(folder)))
        jobs = []
        for kind, seed in cases:
            jobs.append(job.Job(kind, seed, variant, server, prints_log, without))
            jobs.append(job.Job(kind, seed, variant, server=None))
        figures = pool.imap(job.run, jobs)
        for kind, seed in cases:
            description = KINDS[kind](seed).description
            ours = next(figures)
            round_robin = next(figures)
            yield Result(kind, seed, description, ours, round_robin)


def main() -> None:
    cases = _selected_cases()
    processes = _processes()
    baseline = _baseline()
    program = _server_program()
    without = _mechanism()
    file = REPOSITORY / (os.environ.get("RESULTS") or DEFAULT_RESULTS)
    started = time.perf_counter()
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("w") as output:
        for result in _simulate(cases, program, processes, without):
            print(result, flush=True)
            print(result.to_json(), file=output, flush=True)
    results = read_results(file)
    print(f"\n{summary(results)}\n")
    print(f"{len(results)} cases took {time.perf_counter() - started:.0f} s. Their results are in {file}.")
    if failed := [f"{it.kind} {it.seed}" for it in results if it.ours.error or it.round_robin.error]:
        sys.exit(f"error: these cases have ended with an exception: {', '.join(failed)}")
    if baseline is not None:
        comparison = compare(baseline, results)
        print(f"\n{comparison}")
        sys.exit(bool(comparison.failed_gates))
