"""Tests crawls of sites that have a rate limit, or that a ProxySite gives a ceiling or blocks.

`shop` is a fake site. Some tests put a real nginx or HAProxy in front of it. They do not check that a crawl is fast
enough, which the benchmark `rate-limit` does.
"""

import itertools
from contextlib import ExitStack, contextmanager

import pytest
import requests
from crawling.endless import Crawler
from crawling.limiters import Haproxy, Nginx
from crawling.limits import Bucket, Limit, most_within
from crawling.node import connect
from crawling.proxy_sites import apply_site, site_status
from crawling.rounds import send
from crawling.run import MIDDLEWARE, Run, crawl, pages
from crawling.system import administer, cooldowns, killed, kubectl, objects, pod, pools, wait_for
from crawling.web import EXITS, FORBIDDEN, WORKER
from libraries import FETCH, each_engine

from crawl_leases import ApiError, lease
from crawl_leases.requests import LeaseSession

_numbers = itertools.count()


@pytest.fixture
def two_exits(web):
    """The name of a new pool. No earlier test counts in its demand."""
    name = f"paced-{next(_numbers)}"
    with pools(web, {name: (web.static[:2], {"maxLeases": 2})}):
        yield name


@contextmanager
def endless_crawler(library, url, pool):
    """Yields a running `Crawler`. One in Node.js gets a forwarder of its own."""
    with ExitStack() as stack:
        options = {"forwarder": stack.enter_context(connect(pool))} if library == "fetch" else {}
        yield stack.enter_context(Crawler(library, url, pool=pool, **options))


def wait_for_pages(limit, count, start="/"):
    """Waits until the site has served `count` more pages whose paths begin with `start`."""

    def served():
        return sum(hit.path.startswith(start) and not hit.was_refused for hit in limit.hits)

    wanted = served() + count
    wait_for(f"{count} more pages under {start}", lambda: served() >= wanted)


NEEDS_NGINX = pytest.mark.needs("nginx")
NEEDS_HAPROXY = pytest.mark.needs("haproxy")
each_limiter = pytest.mark.parametrize(
    ("limiter", "most_refused"),
    [
        pytest.param(Nginx(rate=2, burst=2, status=429), 20, id="nginx-429", marks=NEEDS_NGINX),
        pytest.param(Nginx(rate=2, burst=2), 80, id="nginx-503", marks=NEEDS_NGINX),
        pytest.param(Haproxy(count=4, seconds=2), 80, id="haproxy-deny", marks=NEEDS_HAPROXY),
        # Cut connections count as refusals only once most exits have had three in a row. That takes about 50 requests.
        pytest.param(Haproxy(count=4, seconds=2, action="reject"), 120, id="haproxy-reject", marks=NEEDS_HAPROXY),
    ],
)


@pytest.mark.group("proxy-servers")
@each_limiter
def test_an_unchanged_spider_crawls_a_site_behind_a_limiter_and_kubectl_shows_its_rate(
    shop, two_exits, tmp_path, limiter, most_refused
):
    def shown_rate():
        """The rate in the column LEARNED of `kubectl get proxysites`, or None if the site has no row."""
        lines = kubectl("get", "proxysites").splitlines()
        for line in lines:
            if line.startswith(f"{shop.host} "):
                column_start = lines[0].index("LEARNED")
                return float(line[column_start:].split()[0])
        return None

    with limiter.guarding(shop) as url:
        urls = pages(url, 80)
        run = crawl(tmp_path, urls, CRAWL_LEASES_POOL=two_exits, JOBDIR="job", CRAWL_LEASES_RULE=None)
        assert run.parsed == set(urls)
        assert cooldowns(shop) == set()
        # Pauses without a learned rate would get about 25 refusals after 429. Without pauses, there are more than 200.
        assert 0 < sum(hit.was_refused for hit in limiter.hits) <= most_refused
        wait_for("a learned rate", shown_rate, timeout=30)
        # HAProxy also counts refused requests, so its first rate can be too low until a crawl tries a higher one.
        if isinstance(limiter, Haproxy) and shown_rate() < 1:
            with Crawler("requests", url, pool=two_exits):
                wait_for("a higher rate", lambda: 1 <= shown_rate() <= 3, timeout=180)
        else:
            wait_for("a rate of about 2", lambda: 1 <= shown_rate() <= 3, timeout=30)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@each_limiter
