"""Tests that Scrapy's stop, its filters, its retries and its limit on memory work as they do without our middleware.

`shop` is a fake site. A job folder is Scrapy's JOBDIR, in which a stopped crawl saves its queue. A chain is a request
with all the redirects that follow from it.
"""

import re
import signal
from collections import Counter

import pytest
import scrapy
from crawling.run import MIDDLEWARE, Run, crawl, pages
from crawling.system import wait_for
from crawling.web import FORBIDDEN

pytestmark = pytest.mark.group("more-crawls")

LIMITED = (429, {"Retry-After": "1"}, "Slow down")
LONG_PAUSE = (429, {"Retry-After": "100"}, "Come back later")
REACTORS = ["twisted.internet.asyncioreactor.AsyncioSelectorReactor", "twisted.internet.epollreactor.EPollReactor"]
#: The middlewares of a crawl that closes its spider as soon as all requests have left the scheduler.
CLOSES_AT_ONCE = {**MIDDLEWARE, "crawling.spider.ClosesSpider": 1}
needs_scrapy_2_20 = pytest.mark.skipif(scrapy.version_info < (2, 20), reason="this is new in Scrapy 2.20")


def redirect(target):
    return 302, {"Location": target}, ""


def visits(site):
    return Counter(visit.path for visit in site.visits)


@pytest.mark.parametrize("reactor", REACTORS)
@pytest.mark.parametrize("refusal", [FORBIDDEN, LIMITED], ids=["ban", "rate-limit"])
def test_a_stop_finishes_the_pages_that_have_left_the_scheduler(shop, tmp_path, refusal, reactor):
    shop.ban_first(1, refusal)
    urls = pages(shop.http, 12)
    run = crawl(tmp_path, urls, DOWNLOADER_MIDDLEWARES=CLOSES_AT_ONCE, TWISTED_REACTOR=reactor)
    assert run.parsed == set(urls)
    assert "dropped" not in run.log
    assert all(result["meta"]["lease_exit_ip"] in result["text"] for result in run.results.values())


def test_a_stop_waits_for_a_proxy_that_is_busy_with_a_slow_download(shop, tmp_path):
    """The first download takes eight seconds, and the other two pages wait for its proxy.

    That is longer than CRAWL_LEASES_STOP_WAIT, but the stop must not drop them while a download is running.
    """
    shop.latency = lambda exit: 0 if shop.visits else 8
    urls = pages(shop.http, 3)
    settings = {"CRAWL_LEASES_MAX": 1, "CRAWL_LEASES_REQUESTS_PER_PROXY": 1, "CRAWL_LEASES_STOP_WAIT": 6}
    assert crawl(tmp_path, urls, DOWNLOADER_MIDDLEWARES=CLOSES_AT_ONCE, **settings).parsed == set(urls)


def test_a_stop_counts_the_pages_that_it_drops(shop, tmp_path):
    """The site asks for a pause of 100 seconds, and the stop waits for two. So all twelve pages are dropped."""
    shop.policy = lambda visit: LONG_PAUSE
    run = crawl(tmp_path, pages(shop.http, 12), DOWNLOADER_MIDDLEWARES=CLOSES_AT_ONCE, CRAWL_LEASES_STOP_WAIT=2)
    assert "'crawl_leases/dropped': 12" in run.log
    assert "'crawl_leases/gave_up': 12" in run.log
    assert "WARNING: the stop has dropped 12 " in run.log
    assert "raise CRAWL_LEASES_STOP_WAIT" in run.log
    assert "12 pages dropped at the stop" in run.log.splitlines()[-1]


def test_a_job_folder_saves_pages_at_a_stop_but_not_their_files(web, shop, tmp_path):
    """At the stop, three pages and a product's two files wait for a long pause.

    The pages go back to the job folder, so they have no result. A pipeline and a callback have requested the files past
    the scheduler, so those two can only be dropped, with a warning each.
    """
    closed = web.site()
    closed.policy = lambda visit: LONG_PAUSE
    shop.policy = lambda visit: LONG_PAUSE if visit.path.startswith("/file") else None
    product = (f"{shop.http}/product", {"files": [f"{shop.http}/file/0"], "inline": f"{shop.http}/file/1"})
    files = {"ITEM_PIPELINES": {"scrapy.pipelines.files.FilesPipeline": 1}, "FILES_STORE": "files"}
    urls = pages(closed.http, 3)
    with Run(tmp_path, [product, *urls], JOBDIR="job", CRAWL_LEASES_STOP_WAIT=2, **files) as run:
        wait_for("the product", lambda: closed.visits and run.parsed)
        run.process.send_signal(signal.SIGTERM)
    assert "'crawl_leases/dropped': 2" in run.log
    assert "healthy" not in run.log
    assert all(f"WARNING: the request for {url} is dropped" in run.log for url in pages(shop.http, 2, "file"))
    assert "'scheduler/unserializable'" not in run.log
    assert run.results.keys().isdisjoint(urls)


@needs_scrapy_2_20
def test_a_second_ctrl_c_ends_the_wait(shop, tmp_path):
    shop.policy = lambda visit: LONG_PAUSE
    with Run(tmp_path, pages(shop.http, 12), CRAWL_LEASES_STOP_WAIT=1000) as run:
        wait_for("a refusal", lambda: shop.visits)
        run.process.send_signal(signal.SIGINT)
        wait_for("the stop", lambda: "Closing spider" in run.log)
        run.process.send_signal(signal.SIGINT)
    assert "Spider closed (shutdown)" in run.log
    assert "raise CRAWL_LEASES_STOP_WAIT" not in run.log


