"""Prints and saves the results of the benchmark `rate-limit`, and compares them with their goals.

A case, such as `nginx/scrapy`, is one client that crawls one kind of site. The peers are the clients that we compare
with, and have no goals. A hit is a request as the site has recorded it.
"""

import json
from collections.abc import Iterator

from . import RESULTS
from .rate_limit_bench import CLIENTS, OURS, PEERS, Case, Result

#: The share of the allowed pages by which curl_cffi may stay behind requests.
CURL_SHORTFALL = 0.03


class Report:
    HEADER = (
        "| site | client | pages a second | of the allowed | refused | pages lost | exits in cooldown | learned rate "
        "| processor time for a page | cores in use |\n" + "|---" * 10 + "|"
    )

    def __init__(self, cases: list[Case]) -> None:
        self._cases = cases
        self._results: dict[str, Result] = {}

    def add(self, case: Case, result: Result) -> None:
        """Prints the row of a case, and saves all results so far, in case the benchmark is interrupted."""
        self._results[case.name] = result
        print(self._row(case), *self._notes(case), sep="\n", flush=True)
        RESULTS.mkdir(parents=True, exist_ok=True)
        (RESULTS / "rate-limit.md").write_text(self.markdown())
        comparisons = [row for case in self._finished() for row in self._comparisons(case)]
        (RESULTS / "rate-limit.json").write_text(json.dumps(comparisons, indent=2))

    def markdown(self) -> str:
        notes = [note for case in self._finished() for note in self._notes(case)]
        return "\n".join([self.HEADER, *map(self._row, self._finished()), "", *notes, ""])

    def _finished(self) -> list[Case]:
        return [case for case in self._cases if case.name in self._results]

    def _allowed(self, case: Case) -> float | None:
        """Returns the pages a second to compare with.

        A site that allows any rate is compared with the site without a limit, and that one with the peer.
        """
        if case.kind.allowed:
            return case.kind.allowed
        if case.site == "unlimited":
            reference = self._results.get("unlimited/peer")
        elif case.site == "tls-unlimited":
            reference = self._results.get("tls-unlimited/crawlee-list")
        elif case.site.startswith("tls-"):
            reference = None
        else:
            reference = self._results.get(f"unlimited/{case.client}")
        return reference.rate if reference else None

    def _row(self, case: Case) -> str:
        result = self._results[case.name]
        allowed = self._allowed(case)
        cells = [
            case.kind.title,
            CLIENTS.get(case.client, "four processes"),
            f"{result.rate:.1f}",
            f"{100 * result.rate / allowed:.0f} %" if allowed and case.site != "unlimited" else "",
            f"{100 * result.refused / max(1, len(result.hits)):.1f} %",
            f"{result.lost:,}",
            "" if result.cooldowns is None else str(result.cooldowns),
            f"{result.learned:.2f}{' for all' * result.learned_for_all}" if result.learned else "",
            f"{1000 * result.processor_seconds / max(1, len(result.hits) - result.refused):.1f} ms",
            f"{100 * result.busy:.0f} %",
        ]
        return f"| {' | '.join(cells)} |"

    def _notes(self, case: Case) -> list[str]:
        notes = [f"- {case.name}: {name}: {value:.4g}" for name, value, _ in self._results[case.name].extras]
        missed = (row for row in self._comparisons(case) if row["met"] is False)
        return notes + [f"- {row['name']}: the goal ({row['goal']}) is not met" for row in missed]

    def _comparisons(self, case: Case) -> Iterator[dict[str, object]]:
        """Yields a row for each goal of this case, in the form that every benchmark saves."""

        def row(name: str, ours: float, peer: float | None, peer_name: str, sign: str, goal: float) -> dict:
            ratio = ours / peer if peer else None
            is_met = None
            if ratio is not None:
                is_met = ratio >= goal if sign == ">=" else ratio <= goal
            names = {"name": f"{case.name}: {name}", "unit": name, "peerName": peer_name}
            text = f"{sign} {goal}" if goal else "none"
            return names | {"ours": ours, "peer": peer, "ratio": ratio, "goal": text, "met": is_met}

        if case.client in (*PEERS, "fetch-no-reports"):
            return
        result = self._results[case.name]
        least, most = case.kind.goals
        reference = "allowed"
        if case.site == "unlimited":
            reference = "peer"
            least = 1
        yield row("pages a second", result.rate, self._allowed(case), reference, ">=", least)
        yield row("refused requests", result.refused, len(result.hits), "all requests", "<=", most)
        yield row("pages lost", result.lost, len(result.hits), "all requests", "<=", 0)
        other = self._results.get(f"{case.site}/requests")
        if case.client == "curl_cffi" and other:
            least = round(1 - CURL_SHORTFALL * (case.kind.allowed or other.rate) / other.rate, 3)
            yield row("pages a second, against requests", result.rate, other.rate, OURS["requests"], ">=", least)
        if case.client == "scrapy" and case.kind.rival:
            rival, least = case.kind.rival
            other = self._results.get(rival)
            if other:
                yield row(f"pages a second, against {rival}", result.rate, other.rate, rival, ">=", least)
        yield from (row(name, value, limit, "upper limit", "<=", 1) for name, value, limit in result.extras if limit)
