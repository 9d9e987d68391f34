"""Tests how leases send their reports and renewals, also if answers are lost or a role forbids it.

A batch is one request with the reports and renewals of all leases. A `Holding` keeps one lease, and its `check_lease`
causes a renewal. An offer is a report that lets the server exchange the lease's exit. Each report names its sender,
with a sequence number and the running totals of its counts, so that a repeat counts nothing twice.
"""

import asyncio
import itertools
import math
from collections import Counter
from time import monotonic

import pytest
from fake_server import BOUND, fake_server

from crawl_leases import ApiError, ApiUnreachable, Client, _background, lease
from crawl_leases._kube.api import Api
from crawl_leases._kube.cluster import Cluster, Credentials
from crawl_leases._lease.holding import Holding
from crawl_leases._lease.pace import Refusal
from crawl_leases._lease.wanted import Wanted

WANTED = Wanted(
    pool=None, target="batches.test", selector=None, schemes=("http",), ttl=300, wait=0, name=None, pace=True, crawl="a"
)
#: The size of each page that a test counts.
PAGE_BYTES = 700
_exits = itertools.count()


class Server(Api):
    """A model of apiserver/src/resources/proxyleases that exchanges every exit that is offered.

    Its `role` is "full" if the client may do everything, "narrow" if it may not send batches, and "no reports" if it
    may not report at all. `limit` is the `limitedBy` of its pace, if it sets one.
    """

    def __init__(self, role="full", limit=None):
        super().__init__(Cluster("http://unused", "crawlers", Credentials()))
        pace = {"serial": 1, "reportAfterMilliseconds": 3_600_000, "requestsPerSecond": 100, "limitedBy": limit}
        pace["underCeiling"] = limit == "Ceiling"
        self.pace = pace if limit else None
        self.role = role
        #: The status code with which a batch is refused.
        self.batch_refusal = 403
        #: The exit of each lease.
        self.exits = {}
        #: The highest sequence number and the totals of each sender of reports.
        self.seen = {}
        self.totals = {}
        self.usage = Counter()
        #: What it has done, in order, such as "renew", "exchange" or "delete".
        self.effects = []
        self.requests = []
        #: The faults of the next reports or batches. With "lost", the request is carried out but gets no answer. An
        #: exception is raised instead of carrying it out.
        self.faults = []
        #: An admission policy: the status code with which it denies a request, if it does.
        self.policy = lambda subresource, spec: None
        #: Reports and batches get no answer while it is not set.
        self.answers_reports = asyncio.Event()
        self.answers_reports.set()

    async def _call(self, method, path, body=None, patience=0, seconds=0, prepare=None):
        """Takes the place of the HTTP request. A path is "", "/NAME", "/NAME/SUBRESOURCE" or "/_batch/report"."""
        path = path.replace("?fieldValidation=Warn&", "?").removesuffix("?fieldValidation=Warn")
        self.requests.append((method, path, body))
        await asyncio.sleep(0)
        name, _, subresource = path[1:].partition("/")
        is_batch = name == "_batch"
        is_report_or_batch = subresource == "report"
        if is_batch and self.role != "full":
            raise ApiError(self.batch_refusal, "", "no batches")
        if is_report_or_batch:
            if self.role == "no reports":
                raise ApiError(403, "Forbidden", "no reports")
            await self.answers_reports.wait()
        # In a batch, the policy sees each item by itself.
        if subresource and not is_batch:
            denial = self.policy(subresource, body.get("spec"))
            if denial:
                raise ApiError(denial, "", "denied")

        fault = self.faults.pop(0) if self.faults and is_report_or_batch else None
        if isinstance(fault, Exception):
            raise fault
        if is_batch:
            answer = {"items": [self._serve_item(item) for item in body["items"]]}
        else:
            answer = self._serve(method, name, subresource, body)
        if fault == "lost":
            raise ApiUnreachable("no answer")
        return answer

    def _serve_item(self, item):
        """Carries out one item of a batch, and returns its part of the answer."""
        if code := self.policy(item["subresource"], item["body"]["spec"]):
            return {"code": code, "body": {"message": "this item has failed"}}
        return {"code": 201, "body": self._serve("POST", item["name"], item["subresource"], item["body"])}

    def _serve(self, method, name, subresource, body):
        """Carries out a report, a renewal, a delete, a create or a get, and returns the body of the answer."""
        if subresource == "report":
            return {"status": self._report(name, body["spec"])}
        if subresource == "renew":
            self.usage.update(body["spec"])
            self.effects.append("renew")
            return {"status": {"remainingSeconds": 300, "binding": self._binding(name)}}
        if method == "DELETE":
            self.effects.append("delete")
            return None
        is_create = not name
        if is_create:
            name = f"lease-{len(self.exits)}"
            self.exits[name] = next(_exits)
        return {"metadata": {"name": name}, "spec": {"keepsPace": True, "crawl": {}}, "status": self._status(name)}

    def _status(self, name):
        exit = str(self.exits[name])
        status = {"phase": "Bound", "proxyURL": f"http://{exit}:1", "exitIP": exit, "proxy": {"uid": exit}}
        return status | {"pool": "eu", "pace": self.pace}

    def _binding(self, name):
        return {"proxyUID": str(self.exits[name]), "token": 0}

    def _report(self, name, spec):
        """Adds the report's counts to the usage, acts on it unless it is a repeat, and returns the answer's status."""
        is_about_present_exit = spec["binding"] == self._binding(name)
        is_offer = "rotation" in spec
        sender = spec["sender"]
        is_repeat = sender["sequence"] <= self.seen.get(sender["id"], 0)
        self._record_totals(sender)

        if not is_repeat:
            if spec["result"] != "OK":
                self.effects.append(spec["result"])
            if sender.get("last"):
                self.effects.append("last")
            wants_other_exit = is_offer or spec.get("then") == "Replace"
            if wants_other_exit and is_about_present_exit:
                self.exits[name] = next(_exits)
                self.effects.append("exchange")

        status = {"phase": "Bound", "pace": self.pace, "sequence": sender["sequence"], "binding": self._binding(name)}
        if is_offer:
            rotation = {"outcome": "Exchanged", "retryAfterMilliseconds": 0, "freeExits": 0}
            status["rotation"] = rotation | {"lease": self._status(name)}
        return status

    def _record_totals(self, sender):
        """Adds to the usage the growth of the sender's totals, and keeps its highest totals and sequence number."""
        totals = Counter(sender["totals"])
        earlier_totals = self.totals.get(sender["id"], Counter())
        self.usage += totals - earlier_totals
        self.totals[sender["id"]] = totals | earlier_totals  # For counters, `|` takes the maximum of each count.
        self.seen[sender["id"]] = max(sender["sequence"], self.seen.get(sender["id"], 0))

    def batches(self):
        return [body["items"] for _, path, body in self.requests if path == "/_batch/report"]


