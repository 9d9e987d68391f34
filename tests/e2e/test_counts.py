"""Compares the usage that the server counted with the requests that a site saw, and the bytes in its tunnels."""

import asyncio
import gzip
import random
import subprocess
import uuid
from contextlib import asynccontextmanager

import httpx
import pytest
from crawling.run import crawl, pages
from crawling.system import administer, kubectl, wait_for, write_kubeconfig
from crawling.usage import usage
from test_adapters import SYNC_LIBRARIES, TOO_MANY, each_library

from crawl_leases import Client, lease
from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient
from crawl_leases.curl_cffi import AsyncLeaseSession
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")

PAGES = 5
#: The body of a page. It has about 10 kB when it is compressed, and seven times as much before.
TEXT = "".join(f'<li class="product in-stock on-sale">{random.Random(n).random():.12f}</li>\n' for n in range(1300))
GZIP = {"Content-Encoding": "gzip"}
CHUNKED = {"Transfer-Encoding": "chunked"}
PACKED = gzip.compress(TEXT.encode(), 6)
RESPONSES = {
    "large": (200, {}, TEXT * 5),
    "gzip": (200, GZIP, PACKED),
    "chunked": (200, GZIP | CHUNKED, PACKED),
    "new connections": (200, GZIP | {"Connection": "close"}, PACKED),
}


def sites_with(web, responses):
    """Returns a new site for each of the responses, under the same key."""
    sites = {kind: web.site() for kind in responses}
    for kind, site in sites.items():
        site.page = responses[kind]
    return sites


def assert_true_counts(sites):
    for kind, site in sites.items():
        counted = usage(site)
        print(f"{kind}: {counted['bytes'] / site.bytes.total():.2f}")
        assert counted["bytes"] == pytest.approx(site.bytes.total(), rel=0.15), kind
        assert counted["pages"] == PAGES, kind
        assert counted["refusals"] == counted["errors"] == 0, kind


def new_session(library):
    """Returns the library's session with our adapter, to be entered with `with` or `async with`.

    The adapters have no rule, so most libraries read the body only after our adapter has returned the response.
    """
    match library:
        # Without a browser's large keys, the resumed handshakes of curl are much smaller than our estimate.
        case "curl_cffi":
            return CurlSession("six", verify=False, impersonate="chrome")
        case "async curl_cffi":
            return AsyncLeaseSession("six", verify=False, impersonate="chrome")
        case "requests":
            return LeaseSession("six")
        case "httpx":
            return httpx.Client(transport=LeaseTransport("six", verify=False))
        case "async httpx":
            return httpx.AsyncClient(transport=AsyncLeaseTransport("six", verify=False))
        case "aiohttp":
            return lease_session(LeaseMiddleware("six"))
        case "crawlee":
            return LeaseHttpClient("six", impit={"verify": False})


@asynccontextmanager
async def open_session(library):
    if library in SYNC_LIBRARIES:
        with new_session(library) as session:
            yield session
    else:
        async with new_session(library) as session:
            yield session


def as_stream(library, body):
    """Returns the body as the kind of iterator that the library can upload."""

    async def async_parts():
        yield body

    return iter([body]) if library in SYNC_LIBRARIES else async_parts()


async def transfer(library, session, url, body, *, streams):
    """Gets a page, or uploads `body`, and reads the response. With `streams`, it uses streams where the library can."""
    method = "PUT" if body else "GET"
    upload = as_stream(library, body) if body and streams else body
    match library:
        case "requests":
            response = session.request(method, url, data=upload, stream=streams, verify=False)
            _ = response.content
        case "httpx":
            session.request(method, url, content=upload)
        case "async httpx":
            await session.request(method, url, content=upload)
        case "aiohttp":
            response = await session.request(method, url, data=upload, ssl=False)
            await response.read()
        # Crawlee streams only the response.
        case "crawlee" if streams:
            async with session.stream(url, method=method, payload=body) as response:
                async for _ in response.read_stream():
                    pass
        case "crawlee":
            await session.send_request(url, method=method, payload=body)
        case "curl_cffi":
            response = session.request(method, url, content=upload, stream=streams)
            if streams:
                list(response.iter_content())
        case "async curl_cffi":
            response = await session.request(method, url, content=upload, stream=streams)
            if streams:
                await response.acontent()


