"""Draws the cases of the benchmark `failures` from seeds.

A case describes one crawl: its client, its pool, and the failures of its site and its proxies. A behaviour is a
function that adds one such failure, and a theme lists the behaviours to draw from. The seed's remainder chooses the
theme, so that a few seeds in a row cover all themes. A broad crawl fetches one page from each of many hosts.

The order of the draws, and that of the entries in each list, decide which case a seed gets. A case gets its behaviours
in a fixed order: that of the proxies, then the site's first, then its second. A later one may look at the earlier ones
in `proxy_trait` and `site_traits`, where a trait is the description of a behaviour.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import NamedTuple

from . import answers
from .answers import Answer, Software

CLIENTS = ("scrapy", "requests", "fetch", "curl_cffi", "async curl_cffi")
#: A client of the engine in Python, and one of the engine in the forwarder. Both crawl every case.
ENGINE_CLIENTS = ("requests", "fetch")
#: These seeds draw from BLOCK_THEMES, and all others from THEMES. Lower seeds use only the first three CLIENTS.
BLOCK_SEEDS = range(10_000, 20_000)
#: The kinds of pool. A list is named by its number of exits.
LISTS = ("1", "4", "20", "100")
GATEWAYS = ("rotating", "sessions")
PAGES = 200
BROAD_HOSTS = 300
LONGEST_OUTAGE = 240
#: The share of the outages that last for minutes, in the themes that allow it.
LONG_OUTAGE_SHARE = 0.2


class Outage(NamedTuple):
    answer: Answer
    #: The number of good pages that the site serves before the outage begins.
    after_pages: int
    seconds: int

    def __str__(self) -> str:
        start = f"after page {self.after_pages}" if self.after_pages else "at the start"
        return f"{self.answer} for {self.seconds} s {start}"


class Share(NamedTuple):
    """An answer that a share of the exits or of the requests gets."""

    share: float
    answer: Answer

    def __str__(self) -> str:
        return f"{self.answer} for {self.share:.0%}"


class RateLimit(NamedTuple):
    """A rate limit for each address. Without a burst, it counts the requests in a window of ten seconds."""

    rate: float
    burst: int | None
    answer: Answer
    #: The seconds for which an address is refused after it has exceeded its window.
    penalty: float = 0


class Flakiness(NamedTuple):
    """Which share of the proxies is unreliable, and how likely each is to fail a connection or to cut a response."""

    share_of_proxies: float
    failed_connects: float
    cuts: float


@dataclass
class Case:
    seed: int
    client: str
    #: The number of exits, or the kind of gateway.
    pool: str
    scheme: str
    page_seconds: float
    software: Software
    #: Whether an outage may last for minutes.
    may_be_long: bool
    pages: int = PAGES
    #: The description of each behaviour of the site. `proxy_trait` describes the one behaviour of the proxies.
    site_traits: list[str] = field(default_factory=list)
    proxy_trait: str = ""

    #: If this is set, the site refuses every request with this answer.
    closed: Answer | None = None
    outage: Outage | None = None
    banned: Share | None = None
    forbidden_share: float = 0
    rate_limit: RateLimit | None = None
    #: The pages a second that an overloaded server can make.
    capacity: float | None = None
    random_errors: Share | None = None
    is_broad: bool = False
    #: The known block that is the answer of `closed`, `banned` or `rate_limit`.
    block: Answer | None = None

    flakiness: Flakiness | None = None
    dead_proxies: Share | None = None
    vendor_outage: Outage | None = None
    #: If this is set, the vendor's outage refuses only the connections beyond this number.
    max_connections: int | None = None

    def __str__(self) -> str:
        exits = "exits" if self.exits > 1 else "exit"
        pool = f"{self.pool} gateway" if self.is_gateway else f"{self.pool} {exits}"
        site = " and ".join(self.site_traits) or "refuses nothing"
        proxies = f"{self.proxy_trait or 'perfect'} ({self.software.name})"
        return f"{self.client}, {self.scheme}, {pool}; site: {site}; proxies: {proxies}"

    @property
    def adapter_options(self) -> dict[str, int]:
        """The options for our client.

        If a host answers 503 without Retry-After from its first request on, the client waits for it only with `wait`.
        """
        is_unexplained = self.outage and self.outage.answer == answers.UNAVAILABLE and not self.outage.after_pages
        return {"wait": 300} if is_unexplained else {}

    @property
    def is_gateway(self) -> bool:
        return self.pool in GATEWAYS

    @property
    def exits(self) -> int:
        """The number of proxies in the pool. A gateway counts as one."""
        return 1 if self.is_gateway else int(self.pool)

    @property
    def unblocked(self) -> "Case | None":
        """The same case with only the exits that are not blocked, as a baseline for the crawl's speed.

        It is None unless the case's only fault is that some exits of a list get a known block page.
        """
        has_blocked_exits = self.block and self.banned
        has_other_faults = self.proxy_trait or len(self.site_traits) > 1
        if not has_blocked_exits or has_other_faults or self.is_gateway:
            return None
        exits = self.exits - round(self.banned.share * self.exits)
        return replace(self, pool=str(exits), banned=None, block=None)

    @property
    def time_limit(self) -> int:
        """The seconds after which a crawl is stopped."""
        if self.closed:
            return 90
        outages = sum(outage.seconds for outage in (self.outage, self.vendor_outage) if outage)
        is_slow = self.rate_limit or self.capacity or self.is_broad
        return outages + (300 if is_slow else 180)


#: Adds one failure to a case, and returns its description. If the failure does not suit the case, it changes nothing
#: and returns None, and another behaviour is drawn.
Behaviour = Callable[[Case, Random], str | None]


def _outage(case: Case, chance: Random, answer: Answer, after_pages: int) -> Outage:
    is_long = case.may_be_long and chance.random() < LONG_OUTAGE_SHARE
    seconds = chance.randint(120, LONGEST_OUTAGE) if is_long else chance.randint(5, 60)
    return Outage(answer, after_pages, seconds)


def _vendor_answer(case: Case, chance: Random, choices: list[Answer]) -> Answer:
    """Draws a vendor's answer. Over plain HTTP, it draws only one that a client can tell from an answer of the site."""
    if case.scheme == "https":
        return chance.choice(choices)
    return chance.choice([answer for answer in choices if answer.shows_its_author or not answer.status])