def hold(server, steps, leases=1):
    """Acquires the leases, runs `steps` with them in the background loop, and releases them.

    A release sends the last totals, which the server notes as the effect "last", and then deletes the lease.
    """

    async def main():
        holdings = [Holding(server, WANTED) for _ in range(leases)]
        for holding in holdings:
            await holding.acquire()
        try:
            await steps(*holdings)
        finally:
            await asyncio.gather(*(holding.release() for holding in holdings))

    _background.submit(main()).result(60)


async def until(condition):
    while not condition():
        await asyncio.sleep(0.01)


def count_page(holding):
    """Counts a good page of PAGE_BYTES. Returns the report that this causes, if any."""
    return holding.count("OK", holding.exit, monotonic(), monotonic(), PAGE_BYTES)


def offer(holding):
    """Offers the lease's present exit for an exchange."""
    return holding.offer_exit(holding.exit, {}, dry_run=False)


def test_the_pages_and_renewals_of_many_leases_share_batches_of_at_most_256_items():
    async def steps(*holdings):
        for holding in holdings:
            count_page(holding)
            count_page(holding)
            holding.check_lease(holding.exit)
        await until(lambda: server.effects.count("renew") == 150)
        # Each of the 150 leases sends one report and one renewal.
        assert [len(items) for items in server.batches()] == [256, 44]
        assert [item["subresource"] for item in server.batches()[0][:2]] == ["report", "renew"]

    server = Server()
    hold(server, steps, leases=150)
    # The third batch has the last totals, which the release sends.
    assert len(server.batches()) == 3
    assert server.usage == Counter(ok=300, bytes=300 * PAGE_BYTES)
    assert server.effects[150:] == ["last"] * 150 + ["delete"] * 150


