"""The benchmark `plugin` of benches/README.md: python -m crawls.plugin

It times each command of `kubectl px` and each view of the dashboard, with a small and a large pool. It fails if an
answer is wrong. The peer is `kubectl get proxies -o json`.
"""

import json
import os
import re
import resource
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from urllib.request import ProxyHandler, build_opener

from . import RESULTS
from .plugin_fleet import POOL, SCALED_POOL, SITE, Fleet, User

RUNS = 3
PEER = "get proxies -o json"
#: The most proxies that a LeaseReview lists.
MAX_VERDICTS = 1000


class Command(NamedTuple):
    #: The arguments of kubectl, in which PROXY and FLEET stand for a member and for the pool's namespace.
    line: str
    user: User
    #: A regular expression for lines of the output, and how many lines must match it.
    expected: str
    lines: int = 1


class Timing(NamedTuple):
    seconds: float
    #: The processor time of a command, or the time and the size of a view's later answers.
    detail: str


def reading_commands(fleet: Fleet) -> list[Command]:
    size, owner, on_call, team = fleet.size, fleet.owner, fleet.on_call, fleet.teams[0]
    verdict = rf"{POOL}-\w+ +(AtTargetCapacity|InCooldown)"
    return [
        Command(PEER, owner, '"kind": "Proxy",', size + 1),
        Command("px doctor", on_call, f"{size + 1} of {size + 1} are ready"),
        Command(f"px doctor --pool {POOL}", on_call, f"^{size} Ready"),
        Command("px doctor PROXY", on_call, r"^team-\S+ +crawl-"),
        Command(f"px why --pool {POOL} --site {SITE}", owner, verdict, min(size, MAX_VERDICTS)),
        Command(f"px why --pool FLEET/{POOL} --site {SITE}", team, verdict, min(size, MAX_VERDICTS)),
        Command("px top", owner, rf"^{POOL}-\w+ ", size),
        Command("px top --by site", owner, f"^{SITE} +{size - fleet.bans} +{fleet.bans} "),
        Command("px top --by crawl", owner, f"^team-.* {SITE} ", len(fleet.teams)),
        Command("px top --by namespace", owner, "^team-", len(fleet.teams)),
        Command(f"px history {POOL}", owner, f"^{POOL} ", size + fleet.ends),
        Command(f"px lease list --pool {POOL}", owner, " Bound ", size),
        Command("px pool list", team, f"/{POOL} +{size} +geo=de"),
        Command(f"px autoscaler why {SCALED_POOL}", owner, f"^ProxyPool {SCALED_POOL} has"),
        Command("px version", on_call, "^kubectl-px: "),
        Command(f"px replace --pool {POOL} --dry-run", owner, "would be replaced", size),
    ]


def changing_commands(fleet: Fleet) -> list[Command]:
    """Each second command undoes the one before it."""
    size, owner = fleet.size, fleet.owner
    return [
        Command(f"create lease one --pool FLEET/{POOL} -l geo=de", fleet.teams[0], "/one created"),
        Command("px lease release one", fleet.teams[0], "/one released"),
        Command(f"px cool --pool {POOL} --site example.org --for 1h", owner, " created$", size),
        Command(f"px forgive --pool {POOL} --site example.org", fleet.on_call, " deleted$", size),
        Command(f"px cordon --pool {POOL}", owner, r"/\S+ cordoned$", size),
        Command(f"px uncordon --pool {POOL}", owner, r"/\S+ uncordoned$", size),
    ]


def views(fleet: Fleet) -> dict[str, tuple[Callable[[Any], object], object]]:
    """Maps the request of each view to a function that reads a figure from its answer, and to the right figure."""
    size = fleet.size
    question = f"why?namespace=FLEET&pool={POOL}&site={SITE}&schemes=http"
    return {
        "overview": (lambda it: (len(it["pools"]), {part["state"] for part in it["access"].values()}), (2, {"read"})),
        "proxies": (lambda it: sum(bool(row["health"] and row["slots"]) for row in it["proxies"]), size + 1),
        f"exits?{SITE}": (lambda it: sum(bool(row["reports"]) for row in it["exits"]), size),
        "ends": (lambda it: len(it["machines"]), fleet.ends),
        "usage?7": (lambda it: len(it["rows"]), len(fleet.teams)),
        "leases": (lambda it: len(it["leases"]), size),
        "scalers": (lambda it: len(it["scalers"]), 1),
        question: (lambda it: len(it["review"]["proxies"]), min(size, MAX_VERDICTS)),
    }