def test_fetch_crawls_a_site_behind_a_limiter_with_as_few_refusals(shop, two_exits, limiter, most_refused):
    with limiter.guarding(shop) as url:
        assert [result.status for result in send("fetch", two_exits, [pages(url, 80)])] == [200] * 80
        assert cooldowns(shop) == set()
        assert 0 < sum(hit.was_refused for hit in limiter.hits) <= most_refused
        wait_for("a learned rate", lambda: site_status(shop).get("learnedRequestsPerSecond"), timeout=30)


@pytest.mark.group("proxy-servers")
@pytest.mark.needs("nginx")
@each_engine
def test_no_page_is_lost_while_nginx_refuses_every_second_request(shop, library):
    shop.delay = 0.5
    limiter = Nginx(rate=1)
    apply_site(shop, maxRequestsPerSecondPerExit=1.6)
    with limiter.guarding(shop) as url, endless_crawler(library, url, "six") as crawler:
        wait_for("the rate of the site", lambda: 0 < site_status(shop).get("learnedRequestsPerSecond", 0) <= 1)
        wait_for_pages(limiter, 20)
        assert crawler.lost == []


@pytest.mark.group("slow")
@each_engine
def test_exits_that_waiting_does_not_cure_go_into_cooldown_while_the_others_work(shop, library):
    shop.policy = lambda visit: FORBIDDEN if len(shop.visits) > 20 and visit.address in EXITS[:2] else None
    shop.delay = 0.5
    with endless_crawler(library, shop.https, "six") as crawler:
        wait_for("the cooldowns", lambda: cooldowns(shop) == set(EXITS[:2]))
        assert crawler.lost == []
    bans = [item for item in objects("proxycooldowns") if item["spec"].get("target") == shop.host]
    assert all("ownerBan" in ban["status"] for ban in bans)


@pytest.mark.group("slow")
@pytest.mark.parametrize("library", ["scrapy", FETCH])
def test_a_slow_host_does_not_hold_back_another_host_of_its_domain(web, shop, two_exits, tmp_path, library):
    domain = f"hosts-{library}-{WORKER}.example"
    slow = f"api.{domain}"
    fast = f"www.{domain}"
    web.name(shop, [slow, fast])

    def policy(visit):
        """The slow host answers only after the fast one has given all its pages."""
        is_done = sum(other.headers["host"] == fast for other in shop.visits) >= 40
        return (429, {"Retry-After": "1"}, "Wait") if visit.headers["host"] == slow and not is_done else None

    shop.policy = policy
    urls = [*pages(f"http://{slow}", 2), *pages(f"http://{fast}", 40)]
    if library == "scrapy":
        assert crawl(tmp_path, urls, CRAWL_LEASES_POOL=two_exits, JOBDIR="job").parsed == set(urls)
    else:
        assert {result.status for result in send(library, two_exits, [urls])} == {200}
    status = wait_for("the site", lambda: administer("GET", f"proxysites/{domain}").get("status"))
    assert [host["name"] for host in status["hosts"]] == [slow]


@pytest.mark.group("slow")
def test_the_recipe_for_bans_takes_a_free_exit_when_its_own_has_no_quota_left(shop):
    shop.ban_first(response=(429, {}, "No quota is left"))
    with lease("six", target=shop.host) as proxy:
        while True:
            answer = requests.get(shop.http, proxies=proxy.requests)
            if answer.status_code != 429:
                break
            proxy.rate_limited(answer.headers.get("Retry-After"), status=429)
    assert [visit.was_refused for visit in shop.visits] == [True, True, False]
    assert cooldowns(shop) == set()


