"""Tests crawls of sites that answer with the block pages of config/known-blocks.json, the table of known blocks.

The clients must recognise these pages without a rule of the user's. A response's mark, `lease_block`, names the block
that it is. A pass is what a site gives to an address that has answered its challenge.

The names in the tests are those of that table. `aws-waf` (status 202), `anubis` (200), `cloudflare-challenge` (403) and
`vercel` (429) are challenges. `amazon` and `imperva` are blocks with status 200, and `google` redirects to one.
"""

import asyncio
import gzip
import json
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

import httpx
import pytest
from crawling import REPOSITORY
from crawling.proxy_sites import site_status, wait_for_refusal
from crawling.run import crawl, pages
from crawling.system import cooldowns, kubectl, wait_for
from crawling.usage import usage
from crawling.web import EXITS
from test_adapters import each_library, entered
from test_fallback import CHEAP, paid_paths, two_pools

from crawl_leases import PageRefused
from crawl_leases._log import crawl_log
from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient
from crawl_leases.curl_cffi import AsyncLeaseSession
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")
TABLE = {block["name"]: block for block in json.loads((REPOSITORY / "config/known-blocks.json").read_text())["blocks"]}
#: Removes the rule that `crawl` adds, so that the spider relies on the table alone.
UNCHANGED = {"CRAWL_LEASES_RULE": None}
#: The settings of a spider that wants to get block pages, with a mark.
WITH_MARKS = UNCHANGED | {"CRAWL_LEASES_RAISE_REFUSED": False}


class Fetched(NamedTuple):
    mark: str | None
    body: bytes


def block_page(name, *, packed=False):
    """Returns the status, headers and body of a known block page. A packed one is compressed and sent in chunks."""
    page = TABLE[name]["blockPages"][0]
    headers = {key.title(): value for key, value in page["headers"].items()}
    body = page["body"].encode()
    if packed:
        headers |= {"Content-Encoding": "gzip", "Transfer-Encoding": "chunked"}
        body = gzip.compress(body)
    return page["status"], headers, body


def block_first(shop, name, count=2, **options):
    """Shows a block page to the first `count` exits. The target of a redirect answers 429 to all, as Google's does."""
    page = block_page(name, **options)

    def policy(visit):
        if "/sorry/" in visit.path:
            return 429, {}, "Sorry"
        return page if visit.address in shop.addresses()[:count] else None

    shop.policy = policy


def serve_robots_txt(shop, response):
    """Gives every exit this response for robots.txt. The site's policy stays for all other paths."""
    usual = shop.policy
    shop.policy = lambda visit: response if visit.path == "/robots.txt" else usual(visit)


def new_session(library, pool, **options):
    """Returns the library's session with our adapter, which has no rule."""
    match library:
        case "requests":
            return LeaseSession(pool, **options)
        case "httpx":
            return httpx.Client(transport=LeaseTransport(pool, verify=False, **options))
        case "async httpx":
            return httpx.AsyncClient(transport=AsyncLeaseTransport(pool, verify=False, **options))
        case "aiohttp":
            return lease_session(LeaseMiddleware(pool, **options))
        case "crawlee":
            return LeaseHttpClient(pool, impit={"verify": False}, **options)
        case "curl_cffi":
            return CurlSession(pool, verify=False, **options)
        case "async curl_cffi":
            return AsyncLeaseSession(pool, verify=False, **options)


async def send(library, session, method, url, headers, stream):
    """Sends one request. The mark is read before the body, as by a program that decides whether to read a stream."""
    match library:
        case "requests":
            response = session.request(method, url, headers=headers, verify=False, stream=stream)
            return Fetched(response.lease_block, response.raw.read() if stream else response.content)
        case "httpx":
            request = session.build_request(method, url, headers=headers)
            response = session.send(request, stream=stream, follow_redirects=True)
            assert response.is_stream_consumed != stream
            return Fetched(response.lease_block, response.read())
        case "async httpx":
            request = session.build_request(method, url, headers=headers)
            response = await session.send(request, stream=stream, follow_redirects=True)
            assert response.is_stream_consumed != stream
            return Fetched(response.lease_block, await response.aread())
        case "aiohttp":
            response = await session.request(method, url, headers=headers, ssl=False)
            return Fetched(response.lease_block, await response.content.read() if stream else await response.read())
        case "curl_cffi":
            response = session.request(method, url, headers=headers, stream=stream)
            return Fetched(response.lease_block, b"".join(response.iter_content()) if stream else response.content)
        case "async curl_cffi":
            response = await session.request(method, url, headers=headers, stream=stream)
            return Fetched(response.lease_block, await response.acontent() if stream else response.content)
        case "crawlee" if stream:
            async with session.stream(url) as response:
                return Fetched(response.lease_block, b"".join([chunk async for chunk in response.read_stream()]))
        case "crawlee":
            response = await session.send_request(url, method=method, headers=headers)
            return Fetched(response.lease_block, await response.read())


