"""Turns the cases of testing/health-cases.json into steps like those of testing/log-cases.json.

The tests of both clients use them to check the verdict with which a crawl's log ends, such as "is healthy".

A case names a crawl's state, and counts what has happened in the crawl. A number that it leaves out is 0:

- `pages` have arrived. Among them, `errorPages` had an error status, and `heldBack` had to wait for a rate.
- `errors` are timeouts, `refusals` are responses with 403, and `lost` and `expired` are pages that never came.
- `working` exits have served the pages, and `banned` exits have only been refused.
- In the end, the host is down for `downFor` seconds.

A step is an event that a test feeds to a client's log, `count` times and `every` few seconds.
"""

import json
from collections import Counter
from pathlib import Path
from typing import Any

SHARED = json.loads((Path(__file__).parents[1] / "health-cases.json").read_text())
TIMEOUT = {"kind": "NoResponse", "proxy": "eu-1", "answer": "timeout"}
REFUSAL = {"kind": "Forbidden", "proxy": "eu-1", "answer": "status 403", "name": "403"}


def _exits(case: Counter[str], kind: str) -> list[str | None]:
    """Names the case's "working" or "banned" exits. Without any, it returns one unknown exit."""
    if case[kind] == 0:
        return [None]
    return [f"{kind}-{number}" for number in range(case[kind])]


def _page(case: Counter[str], number: int) -> dict[str, Any]:
    """The step for one page. The working exits take turns, and the special pages are the first ones."""
    was_held_back = number < case["heldBack"]
    status = 401 if number < case["errorPages"] else 200
    working_exits = _exits(case, "working")
    exit = working_exits[number % len(working_exits)]
    limit = {"by": "SitePerExit", "requestsPerSecond": 1, "heldBack": was_held_back}
    return {"count": 1, "status": status, "limit": limit, "exits": [exit]}


def _outage(seconds: int) -> dict[str, Any]:
    """The step for three timeouts, of which the first and the last are these seconds apart. With 0, there are none."""
    return {"count": 3 if seconds else 0, "failure": TIMEOUT, "every": seconds / 2}


def _steps(case: Counter[str]) -> list[dict[str, Any]]:
    """The steps of a whole crawl: one page, all failures, the other pages, and the outage."""
    failures = [
        {"count": case["errors"], "failure": TIMEOUT},
        {"count": case["lost"], "failure": {**TIMEOUT, "isLost": True}},
        {"count": case["refusals"], "failure": REFUSAL},
        {"count": case["banned"], "failure": REFUSAL, "exits": _exits(case, "banned")},
        {"count": case["expired"], "expired": True},
    ]
    other_pages = [_page(case, number) for number in range(1, case["pages"])]
    steps = [_page(case, 0), *failures, *other_pages, _outage(case["downFor"]), {"call": "end"}]
    defaults = {"host": "shop.example", "every": 0.25}
    return [defaults | step for step in steps]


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