@pytest.mark.parametrize("role", ["full", "narrow"])
def test_lost_answers_count_no_page_twice_and_repeat_no_effect(role):
    """The answers to a ban, to a rate limit and to the last totals are lost, so the client repeats each report.

    The server recognises the repeats by their sequence numbers, and acts on each report once.
    """

    async def steps(holding):
        server.faults = ["lost", "lost"]
        count_page(holding)
        holding.add_counts(holding.exit, {"refusals": 1})
        await holding.replace(holding.exit, {"result": "Banned"})
        server.faults = ["lost"]
        holding.pacer.refuse(None, Refusal(monotonic(), monotonic(), 429, 60))
        count_page(holding)
        await holding.pacer.wait_for_report()
        server.faults = ["lost"]

    server = Server(role)
    hold(server, steps)
    assert server.usage == Counter(ok=2, bytes=2 * PAGE_BYTES, refusals=1)
    assert server.effects == ["Banned", "exchange", "RateLimited", "last", "delete"]


@pytest.mark.parametrize("role", ["full", "narrow"])
def test_after_a_lost_answer_to_an_offer_the_lease_continues_on_its_new_exit(role):
    """The server exchanges the exit, but its answer is lost. The client finds the new exit without a second exchange.

    The one byte that is counted afterwards for the old exit still reaches the server.
    """

    async def steps(holding):
        await count_page(holding)
        count_page(holding)
        first = holding.exit
        server.faults = ["lost"]
        await offer(holding)
        assert not holding.has_exit(first)
        assert (await holding.next_exit()).proxy_uid == str(server.exits[first.lease_name])
        await holding.add_counts(first, {"bytes": 1})

    server = Server(role)
    hold(server, steps)
    assert server.effects.count("exchange") == 1
    assert server.usage == Counter(ok=2, bytes=2 * PAGE_BYTES + 1)


def test_a_renewal_waits_for_the_answer_to_an_offer():
    """A renewal is asked for while an offer is on its way. The answer brings a new exit, so no renewal is sent."""

    async def steps(holding):
        offering = asyncio.ensure_future(offer(holding))
        holding.check_lease(holding.exit)
        assert (await offering).outcome == "Exchanged"

    server = Server()
    hold(server, steps)
    assert server.effects == ["exchange", "last", "delete"]


@pytest.mark.parametrize(
    ("limit", "fault", "waits"),
    [("Ceiling", 503, True), ("CeilingPerExit", 503, True), ("SitePerExit", 503, False), ("Ceiling", 429, False)],
)
def test_a_lease_doubts_its_share_of_a_ceiling_if_its_offer_may_have_arrived(limit, fault, waits, monkeypatch):
    """After a 503, the server may have carried out the offer, and given the lease's share of a ceiling to another.

    So the lease has no turn (`waits`) until it hears from the server. A 429 shows that nothing was done, and a learned
    rate ("SitePerExit") is no ceiling. OFFER_SECONDS is 0, so that the offer is not repeated.
    """

    async def steps(holding):
        first = holding.exit
        server.faults = [ApiError(fault, "", "not now")]
        assert await offer(holding) is None
        assert (holding.pacer.keeper.turn == math.inf) == waits
        assert await holding.next_turn() == first

    monkeypatch.setattr("crawl_leases._lease.holding.OFFER_SECONDS", 0)
    server = Server(limit=limit)
    hold(server, steps)


