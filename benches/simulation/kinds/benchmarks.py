"""The cases of the real benchmarks `failures`, `rate-limit` and `fallback`, as scenarios for the simulation.

In `failures`, a theme is a family of cases, and consecutive seeds go through the themes in order. The simulation has a
separate kind for each theme. So it translates its own seed into a *real seed*, with which `failures` draws that theme.
The class `Kind` describes a site of `rate-limit` or `fallback`.
"""

import re
from collections import defaultdict
from functools import partial
from random import Random

from crawling.failures import answers
from crawling.failures.cases import BLOCK_SEEDS, BLOCK_THEMES, THEMES, Share, draw
from crawling.vendors import CHEAP_LIST
from crawls import fallback, rate_limit_kinds
from crawls.rate_limit_kinds import Kind

from ..scenario import Scenario
from ..world.limiters import MINUTE, LimitedWebsite, scheme_of
from ..world.pools import Pool
from .drawing import Kinds, healthy_case, seeded

#: These clients of `failures` ask for all pages at once.
ASYNC_CLIENTS = ("fetch", "async curl_cffi")
#: The most pages of a scenario for a limited site. It otherwise has as many as the site allows during the real crawl.
MAX_PAGES = 1000


def _failures(real_seed: int) -> Scenario:
    case = draw(real_seed)
    scenario = Scenario.of(case)
    scenario.description = f"seed {real_seed} of failures: {case}"
    scenario.time_limit = case.time_limit
    if case.client in ASYNC_CLIENTS:
        scenario.crawlers[0].threads = len(scenario.urls)
    return scenario


def _theme(number: int, seed: int) -> Scenario:
    """Returns the case of this seed for the theme with this number."""
    real_seed = seed * len(THEMES) + number
    # BLOCK_SEEDS are reserved for block pages. Skipping them by a multiple of the number of themes keeps the theme.
    if real_seed >= BLOCK_SEEDS.start:
        real_seed += len(BLOCK_SEEDS) * len(THEMES)
    return _failures(real_seed)


def _block_theme(number: int, seed: int) -> Scenario:
    return _failures(BLOCK_SEEDS[(seed * len(BLOCK_THEMES) + number) % len(BLOCK_SEEDS)])


def _limited(kind: Kind, chance: Random, refusal_seconds: float) -> Scenario:
    """Returns a scenario for a site of `rate-limit` or `fallback`. A refusal takes `refusal_seconds`."""
    rate = kind.allowed or kind.threads / kind.page_seconds
    pages = min(MAX_PAGES, round(rate * kind.length * MINUTE))
    case = healthy_case(chance, kind.title, kind.gateway or str(kind.exits), pages, kind.page_seconds)
    case.scheme = scheme_of(kind)
    website = partial(LimitedWebsite, kind=kind, seconds=pages / rate, refusal_seconds=refusal_seconds)
    scenario = Scenario.of(case, website, threads=kind.threads)
    limit = kind.limit()
    scenario.good = {url for url in scenario.good if not limit.forbids(url)}
    if kind.is_cheap:
        pool = scenario.pools[0]
        dead = CHEAP_LIST["dead"]
        case.dead_proxies = Share(dead / kind.exits, answers.NO_LISTENER)
        pool.proxies.dead = set(pool.proxies.addresses[-dead:])
        pool.unhealthy_at_start = pool.proxies.dead
    return scenario


def _rate_limit(sizes: list[Kind], seed: int) -> Scenario:
    kind = sizes[seed % len(sizes)]
    return _limited(kind, Random(f"{kind.title} {seed}"), refusal_seconds=kind.page_seconds)


def _rate_limit_kinds() -> Kinds:
    """Returns the kinds for `rate-limit`. Sites whose names differ only in a number are one kind, and alternate."""
    groups = defaultdict(list, {"mostly-banned": list(rate_limit_kinds.NEXT_DAY.values())})
    for name, kind in rate_limit_kinds.KINDS.items():
        # The other sites with this prefix are repetitions for Node.js.
        if not name.startswith("tls-") or name == "tls-forbidden":
            groups[re.sub(r"-\d+$", "", name)].append(kind)
    return {f"rate-limit/{name}": partial(_rate_limit, sizes) for name, sizes in groups.items()}


def _fallback(kind: Kind, chance: Random) -> Scenario:
    scenario = _limited(kind, chance, fallback.REFUSAL_SECONDS)
    scenario.pools.append(Pool.expensive())
    return scenario


KINDS: Kinds = {
    **{f"failures/{name}": partial(_theme, number) for number, name in enumerate(THEMES)},
    **{f"failures/{name}": partial(_block_theme, number) for number, name in enumerate(BLOCK_THEMES)},
    **_rate_limit_kinds(),
    **seeded({f"fallback/{name}": partial(_fallback, kind) for name, kind in fallback.SITES.items()}),
}