def nothing(case: Case, chance: Random) -> str:
    """Suits every case, and adds no failure. So its description is empty, and does not become a trait."""
    return ""


def dead_host(case: Case, chance: Random) -> str:
    case.closed = chance.choice([answers.NO_NAME, answers.NO_LISTENER])
    return f"dead with {case.closed}"


def closed_host(case: Case, chance: Random) -> str:
    case.closed = chance.choice([answers.FORBIDDEN, answers.CHALLENGE_403] * 3 + [answers.CHALLENGE_429])
    return f"closed with {case.closed}"


def early_outage(case: Case, chance: Random) -> str:
    case.outage = _outage(
        case, chance, chance.choice([answers.UNAVAILABLE, answers.UNAVAILABLE_FOR_NOW]), after_pages=0
    )
    return str(case.outage)


def later_outage(case: Case, chance: Random) -> str:
    kinds = [answers.UNAVAILABLE, answers.CRASH, answers.BAD_GATEWAY, answers.FORBIDDEN, answers.TOO_MANY]
    kinds += [answers.CUT, answers.HANG, answers.NO_NAME, answers.NO_LISTENER]
    # A proxy that fails may keep the very first page from the crawler.
    earliest = 10 if case.proxy_trait else 1
    after_pages = chance.choice([earliest, chance.randint(10, 80)])
    case.outage = _outage(case, chance, chance.choice(kinds), after_pages)
    return str(case.outage)


def banned_exits(case: Case, chance: Random) -> str | None:
    if case.pool == "1" or case.banned:
        return None
    answer = chance.choice([answers.FORBIDDEN, answers.FORBIDDEN, answers.CHALLENGE_403, answers.CUT])
    # A firewall that rejects nearly all exits looks like a dead host, which is a known limit.
    case.banned = Share(chance.uniform(0.25, 0.5 if answer == answers.CUT else 0.8), answer)
    return f"{case.banned} of the exits"


def block_page(case: Case, chance: Random) -> str | None:
    """Redirects some exits to a page with 429. Unlike in `blocked_exits`, clients do not know that page."""
    if case.pool == "1" or case.banned:
        return None
    case.banned = Share(chance.uniform(0.25, 0.6), answers.REDIRECT)
    return f"{case.banned} of the exits"


def _challenge(chance: Random, statuses: Sequence[int]) -> Answer:
    """Draws a known challenge. Each status is equally likely, however many examples the table has for it."""
    status = chance.choice(statuses)
    pages = answers.block_pages()
    return chance.choice([page for page in pages if page.status == status and page.helps in ("browser", "either")])


def blocked_exits(case: Case, chance: Random) -> str:
    """Answers some exits with a known block page, which is one of config/known-blocks.json."""
    case.block = chance.choice(answers.block_pages())
    case.banned = Share(0.3, case.block)
    return f"{case.banned} of the exits"