@contextmanager
def client(library, pool="six", **options):
    """Yields a function that sends a request, and returns the mark and the body of its response."""
    with asyncio.Runner() as runner, entered(library, new_session(library, pool, **options), runner) as session:

        def fetch(url, method="GET", headers=None, *, stream=False):
            return runner.run(send(library, session, method, url, headers, stream))

        yield fetch


def is_good(result):
    return result.mark is None and result.body.startswith(b"Hello")


def warnings(caplog):
    ours = [record for record in caplog.records if record.name == "crawl_leases"]
    return [record.getMessage() for record in ours if record.levelno >= logging.WARNING]


@pytest.mark.group(
    "more-crawls",
    main=[
        "imperva-True-aiohttp",
        "imperva-True-async curl_cffi",
        "imperva-True-async httpx",
        "imperva-True-crawlee",
        "imperva-True-curl_cffi",
        "imperva-True-httpx",
        "imperva-True-requests",
    ],
)
@each_library
@pytest.mark.parametrize(("name", "packed"), [("imperva", True), ("aws-waf", False), ("google", False)])
def test_no_page_is_lost_to_blocked_exits(library, name, packed, shop, caplog):
    block_first(shop, name, packed=packed)
    with client(library) as fetch:
        assert all(is_good(fetch(url)) for url in pages(shop.https, 5))
    assert warnings(caplog) == []


def test_the_server_learns_the_name_and_counts_refusals_but_no_rate(shop):
    block_first(shop, "vercel")
    shop.delay = 0.05
    with LeaseSession("six") as session, ThreadPoolExecutor(6) as threads:
        assert all(response.ok for response in threads.map(session.get, pages(shop.http, 60)))
    wait_for_refusal(shop)
    assert "vercel" in kubectl("px", "why", "--pool", "six", "--site", shop.host)
    assert "learned" not in str(site_status(shop)).lower()
    refused = sum(visit.was_refused for visit in shop.visits)
    wait_for(
        "the usage", lambda: (usage(shop)["refusals"], usage(shop)["pages"]) == (refused, len(shop.visits) - refused)
    )


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(("name", "packed"), [("imperva", True), ("google", False), ("vercel", False)])
def test_an_unchanged_spider_gets_all_pages_and_caches_no_block(name, packed, shop, tmp_path):
    """The second crawl reads only the cache of the first, and must find every real page there."""
    block_first(shop, name, packed=packed)
    urls = pages(shop.https, 30)
    for is_offline in (False, True):
        run = crawl(tmp_path, urls, **UNCHANGED, HTTPCACHE_ENABLED=True, HTTPCACHE_IGNORE_MISSING=is_offline)
        assert run.parsed == set(run.results) == set(urls)
        assert all("Hello" in page["text"] and "lease_block" not in page["meta"] for page in run.results.values())
        has_met_block = f"'crawl_leases/block/{name}'" in run.log
        assert has_met_block == (not is_offline)


