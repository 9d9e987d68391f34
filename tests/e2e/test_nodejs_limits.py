"""Tests that the log of the npm package names what limits a crawl's speed, and gives the advice that fits.

The limit may be an option, a full pool or the site's rate. `shop` is a fake site, and the pool `six` has six slots.
"""

import pytest
from crawling.limits import Bucket
from crawling.node import connect
from crawling.proxy_sites import apply_site
from crawling.run import pages
from crawling.system import pools
from test_nodejs import FETCH, run

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("npm")]

CRAWL = """
    const fetch = leaseFetch(options);
    for (const { status } of await Promise.all(urls.map((url) => fetch(url)))) assert.equal(status, 200);"""


@pytest.fixture
def crawl(capfd):
    """Fetches all pages at once, and returns the log."""

    def crawl(urls, *flags, **options):
        with connect("six", *flags) as forwarder:
            run(forwarder, FETCH + CRAWL, urls=urls, options=options)
        return capfd.readouterr().err

    return crawl


def test_the_option_concurrency_is_named_only_while_pages_wait_for_it(shop, crawl):
    """The default concurrency is 16, so 64 slow pages wait for it. With a concurrency of 64, none does."""
    shop.delay = 2
    urls = pages(shop.http, 64)
    log = crawl(urls)
    assert "Raise the option concurrency" in log
    assert "nothing to do" not in log
    assert "concurrency" not in crawl(urls, concurrency=64)


def test_a_full_pool_is_one_line_and_no_problem_of_its_sites(web, shop, crawl):
    """Sixty hosts need a lease each, and there are six slots. The log must blame the pool once, and no site."""
    shop.delay = 1
    log = crawl(web.aliases(shop, 60), "--wait=8s")
    assert "None of them has a problem. The speed is limited by the " in log
    # On a busy machine, the API may really be slower than the pool.
    assert "raise their maxLeases" in log or "the lease API, which" in log
    assert log.count("Summary") == 1
    assert "LeaseWarning" not in log


@pytest.mark.parametrize(
    ("flags", "options", "advice"),
    [(["--leases-per-site=1"], {}, "Raise --leases-per-site"), ([], {"session": "a"}, "leave out the option session")],
    ids=["leases", "session"],
)
def test_a_crawl_that_may_use_only_one_exit_is_not_told_to_add_proxies(shop, crawl, flags, options, advice):
    """The rate for each exit limits the crawl. More proxies would not help, because a setting allows it only one."""
    apply_site(shop, maxRequestsPerSecondPerExit=4)
    log = crawl(pages(shop.http, 30), *flags, **options)
    assert advice in log
    assert "more proxies" not in log
    assert "concurrency" not in log


def test_named_sessions_that_wait_for_each_other_are_told_why(web, shop, capfd):
    """By default an exit serves one lease for each site, and this pool has one exit. So the sessions must queue."""
    shop.delay = 5
    text = 'await Promise.all(["a", "b", "c"].map((session) => leaseFetch({ session })(url)));'
    text += 'const fetch = leaseFetch({ session: "d" }); await Promise.all([...Array(10)].map(() => fetch(url)));'
    with pools(web, {"roomy": (web.static[:1], {})}), connect("roomy") as forwarder:
        run(forwarder, FETCH + text, url=shop.http)
    assert "maxLeasesPerTarget" in capfd.readouterr().err


def test_a_rate_that_another_crawl_has_caused_is_explained(shop, crawl):
    """The first crawl teaches the server the site's rate limit.

    The site then drops its limit. So the second crawl is throttled without ever being refused, and must be told why.
    """
    with Bucket(rate=3, burst=3).guarding(shop):
        assert "another crawl" not in crawl(pages(shop.http, 300))
    shop.policy = lambda visit: None
    assert "learned from another crawl of this namespace" in crawl(pages(shop.http, 60))