def challenged_exits(case: Case, chance: Random) -> str:
    """Answers all exits with a known challenge."""
    case.block = _challenge(chance, [200, 403, 429])
    case.closed = case.block
    return f"closed with {case.closed}"


def challenge_after_ten(case: Case, chance: Random) -> str:
    case.block = _challenge(chance, [200, 202, 403, 429])
    case.rate_limit = RateLimit(rate=1, burst=None, answer=case.block, penalty=60)
    return f"{case.block} for a minute after ten requests in 10 s"


def forbidden_pages(case: Case, chance: Random) -> str:
    # The share is drawn only if the site already has another failure.
    case.forbidden_share = chance.uniform(0.05, 0.3) if case.site_traits else 0.3
    return f"{case.forbidden_share:.0%} of the pages forbidden"


def rate_limit(case: Case, chance: Random) -> str:
    # All exits together may send a few requests a second, so that the crawl meets the limit and still ends soon.
    rate = chance.uniform(0.5, 2) if case.is_gateway else max(0.2, chance.uniform(4, 10) / case.exits)
    burst = chance.choice([None, 1, 2, 5])
    refusals = [answers.TOO_MANY, answers.TOO_MANY_FOR_NOW, answers.FORBIDDEN, answers.UNAVAILABLE, answers.CUT]
    limit = RateLimit(rate, burst, chance.choice(refusals))
    case.rate_limit = limit
    kind = f"burst {limit.burst}" if limit.burst else "window"
    return f"{limit.answer} above {rate:.1f} a second ({kind})"


def overload(case: Case, chance: Random) -> str:
    case.capacity = chance.uniform(4, 7)
    return f"overloaded above {case.capacity:.1f} a second"


def random_errors(case: Case, chance: Random) -> str:
    answer = chance.choice([answers.CRASH, answers.BAD_GATEWAY, answers.UNAVAILABLE])
    case.random_errors = Share(chance.uniform(0.01, 0.1), answer)
    return f"{case.random_errors} of the requests"


def many_hosts(case: Case, chance: Random) -> str:
    case.is_broad = True
    return f"{BROAD_HOSTS} hosts, a fifth dead"


def flaky(case: Case, chance: Random) -> str:
    """Makes either a quarter of the proxies very unreliable, or all of them a little."""
    if case.exits >= 4 and chance.random() < 0.3:
        case.flakiness = Flakiness(
            share_of_proxies=0.25, failed_connects=chance.uniform(0.2, 0.5), cuts=chance.uniform(0, 0.2)
        )
    else:
        case.flakiness = Flakiness(
            share_of_proxies=1, failed_connects=chance.uniform(0.03, 0.15), cuts=chance.uniform(0, 0.03)
        )
    return "{:.0%} are flaky, with {:.0%} failed connections and {:.0%} cuts".format(*case.flakiness)


def dead_proxies(case: Case, chance: Random) -> str | None:
    if case.exits == 1:
        return None
    answer = chance.choice([answers.NO_LISTENER, case.software.no_connection])
    case.dead_proxies = Share(chance.uniform(0.25, 0.5), answer)
    return f"{case.dead_proxies.share:.0%} dead with {answer}"


def vendor_outage(case: Case, chance: Random) -> str:
    answer = _vendor_answer(case, chance, answers.VENDOR_OUTAGES)
    after_pages = chance.choice([0, chance.randint(1, 80)])
    case.vendor_outage = _outage(case, chance, answer, after_pages)
    return str(case.vendor_outage)


def connection_limit(case: Case, chance: Random) -> str:
    answer = _vendor_answer(case, chance, answers.TOO_MANY_CONNECTIONS)
    case.max_connections = chance.randint(4, 10)
    seconds = chance.choice([chance.randint(20, 60), LONGEST_OUTAGE])
    case.vendor_outage = Outage(answer, after_pages=0, seconds=seconds)
    return f"above {case.max_connections} connections, {case.vendor_outage}"


class Theme(NamedTuple):
    """A family of cases. One behaviour is drawn from each of `site`, `second_site` and `proxies`."""

    site: Sequence[Behaviour]
    second_site: Sequence[Behaviour]
    proxies: Sequence[Behaviour]
    pools: Sequence[str] = LISTS + GATEWAYS
    may_be_long: bool = False


