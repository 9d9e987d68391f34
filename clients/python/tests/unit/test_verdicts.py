"""Tests whether the client blames the page, the exit or the site for failures, in long crawls in simulated time.

The code that decides is the real one, while the sites, the leases and the server are models. After a refusal, an exit
pauses for some seconds. If it is still refused after its pauses, it goes into cooldown. The names of the tests say
"rest" for that.

`simulate(site).run(paths)` crawls with 16 workers through ten exits, each of which serves about ten requests a second.
`site` gets the `Simulation`, the number of an exit and a path, and returns the response. A control request asks for the
front page to test an exit. A strike is a failure that may be due to the page, and _rule/strikes.py has their limits.
"""

import heapq
import itertools
from collections import Counter
from contextlib import nullcontext
from random import Random
from types import SimpleNamespace

import pytest

from crawl_leases._lease.exit import Exit
from crawl_leases._lease.pace import MAX_PAUSE, Gate, Timekeeper
from crawl_leases._lease.turns import Turns
from crawl_leases._lease.wanted import wanted_for
from crawl_leases._log import block_news, crawl_log
from crawl_leases._page import acquire, case, comparison, control, crawl, fallback, host_memory, judge, page
from crawl_leases._page.case import Sent
from crawl_leases._page.crawl import Crawl
from crawl_leases._page.page import Page
from crawl_leases._page.steps import Check, Control, Cursor, Final
from crawl_leases._pool import LoginSign, feedback
from crawl_leases._pool.capacity import Capacity
from crawl_leases._pool.member import Member
from crawl_leases._pool.site import Site, Use
from crawl_leases._pool.ticket import ticket_for, use_of
from crawl_leases._responses.outcome import Outcome, Result, StatusCodes

SITE = "https://shop.example.com"
#: The average seconds that a request takes.
LATENCY = 0.1
#: The modules of the client that read the time. They get the simulated one.
MODULES_WITH_CLOCK = (acquire, block_news, control, crawl, crawl_log, fallback, feedback, host_memory, judge, page)
#: The source of all chance in a simulation. Threads of other tests may draw from the module `random` at any time.
random = Random()


def prefer(members, is_better):
    """Returns the better members, or all of them if there is no such one."""
    return [member for member in members if is_better(member)] or members