def test_a_throttled_crawl_does_not_peek_into_its_queues(shop, tmp_path):
    """A peek corrupts a queue on disk in queuelib 1.10."""
    shop.policy = lambda visit: LIMITED if len(shop.visits) <= 2 else None
    urls = pages(shop.http, 20)
    settings = {"CONCURRENT_REQUESTS": 2, "CRAWL_LEASES_MAX": 1, "CRAWL_LEASES_POOL": "one", "JOBDIR": "job"}
    queues = dict.fromkeys(["SCHEDULER_DISK_QUEUE", "SCHEDULER_START_DISK_QUEUE"], "crawling.spider.NotesPeeks")
    assert crawl(tmp_path, urls, **settings, **queues).parsed == set(urls)
    assert not (tmp_path / "peeked").exists()


def test_retries_from_a_job_folder_obey_the_duplicates_filter(shop, tmp_path):
    """The first crawl saves four refused pages. In the second, all four redirect to the same target.

    Their retries must not switch the duplicates filter off, so it lets one redirect pass, and drops three.
    """
    shop.policy = lambda visit: LIMITED
    run = crawl(tmp_path, pages(shop.http, 4), JOBDIR="job", DOWNLOADER_MIDDLEWARES=CLOSES_AT_ONCE)
    assert run.results == {}
    assert "dropped" not in run.log
    shop.policy = lambda visit: None if visit.path == "/target" else redirect("/target")
    run = crawl(tmp_path, [], JOBDIR="job")
    assert run.parsed == {f"{shop.http}/target"}
    assert "'dupefilter/filtered': 3" in run.log


@pytest.mark.parametrize("job_folder", [None, "job"])
def test_a_chain_that_starts_again_passes_only_its_own_redirects(shop, tmp_path, job_folder):
    """The hops /a2 and /b1 are refused once, so both chains start again.

    The duplicates filter must let them repeat their own redirects. It must still drop the new one from /b1 to /seen,
    which the crawl has already requested.
    """
    moved = {"/a": "/a1", "/a1": "/a2", "/b": "/b1", "/b1": "/seen"}

    def policy(visit):
        if visit.path in ("/a2", "/b1") and visits(shop)[visit.path] == 1:
            return FORBIDDEN
        return redirect(moved[visit.path]) if visit.path in moved else None

    shop.policy = policy
    run = crawl(tmp_path, [shop.http + path for path in ("/seen", "/a", "/b")], JOBDIR=job_folder)
    assert run.parsed == {f"{shop.http}/seen", f"{shop.http}/a2"}
    assert "'dupefilter/filtered': 1" in run.log
    keys = {key for result in run.results.values() for key in result["meta"] if key.startswith("lease_")}
    assert keys <= {"lease_exit_ip", "lease_retries"}


@pytest.mark.parametrize(("retry_times", "retried"), [(2, set()), (8, {"crash"})])
def test_scrapy_adds_only_the_retries_above_ours(shop, tmp_path, retry_times, retried):
    """Our middleware retries both bad pages twice, and these retries count towards Scrapy's RETRY_TIMES.

    So Scrapy's own middleware, which logs "Retrying", acts only if its limit is higher, and then only for the 500.
    """
    urls = [*pages(shop.https, 5), f"{shop.https}/crash", f"{shop.https}/forbidden"]
    run = crawl(tmp_path, urls, CRAWL_LEASES_RETRY_TIMES=2, RETRY_TIMES=retry_times, RETRY_HTTP_CODES=[403, 500])
    assert set(re.findall(r"Retrying <GET .*/(\w+)>", run.log)) == retried
    assert len(run.results) == len(urls)


def test_a_spider_that_asks_for_robots_txt_ends_although_it_gets_only_a_ban_page(shop, tmp_path):
    shop.policy = lambda visit: (200, {}, "Solve this captcha") if visit.path == "/robots.txt" else None
    urls = pages(shop.http, 20)
    run = crawl(tmp_path, [f"{shop.http}/robots.txt", *urls], ROBOTSTXT_OBEY=True, CRAWL_LEASES_RETRY_TIMES=1)
    assert run.parsed == set(urls)
    assert "dont_obey_robotstxt" not in str(run.results)


def test_the_limit_on_memory_holds_while_another_site_waits(web, shop, tmp_path):
    """Fifty pages of another site wait, while each large page stays in its callback for a second.

    Scrapy must still stop sending requests when the responses in callbacks exceed its limit on memory.
    """
    waiting = web.site()
    waiting.policy = lambda visit: LONG_PAUSE
    shop.page = (200, {}, "x" * 500_000)
    urls = pages(shop.http, 60)
    slow = [(url, {"seconds": 1}) for url in urls]
    with Run(tmp_path, pages(waiting.http, 50) + slow, CONCURRENT_REQUESTS=4, JOBDIR="job") as run:
        wait_for("the large pages", lambda: len(shop.visits) == len(urls), timeout=120)
        run.process.send_signal(signal.SIGINT)
    # Scrapy's limit of 5 MB allows ten of these pages in callbacks, and the requests that have begun come on top.
    assert max(result["meta"]["in_callbacks"] for result in run.results.values()) <= 20