# A behaviour that a list has several times is that much more likely to be drawn.
NOTHING = [nothing]
REFUSALS = [banned_exits, block_page, forbidden_pages, rate_limit, overload, random_errors]
MAYBE_REFUSALS = NOTHING * 4 + REFUSALS
ORDINARY_PROXIES = [nothing, nothing, flaky, flaky, dead_proxies]
ANY_PROXIES = [*ORDINARY_PROXIES, vendor_outage, connection_limit]
SEVERAL_EXITS = LISTS[1:] + GATEWAYS
THEMES = {
    "flaky-proxies": Theme(NOTHING, NOTHING, [flaky], LISTS[1:]),
    "vendor-outage": Theme(NOTHING, NOTHING, [vendor_outage], may_be_long=True),
    "dead-host": Theme([dead_host], NOTHING, ORDINARY_PROXIES),
    "closed-host": Theme([closed_host], NOTHING, ORDINARY_PROXIES),
    "early-outage": Theme([early_outage], MAYBE_REFUSALS, ORDINARY_PROXIES, may_be_long=True),
    "later-outage": Theme([later_outage], MAYBE_REFUSALS, ORDINARY_PROXIES, may_be_long=True),
    # A limit on connections is left out, because it is known to cost a broad crawl some pages.
    "many-hosts": Theme(
        [many_hosts], [nothing, nothing, random_errors], [*ORDINARY_PROXIES, vendor_outage], SEVERAL_EXITS
    ),
    "forbidden-pages": Theme([forbidden_pages], NOTHING, ORDINARY_PROXIES),
    "connection-limit": Theme(NOTHING, MAYBE_REFUSALS, [connection_limit]),
    "rate-limit": Theme([rate_limit], MAYBE_REFUSALS, ANY_PROXIES),
    "banned-exits": Theme([banned_exits], MAYBE_REFUSALS, ANY_PROXIES, SEVERAL_EXITS),
    "server-errors": Theme([overload, random_errors], MAYBE_REFUSALS, ANY_PROXIES),
    "bad-proxies": Theme(NOTHING, NOTHING, [flaky, flaky, dead_proxies], SEVERAL_EXITS),
    "site-and-vendor": Theme([*REFUSALS, early_outage, later_outage], NOTHING, [vendor_outage]),
    "block-page": Theme([block_page], MAYBE_REFUSALS, ANY_PROXIES, SEVERAL_EXITS),
}
BLOCK_THEMES = {
    "blocked-exits": Theme([blocked_exits], NOTHING, NOTHING, ["10"]),
    "challenged-exits": Theme([challenged_exits], NOTHING, NOTHING, ["10"]),
    "challenge-after-ten": Theme([challenge_after_ten], NOTHING, NOTHING, ["10"]),
    "blocks-and-more": Theme([blocked_exits], MAYBE_REFUSALS, ANY_PROXIES, SEVERAL_EXITS),
}


def draw(seed: int) -> Case:
    themes = BLOCK_THEMES if seed in BLOCK_SEEDS else THEMES
    clients = CLIENTS[:3] if seed < BLOCK_SEEDS.start else CLIENTS
    cycle, position = divmod(seed, len(themes))
    theme = list(themes.values())[position]
    # In each cycle through the themes, a theme gets the next client.
    client = clients[(cycle + position) % len(clients)]
    return draw_from(theme, seed, client)


def draw_from(theme: Theme, seed: int, client: str) -> Case:
    """Draws a case of this theme. Any change to the order of the draws gives every seed another case."""
    chance = Random(seed)
    scheme = "https" if chance.random() < 0.8 else "http"
    software = [one for one in answers.SOFTWARE if scheme == "https" or one.no_name.shows_its_author]
    case = Case(
        seed,
        client=client,
        pool=chance.choice(theme.pools),
        scheme=scheme,
        page_seconds=chance.uniform(0.2, 0.6),
        software=chance.choice(software),
        may_be_long=theme.may_be_long,
    )
    _, case.proxy_trait = _add_one_of(theme.proxies, case, chance)
    first_behaviour, first_trait = _add_one_of(theme.site, case, chance)
    if first_trait:
        case.site_traits.append(first_trait)
    # The site does not get the same failure twice.
    others = [other for other in theme.second_site if other is not first_behaviour or other is nothing]
    _, second_trait = _add_one_of(others, case, chance)
    if second_trait:
        case.site_traits.append(second_trait)
    return case


def _add_one_of(choices: Sequence[Behaviour], case: Case, chance: Random) -> tuple[Behaviour, str]:
    """Draws behaviours until one has added its failure to the case, and returns that one with its description."""
    while True:
        behaviour = chance.choice(choices)
        trait = behaviour(case, chance)
        if trait is not None:
            return behaviour, trait