@pytest.mark.group("crashes")
@pytest.mark.alone
def test_a_ceiling_holds_while_crawlers_join_and_are_killed_and_the_server_restarts(shop):
    ceiling = 10
    exits = 6
    limit = Limit()
    apply_site(shop, maxRequestsPerSecond=ceiling)
    with limit.guarding(shop) as url, ExitStack() as stack:

        def start_session(name):
            options = {"pool": "six", "ttl": 10, "max_leases": 2, "requests_per_proxy": 1}
            # In the same pod, the next crawler would delete the leases of a killed one.
            own_pod = stack.enter_context(pod())
            return stack.enter_context(Crawler("requests", f"{url}/{name}", own_pod, **options))

        def start_spider(name):
            settings = {
                "DOWNLOADER_MIDDLEWARES": MIDDLEWARE,
                "CRAWL_LEASES_POOL": "six",
                "CRAWL_LEASES_TTL": 10,
                "CRAWL_LEASES_MAX": 2,
                "CRAWL_LEASES_REQUESTS_PER_PROXY": 1,
            }
            return stack.enter_context(Crawler("scrapy", f"{url}/{name}", **settings))

        first = start_session("first")
        wait_for_pages(limit, 20, "/first/")
        spider = start_spider("spider")
        third = start_session("third")
        wait_for_pages(limit, 10, "/spider/")
        wait_for_pages(limit, 5, "/third/")
        first.process.kill()
        fourth = start_session("fourth")
        wait_for_pages(limit, 10, "/fourth/")
        with killed("lease-apiserver"):
            # After its start, the server cannot know that this crawler's share is unused.
            third.process.kill()
            fifth = start_session("fifth")
        wait_for_pages(limit, 10, "/fifth/")
        wait_for_pages(limit, 40)
        assert spider.lost + fourth.lost + fifth.lost == []
    # The leases of the killed crawlers would stay in the list for another minute.
    kubectl("delete", "proxyleases", "--all", "--wait=false")
    # Three processes run at a time. A stall of the machine can also delay one request of each exit into the period.
    period_seconds = 10
    processes = 3
    assert most_within(period_seconds, limit.hits) <= 1.05 * ceiling * period_seconds + processes + exits


@pytest.mark.group("slow")
def test_a_block_stops_running_crawls_and_covers_later_exits(web, shop, two_exits, tmp_path):
    def denial(pool):
        with pytest.raises(ApiError) as raised, lease(pool, target=shop.host, wait=0):
            pass
        return list(raised.value.causes)

    def session_error():
        try:
            session.get(shop.http)
        except ApiError as error:
            return error

    shop.delay = 1
    urls = pages(shop.http, 300)
    with LeaseSession(two_exits, max_leases=1, ttl=10) as session:
        assert session.get(shop.http).status_code == 200
        # The holders learn of the block when they renew their leases, at the latest.
        with Run(tmp_path, urls, CRAWL_LEASES_POOL=two_exits, CRAWL_LEASES_TTL=10) as run:
            wait_for("a page", lambda: run.parsed)
            apply_site(shop, blocked=True)
        assert "SiteBlocked" in wait_for("the end of the session's lease", session_error).causes
    visits = len(shop.visits)
    assert visits < len(urls)
    assert "'crawl_leases/gave_up': " in run.log
    assert any("forbidden" in line and shop.host in line for line in run.log.splitlines())

    assert denial(two_exits) == ["SiteBlocked"]
    with pools(web, {"later": (web.static[2:3], {"maxLeases": 1})}):
        assert denial("later") == ["SiteBlocked"]
        with lease("later", target=web.site().host):
            pass
    assert len(shop.visits) == visits


def missing_leases(pool):
    """The leases for which an autoscaler would add exits."""
    (demand,) = (item["status"] for item in objects("leasedemands") if item["metadata"]["name"] == pool)
    return demand["forScaling"]["waiting"] + demand["forScaling"]["denied"]


@pytest.mark.group("slow")
@each_engine
def test_a_crawler_with_more_work_than_its_exits_may_do_asks_for_more_exits(shop, two_exits, library):
    limit = Bucket(rate=2, burst=2)
    with limit.guarding(shop) as url, endless_crawler(library, url, two_exits):
        wait_for("the site's limit", lambda: site_status(shop).get("limitedBy") == "SitePerExit")
        wait_for_pages(limit, 8)
        wait_for("the demand", lambda: missing_leases(two_exits) > 0)
        assert cooldowns(shop) == set()


@each_engine
def test_a_crawler_at_the_ceiling_asks_for_no_more_exits(shop, two_exits, library):
    limit = Limit()
    apply_site(shop, maxRequestsPerSecond=2)
    with limit.guarding(shop) as url, endless_crawler(library, url, two_exits):
        wait_for("the ceiling", lambda: site_status(shop).get("limitedBy") == "Ceiling")
        wait_for("the end of the demand", lambda: missing_leases(two_exits) == 0)
        for _ in range(6):
            wait_for_pages(limit, 1)
            assert missing_leases(two_exits) == 0
