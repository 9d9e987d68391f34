"""Tests how our middleware works with Scrapy's own limits, and with sites or proxies that cannot take every request.

A slot here is a download slot of Scrapy, which has a delay and a concurrency. The log must name what limits a crawl.
"""

import signal

import pytest
from crawling.proxy_sites import apply_site
from crawling.run import MIDDLEWARE, Run, crawl, pages
from crawling.system import pools, wait_for
from crawling.web import EXITS, FORBIDDEN

pytestmark = pytest.mark.group("more-crawls")


def test_the_settings_of_a_slot_apply_to_each_exit(web, shop, tmp_path):
    """One site has a slot by its host, and one by a name in `meta`. ReadsSlot notes the settings that applied.

    The first request is refused, so that a retry is among those that must keep their settings.
    """
    slots = {shop.host: {"delay": 0.02, "concurrency": 1}, "gentle": {"delay": 0.03, "concurrency": 2}}
    by_host = pages(shop.http, 5)
    own = pages(web.site().http, 5)
    other = pages(web.site().http, 5)
    urls = by_host + [(url, {"download_slot": "gentle"}) for url in own] + other
    shop.policy = lambda visit: (403, {}, "Once") if len(shop.visits) == 1 else None
    middlewares = {**MIDDLEWARE, "crawling.spider.ReadsSlot": 800}
    run = crawl(tmp_path, urls, DOWNLOAD_SLOTS=slots, DOWNLOADER_MIDDLEWARES=middlewares)
    # The third site has no slot in the settings, so it gets Scrapy's defaults.
    for urls, delay, concurrency in ((by_host, 0.02, 1), (own, 0.03, 2), (other, 0, 8)):
        assert [run.results[url]["meta"]["slot"] for url in urls] == [[delay, concurrency]] * 5
    assert {run.results[url]["meta"]["download_slot"] for url in own} == {"gentle"}


@pytest.mark.parametrize("job_folder", [None, "job"])
def test_requests_that_wait_for_their_turn_do_not_starve_another_site(web, shop, tmp_path, job_folder):
    """The first site allows a request every 100 seconds. Its waiting pages must not hold up the second site."""
    fast = web.site()
    apply_site(shop, maxRequestsPerSecondPerExit=0.01)
    urls = pages(shop.http, 100) + pages(fast.http, 100)
    with Run(tmp_path, urls, CRAWL_LEASES_MAX=2, CRAWL_LEASES_STOP_WAIT=1, JOBDIR=job_folder) as run:
        wait_for("the site without a limit", lambda: len(fast.visits) == 100, timeout=45)
        run.process.send_signal(signal.SIGINT)
    assert len(shop.visits) <= 4
    assert all("text" in result for result in run.results.values())


@pytest.mark.parametrize("obeys_robots_txt", [False, True])
@pytest.mark.parametrize("job_folder", [None, "job"])
def test_pages_that_wait_hold_up_no_others_and_stay_in_the_scheduler(web, shop, tmp_path, obeys_robots_txt, job_folder):
    """Five sites ask their 1,500 pages to wait for a minute. The 60 pages behind them must arrive sooner."""
    waiting = [web.site() for _ in range(5)]
    good = pages(shop.http, 60)
    for site in waiting:
        site.policy = lambda visit: (429, {"Retry-After": "60"}, "")
    urls = [url for site in waiting for url in pages(site.http, 300)] + good
    settings = {"CONCURRENT_REQUESTS": 4, "ROBOTSTXT_OBEY": obeys_robots_txt, "CRAWL_LEASES_POOL": "shared"}
    settings |= {"CRAWL_LEASES_STOP_WAIT": 1, "JOBDIR": job_folder}
    middlewares = {**MIDDLEWARE, "crawling.spider.CountsRequests": 1}
    with (
        pools(web, {"shared": (web.static[:2], {"maxLeases": 10})}),
        Run(tmp_path, urls, DOWNLOADER_MIDDLEWARES=middlewares, **settings) as run,
    ):
        wait_for("the good pages", lambda: run.parsed == set(good), timeout=45)
        run.process.send_signal(signal.SIGINT)
    # Each pair has the requests that had left the scheduler, and those of them that were being downloaded.
    counts = [run.results[url]["meta"]["counts"] for url in good]
    # Waiting pages do not count towards CONCURRENT_REQUESTS, but few of the 1,500 may leave the scheduler.
    assert 4 < max(active for active, _ in counts) < 100
    assert max(downloading for _, downloading in counts) <= 4


def test_each_host_is_checked_against_the_target_lists(web, shop, tmp_path):
    """Two hosts of one domain are requested through two pools. One pool denies shop, and the other allows only it."""
    hosts = ["shop.example.net", "www.example.net"]
    web.name(shop, hosts)
    wanted = {
        "denies": (web.static[:1], {"deniedTargets": hosts[:1]}),
        "allows": (web.static[1:2], {"allowedTargets": hosts[:1]}),
    }
    urls = [(f"http://{host}/{pool}", {"lease_pool": pool}) for pool in wanted for host in hosts]
    with pools(web, wanted):
        run = crawl(tmp_path, urls)
    assert run.parsed == {f"http://{hosts[1]}/denies", f"http://{hosts[0]}/allows"}
    assert len(shop.visits) == 2
    assert len(run.results) == 4
    assert all("NoProxyAvailable" in result["error"] for result in run.results.values() if "error" in result)