def kubectl(line: str, user: User) -> list[str]:
    return ["kubectl", *line.split(), "--kubeconfig", user.kubeconfig, "-n", user.namespace]


def processor_seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def time_command(fleet: Fleet, command: Command, runs: int) -> Timing:
    line = command.line.replace("FLEET", fleet.namespace).replace("PROXY", fleet.members(1)[0])
    seconds, processor = [], []
    for _ in range(runs):
        began, used = time.monotonic(), processor_seconds_of_children()
        result = subprocess.run(kubectl(line, command.user), capture_output=True, text=True, check=False)
        seconds.append(time.monotonic() - began)
        processor.append(processor_seconds_of_children() - used)
        assert result.returncode == 0, f"{line} has failed: {result.stderr}{result.stdout[:2000]}"
        found = len(re.findall(command.expected, result.stdout, re.MULTILINE))
        assert found == command.lines, f"{line}: {found} lines instead of {command.lines} in {result.stdout[:2000]}"
    return Timing(median(seconds), f"{median(processor):.2f} s of a core")


def time_view(fleet: Fleet, request: str, figure: Callable[[Any], object], expected: object) -> Timing:
    """Times the first answer of a dashboard that has just started, and the one that follows it."""
    opener = build_opener(ProxyHandler({}))
    first: list[float] = []
    later: list[float] = []
    command = kubectl("px dashboard", fleet.owner)
    for _ in range(RUNS):
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
            try:
                assert process.stdout
                url = f"{process.stdout.readline().strip()}api/{request.replace('FLEET', fleet.namespace)}"
                for seconds in (first, later):
                    began = time.monotonic()
                    with opener.open(url) as response:
                        body = response.read()
                    seconds.append(time.monotonic() - began)
                    found = figure(json.loads(body))
                    assert found == expected, f"api/{request}: {found} instead of {expected} in {body[:2000]!r}"
            finally:
                process.terminate()
    return Timing(median(first), f"then {median(later):.2f} s, {len(body) / 1000:,.0f} kB")


def measure(fleet: Fleet) -> Iterator[tuple[str, Timing]]:
    for command in reading_commands(fleet):
        yield command.line, time_command(fleet, command, RUNS)
    for request, (figure, expected) in views(fleet).items():
        yield f"api/{request.split('?')[0]}", time_view(fleet, request, figure, expected)
    # These come last and run once, because the operator is still busy with their changes afterwards.
    for command in changing_commands(fleet):
        yield command.line, time_command(fleet, command, runs=1)


def table(results: dict[int, dict[str, Timing]]) -> str:
    """Returns the table for benches/README.md. Its last column is about the last size."""
    *_, last = results.values()
    rows = [["command or view", *(f"{size:,} proxies" for size in results), "with the large pool"]]
    rows.append(["---", *["--:"] * len(results), "---"])
    for name, timing in last.items():
        rows.append([f"`{name}`", *(f"{it[name].seconds:.2f} s" for it in results.values()), timing.detail])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def comparisons(size: int, timings: dict[str, Timing]) -> Iterator[dict[str, object]]:
    """Yields the figures in the form that every benchmark saves."""
    peer = timings[PEER].seconds
    for name, (ours, _) in timings.items():
        if name != PEER:
            names = {"name": f"plugin/{size}/{name}", "unit": "s", "peerName": f"kubectl {PEER}"}
            yield names | {"ours": ours, "peer": peer, "ratio": ours / peer}


def main() -> None:
    results: dict[int, dict[str, Timing]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for size in map(int, os.environ.get("PLUGIN_BENCH_PROXIES", "30,3000").split(",")):
            fleet = Fleet(size, Path(folder))
            fleet.build()
            results[size] = {}
            for name, timing in measure(fleet):
                print(f"{size} proxies, {name}: {timing.seconds:.2f} s, {timing.detail}", flush=True)
                results[size][name] = timing
    print(f"\n{table(results)}")
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / "plugin.md").write_text(table(results))
    rows = [row for size, timings in results.items() for row in comparisons(size, timings)]
    (RESULTS / "plugin.json").write_text(json.dumps(rows, indent=2))


if __name__ == "__main__":
    main()
