"""Compares our crawls in two files of results of the simulation: python -m simulation.compare BEFORE AFTER

A case is one crawl that a seed draws at random, and a kind is a family of cases, such as `ordinary/one-site`. The
figures are added up for each kind. A gate is a figure that must not grow at all, such as the lost pages. A goal is one
that should not grow by much.
"""

import sys
from dataclasses import dataclass, field
from pathlib import Path

from .results import GATES, Figures, Result, by_kind, read_results, total

#: The figures that should not grow by more than the share TOLERANCE.
GOALS = ("seconds", "requests", "paid_requests", "api_requests")
TOLERANCE = 0.05
#: The crawls before and after a change, by their seed.
Pairs = dict[int, tuple[Figures, Figures]]


@dataclass
class Comparison:
    failed_gates: list[str] = field(default_factory=list)
    missed_goals: list[str] = field(default_factory=list)
    gains: list[str] = field(default_factory=list)
    pairs: list[tuple[Figures, Figures]] = field(default_factory=list)

    def add(self, kind: str, pairs: Pairs) -> None:
        """Compares the sums of one kind. For each figure that has changed, it names the seed that has changed most."""
        self.pairs += pairs.values()
        before, after = zip(*pairs.values(), strict=True)
        if any(crawl.error for crawl in before + after):
            self.failed_gates.append(f"{kind}: a crawl has ended with an exception")
            return
        for figure in GATES + GOALS:
            old = total(figure, before)
            new = total(figure, after)
            is_gate = figure in GATES
            tolerated_change = 0 if is_gate else TOLERANCE * old
            if abs(new - old) <= tolerated_change:
                continue
            seed = _most_changed_seed(figure, pairs, has_grown=new > old)
            finding = f"{kind}: {_change(figure, old, new)}, most in seed {seed}"
            if new < old:
                self.gains.append(finding)
            elif is_gate:
                self.failed_gates.append(finding)
            else:
                self.missed_goals.append(finding)

    def __str__(self) -> str:
        sections = {"Gains": self.gains, "Missed goals": self.missed_goals, "Failed gates": self.failed_gates}
        lines = []
        for title, findings in sections.items():
            lines += [f"{title}: {len(findings)}", *(f"- {finding}" for finding in findings), ""]
        before = [old for old, _ in self.pairs]
        after = [new for _, new in self.pairs]
        same = sum(old == new for old, new in self.pairs)
        lines.append(f"Of {len(self.pairs)} cases, {same} are exactly the same. All together:")
        for figure in (*GATES, *GOALS, "control_connects", "client_processor_seconds"):
            lines.append(f"- {_change(figure, total(figure, before), total(figure, after))}")
        return "\n".join(lines)


def _most_changed_seed(figure: str, pairs: Pairs, *, has_grown: bool) -> int:
    """Returns the seed in which the figure has grown most, or else the one in which it has fallen most."""
    growth = {seed: getattr(after, figure) - getattr(before, figure) for seed, (before, after) in pairs.items()}
    if has_grown:
        return max(growth, key=lambda seed: growth[seed])
    return min(growth, key=lambda seed: growth[seed])


def _change(figure: str, old: float, new: float) -> str:
    return f"{figure.replace('_', ' ')} from {old:g} to {new:g}" + (f" ({new / old - 1:+.0%})" if old else "")


def compare(before: list[Result], after: list[Result]) -> Comparison:
    """Compares two runs. The later one may have only some of the earlier cases, but no others."""
    earlier = {(case.kind, case.seed, case.description): case.ours for case in before}
    comparison = Comparison(failed_gates=[] if after else ["the later run has no cases"])
    for kind, cases in by_kind(after).items():
        if missing := [case.seed for case in cases if (kind, case.seed, case.description) not in earlier]:
            comparison.failed_gates.append(f"{kind}: the earlier run lacks the cases of the seeds {missing}")
        else:
            comparison.add(kind, {case.seed: (earlier[kind, case.seed, case.description], case.ours) for case in cases})
    return comparison


def main() -> None:
    files = [Path(name) for name in sys.argv[1:]]
    if len(files) != 2 or not all(file.is_file() for file in files):
        sys.exit("error: name two files of results: python -m simulation.compare BEFORE AFTER")
    comparison = compare(*map(read_results, files))
    print(comparison)
    sys.exit(bool(comparison.failed_gates))


if __name__ == "__main__":
    main()
