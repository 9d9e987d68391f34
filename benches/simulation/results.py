"""The results of the simulation: the figures of each crawl, their file of JSON lines, and the summary table.

A case is one crawl that a seed draws at random, and a kind is a family of cases, such as `ordinary/one-site`.
"""

import json
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path

#: The figures that count what has gone wrong for the program. After a change, no kind of case may have more of them.
GATES = ("lost", "wrong", "repeated_actions", "lost_logins")


@dataclass(frozen=True)
class Figures:
    #: The good pages that the program has not got.
    lost: int = 0
    #: The responses that had a status of success, but not the text of their page.
    wrong: int = 0
    #: How often the site has carried out an action again, and how often the program has had to log in again.
    repeated_actions: int = 0
    lost_logins: int = 0
    #: The pages that had not ended when the crawl was stopped.
    unfinished: int = 0
    #: The requests that have reached a proxy, and those among them that went through a fallback pool.
    requests: int = 0
    paid_requests: int = 0
    #: The tunnels that the client has asked for only to test a proxy.
    control_connects: int = 0
    api_requests: int = 0
    seconds: float = 0
    longest_call: float = 0
    #: Two crawls with the same trace have sent the same requests through the same exits at the same times.
    trace: str = ""
    #: If an exception has ended the crawl or one of the client's tasks, this has its traceback.
    error: str = ""
    #: The real processor time of the client with the simulated world, and that of the server.
    client_processor_seconds: float = field(default=0, compare=False)
    server_processor_seconds: float = field(default=0, compare=False)

    def __str__(self) -> str:
        if self.error:
            return f"FAILED\n{self.error}"
        return f"{self.lost} lost, {self.wrong} wrong, {self.requests} requests, {self.seconds:.1f} s"


@dataclass(frozen=True)
class Result:
    kind: str
    seed: int
    description: str
    ours: Figures
    round_robin: Figures

    def __str__(self) -> str:
        return f"{self.kind} {self.seed}: {self.description} | ours: {self.ours} | round robin: {self.round_robin}"

    def to_json(self) -> str:
        return json.dumps(asdict(self))


def read_results(file: Path) -> list[Result]:
    rows = map(json.loads, file.read_text().splitlines())
    return [Result(**row | {side: Figures(**row[side]) for side in ("ours", "round_robin")}) for row in rows]


def by_kind(results: Iterable[Result]) -> dict[str, list[Result]]:
    kinds = defaultdict(list)
    for result in results:
        kinds[result.kind].append(result)
    return kinds


def total(figure: str, crawls: Iterable[Figures]) -> float:
    """Returns the sum of one figure over these crawls, or the maximum for `longest_call`."""
    values: list[float] = [getattr(crawl, figure) for crawl in crawls]
    return max(values) if figure == "longest_call" else sum(values)


def summary(results: list[Result]) -> str:
    kinds = by_kind(results)
    worse = {kind: cases for kind, cases in kinds.items() if _is_worse_than_round_robin(cases)}
    parts = [
        "Each cell has our figure, and that of round robin in brackets.",
        _table(kinds | {"all": results}, ("lost", "wrong", "requests", "api_requests", "seconds", "longest_call")),
        f"We do worse than round robin in {len(worse)} of {len(kinds)} kinds.",
    ]
    if worse:
        parts.append(_table(worse, GATES))
    return "\n\n".join(parts)


def _is_worse_than_round_robin(cases: list[Result]) -> bool:
    return any(ours > peer for ours, peer in (_totals(figure, cases) for figure in GATES))


def _totals(figure: str, cases: list[Result]) -> tuple[float, float]:
    """Returns our figure and that of round robin."""
    return total(figure, (case.ours for case in cases)), total(figure, (case.round_robin for case in cases))


def _table(kinds: dict[str, list[Result]], figures: tuple[str, ...]) -> str:
    lines = [f"| kind | {' | '.join(figures)} |".replace("_", " "), "|---|" + "--:|" * len(figures)]
    for kind, cases in kinds.items():
        cells = [f"{ours:.0f} ({peer:.0f})" for ours, peer in (_totals(figure, cases) for figure in figures)]
        lines.append(f"| {kind} | {' | '.join(cells)} |")
    return "\n".join(lines)
