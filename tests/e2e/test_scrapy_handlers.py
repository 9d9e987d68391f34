"""Tests our middleware with Scrapy's download handlers and their kinds of responses.

The middleware uses some private names of the handlers, so other tests check what it does if a new version lacks one.
"""

import gzip
import re
import shutil
from pathlib import Path
from random import Random

import pytest
from crawling.run import MIDDLEWARE, crawl, pages
from crawling.web import CAPTCHA, DIRECT, EXITS, FORBIDDEN
from test_crawls import IN_BROWSER, browser  # noqa: F401
from test_proxy_failures import POOL, REACTORLESS, USED_UP, lines, vendor  # noqa: F401

import crawl_leases

CHOOSES_LATER = {"DOWNLOADER_MIDDLEWARES": MIDDLEWARE | {"crawling.spider.ChoosesHandler": 950}}
EPOLL = {"TWISTED_REACTOR": "twisted.internet.epollreactor.EPollReactor"}
#: The body of a page. It is too large for a block page, and Scrapy decompresses it in a thread.
LARGE = Random(1).randbytes(30_000).hex()


def with_named_handler(site, name, meta):
    """The spider names the handler of one request, and a middleware behind ours that of the other."""
    return [(f"{site.https}/{key}", meta | {key: name}) for key in ("download_handler", "later_handler")]


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_a_named_browser_uses_the_leased_exits(shop, browser, tmp_path):  # noqa: F811
    named = {"browser": browser.pop("DOWNLOAD_HANDLERS")["https"]}
    urls = with_named_handler(shop, "browser", IN_BROWSER)
    run = crawl(tmp_path, urls, DOWNLOAD_HANDLERS_BY_NAME=named, ROBOTSTXT_OBEY=True, **browser, **CHOOSES_LATER)
    assert len(run.parsed) == 2
    assert set(shop.addresses()) <= set(EXITS)
    assert not any("proxy-authorization" in visit.headers for visit in shop.visits)