@pytest.mark.group("more-crawls")
def test_scrapy_marks_or_replaces_a_block_page_that_an_earlier_crawl_has_cached(shop, tmp_path):
    """The first crawl has the table turned off, and so caches the block page.

    A crawl that may only read the cache gets an error with a mark. One that may use the network fetches the real page.
    """
    shop.page = block_page("imperva", packed=True)
    [url] = pages(shop.https, 1)
    settings = UNCHANGED | {"HTTPCACHE_ENABLED": True}
    assert "lease_block" not in crawl(tmp_path, [url], **settings, CRAWL_LEASES_KNOWN_BLOCKS=False).results[url]["meta"]
    shop.page = None
    offline = crawl(tmp_path, [url], **settings, HTTPCACHE_IGNORE_MISSING=True)
    assert offline.results[url]["meta"]["lease_block"] == "imperva"
    assert offline.parsed == set()
    assert "Hello" in crawl(tmp_path, [url], **settings).results[url]["text"]


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(("name", "raises"), [("anubis", False), ("vercel", True), ("google", True)])
def test_a_spider_whose_exits_are_all_blocked_gets_one_warning_and_marks(name, raises, shop, tmp_path):
    block_first(shop, name, len(EXITS))
    serve_robots_txt(shop, (200, {}, "User-agent: *"))
    settings = UNCHANGED | {"CRAWL_LEASES_RAISE_REFUSED": raises, "ROBOTSTXT_OBEY": True}
    run = crawl(tmp_path, pages(shop.https, 200), **settings)
    assert {result["meta"]["lease_block"] for result in run.results.values()} == {name}
    assert len((tmp_path / "results.jsonl").read_text().splitlines()) == 200
    assert all(("_IgnoredPage" in result.get("error", "")) == raises for result in run.results.values())
    first, *others = [line for line in run.log.splitlines() if "[crawl_leases] WARNING" in line]
    assert f"({name}) through every exit" in first, first
    assert "200 pages failed" in others[-1], first
    assert all("The site answers every request with" in line for line in others), others
    assert sum(visit.path.startswith("/page") for visit in shop.visits) <= 400, "at most two attempts a page"
    assert cooldowns(shop) == set()
    assert name in kubectl("px", "why", "--pool", "six", "--site", shop.host)


@pytest.mark.group("more-crawls")
@each_library
def test_the_last_response_raises_unless_the_program_wants_it_with_a_mark(library, shop):
    """Every exit gets the block page, which raises an exception by default.

    Each option in the loop keeps the table from being applied, so nothing is marked or raised.
    """
    shop.page = block_page("amazon")
    _, _, body = shop.page
    with client(library, retries=1, raise_refused=False) as fetch:
        assert fetch(shop.https) == Fetched(mark="amazon", body=body)
    with client(library, retries=1) as fetch, pytest.raises(PageRefused, match="amazon") as raised:
        fetch(shop.https)
    assert raised.value.block == "amazon"
    assert raised.value.status == 200
    assert len(shop.visits) == 4, "each of the two clients has made one retry"
    for options in ({"known_blocks": False}, {"rule": lambda _: "OK"}):
        with client(library, **options) as fetch:
            assert fetch(shop.https) == Fetched(mark=None, body=body)
    assert cooldowns(shop) == set()


@pytest.mark.group("more-crawls")
@each_library
def test_a_stream_stays_unread(library, shop):
    """A stream gets no mark, because that would need its body. Only aiohttp has a short body in its buffer anyway."""
    shop.page = block_page("amazon")
    _, _, short_body = shop.page
    long_body = short_body + b" " * 1_000_000
    mark_of_short_stream = "amazon" if library == "aiohttp" else None
    with client(library, retries=0, raise_refused=False) as fetch:
        assert fetch(shop.https, stream=True) == Fetched(mark_of_short_stream, short_body)
        shop.page = 200, {"Transfer-Encoding": "chunked"}, long_body
        assert fetch(shop.https, stream=True) == Fetched(mark=None, body=long_body)
        assert fetch(shop.https) == Fetched(mark=None, body=long_body)


def require_pass(shop, name):
    """The site gives a pass to the address that asks for /answer."""
    passes = set()

    def policy(visit):
        if visit.path == "/answer":
            passes.add(visit.address)
        return None if visit.address in passes else block_page(name)

    shop.policy = policy
    return passes