class Simulation:
    """Workers fetch pages as an adapter does. This object also stands in for the pool, with a lease on every exit."""

    is_closed = False

    def __init__(self, monkeypatch, site, exits=10, *, is_gateway=False):
        """`site` is a function of this object, the number of an exit, and a path.

        It returns a status, a pair of a status and a Retry-After, or an Outcome.
        """
        for module in MODULES_WITH_CLOCK:
            monkeypatch.setattr(module, "monotonic", lambda: self.now)
        for module in (case, fallback):
            monkeypatch.setattr(module, "random", random)
        # A site would sometimes take the random path of a control request for a page, such as one with "bad" in it.
        monkeypatch.setattr(comparison, "uuid", SimpleNamespace(uuid4=lambda: SimpleNamespace(hex="missing")))
        monkeypatch.setattr(crawl_log.CrawlLog, "_start_timer", lambda _: None)
        # This pool grants no lease for a comparison. The benchmark `simulation` tests those.
        monkeypatch.setattr(page, "needs_comparison", lambda *_: False)
        monkeypatch.setattr(comparison, "ask_other_exits", self._ask_other_exits)
        self.now = 0.0
        self._site = site
        self._is_gateway = is_gateway
        self._wanted = wanted_for("eu", "example.com", None, 300)
        self.log = crawl_log.CrawlLog()
        # A page also calls `pool.reports` and `pool.feedback`. This object has the methods of the first.
        self.reports = self
        self.feedback = feedback.Feedback(nullcontext())
        self._crawl = Crawl(self, self.log)
        self._members = [self._member(number) for number in range(exits)]
        self._codes = StatusCodes(banned=[403], rate_limited=[429])
        #: The number of requests for each path, the numbers of the exits in cooldown, and the paths that were given up.
        self.requests = Counter()
        self.in_cooldown = set()
        self.lost = set()
        #: The path of each request whose refusal has begun a pause.
        self.reported_paths = []
        #: The path and the last step of the attempt that has ended last.
        self._path = None
        self.last = None

    def _member(self, number):
        """Returns the lease on this exit, as a real `Member` of the pool with extra fields for the simulation."""
        keeper = Timekeeper(Gate(), 0)
        pacer = SimpleNamespace(
            can_pause=not self._is_gateway, turns=Turns(keeper), is_pausing=lambda _: self.now < keeper.paused_until
        )
        holding = SimpleNamespace(move_warnings=SimpleNamespace(note_last_failure=len))
        member = Member(holding, None, "", pacer=pacer)
        member.number = number
        member.keeper = keeper
        # The lease takes one request at a time, and none before `free_at`.
        member.is_busy = False
        member.free_at = 0
        # What the server would know: when its present refusals began, and whether another exit has worked since.
        member.refused_since = None
        member.other_exit_worked = False
        return member

    def run(self, paths, workers=16):
        """Crawls the paths. Each worker is a generator that yields the seconds for which it waits."""
        paths = iter(paths)
        order = itertools.count()
        queue = [(0.0, next(order), self._work(paths)) for _ in range(workers)]
        while queue and len(self.in_cooldown) < len(self._members):
            self.now, _, worker = heapq.heappop(queue)
            seconds = next(worker, None)
            if seconds is not None:
                heapq.heappush(queue, (self.now + seconds, next(order), worker))
        return self

    def _work(self, paths):
        for path in paths:
            page = Page(self._crawl, self._wanted, SITE + path)
            done = yield from self.attempt(page, path)
            while done.tries_again:
                done = yield from self.attempt(page, path)
            if done.outcome.status != 200:
                self.lost.add(path)

    def attempt(self, page, path):
        """Makes one attempt at a page, and returns its last step.

        The client's code asks for one step after the other, and the `Cursor` passes our answers back: a turn, a lease,
        the response, and any checks, such as a control request.
        """
        cursor = Cursor(page.attempt())
        while seconds := cursor.step.take_turn():
            yield min(seconds, 1)
        while not (use := cursor.step.ask_pool(None)):
            next_free_at = min(member.free_at for member in self._usable_members())
            yield max(LATENCY, next_free_at - self.now)
        cursor.answer(ticket_for(use))
        outcome = yield from self._send(use, path)
        cursor.answer(Sent("GET", outcome, may_repeat=True))
        while isinstance(cursor.step, Check):
            answer = None
            if isinstance(cursor.step, Control):
                answer = yield from self._send(use, cursor.step.path)
            cursor.answer(answer)
        self._path = path
        cursor.answer(Final(LoginSign.NONE))
        self.last = cursor.step
        return self.last

    def _ask_other_exits(self, case, *_):
        """Stands in for a comparison with a missing page, which takes no time."""
        yield from ()
        others = [it.number for it in self._usable_members() if str(it.number) != case.ticket.exit.name][:5]
        statuses = [self._site(self, number, "/missing") or 200 for number in others]
        return [comparison.ExitAnswer(Outcome(Result.OK), None) for status in statuses if status == 200]

    def _usable_members(self):
        return [member for member in self._members if member.number not in self.in_cooldown]

    def _send(self, use, path):
        """Asks the site, lets the time of a request pass, and returns the `Outcome`."""
        response = self._site(self, use.member.number, path) or 200
        status, retry_after = response if isinstance(response, tuple) else (response, None)
        self.requests[path] += 1
        yield LATENCY * random.uniform(0.5, 1.5)
        if isinstance(status, Outcome):
            return status
        if status == 200:
            return self._codes.read(SITE + path, status, retry_after)  # This is quicker.
        return self._codes.read_response(SITE + path, status, {"retry-after": retry_after}, None, use.exit)

    # --- What a page calls on its pool ---------------------------------------------------------

    def acquire(self, wanted, tried, *_, can_retry=True, posts_login=False):
        """Returns the use of a free lease, or None. A retry prefers exits that it has not tried and that work."""
        candidates = self._usable_members()
        if tried:
            candidates = prefer(candidates, lambda member: str(member.number) not in tried.exits)
            proven = [member for member in candidates if member.visit.standing.has_worked]
            if proven:
                candidates = prefer(proven, lambda member: not member.visit.standing.has_failed)
        free = [member for member in candidates if not member.is_busy and member.free_at <= self.now]
        if not free:
            return None
        member = min(free, key=lambda member: member.free_at)
        member.is_busy = True
        exit = Exit("", None if self._is_gateway else str(member.number), "", member.number)
        site = Site(wanted, Capacity(1, 1, is_fixed=True))
        return Use(site, member, exit, member.visit, member.pacer, started=self.now, host=None, overlaps=False)

    def finish(self, ticket, result, **_):
        use = use_of(ticket)
        use.member.is_busy = False
        use.member.free_at = max(use.member.free_at, self.now, use.member.backoff.until)
        if result == "OK":
            use.member.keeper.succeed(use.started, self.now)
            use.member.refused_since = None
            use.member.other_exit_worked = False

    def has_worked_since(self, ticket, time):
        return False

    def count(self, ticket, **counts):
        pass

    def send(self, ticket, report):
        pass

    def pause(self, ticket, refusal):
        """The server bans an exit whose pauses run out, if another one has worked since its refusals began."""
        member = use_of(ticket).member
        begins_pause = member.keeper.refuse(refusal, self.now)
        if not begins_pause:
            return
        self.reported_paths.append(self._path)
        member.refused_since = member.refused_since or self.now
        member.free_at = member.keeper.paused_until
        if member.other_exit_worked and self.now >= member.refused_since + MAX_PAUSE:
            self.in_cooldown.add(member.number)
        evidence = member.keeper.report(self.now)["pace"]["evidence"]
        if evidence["otherExitWorked"]:
            member.other_exit_worked = True

    def replace_exit(self, ticket, report):
        if report["result"] in ("Banned", "RateLimited"):
            self.in_cooldown.add(use_of(ticket).member.number)