@each_library
def test_an_adapter_counts_the_bytes_on_the_wire(library, web):
    sites = sites_with(web, RESPONSES | {"upload": None})

    async def main():
        async with open_session(library) as session:
            for kind, site in sites.items():
                for number, url in enumerate(pages(site.https, PAGES)):
                    body = PACKED if kind == "upload" else None
                    await transfer(library, session, url, body, streams=number % 2 == 0)

    asyncio.run(main())
    assert_true_counts(sites)


def test_scrapy_counts_the_bytes_on_the_wire(web, tmp_path):
    sites = sites_with(web, RESPONSES)
    crawl(tmp_path, [url for site in sites.values() for url in pages(site.https, PAGES)])
    assert_true_counts(sites)


def test_each_request_counts_once_whatever_its_verdict(shop):
    shop.break_first(502)
    shop.ban_first(1, TOO_MANY)
    with LeaseSession("six") as session:
        for url in [*pages(shop.https, 3), f"{shop.https}/forbidden", *pages(shop.https, 3)]:
            session.get(url, verify=False)
    refusals = sum(visit.was_refused for visit in shop.visits)
    counted = usage(shop)
    assert len(shop.visits) - refusals > 6, "there was a control request"
    assert counted["pages"] == len(shop.visits) - refusals
    assert counted["refusals"] == refusals
    assert counted["errors"] == shop.proxy_errors


def test_a_body_counts_although_its_lease_has_ended(shop):
    shop.page = (200, CHUNKED, TEXT)
    with LeaseSession("six") as session:
        response = session.get(shop.https, stream=True, verify=False)
    assert response.text == TEXT
    wait_for("the bytes", lambda: usage(shop)["bytes"] > len(TEXT))
    assert usage(shop)["pages"] == 1


def test_a_single_lease_counts_what_its_program_reports(shop):
    with lease("six", target=shop.host) as proxy:
        proxy.ok(bytes=1)
        proxy.ok(bytes=20)
        proxy.error()
        proxy.rate_limited(bytes=300)
        proxy.banned(bytes=4000)
        proxy.rotate()
    # `rotate` counts as the third page. The plus sign drops the counts that are zero.
    assert +usage(shop) == {"pages": 3, "refusals": 2, "errors": 1, "bytes": 4321}


def create_narrow_account(name, subresources, folder):
    """Creates an account that may use these subresources only for the lease `name`, and returns its kubeconfig."""
    version = "rbac.authorization.k8s.io/v1"
    group = {"apiGroups": ["leases.crawl.example.com"]}
    of_one_lease = [f"proxyleases/{subresource}" for subresource in subresources]
    rules = [
        group | {"resources": ["proxyleases"], "verbs": ["create", "get", "delete"]},
        group | {"resources": of_one_lease, "verbs": ["create"], "resourceNames": [name]},
    ]
    binding = {"roleRef": {"kind": "Role", "name": name}, "subjects": [{"kind": "ServiceAccount", "name": name}]}
    administer("POST", "serviceaccounts", {"metadata": {"name": name}}, "v1")
    administer("POST", "roles", {"metadata": {"name": name}, "rules": rules}, version)
    administer("POST", "rolebindings", {"metadata": {"name": name}, **binding}, version)
    kubeconfig = write_kubeconfig(folder, kubectl("create", "token", name).strip())
    can_lease = ["kubectl", "auth", "can-i", "create", "proxyleases", "--quiet", "--kubeconfig", kubeconfig]
    wait_for("the role", lambda: subprocess.run(can_lease).returncode == 0)
    return kubeconfig


@pytest.mark.group("slow")
@pytest.mark.parametrize("subresources", [["renew", "report"], ["renew"]], ids=["named", "no reports"])
def test_a_role_that_may_not_send_batches_counts_each_request_once(shop, tmp_path, subresources):
    name = f"narrow-{uuid.uuid4().hex[:8]}"
    kubeconfig = create_narrow_account(name, subresources, tmp_path)
    with lease("six", target=shop.host, name=name, ttl=10, client=Client(kubeconfig)) as proxy:
        proxy.ok(bytes=1)
        proxy.ok(bytes=20)
        wait_for("the counts", lambda: usage(shop)["bytes"] == 21)
        proxy.ok(bytes=300)
    assert +usage(shop) == {"pages": 3, "bytes": 321}