@pytest.mark.group("more-crawls")
@each_library
@pytest.mark.parametrize("name", ["aws-waf", "anubis"])
def test_a_session_gets_a_challenge_at_once_and_can_answer_it(library, name, shop, caplog):
    """A pass is valid for one address, so a sticky session gets its challenges without a retry through another exit.

    The summary counts the two real pages, and does not count the challenges as failed pages.
    """
    require_pass(shop, name)
    with client(library, session=f"account-{shop.host}", raise_refused=False) as fetch:
        assert [fetch(url).mark for url in pages(shop.https, 4)] == [name] * 4
        assert is_good(fetch(f"{shop.https}/answer", "POST"))
        assert is_good(fetch(shop.https))
    assert len(shop.visits) == 6, "none of the six requests was retried"
    assert len(shop.addresses()) == 1
    [warning] = [line for line in warnings(caplog) if " pages/s" not in line]
    assert name in warning
    assert "keeps" in warning
    caplog.set_level(logging.INFO)
    crawl_log.end_all()
    assert "2 pages in" in caplog.text
    assert "pages failed" not in caplog.text


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("response", [block_page("amazon"), (403, {}, "")], ids=["amazon", "403"])
def test_a_session_that_starts_on_several_blocked_exits_gets_its_first_page(response, shop):
    """The session moves past three banned exits. Its tests of exits, which ask for the front page, are left out."""
    shop.ban_first(3, response)
    with client("requests", session=f"account-{shop.host}") as fetch:
        assert all(is_good(fetch(url)) for url in pages(shop.https, 3))
    assert sum(not visit.was_refused and visit.path != "/" for visit in shop.visits) == 3


@pytest.mark.group("more-crawls")
def test_a_crawl_answers_a_challenge_through_the_exit_that_got_it_and_stays_there(shop):
    """Without a session, the challenge is retried through two more exits, and the program gets the last one.

    Its answer must leave through that exit. So must the second answer, after the site has withdrawn the pass.
    """
    passes = require_pass(shop, "aws-waf")
    cookie = {"Cookie": "pass=1"}
    with client("requests", retries=2, raise_refused=False) as fetch:
        assert fetch(shop.https).mark == "aws-waf"
        assert len(shop.addresses()) == len(shop.visits) == 3
        for _ in range(2):
            assert is_good(fetch(f"{shop.https}/answer"))
            assert is_good(fetch(shop.https, headers=cookie))
            passes.clear()
            assert fetch(shop.https, headers=cookie).mark == "aws-waf"
    # The third attempt got the last challenge, and the six requests of the loop have all used its exit.
    assert [visit.address for visit in shop.visits[2:]] == [shop.addresses()[2]] * 7


@pytest.mark.group("more-crawls")
def test_a_crawl_that_does_not_answer_a_challenge_leaves_its_exit(shop):
    """The POST is not repeated, so the program gets its challenge. Later pages are retried elsewhere."""
    block_first(shop, "aws-waf", 1)
    with client("requests", raise_refused=False) as fetch:
        assert fetch(shop.https, "POST").mark == "aws-waf"
        assert all(is_good(fetch(url)) for url in pages(shop.https, 5))


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(("raises", "marked"), [(False, 2), (True, 0)])
def test_a_visitors_cookie_does_not_keep_a_crawl_on_an_exit_whose_challenges_it_ignores(raises, marked, shop):
    """The cookie may be a login, so the crawl keeps its exit, and the program gets the challenges to answer them.

    After two unanswered ones (`IGNORED_CHALLENGES` in the client), the crawl moves. A program with `raise_refused`
    cannot answer any, so its crawl moves at once.
    """
    cookie = {"Cookie": "visitor=1"}
    with client("requests", raise_refused=raises) as fetch:
        assert all(is_good(fetch(url, headers=cookie)) for url in pages(shop.https, 2))
        block_first(shop, "aws-waf", 1)
        results = [is_good(fetch(url, headers=cookie)) for url in pages(shop.https, 6)]
    assert results == [False] * marked + [True] * (6 - marked)


@pytest.mark.group("more-crawls")
def test_a_crawl_that_has_logged_in_keeps_its_challenged_exit(shop):
    """After a POST, the cookie counts as a login, so the crawl stays however many challenges it ignores."""
    cookie = {"Cookie": "user=1"}
    with client("requests", raise_refused=False) as fetch:
        assert is_good(fetch(shop.https, "POST"))
        assert is_good(fetch(shop.https, headers=cookie))
        block_first(shop, "aws-waf", 1)
        assert [fetch(url, headers=cookie).mark for url in pages(shop.https, 5)] == ["aws-waf"] * 5
    assert len(shop.addresses()) == 1