@pytest.fixture
def simulate(monkeypatch):
    random.seed(1)
    return lambda *arguments, **options: Simulation(monkeypatch, *arguments, **options)


def pages(count, kind="page"):
    return [f"/{kind}/{number}" for number in range(count)]


@pytest.mark.parametrize(("share", "workers"), [(0.02, 10), (0.05, 1), (0.1, 10)])
def test_random_refusals_rest_no_exit(simulate, share, workers):
    crawl = simulate(lambda *_: 403 if random.random() < share else 200).run(pages(5000), workers)
    assert crawl.in_cooldown == set()
    assert crawl.lost == set()


def test_bans_are_found_among_random_refusals(simulate):
    def site(crawl, exit, _):
        return 403 if random.random() < 0.1 or (exit < 3 and crawl.now > 5) else 200

    assert simulate(site).run(pages(8000)).in_cooldown == {0, 1, 2}


@pytest.mark.parametrize("refusal", [403, 503, 429, (429, "3600")])
def test_three_exits_that_are_refused_for_good_rest_and_lose_no_page(simulate, refusal):
    crawl = simulate(lambda crawl, exit, _: refusal if exit < 3 and crawl.now > 1 else 200)
    crawl.run(pages(1400), workers=1)
    assert crawl.in_cooldown == {0, 1, 2}
    assert crawl.lost == set()


