"""Turns the cases of testing/health-cases.json into steps like those of testing/log-cases.json.

A case counts what has happened in a crawl, such as its pages, errors and refusals, and names the crawl's state. A step
is an event that a test feeds to a client's log, `count` times and `every` few seconds.
"""

import json
from collections import Counter
from pathlib import Path
from typing import Any

SHARED = json.loads((Path(__file__).parents[1] / "health-cases.json").read_text())
TIMEOUT = {"kind": "NoResponse", "proxy": "eu-1", "answer": "timeout"}
REFUSAL = {"kind": "Forbidden", "proxy": "eu-1", "answer": "status 403", "name": "403"}


def _steps(case: Counter[str]) -> list[dict[str, Any]]:
    def exits(kind: str) -> list[str | None]:
        """Names as many exits of this kind as the case has. Without any, it returns one unknown exit."""
        return [f"{kind}-{number}" for number in range(case[kind])] or [None]

    def page(number: int) -> dict[str, Any]:
        """The step for one page. The first pages are the ones that had to wait for a rate, and those with an error
        status.
        """
        limit = {"by": "SitePerExit", "requestsPerSecond": 1, "heldBack": number < case["heldBack"]}
        working_exits = exits("working")
        exit = working_exits[number % len(working_exits)]
        return {"count": 1, "status": 401 if number < case["errorPages"] else 200, "limit": limit, "exits": [exit]}

    steps: list[dict[str, Any]] = [
        page(0),
        {"count": case["errors"], "failure": TIMEOUT},
        {"count": case["lost"], "failure": {**TIMEOUT, "isLost": True}},
        {"count": case["refusals"], "failure": REFUSAL},
        {"count": case["banned"], "failure": REFUSAL, "exits": exits("banned")},
        {"count": case["expired"], "expired": True},
        *map(page, range(1, case["pages"])),
        # Three timeouts, of which the first and the last are `downFor` seconds apart.
        {"count": 3 if case["downFor"] else 0, "failure": TIMEOUT, "every": case["downFor"] / 2},
        {"call": "end"},
    ]
    return [{"host": "shop.example", "every": 0.25, **step} for step in steps]


#: The last line of the log must have the `words` of its case.
HEALTH_CASES = [
    {
        "name": " ".join(f"{name}={value}" for name, value in case.items()),
        "steps": _steps(Counter(case)),
        "words": SHARED["wordsInLogs"][case["state"]],
    }
    for case in SHARED["cases"]
]

# The tests of the npm package read the cases in this way.
if __name__ == "__main__":
    print(json.dumps(HEALTH_CASES))