def test_a_blocked_site_causes_one_error_and_other_sites_go_on(web, shop, tmp_path):
    apply_site(shop, blocked=True)
    others = pages(web.site().http, 5)
    run = crawl(tmp_path, pages(shop.http, 20) + others)
    (error,) = [line for line in run.log.splitlines() if "ERROR:" in line]
    assert shop.host in error
    assert "Traceback" not in run.log
    assert run.parsed == set(others)
    assert len(run.results) == 25
    assert shop.visits == []


def test_the_log_names_a_limiting_setting_and_a_crawl_delay_without_a_ceiling(web, shop, tmp_path):
    """Both sites have a Crawl-delay of 4 seconds in robots.txt, which is 0.25 requests a second.

    Only the site without a ceiling gets the advice to set one.
    """
    with_ceiling = web.site()
    apply_site(with_ceiling, maxRequestsPerSecond=100)
    shop.page = (200, {}, "User-agent: *\nCrawl-delay: 4\n")
    with_ceiling.page = shop.page
    settings = {"DOWNLOAD_DELAY": 0.05, "CONCURRENT_REQUESTS_PER_DOMAIN": 1, "ROBOTSTXT_OBEY": True}
    run = crawl(tmp_path, pages(shop.http, 80) + pages(with_ceiling.http, 3), CRAWL_LEASES_MAX=2, **settings)
    assert run.log.count("limited by DOWNLOAD_DELAY = 0.05 and CONCURRENT_REQUESTS_PER_DOMAIN = 1") == 1
    (warning,) = [line for line in run.log.splitlines() if "has a Crawl-delay" in line]
    assert f"{shop.host} " in warning
    assert "maxRequestsPerSecond to 0.25" in warning


def test_the_log_names_a_limiting_setting_although_the_site_refuses_some_exits(shop, tmp_path):
    shop.policy = lambda visit: FORBIDDEN if visit.address in EXITS[:2] else None
    # The leases of the second crawl know from their start that the site has refused requests.
    for name in ("first", "second"):
        folder = tmp_path / name
        folder.mkdir()
        run = crawl(folder, pages(shop.http, 150), DOWNLOAD_DELAY=0.2, CONCURRENT_REQUESTS_PER_DOMAIN=1)
        assert run.log.count("is limited by DOWNLOAD_DELAY = 0.2") == 1, name


def test_the_log_ends_with_the_delay_that_limits_a_few_pages_at_a_gateway(shop, tmp_path):
    run = crawl(tmp_path, pages(shop.http, 14), CRAWL_LEASES_POOL="rotating", DOWNLOAD_DELAY=0.3, CONCURRENT_REQUESTS=1)
    last = run.log.splitlines()[-1]
    assert f"Summary of {shop.host}: 14 pages" in last
    assert "is limited by DOWNLOAD_DELAY = 0.3" in last


@pytest.mark.parametrize(("ceiling", "delay", "count", "lines"), [(100, 1, 24, 1), (5, 0.01, 100, 0)])
def test_the_log_names_a_delay_only_if_it_is_slower_than_the_rate(shop, tmp_path, ceiling, delay, count, lines):
    """A delay of 1 allows one request a second, which is below the ceiling of 100, so the log names it.

    It has to be that long, because a delay holds nothing back if a busy machine needs more time for each page.
    A delay of 0.01 allows 100 requests a second, so there the ceiling of 5 is the limit.
    """
    apply_site(shop, maxRequestsPerSecondPerExit=ceiling)
    run = crawl(tmp_path, pages(shop.http, count), CRAWL_LEASES_MAX=2, DOWNLOAD_DELAY=delay)
    assert run.log.count("is limited by") == lines
    assert run.log.count(f"is limited by DOWNLOAD_DELAY = {delay}") == lines


def test_the_log_names_the_delay_that_limits_a_few_pages_of_a_session(shop, tmp_path):
    urls = [(url, {"lease_account": "account-7"}) for url in pages(shop.http, 8)]
    run = crawl(tmp_path, urls, DOWNLOAD_DELAY=1, RANDOMIZE_DOWNLOAD_DELAY=False, CONCURRENT_REQUESTS_PER_DOMAIN=1)
    assert "is limited by DOWNLOAD_DELAY = 1" in run.log.splitlines()[-1]


def test_a_crawl_whose_rule_raises_for_every_page_is_not_healthy(shop, tmp_path):
    """The rule raises for everything but robots.txt, which must not count as a page that has arrived."""
    (tmp_path / "rules.py").write_text("def is_ban(response): assert response.url.endswith('robots.txt')")
    run = crawl(tmp_path, pages(shop.http, 3), CRAWL_LEASES_RULE="rules.is_ban", ROBOTSTXT_OBEY=True)
    assert "No page has arrived" in run.log.splitlines()[-1]


def test_the_log_does_not_blame_a_short_delay_for_the_slow_pages_of_a_session(shop, tmp_path):
    """The session sends one request at a time, and each takes 0.5 seconds. A delay of 0.02 hardly adds to that."""
    shop.delay = 0.5
    urls = [(url, {"lease_account": "account-7"}) for url in pages(shop.http, 16)]
    run = crawl(tmp_path, urls, DOWNLOAD_DELAY=0.02, CRAWL_LEASES_REQUESTS_PER_PROXY=1)
    assert "is limited by its session" in run.log.splitlines()[-1]