def test_a_banned_exit_gets_few_requests(simulate):
    refusals = Counter()

    def site(crawl, exit, _):
        if exit == 0 and crawl.now > 1:
            refusals[exit] += 1
            return 403
        return 200

    crawl = simulate(site, exits=4).run(pages(5000))
    assert crawl.in_cooldown == {0}
    assert refusals[0] <= 16


def test_a_ban_from_one_section_loses_no_page(simulate):
    paths = random.sample(pages(1000) + pages(1000, "search"), 2000)
    crawl = simulate(lambda _, exit, path: 403 if exit == 0 and "search" in path else 200).run(paths)
    assert crawl.in_cooldown == set()
    assert crawl.lost == set()


def test_a_banned_cookie_rests_no_exit_and_slows_the_crawl_down(simulate, caplog):
    crawl = simulate(lambda crawl, *_: 403 if crawl.now > 1 else 200).run(pages(500))
    assert crawl.in_cooldown == set()
    requests_before_ban = 200  # Ten exits send about half as many in that first second.
    most_per_second = 1.5
    assert crawl.requests.total() < requests_before_ban + most_per_second * crawl.now
    assert "check your headers, cookies and login" in caplog.text


@pytest.mark.parametrize("refusal", [403, 503, 429, (503, "5")])
@pytest.mark.parametrize(
    ("seconds", "workers", "count"), [(0.3, 1, 300), (20, 1, 300), (0.3, 10, 1000), (20, 10, 1000)]
)
def test_outages_rest_no_exit_and_lose_no_page(simulate, refusal, seconds, workers, count):
    """The site has three outages of `seconds` each, and works for a few seconds between them."""
    starts = (2, 5 + seconds, 9 + 2 * seconds)

    def site(crawl, *_):
        is_down = any(0 < crawl.now - start < seconds for start in starts)
        return refusal if is_down else 200

    crawl = simulate(site).run(pages(count), workers)
    assert crawl.in_cooldown == set()
    assert crawl.lost == set()


@pytest.mark.parametrize("refusal", [429, (429, "1"), (503, "30"), (503, "3600")])
@pytest.mark.parametrize(("start", "seconds", "workers"), [(0, 60, 16), (2, 60, 1), (2, 280, 16)])
def test_no_page_is_lost_while_all_exits_pause(simulate, refusal, start, seconds, workers):
    crawl = simulate(lambda crawl, *_: refusal if start <= crawl.now < start + seconds else 200)
    crawl.run(pages(400), workers)
    assert len(crawl.in_cooldown) <= 1
    assert crawl.lost == set()


@pytest.mark.parametrize("refusal", [403, 429, (429, "3600")])
@pytest.mark.parametrize(("exits", "before"), [(3, 0), (10, 0), (10, 100)])
def test_twenty_pages_that_refuse_everybody_rest_one_exit_at_most(simulate, refusal, exits, before):
    paths = pages(before, "early") + pages(20, "bad") + pages(100)
    crawl = simulate(lambda _, exit, path: refusal if "bad" in path else 200, exits).run(paths, workers=20)
    assert len(crawl.in_cooldown) <= 1
    assert crawl.lost == set(pages(20, "bad"))


def test_a_page_that_asks_everybody_to_slow_down_is_reported_once_and_given_up(simulate):
    crawl = simulate(lambda _, exit, path: 429 if path == "/page/50" else 200).run(pages(1500))
    assert crawl.reported_paths == ["/page/50"]
    # The first 429 is blamed on its exit. The page then gets RATE_LIMITED_STRIKES, which is 11.
    assert crawl.requests["/page/50"] == 12
    assert crawl.in_cooldown == set()
    assert crawl.lost == {"/page/50"}


def test_a_page_that_always_answers_500_is_given_up_and_pauses_no_exit(simulate):
    crawl = simulate(lambda _, exit, path: 500 if path.endswith("99") else 200).run(pages(1000))
    assert crawl.reported_paths == []
    # Three strikes with the same status show a bad page.
    assert crawl.requests["/page/499"] == 3
    assert crawl.lost == {path for path in pages(1000) if path.endswith("99")}


