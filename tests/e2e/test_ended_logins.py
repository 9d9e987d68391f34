"""Tests that a program keeps its cookies, and loses its idle connections, when the login of a lease ends.

The pools have one slot. So a request for another account or site ends the present lease at once.
"""

import pytest
from crawling import gate
from crawling.run import Run, crawl, pages
from crawling.system import pools, wait_for
from crawling.usage import usage
from login_sites import has_cookie, set_cookie
from playwright.sync_api import sync_playwright
from test_adapters import client, each_library
from test_browsers import launch_arguments
from test_crawls import IN_BROWSER, browser  # noqa: F401
from test_ended_leases import end_lease

from crawl_leases._lease.holding import Holding
from crawl_leases.playwright import lease_context

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")
HANDLERS = {
    "default": "scrapy.core.downloader.handlers.http11.HTTP11DownloadHandler",
    "aiohttp": "scrapy.core.downloader.handlers._aiohttp.AiohttpDownloadHandler",
    "httpx": "scrapy.core.downloader.handlers._httpx.HttpxDownloadHandler",
}
#: The number of leases that a crawl uses one after the other.
LEASES = 10


@pytest.fixture(params=[True, False], ids=["per-lease", "one-password"])
def one_slot(web, request):
    """The name of a pool with one slot, once for each kind of login."""
    name = f"turns-{request.param_index}"
    with pools(web, {name: (web.static[:1], {"maxLeases": 1})}, per_lease=request.param):
        yield name


@pytest.fixture
def patient_proxies(monkeypatch):
    """The proxies close no tunnel during the test, so that only the client can."""
    monkeypatch.setattr(gate, "CLOSE_TUNNELS_AFTER", 900)


def keep_accounts(site):
    """Lets /login set a cookie. All other paths say whether they have got it."""

    def policy(visit):
        if visit.path == "/login":
            return 200, set_cookie(visit), "welcome"
        return 200, {}, "your orders" if has_cookie(visit) else "please log in"

    site.policy = policy


def in_order(requests):
    (url, meta), *rest = requests
    return [(url, meta | {"then": rest})]


def accounts_in_turns(site):
    """Ann logs in, Bob takes the slot, and Ann comes back."""
    keep_accounts(site)
    accounts = {"/login": "ann", "/bob": "bob", "/ann": "ann"}
    return in_order([(site.https + path, IN_BROWSER | {"lease_account": name}) for path, name in accounts.items()])


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_an_account_of_scrapy_playwright_keeps_its_cookies_across_leases(one_slot, shop, browser, tmp_path):  # noqa: F811
    run = crawl(tmp_path, accounts_in_turns(shop), **browser, CRAWL_LEASES_POOL=one_slot)
    assert "your orders" in run.results[f"{shop.https}/ann"]["text"]
    assert "please log in" in run.results[f"{shop.https}/bob"]["text"]


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_an_account_keeps_its_cookies_in_a_browser_that_may_be_remote(shop, browser, tmp_path):  # noqa: F811
    """With two contexts, Ann's first one has to close before her second one can open."""
    provider = "scrapy_playwright.provider.PlaywrightBrowserProvider"
    settings = {"CRAWL_LEASES_POOL": "one", "PLAYWRIGHT_BROWSER_PROVIDER": provider, "PLAYWRIGHT_MAX_CONTEXTS": 2}
    run = crawl(tmp_path, accounts_in_turns(shop), **browser, **settings)
    assert "your orders" in run.results[f"{shop.https}/ann"]["text"]
    assert "please log in" in run.results[f"{shop.https}/bob"]["text"]


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_a_page_that_a_spider_keeps_works_after_the_end_of_its_login(web, shop, browser, tmp_path):  # noqa: F811
    """The other site takes the slot, and answers only when the proxy or the client has closed the page's tunnels."""
    keep_accounts(shop)
    other = web.site()
    other.delay = 0.5
    other.policy = lambda _: (302, {"Location": "/"}, "") if shop.open_connections else None
    script = "async () => (await fetch('/orders')).text()"
    meta = IN_BROWSER | {"lease_account": "ann", "inline": other.https, "script": script}
    run = crawl(tmp_path, [(f"{shop.https}/login", meta)], **browser, CRAWL_LEASES_POOL="one", REDIRECT_MAX_TIMES=200)
    assert run.results["script"]["text"] == "your orders"
    assert usage(shop)["bytes"] == pytest.approx(shop.bytes.total(), rel=0.2)


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_a_tab_keeps_its_connection_while_another_tab_visits_another_host(web, shop):
    """The two hosts have a lease each on the context's exit, and so two logins."""
    other = web.site()
    with (
        pools(web, {"tabs": (web.static[:1], {"maxLeases": 2})}),
        sync_playwright() as playwright,
        lease_context(playwright.chromium.launch(**launch_arguments()), "tabs") as context,
    ):
        page = context.new_page()
        page.goto(shop.http)
        shop.delay = 2
        page.evaluate("() => { window.slow = fetch('/slow', {method: 'POST'}).then(it => it.status); }")
        wait_for("the request", lambda: any(visit.path == "/slow" for visit in shop.visits))
        context.new_page().goto(other.http)
        assert page.evaluate("window.slow") == 200
    assert [visit.path for visit in shop.visits].count("/slow") == 1


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
@pytest.mark.parametrize("connection", ["http-kept", "http-new", "https-new"])
def test_a_page_returns_to_its_exit_if_its_lease_has_ended_unnoticed(web, shop, connection, monkeypatch):
    """A click, the page's own requests and a `goto` are each the first to use an ended login."""
    # Otherwise the answer to a report could tell the client of the end before the proxy does.
    monkeypatch.setattr(Holding, "check_lease", lambda *_: None)
    scheme, _, age = connection.partition("-")
    url = getattr(shop, scheme)
    headers = {"Connection": "close"} if age == "new" else {}
    shop.page = (200, headers, '<link rel="icon" href="data:,"><form method="post" action="/order"><button>Buy')
    other = web.site()
    uploads = """Promise.all([1, 2, 3].map(async () => {
        const options = {method: "PUT", body: "x".repeat(1e5), signal: AbortSignal.timeout(30_000)};
        return (await fetch("/upload", options)).status;
    }))"""
    with (
        sync_playwright() as playwright,
        lease_context(playwright.chromium.launch(**launch_arguments()), "six", ignore_https_errors=True) as context,
    ):
        page = context.new_page()
        page.goto(url)
        end_lease(other)
        with page.expect_navigation() as navigation:
            page.get_by_role("button").click()
        assert navigation.value.status == 200
        end_lease(other)
        assert page.evaluate(uploads) == [200, 200, 200]
        end_lease(other)
        assert page.goto(f"{url}/last").status == 200
    assert [visit.path for visit in shop.visits] == ["/", "/order", "/upload", "/upload", "/upload", "/last"]
    assert [len(visit.body) for visit in shop.visits if visit.path == "/upload"] == [100_000] * 3
    assert len(shop.addresses()) == 1