@pytest.mark.group("more-crawls")
def test_known_named_handlers_use_the_leased_exits_despite_no_proxy(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    named = {
        "curl": "scrapy_impersonate.ImpersonateDownloadHandler",
        "aiohttp": "scrapy.core.downloader.handlers._aiohttp.AiohttpDownloadHandler",
        "httpx": "scrapy.core.downloader.handlers._httpx.HttpxDownloadHandler",
    }
    urls = [(f"{shop.http}/{name}", {"download_handler": name, "impersonate": "chrome"}) for name in [*named, "https"]]
    run = crawl(tmp_path, urls, DOWNLOAD_HANDLERS_BY_NAME=named)
    assert len(run.parsed) == len(urls)
    assert set(shop.addresses()) <= set(EXITS)


def test_an_unknown_named_handler_sends_only_requests_that_want_no_proxy(shop, tmp_path):
    refused = with_named_handler(shop, "own", {})
    urls = [*refused, (f"{shop.https}/direct", {"download_handler": "own", "proxy": None}), f"{shop.https}/usual"]
    run = crawl(tmp_path, urls, DOWNLOAD_HANDLERS_BY_NAME={"own": "crawling.spider.IgnoresProxy"}, **CHOOSES_LATER)
    assert {visit.path: visit.address == DIRECT for visit in shop.visits} == {"/direct": True, "/usual": False}
    assert all("CRAWL_LEASES_ALLOWED_HANDLERS" in run.results[url]["error"] for url, _ in refused)


@pytest.mark.group("more-crawls")
def test_the_login_of_the_lease_replaces_one_in_proxy_headers(shop, tmp_path):
    meta = {"proxy_headers": {"Proxy-Authorization": "Basic b2xkOm9sZA==", "X-Country": "de"}, "dont_retry": True}
    assert len(crawl(tmp_path, [(shop.http, meta), (shop.https, meta)]).parsed) == 2
    # Over plain HTTP, the fake proxy passes the header on. Over HTTPS, it stays in the CONNECT.
    assert {visit.headers.get("x-country") for visit in shop.visits} == {"de", None}


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("settings", [{}, EPOLL], ids=["asyncio", "epoll"])
def test_a_rule_reads_large_compressed_pages(shop, tmp_path, settings):
    def compressed(text):
        return 200, {"Content-Encoding": "gzip"}, gzip.compress(text.encode())

    shop.page = compressed(LARGE)
    shop.ban_first(response=compressed(f"{LARGE} captcha"))
    run = crawl(tmp_path, pages(shop.https, 8), **settings)
    assert [result.get("text") == LARGE for result in run.results.values()] == [True] * 8


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("settings", [{"CRAWL_LEASES_RULE": None}, {}, REACTORLESS], ids=["no-rule", "rule", "aiohttp"])
def test_a_body_file_has_only_the_bytes_of_the_good_response(shop, tmp_path, settings):
    bodies = {"/empty": "", "/small": "<p>A</p>", "/large": LARGE, "/limited": "B", "/refused": "C"}
    first = {"/limited": (429, {}, "Slow down"), "/refused": FORBIDDEN if "CRAWL_LEASES_RULE" in settings else CAPTCHA}
    shop.policy = lambda visit: first.pop(visit.path, (200, {}, bodies[visit.path]))
    run = crawl(tmp_path, [(shop.https + path, {"body_file": path[1:]}) for path in bodies], **settings)
    assert len(run.parsed) == len(bodies)
    assert {path: (tmp_path / path[1:]).read_text() for path in bodies} == bodies


@pytest.mark.group("more-crawls")
def test_a_control_request_leaves_the_body_file_of_its_page_alone(shop, tmp_path, monkeypatch):
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    shop.policy = lambda visit: (200, {}, f"visit {len(shop.visits)}") if visit.path == "/good" else None
    urls = [(f"{shop.https}/good", {"body_file": "good"}), f"{shop.https}/forbidden"]
    run = crawl(tmp_path, urls, CONCURRENT_REQUESTS=1)
    assert "crawl_leases/control_requests" in run.log
    assert (tmp_path / "good").read_text() == run.results[f"{shop.https}/good"]["text"]
    assert not list(temporary.iterdir())


def lose_name(folder, name):
    """Makes a crawl in this folder behave as if its library lacked this private name.

    The crawl imports a copy of our client, in which the name is replaced with one that does not exist.
    """
    copy = shutil.copytree(Path(crawl_leases.__file__).parent, folder / "crawl_leases")
    for file in copy.glob("_private/*.py"):
        file.write_text(re.sub(rf"\b{name}\b", f"{name}_of_old", file.read_text()))


def warnings_about_names(run):
    return re.findall(r"WARNING: .* lacks \S+, so ", run.log)


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("name", ["_get_handler", "_pool", "_wrappedEndpoint", "_timeout", "_timeouts"])
def test_a_missing_private_name_causes_one_warning_and_changes_no_verdict(vendor, shop, tmp_path, name):  # noqa: F811
    def outcome():
        """Sends a form past two refused tunnels. Returns the number of warnings, and the stats with the middleware's
        verdicts.
        """
        vendor.refuse(USED_UP, "HTTP/1.1 502 Bad Gateway\r\n\r\n")
        # A form is sent again only if it is certain that the site has not got it.
        run = crawl(tmp_path, [(f"{shop.https}/form", {"method": "POST"})], **POOL, RETRY_TIMES=0)
        assert run.parsed
        assert set(re.findall(r"the proxy answered (\d+)", run.log)) == {"407", "502"}
        return len(warnings_about_names(run)), re.findall(r"'crawl_leases/verdict/.*", run.log)

    # A 502 has another verdict once the server knows that the host has worked, so both crawls must begin with that.
    outcome()
    warnings, verdicts = outcome()
    assert warnings == 0
    assert verdicts
    lose_name(tmp_path, name)
    assert outcome() == (1, verdicts)


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.parametrize("name", ["_get_handler", "context_wrappers", "browser_type_name"])
def test_a_browser_sends_nothing_without_a_name_that_its_proxy_needs(shop, browser, tmp_path, name):  # noqa: F811
    lose_name(tmp_path, name)
    (result,) = crawl(tmp_path, [(shop.https, IN_BROWSER)], **browser).results.values()
    assert name in result["error"]
    assert shop.visits == []


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.parametrize("name", ["_create_page", "_maybe_future_from_coro", "_download_request_with_page"])
def test_a_browser_crawls_with_one_warning_without_another_name(shop, browser, tmp_path, name):  # noqa: F811
    lose_name(tmp_path, name)
    shop.ban_first()
    run = crawl(tmp_path, [(shop.https, IN_BROWSER)], PLAYWRIGHT_MAX_CONTEXTS=1, **browser)
    assert run.parsed
    assert len(warnings_about_names(run)) == 1
    assert DIRECT not in shop.addresses()