def test_an_offer_that_was_never_sent_leaves_the_lease_its_share(monkeypatch):
    """`not_before` holds all requests back, as a Retry-After does. The offer expires unsent, so it has no effect."""

    async def steps(holding):
        server.not_before = monotonic() + 3600
        assert await offer(holding) is None
        assert holding.pacer.keeper.turn < math.inf
        server.not_before = 0

    monkeypatch.setattr("crawl_leases._lease.holding.UNSENT_OFFER_SECONDS", 0)
    server = Server(limit="Ceiling")
    hold(server, steps)
    assert "exchange" not in server.effects


def test_an_item_that_fails_is_repeated_alone_and_acts_although_a_later_one_has_succeeded():
    """Of three items in a batch, the ban fails, and a later report of the same lease succeeds.

    The ban is sent again in a batch of its own, and the server must not take it for a repeat that it has seen.
    """

    def fail_ban_in_first_batch(_, spec):
        return 503 if spec["result"] == "Banned" and len(server.batches()) == 1 else None

    async def steps(holding, other):
        server.policy = fail_ban_in_first_batch
        banned = holding.start_replace(holding.exit, {"result": "Banned"})
        holding.start_report(holding.exit, {"result": "OK", "block": "aws-waf"})
        count_page(other)
        await banned
        assert [len(items) for items in server.batches()] == [3, 1]

    server = Server()
    hold(server, steps, leases=2)
    assert server.effects[:2] == ["Banned", "exchange"]


@pytest.mark.parametrize("code", [400, 404, 405, 422])
def test_requests_go_singly_if_a_policy_or_a_gateway_refuses_batches(code):
    server = Server("narrow")
    server.batch_refusal = code
    hold(server, count_page)
    assert server.usage == Counter(ok=1, bytes=PAGE_BYTES)


def test_each_count_arrives_once_also_if_the_role_is_widened():
    """The role forbids the first batch, so two single reports carry the first two pages.

    Once batches are allowed, the release tries a second one, whose totals must add only the third page.
    """

    async def steps(holding):
        await count_page(holding)
        count_page(holding)
        holding.check_lease(holding.exit)
        await until(lambda: "renew" in server.effects)
        assert server.usage == Counter(ok=2, bytes=2 * PAGE_BYTES)
        paths = [path.rpartition("/")[2] for _, path, _ in server.requests]
        assert paths == ["", "report", "report", "report", "renew"]
        count_page(holding)
        server.role = "full"
        server._no_batches_until = 0

    server = Server("narrow")
    hold(server, steps)
    assert server.usage == Counter(ok=3, bytes=3 * PAGE_BYTES)
    assert len(server.batches()) == 2


def test_a_role_without_reports_sends_its_counts_in_renewals():
    async def steps(holding):
        count_page(holding)
        await until(lambda: server.usage["ok"])
        count_page(holding)
        holding.add_counts(holding.exit, {"refusals": 1})

    server = Server("no reports")
    hold(server, steps)
    assert server.usage == Counter(ok=2, bytes=2 * PAGE_BYTES, refusals=1)


@pytest.mark.parametrize("role", ["full", "narrow"])
def test_a_report_without_an_answer_does_not_hold_up_the_renewals(role, monkeypatch):
    """Reports and batches hang, and a renewal is due at once. It must still extend the lease, which keeps its state."""

    async def steps(holding):
        bound = holding.state
        expires = bound.term.end
        server.answers_reports.clear()
        holding.start_report(holding.exit, {"result": "OK", "block": "aws-waf"})
        count_page(holding)
        await until(lambda: bound.term.end > expires or holding.state is not bound)
        server.answers_reports.set()
        assert holding.state is bound

    monkeypatch.setattr("crawl_leases._lease.holding.RENEW_AFTER", 0.001)
    monkeypatch.setattr("crawl_leases._lease.holding.LATE_RENEWAL_SECONDS", 0.1)
    server = Server(role)
    hold(server, steps)
    assert server.usage == Counter(ok=1, bytes=PAGE_BYTES)


