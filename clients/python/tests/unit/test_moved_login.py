"""Tests which changes of an exit count as the move of a login. The npm package has such cases in turn-log.test.mjs."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from crawl_leases._lease.exit import Exit
from crawl_leases._lease.wanted import wanted_for
from crawl_leases._pool import LoginSign
from crawl_leases._pool.feedback import Feedback
from crawl_leases._pool.member import Member
from crawl_leases._pool.spread import Spread
from crawl_leases._responses.outcome import Outcome, Result


@pytest.mark.parametrize(
    ("crawl", "requests", "moves"),
    [
        ("plain", "POST a, GET+ a, GET+ b, GET+ b", 1),
        ("plain", "POST a, GET+ a 403, GET+ b 403, GET+ c 403, GET+ d", 1),
        ("plain", "POST a, GET+ a, GET+ b, POST+ b, GET+ c", 2),
        ("plain", "GET a, GET+ a, GET+ b", 0),
        ("rotating", "POST a, GET+ a, GET+ b", 0),
        ("session", "GET+ a, GET+ b", 1),
        ("session", "GET a, GET b", 0),
        ("session", "GET+ a 403, GET+ b", 0),
        ("browser", "GET a, GET b", 1),
    ],
)
def test_only_a_login_that_has_worked_can_move(crawl: str, requests: str, moves: int) -> None:
    """Each request is a method, with "+" if it has a cookie, then the exit of the only lease, and perhaps a refusal."""
    wanted = replace(wanted_for("eu", "shop", None, 300), session="ann" if crawl in ("session", "browser") else None)
    site = SimpleNamespace(spread=Spread(wanted, 6, rotates_from_start=crawl == "rotating"))
    holding = SimpleNamespace(has_exit=lambda exit: exit == holding.exit)
    member = SimpleNamespace(holding=holding)
    feedback = Feedback(nullcontext())
    visits = {address: Member(holding, None, "").visit for address in "abcd"}
    found = 0
    for request in requests.split(", "):
        method, address, *refusal = request.split()
        member.exit = holding.exit = Exit("", address, address, 1)
        use = SimpleNamespace(site=site, member=member, exit=member.exit, visit=visits[address])
        ticket = SimpleNamespace(_use=use, has_login=False)
        sign = LoginSign.of(method, {"cookie": method.endswith("+")}, {})
        if sign is LoginSign.SENT:
            site.spread.login.note_sending()
        site.spread.login.note_start(member)
        outcome = Outcome(Result.BANNED, 403) if refusal else Outcome(Result.OK, 200)
        feedback.update_login(ticket, method.rstrip("+"), outcome, sign, has_page=True)
        found += feedback.has_login_moved(ticket, outcome, has_unseen_login=crawl == "browser")
        if not refusal:
            use.visit.succeed()
    assert found == moves