@pytest.mark.group("more-crawls")
def test_a_transport_around_that_for_httpx_can_still_read_the_raw_body(shop):
    packed = gzip.compress(b"Hello")
    shop.page = 200, {"Content-Type": "text/html", "Content-Encoding": "gzip"}, packed
    stored = []

    class Cache(LeaseTransport):
        def handle_request(self, request):
            response = super().handle_request(request)
            stored.append(b"".join(response.iter_raw()))
            return httpx.Response(200, headers=response.headers, content=stored[-1])

    with httpx.Client(transport=Cache("six", verify=False)) as session:
        assert (session.get(shop.https).text, stored) == ("Hello", [packed])


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("robots", [None, (200, {"Set-Cookie": "visitor=1"}, "")], ids=["challenged", "cookie"])
def test_robots_txt_does_not_keep_a_spider_on_a_blocked_exit(robots, shop, tmp_path):
    """The first two exits are challenged. No challenge or cookie from robots.txt may tie the spider to one."""
    block_first(shop, "aws-waf")
    if robots:
        serve_robots_txt(shop, robots)
    [url] = pages(shop.https, 1)
    run = crawl(tmp_path, [url], **UNCHANGED, ROBOTSTXT_OBEY=True)
    assert "Hello" in run.results[url]["text"]
    assert "through every exit" not in run.log


@pytest.mark.group("more-crawls")
def test_an_account_in_scrapy_gets_a_challenge_behind_a_redirect_at_once(shop, tmp_path):
    shop.policy = lambda visit: (302, {"Location": "/new"}, "") if visit.path == "/old" else block_page("anubis")
    run = crawl(tmp_path, [(f"{shop.https}/old", {"lease_account": f"account-{shop.host}"})], **WITH_MARKS)
    assert run.parsed == {f"{shop.https}/new"}
    assert run.results[f"{shop.https}/new"]["meta"]["lease_block"] == "anubis"
    assert [visit.path for visit in shop.visits] == ["/old", "/new"]


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(
    ("name", "sent"),
    [("aws-waf", 1), ("amazon", 1), ("vercel", 2), ("cloudflare-challenge", 2), ("google", 2), ("shopify", 2)],
)
@pytest.mark.parametrize("in_scrapy", [False, True], ids=["requests", "scrapy"])
def test_a_post_is_repeated_only_after_a_3xx_or_a_4xx(name, sent, in_scrapy, shop, tmp_path):
    """The block pages have the statuses 202, 200, 429, 403, 302 and 430.

    Only the last four show that the site has not carried the POST out, so only then is it sent again.
    """
    block_first(shop, name, 1)
    if in_scrapy:
        [result] = crawl(tmp_path, [(shop.https, {"method": "POST"})], **WITH_MARKS).results.values()
        mark = result["meta"].get("lease_block")
    else:
        with client("requests", raise_refused=False) as fetch:
            mark = fetch(shop.https, "POST").mark
    assert mark == (name if sent == 1 else None)
    assert len(shop.visits) == sent


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("section", ["/", "/page"])
@pytest.mark.parametrize("helps", [False, True])
def test_only_probes_go_to_a_fallback_pool_unless_it_gets_the_page(web, shop, section, helps):
    """With `helps`, the site accepts the fallback pool's exits. Otherwise only a few trial pages may go there."""

    def policy(visit):
        is_blocked = visit.path.startswith(section) and (visit.address in CHEAP or not helps)
        return block_page("cloudflare-challenge") if is_blocked else None

    shop.policy = policy
    with (
        two_pools(web) as pool,
        LeaseSession(pool.cheap, raise_refused=False) as session,
        ThreadPoolExecutor(4) as threads,
    ):
        if section != "/":
            assert session.get(f"{shop.http}/home").ok
        marks = [response.lease_block for response in threads.map(session.get, pages(shop.http, 40))]
    if helps:
        assert marks == [None] * 40
    else:
        assert marks == ["cloudflare-challenge"] * 40
        assert len(set(paid_paths(shop))) <= 10
    assert cooldowns(shop) == set()