@pytest.mark.group("browsers")
@pytest.mark.needs("chromium")
def test_a_page_that_a_spider_keeps_works_if_its_lease_has_ended_unnoticed(web, shop, browser, tmp_path):  # noqa: F811
    """The script waits for /wait, whose tunnel is cut when the lease has ended."""
    shop.page = (200, {"Connection": "close"}, "page")
    slow = web.site()
    slow.delay = 60
    script = f"""async () => {{
        await fetch("{slow.https}/wait").catch(() => {{}});
        return (await fetch("/orders")).status;
    }}"""
    meta = IN_BROWSER | {"lease_account": "ann", "script": script}
    with Run(tmp_path, [(f"{shop.https}/login", meta)], **browser, CRAWL_LEASES_POOL="six") as run:
        wait_for("the script", lambda: slow.visits)
        # Otherwise the answer to a report would tell the client of the end before the proxy does.
        wait_for("the last report", lambda: usage(shop)["bytes"] >= shop.bytes.total() + slow.bytes.total())
        end_lease(web.site())
    assert run.results["script"]["text"] == 200
    assert len({*shop.addresses(), *slow.addresses()}) == 1


@pytest.mark.group("more-crawls")
@pytest.mark.usefixtures("patient_proxies")
@pytest.mark.parametrize("handler", HANDLERS)
def test_scrapy_closes_the_connections_of_ended_logins(shop, tmp_path, handler):
    connections = []
    shop.policy = lambda _: connections.append(shop.open_connections)
    requests = [(url, {"lease_account": str(number % 2)}) for number, url in enumerate(pages(shop.https, LEASES))]
    run = crawl(tmp_path, in_order(requests), CRAWL_LEASES_POOL="one", DOWNLOAD_HANDLERS={"https": HANDLERS[handler]})
    assert len(run.parsed) == LEASES
    assert max(connections) < LEASES / 2


@pytest.mark.group("slow")
@pytest.mark.usefixtures("patient_proxies")
@each_library
def test_an_adapter_keeps_its_cookies_and_closes_the_connections_of_ended_logins(web, shop, library):
    keep_accounts(shop)
    other = web.site()
    with client(library, "one", session=shop.host) as fetch:
        fetch(f"{shop.https}/login")
        for _ in range(LEASES // 2):
            assert [fetch(other.https), fetch(shop.https)] == [200, 200]
        wait_for("the end of the old connections", lambda: shop.open_connections + other.open_connections == 1)
    # Crawlee keeps cookies in the sessions of a crawler, and aiohttp keeps none for an IP address.
    assert has_cookie(shop.visits[-1]) or library in ("crawlee", "aiohttp")
