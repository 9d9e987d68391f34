"""The benchmark `failures` of benches/README.md: python -m crawls.failures

Each seed draws a case at random: a site and proxies that fail in some way. Our client and round robin then crawl it.
So do requests and fetch, which stand for the engine in Python and for that in the forwarder.
Gates and goals are conditions for our crawl: a missed gate fails the benchmark, whereas a missed goal is only reported.

Without an argument, this module starts a control plane with our servers, and runs itself there with the argument
`ours`. If our client has lost pages, it repeats those seeds with the argument `release`, which uses the programs and
clients of the last release.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any

from crawling import REPOSITORY
from crawling.failures.cases import ENGINE_CLIENTS, Case, draw
from crawling.failures.crawl import Crawl, read_last_status, with_each_client, with_our_client, with_round_robin
from crawling.failures.gates import differ_in_requests, judge

FOLDER = REPOSITORY / (os.environ.get("FAILURES_BENCH_DIR") or "target/bench/failures")
DEFAULT_SEEDS = "0-59,10000-10019"
DEFAULT_JOBS = "6"
#: For the run of the last release, each variable on the left gets the value of the variable on the right.
RELEASE = {"BENCH_PROGRAMS": "BENCH_RELEASE_PROGRAMS", "BENCH_CLIENT_SOURCE": "BENCH_RELEASE_CLIENT_SOURCE"}
#: Round robin counts as better only if it needs less than this share of our time or our requests.
CLEARLY_LESS = 0.9
#: The seconds between the starts of the first cases, because the start of a crawl needs much processor time.
START_SECONDS = 3
#: The result of one seed: each client's figures, and the texts of the missed gates and goals.
Row = dict[str, Any]


def parse_seeds(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.replace(",", " ").split() or [text]:
        found = re.fullmatch(r"(?P<first>\d+)(?:-(?P<last>\d+))?", part)
        numbers = range(int(found["first"]), int(found["last"] or found["first"]) + 1) if found else None
        if not numbers:
            sys.exit(f"error: SEEDS has {part!r}; give numbers and rising ranges, such as SEEDS=17 or SEEDS=3,100-159")
        seeds += numbers
    return list(dict.fromkeys(seeds))


def _figures(crawl: Crawl) -> Row:
    return {"lost": crawl.lost, "seconds": round(crawl.seconds, 1), "requests": crawl.requests}


def _measure(case: Case) -> Row:
    """Crawls the case with our clients and with round robin, and judges our crawls."""
    folder = FOLDER / str(case.seed)
    crawls = with_each_client(case, folder, case.time_limit)
    ours = crawls[case.client]
    read_last_status(case, ours)
    round_robin = with_round_robin(case, folder / "round-robin", case.time_limit)
    unblocked = None
    if case.unblocked:
        unblocked = with_our_client(case.unblocked, folder / "unblocked", case.time_limit)
    findings = judge(case, crawls, round_robin, unblocked)
    return {
        "ours": _figures(ours),
        **{client: _figures(crawls[client]) for client in ENGINE_CLIENTS},
        "round robin": _figures(round_robin),
        "gates": [finding.text for finding in findings if finding.is_gate],
        "goals": [finding.text for finding in findings if not finding.is_gate],
    }


def _measure_release(case: Case) -> Row:
    """Crawls the case with the last release."""
    return {"release": _figures(with_our_client(case, FOLDER / str(case.seed) / "release", case.time_limit))}


def _file(seed: int) -> Path:
    return FOLDER / str(seed) / "result.json"


def _load(seed: int) -> Row:
    return json.loads(_file(seed).read_text()) if _file(seed).exists() else {"gates": ["it did not run"]}


def _failed_gates(row: Row) -> list[str]:
    """Returns the gates that a seed has failed. Lost pages pass only if the last release has lost as many."""
    lost = row.get("ours", {}).get("lost")
    if lost and "release" not in row:
        when = "not yet" if _release_variables() else "not"
        return [*row["gates"], f"{when} compared with the last release"]
    if lost and lost > row["release"]["lost"]:
        return [*row["gates"], f"pages lost: {lost}, more than with the last release"]
    return row["gates"]


def _line(seed: int, row: Row) -> str:
    parts = [f"seed {seed}: {draw(seed)}"]
    for name in ("ours", *ENGINE_CLIENTS, "round robin", "release"):
        if name in row:
            parts.append("{}: {lost} lost, {seconds:.0f} s, {requests} requests".format(name, **row[name]))
    if gates := _failed_gates(row):
        parts += [f"GATES FAILED: {'; '.join(gates)}", f"logs: {FOLDER / str(seed)}"]
    if goals := row.get("goals"):
        parts.append(f"goals missed: {'; '.join(goals)}")
    return " | ".join(parts)


def _crawl_side_by_side(seeds: list[int], jobs: int, is_release: bool) -> None:
    """Crawls the cases in a running system, and saves their results. Those that may take longest begin first."""

    def run(number: int, case: Case) -> Row:
        time.sleep(START_SECONDS * number if number < jobs else 0)
        if is_release:
            return _load(case.seed) | _measure_release(case)
        return _measure(case)

    cases = sorted(map(draw, seeds), key=lambda case: -case.time_limit)
    threads = ThreadPoolExecutor(jobs)
    running = {threads.submit(run, number, case): case.seed for number, case in enumerate(cases)}
    try:
        for future in as_completed(running):
            seed = running[future]
            if error := future.exception():
                traceback.print_exception(error)
                row = (_load(seed) if is_release else {}) | {"gates": [f"the benchmark failed with {error!r}"]}
            else:
                row = future.result()
            _file(seed).parent.mkdir(parents=True, exist_ok=True)
            _file(seed).write_text(json.dumps(row, indent=2))
            print(_line(seed, row), flush=True)
    finally:
        threads.shutdown(cancel_futures=True)


def _in_system(argument: str, seeds: list[int], variables: dict[str, str]) -> None:
    """Starts a local system, and runs this module in it with this argument and these environment variables."""
    command = [REPOSITORY / "hack/lib/with-local-system.sh", "-m", __spec__.name, argument]
    if subprocess.run(command, env=os.environ | variables | {"SEEDS": ",".join(map(str, seeds))}).returncode:
        sys.exit("error: the system or the benchmark has failed; the lines above say why")


def _advantages_of_round_robin(row: Row) -> list[str]:
    """Returns the figures in which round robin is better. The list is empty if it has lost more pages than we have."""
    if "ours" not in row or row["round robin"]["lost"] > row["ours"]["lost"]:
        return []
    ours = row["ours"]
    peer = row["round robin"]
    shares = {"lost": 1, "seconds": CLEARLY_LESS, "requests": CLEARLY_LESS}
    return [f"{key} {peer[key]} against {ours[key]}" for key, share in shares.items() if peer[key] < share * ours[key]]


def _different_requests(row: Row) -> list[str]:
    """Returns the requests of each engine, if these differ by more than a half."""
    requests = {client: row[client]["requests"] for client in ENGINE_CLIENTS if client in row}
    if not requests or not differ_in_requests(*requests.values()):
        return []
    return [f"{count} with {client}" for client, count in requests.items()]


def summary(rows: dict[int, Row]) -> str:
    sections = {
        "Failed gates": _failed_gates,
        "Missed goals": lambda row: row.get("goals"),
        "The engines' requests differ by more than a half": _different_requests,
        "Round robin is better": _advantages_of_round_robin,
    }
    lines = []
    for title, find in sections.items():
        findings = {seed: find(row) for seed, row in rows.items()}
        found = {seed: texts for seed, texts in findings.items() if texts}
        lines += ["", f"{title}: {len(found)} of {len(rows)} cases"]
        lines += [f"- seed {seed} ({draw(seed)}): {'; '.join(texts)}" for seed, texts in found.items()]
    lines.append("")
    for name in ("ours", *ENGINE_CLIENTS, "round robin"):
        lost = [row[name]["lost"] for row in rows.values() if name in row]
        lines.append(f"Good pages lost, {name}: {sum(lost)}, in {sum(map(bool, lost))} of {len(lost)} cases")
    return "\n".join(
        [*lines, f"To repeat a case: make bench BENCH=failures SEEDS=NUMBER. The logs are in {FOLDER}.", ""]
    )


def _release_variables() -> dict[str, str]:
    """Returns the variables that make a run use the last release, or none if that is not configured."""
    given = {name: os.environ[source] for name, source in RELEASE.items() if os.environ.get(source)}
    if not given:
        return {}
    for name, source in RELEASE.items():
        if name not in given or not (REPOSITORY / given[name]).is_dir():
            sys.exit(f"error: {source} must name a folder; set both {' and '.join(RELEASE.values())}, or neither")
    return {name: str(REPOSITORY / path) for name, path in given.items()}


def main() -> None:
    seeds = parse_seeds(os.environ.get("SEEDS") or DEFAULT_SEEDS)
    jobs = os.environ.get("JOBS") or DEFAULT_JOBS
    if not jobs.isdecimal() or int(jobs) < 1:
        sys.exit("error: JOBS must be a whole number above 0. It says how many cases run side by side")
    if sys.argv[1:]:
        return _crawl_side_by_side(seeds, int(jobs), is_release=sys.argv[1] == "release")
    release = _release_variables()
    for seed in seeds:
        shutil.rmtree(FOLDER / str(seed), ignore_errors=True)
    _in_system("ours", seeds, {})
    losing = [seed for seed in seeds if _load(seed).get("ours", {}).get("lost")]
    if losing:
        if release:
            _in_system("release", losing, release)
        else:
            print(f"\nTo compare the lost pages with the last release, set {' and '.join(RELEASE.values())}.")
    rows = {seed: _load(seed) for seed in seeds}
    text = summary(rows)
    print(text)
    (FOLDER / "summary.txt").write_text("\n".join([*(_line(seed, row) for seed, row in rows.items()), text]))
    sys.exit(any(map(_failed_gates, rows.values())))


if __name__ == "__main__":
    main()