def test_a_long_row_of_forbidden_pages_does_not_get_a_paused_exit_banned(simulate):
    """Exit 0 pauses once, and then only forbidden pages follow, for longer than all pauses. They show no ban."""

    def site(crawl, exit, path):
        return 403 if "bad" in path or (exit == 0 and 1 < crawl.now < 3) else 200

    crawl = simulate(site, exits=4).run(pages(70) + pages(1500, "bad"), workers=4)
    assert crawl.now > MAX_PAUSE
    assert crawl.in_cooldown == set()


def test_a_page_that_has_waited_in_a_queue_keeps_its_retries(simulate):
    """The page is refused at 10 s, and gets its next attempt only at 1,000 s. That wait must not end its retries."""
    crawl = simulate(lambda crawl, *_: 403 if crawl.now >= 10 else 200, exits=1)
    page = Page(crawl._crawl, crawl._wanted, f"{SITE}/late")
    crawl.run(pages(20), workers=1)
    for now in (10.0, 1000.0):
        crawl.now = now
        list(crawl.attempt(page, "/late"))
        assert crawl.last.tries_again


def test_errors_that_may_come_from_a_broken_proxy_leave_a_page_all_its_retries(simulate, monkeypatch):
    """Over http, a 502 may be the proxy's. So five of them show no bad page, and the sixth attempt succeeds."""
    monkeypatch.setitem(globals(), "SITE", "http://shop.example.com")
    crawl = simulate(lambda crawl, _, path: 502 if crawl.requests[path] < 5 else 200, exits=2).run(pages(1))
    assert crawl.lost == set()
    assert crawl.reported_paths == []


def test_an_unlucky_page_keeps_its_retries(simulate):
    """Ten 429s use none of the page's five retries, so it comes at its eleventh request."""

    def site(crawl, _, path):
        return 429 if path == "/page/50" and crawl.requests[path] < 10 else 200

    assert simulate(site).run(pages(500)).lost == set()


def test_an_exit_that_keeps_getting_an_unknown_status_causes_one_warning(simulate, caplog):
    def site(_, exit, path):
        if exit == 4:
            return 451
        return 404 if random.random() < 0.3 else 200

    simulate(site).run(pages(500))
    (warning,) = caplog.messages
    assert warning.startswith("4 keeps getting status 451")
    assert warning.endswith("add 451 to banned_status")


def test_a_page_gets_up_to_ten_more_attempts_while_a_site_refuses_good_pages(simulate):
    def site(crawl, _, path):
        is_first_attempt_of_tenth_page = path.endswith("0") and not crawl.requests[path]
        return 503 if path == "/bad" or is_first_attempt_of_tenth_page else 200

    crawl = simulate(site)
    crawl.run([*pages(200), "/bad", *pages(3000, "later")], workers=4)
    assert crawl.lost == {"/bad"}
    # A page usually has six attempts, and up to MAX_FORGIVEN strikes, which is 10, do not count.
    assert crawl.requests["/bad"] in range(7, 17)


def test_a_page_leaves_an_exit_that_is_banned_just_after_its_control_request(monkeypatch):
    """The site refuses the first two attempts at /unlucky. From the third on, it bans the exit of the second."""
    exits_of_attempts = []

    def site(crawl, exit, path):
        if path == "/unlucky":
            exits_of_attempts.append(exit)
        if len(exits_of_attempts) <= 2:
            return 429 if path == "/unlucky" else 200
        banned_exit = exits_of_attempts[1]
        return 429 if exit == banned_exit else 200

    crawl = Simulation(monkeypatch, site, exits=2).run(["/a", "/b", "/unlucky"], workers=1)
    assert crawl.lost == set()
    assert crawl.requests["/unlucky"] <= 4