@pytest.mark.parametrize(("role", "code"), [("full", 400), ("full", 403), ("full", 422), ("narrow", 422)])
def test_renewals_carry_the_counts_while_a_policy_denies_reports(role, code):
    """The policy denies reports for the second and the fourth page, but not for the others. Each page counts once."""

    async def steps(holding):
        await count_page(holding)
        server.policy = lambda subresource, spec: code if subresource == "report" else None
        expires = holding.state.term.end
        count_page(holding)
        holding.check_lease(holding.exit)
        await until(lambda: holding.state.term.end > expires)
        assert server.usage == Counter(ok=2, bytes=2 * PAGE_BYTES)
        policy = server.policy
        server.policy = lambda subresource, spec: None
        count_page(holding)
        await holding.start_replace(holding.exit, {"result": "Banned"})
        await holding.next_exit()
        server.policy = policy
        count_page(holding)

    server = Server(role)
    hold(server, steps)
    assert server.usage == Counter(ok=4, bytes=4 * PAGE_BYTES)


@pytest.mark.parametrize("role", ["full", "narrow"])
@pytest.mark.parametrize("waits", [True, False])
def test_the_counts_come_before_the_delete_if_a_policy_denies_renewals_and_replacements(role, waits):
    """The replacement is denied, so the client deletes the lease. It first sends its totals, which no renewal can.

    `waits` says whether the program waits for its next exit, or releases the lease at once.
    """

    async def steps(holding):
        await count_page(holding)
        count_page(holding)
        holding.start_replace(holding.exit, {"result": "Banned"})
        if waits:
            await holding.next_exit()

    server = Server(role)
    server.policy = lambda subresource, spec: 403 if subresource == "renew" or spec.get("then") == "Replace" else None
    hold(server, steps)
    assert server.usage == Counter(ok=2, bytes=2 * PAGE_BYTES)
    assert server.effects[:2] == ["last", "delete"]


@pytest.mark.parametrize("pages", [0, 1])
def test_a_role_without_reports_releases_its_lease_soon_after_an_outage(pages, monkeypatch):
    """Just after an outage, a 403 may come from a kube-apiserver that is starting. Here it lasts, as the role says.

    The release must not keep repeating the report: a renewal carries the counts, and the delete follows.
    """

    async def steps(holding):
        server._last_outage = monotonic()
        holding.add_counts(holding.exit, {"ok": pages})

    monkeypatch.setattr("crawl_leases._lease.holding.SLOW_RELEASE_PATIENCE", 0)
    server = Server("no reports")
    hold(server, steps)
    assert server.usage == Counter(ok=pages)
    assert server.effects[-1:] == ["delete"]


def test_clients_share_their_batches_if_they_have_the_same_credentials_and_namespace(tmp_path):
    with fake_server() as server:
        same = server.write_kubeconfig(tmp_path / "a", {"token": "a"})
        other = server.write_kubeconfig(tmp_path / "b", {"token": "b"})
    api = Client(same).api()
    assert Client(same).api() is api
    assert Client(same, namespace="crawlers").api() is api
    assert Client(other).api() is not api
    assert Client(same, namespace="others").api() is not api


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("refused", ["batch", "watch"])
def test_no_request_comes_before_the_time_of_retry_after(refused, status, tmp_path):
    busy = (status, {"message": "busy", "Retry-After": "1.2"})
    pending = (201, {**BOUND, "status": {"phase": "Pending"}})
    answers = [pending, busy, (200, BOUND), (201, BOUND)] if refused == "watch" else [(201, BOUND)]
    with fake_server(*answers) as server:
        server.batch_answers = [busy] if refused == "batch" else []
        with lease("eu", client=Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))):
            pass
    assert refused in server.requests[1].path
    assert server.times[2] - server.times[1] >= 1.2
