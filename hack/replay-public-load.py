#!/usr/bin/env python3
"""Prints the tables of benches/README.md: runs `proxy-operator replay --tune` on two weeks of each public trace."""

import argparse
import csv
import json
import subprocess
import tarfile
import tempfile
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

# A trace, which is a recording of real load. Each sample has the seconds since the start, and the load.
Load = list[tuple[int, float]]

DAY = 86_400
# The seconds between two polls of an autoscaler.
POLL = 15
# Each trace is scaled so that its peak needs this many replicas.
PEAK_REPLICAS = 100
# Each trace is replayed with both of these times for the start of a replica.
READY_AFTER_SECONDS = (120, 300)
# The load that one replica can serve.
CAPACITY = 100
# The target for the comparison of the preset, which leaves some capacity spare, as most users do.
USUAL_TARGET = 80


def read_csv(path: Path, first_day: int = 0) -> Load:
    """Reads rows of a date and a count. Counts of the same time are added."""
    counts: Counter[int] = Counter()
    with path.open() as file:
        for date, count in list(csv.reader(file))[1:]:
            counts[int(datetime.fromisoformat(date).replace(tzinfo=UTC).timestamp())] += round(float(count))
    start = min(counts) + first_day * DAY
    return [(time - start, counts[time]) for time in sorted(counts) if time >= start]


def read_nasa(path: Path) -> Load:
    """Reads counts per second, and adds up those of each minute."""
    with tarfile.open(path) as archive:
        file = archive.extractfile("workload.txt")
        if file is None:
            raise SystemExit(f"{path} has no workload.txt")
        counts = file.read().split()[: 15 * DAY]
    return [(second, sum(map(int, counts[second : second + 60]))) for second in range(0, len(counts), 60)]


def hold(load: Load) -> Load:
    """Repeats each value at every poll until the next sample. Interpolation would let a forecast see the future."""
    pairs = zip(load, load[1:], strict=False)
    return [(time, value) for (start, value), (end, _) in pairs for time in range(start, end, POLL)]


def build_autoscaler(target: int, **fields: object) -> str:
    """Returns the manifest of an AutoScaler with this target, and with further fields in its spec."""
    metric = {"name": "load", "type": "Prometheus", "metricProfileRef": "load", "targetPerReplica": target}
    spec = {"targetRef": {"name": "public"}, "minReplicas": 2, "maxReplicas": 200, "metrics": [metric], **fields}
    head = {"apiVersion": "autoscale.example.com/v1alpha1", "kind": "AutoScaler", "metadata": {"name": "public"}}
    return json.dumps({**head, "spec": spec})


class Replay(NamedTuple):
    """The missing capacity of four autoscalers, on the parts of a trace that the tuning has not seen.

    An HPA is Kubernetes' HorizontalPodAutoscaler.
    """

    default_hpa: float
    tuned_hpa: float
    ours_as_given: float
    ours_tuned: float
    #: Whether the tuning recommends a forecast.
    has_forecast: bool


def tune(program: str, autoscaler: str, load: Load, ready_after: int) -> Replay:
    """Replays the first two weeks of the load, with the given settings and with tuned ones."""
    load = [(time, value) for time, value in load if time <= 14 * DAY]
    scale = PEAK_REPLICAS * CAPACITY / max(value for _, value in load)
    with tempfile.TemporaryDirectory() as folder:
        manifest = Path(folder, "autoscaler.yaml")
        trace = Path(folder, "load.csv")
        manifest.write_text(autoscaler)
        trace.write_text("t,metric,value\n" + "".join(f"{time},load,{value * scale:.2f}\n" for time, value in load))
        flags = ["--autoscaler", str(manifest), "--trace", str(trace), "--ready-after", f"{ready_after}s", "--tune"]
        flags += ["--capacity", str(CAPACITY)]
        output = subprocess.run([program, "replay", *flags], check=True, stdout=subprocess.PIPE, text=True).stdout
    together = next(line for line in output.splitlines() if line.startswith("Together"))
    default_hpa, tuned_hpa, ours_as_given, ours_tuned = map(float, together.split()[1:])
    return Replay(default_hpa, tuned_hpa, ours_as_given, ours_tuned, has_forecast="lookAheadSeconds" in output)


def compare(ours: float, theirs: float, digits: int = 1) -> str:
    """Returns two cells of the table: our missing capacity, and how it differs from theirs."""
    difference = f"{(ours / theirs - 1) * 100:+.0f} %" if theirs else "none to compare"
    return f"{ours:.{digits}f} | {difference}"


def compare_defaults(program: str, traces: dict[str, Load]) -> None:
    """Prints the table for default and tuned settings, with a target that equals the capacity."""
    print(
        "| load | ready after | default HPA | our defaults | against the default HPA "
        "| tuned HPA | ours, tuned | against the better HPA | with forecast |"
    )
    print("|---" * 9 + "|")
    for name, load in traces.items():
        for ready_after in READY_AFTER_SECONDS:
            replay = tune(program, build_autoscaler(CAPACITY), load, ready_after)
            better_hpa = min(replay.default_hpa, replay.tuned_hpa)
            untuned = f"{replay.default_hpa:.1f} | {compare(replay.ours_as_given, replay.default_hpa)}"
            tuned = f"{replay.tuned_hpa:.1f} | {compare(replay.ours_tuned, better_hpa)}"
            forecast = "yes" if replay.has_forecast else "no"
            print(f"| {name} | {ready_after} s | {untuned} | {tuned} | {forecast} |", flush=True)
    print()


def compare_preset(program: str, traces: dict[str, Load]) -> None:
    """Prints the table for the preset, with the usual target."""
    print("| load | ready after | default HPA | our preset | against the default HPA | tuned HPA |")
    print("|---" * 6 + "|")
    for name, load in traces.items():
        for ready_after in READY_AFTER_SECONDS:
            autoscaler = build_autoscaler(USUAL_TARGET, preset={"readyAfterSeconds": ready_after})
            replay = tune(program, autoscaler, load, ready_after)
            ours = compare(replay.ours_as_given, replay.default_hpa, digits=2)
            figures = f"{replay.default_hpa:.2f} | {ours} | {replay.tuned_hpa:.2f}"
            print(f"| {name} | {ready_after} s | {figures} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("clones", type=Path, help="the folder with NAB, worldcup98-dataset and web-service-datasets")
    parser.add_argument("--program", default="proxy-operator", help="the path of proxy-operator")
    parser.add_argument("--table", choices=["defaults", "preset"], help="print only this table")
    args = parser.parse_args()
    nab = args.clones / "NAB/data"
    traces = {
        "taxi passengers, interpolated": read_csv(nab / "realKnownCause/nyc_taxi.csv"),
        "World Cup site": hold(read_csv(args.clones / "worldcup98-dataset/invocation_count.csv", first_day=24)),
        "NASA site": hold(read_nasa(args.clones / "web-service-datasets/dataset/nasa/workload.tbz2")),
        "mentions of Google": hold(read_csv(nab / "realTweets/Twitter_volume_GOOG.csv")),
        "mentions of Apple": hold(read_csv(nab / "realTweets/Twitter_volume_AAPL.csv")),
        "load balancer": hold(read_csv(nab / "realAWSCloudwatch/elb_request_count_8c0756.csv")),
    }
    if args.table in (None, "defaults"):
        compare_defaults(args.program, traces)
    if args.table in (None, "preset"):
        compare_preset(args.program, traces)


if __name__ == "__main__":
    main()
