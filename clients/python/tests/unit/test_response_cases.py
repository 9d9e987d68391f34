"""Tests how a response is read, with the cases in testing/response-cases.json, which describes their format."""

import json
from base64 import b64decode
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from crawl_leases._blocks.known import decompress
from crawl_leases._lease.exit import Exit
from crawl_leases._lease.retry_after import retry_after_seconds
from crawl_leases._page.case import kind_of
from crawl_leases._responses.outcome import StatusCodes

CASES = json.loads((Path(__file__).parents[4] / "testing/response-cases.json").read_text())
CODES = StatusCodes([403], [429], known_blocks=True)
EXIT = Exit("http://proxy:3128", None, "uid", 1)
#: Stands for the ticket of a request to a host that has worked before.
TICKET: Any = SimpleNamespace(standing=SimpleNamespace(has_worked=True))


@pytest.mark.parametrize("case", CASES["retryAfter"], ids=lambda case: case["name"])
def test_retry_after(case: dict[str, Any]) -> None:
    now = datetime.fromisoformat(CASES["now"])
    assert retry_after_seconds(case["value"], date=case.get("date"), now=now) == case["seconds"]


@pytest.mark.parametrize(
    ("number", "seconds"), [(1.6, 2), (b"7", 7), (-5, None), (float("inf"), None), (float("nan"), None)]
)
def test_a_program_may_give_the_wait_as_a_number_or_as_bytes(number: float | bytes, seconds: int | None) -> None:
    assert retry_after_seconds(number) == seconds


@pytest.mark.parametrize("case", CASES["responses"], ids=lambda case: case["name"])
def test_response(case: dict[str, Any]) -> None:
    url = "https://shop.example.com/" if case.get("tls") else "http://shop.example.com/"
    headers = case["headers"]
    body = decompress(b64decode(case.get("body", "")), headers.get("content-encoding"))
    outcome = CODES.read_response(url, case["status"], headers, None, EXIT, body=body)
    assert kind_of(TICKET, outcome).value == case["kind"]
    assert outcome.block == case.get("block")
    assert outcome.retry_after == case.get("retryAfter")
    assert outcome.answer.startswith("the proxy answered") == ("author" in case)
