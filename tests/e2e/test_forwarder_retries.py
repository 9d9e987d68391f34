"""Tests that programs which know nothing of leases get past a banned exit through the forwarder.

Over plain HTTP, the forwarder sees the refusal and retries through another exit. Over HTTPS it cannot, so the program
retries, as in the first example of docs/crawlers/forwarder.md. `shop` is a fake site.
"""

import re
import time

import pytest
from crawling import REPOSITORY
from crawling.limits import Bucket
from crawling.node import connect
from crawling.run import pages
from crawling.system import cooldowns, kubectl, reserve_port, wait_for
from crawling.web import FORBIDDEN
from test_forwarder import SITE, Forwarder
from test_forwarder_blocks import client

GUIDE = (REPOSITORY / "docs/crawlers/forwarder.md").read_text()
START, EXPORT, WGET, GALLERY_DL = re.findall(r"^```bash\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)[0].splitlines()
FILES = 60
LOGINS = [{"Cookie": "login=1"}, {"Authorization": "Bearer 1"}]


def ban_first_and_limit(shop):
    """Bans the first exit, and allows each other one three requests a second. The front page links to all files."""
    limit = Bucket(rate=3, burst=5)
    links = "".join(f'<a href="/p/{number}.html">{number}</a>' for number in range(FILES))

    def policy(visit):
        if visit.address == shop.addresses()[0]:
            return FORBIDDEN
        front_page = (200, {"Content-Type": "text/html"}, links) if visit.path == "/" else None
        return limit.refusal(visit.address, time.time()) or front_page

    shop.policy = policy


def run_example(line, start, web, shop, folder):
    """Starts the forwarder with the command `start`, and runs one line of the guide through it."""
    web.name(shop, [SITE])
    forwarder = Forwarder(web, folder)
    address = f"127.0.0.1:{reserve_port()}"
    command = start.replace("--pool eu", "--pool six").removesuffix("&").split()
    (folder / "wgetrc").write_text("ca_certificate = ca.crt\nquiet = on\n")
    with forwarder.running(*command, without_auth=address):
        script = f"{EXPORT.replace('127.0.0.1:3129', address)}\n{line}"
        forwarder.run("bash", "-ec", script, WGETRC="wgetrc", HOME=str(folder))


@pytest.mark.group("slow")
@pytest.mark.needs("wget")
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_wget_gets_every_file_although_the_first_exit_is_banned(scheme, web, shop, tmp_path):
    ban_first_and_limit(shop)
    start = START if scheme == "https" else START.replace("--rotate", "")
    run_example(WGET.replace("https:", f"{scheme}:"), start, web, shop, tmp_path)
    assert len(list((tmp_path / SITE).rglob("*.html"))) == FILES + 1


@pytest.mark.group("slow")
@pytest.mark.needs("gallery-dl")
def test_gallery_dl_gets_every_image_although_the_first_exit_is_banned(web, shop, tmp_path):
    shop.ban_first()
    shop.page = 200, {"Content-Type": "image/jpeg"}, b"\xff\xd8\xff" + bytes(100)
    (tmp_path / "urls.txt").write_text("".join(f"https://{SITE}/{number}.jpg\n" for number in range(12)))
    run_example(GALLERY_DL, START, web, shop, tmp_path)
    assert len(list(tmp_path.rglob("*.jpg"))) == 12


def cut_first(shop):
    """Makes the site cut each connection of the first exit that visits it."""
    exits = []

    def latency(exit):
        exits.append(exit)
        if exit == exits[0]:
            raise OSError("the site cuts this exit")
        return 0

    shop.latency = latency


@pytest.mark.group("slow", main=["403"])
@pytest.mark.parametrize("failure", ["403", "429", "500", "cut"])
def test_a_client_without_retries_gets_every_page_although_the_first_exit_fails(failure, shop):
    if failure == "cut":
        cut_first(shop)
    else:
        shop.ban_first(1, (int(failure), {}, "Not for you"))
    with connect("six") as forwarder, client(forwarder) as session:
        assert [session.get(url).status_code for url in pages(shop.http, 12)] == [200] * 12


@pytest.mark.group("slow")
@pytest.mark.parametrize("good_pages", [0, 3])
def test_a_page_that_is_forbidden_to_everybody_reaches_the_program_and_costs_no_exit(good_pages, shop):
    with connect("six") as forwarder, client(forwarder) as session:
        for url in pages(shop.http, good_pages):
            assert session.get(url).ok
        response = session.get(f"{shop.http}/forbidden")
        assert (response.status_code, response.text) == (403, FORBIDDEN[2])
        assert len(shop.addresses()) > 1
        wait_for("the status", lambda: "(403)" in kubectl("px", "why", "--pool", "six", "--site", shop.host))
    assert not cooldowns(shop)


@pytest.mark.group("slow")
def test_the_program_gets_the_first_response_if_the_retries_are_refused_for_their_signature(shop):
    """The site fails once, and then refuses each retry, as if the request's signature were valid only once."""
    shop.policy = lambda _: FORBIDDEN if len(shop.visits) > 1 else (500, {}, "Oops")
    with connect("six") as forwarder, client(forwarder) as session:
        response = session.get(shop.http, headers={"X-Nonce": "1"})
    assert (response.status_code, response.text) == (500, "Oops")
    assert len(shop.visits) > 1


@pytest.mark.group("slow")
def test_a_post_and_a_request_with_a_login_are_sent_once(shop):
    """The forwarder repeats neither a POST nor a session's GET. After a 429, that holds for a GET with a login too."""
    statuses = {"/forbidden": 403, "/crash": 500, "/limited": 429}
    with connect("six") as forwarder, client(forwarder) as session, client(forwarder, "account") as account:
        for path, status in statuses.items():
            url = shop.http + path
            responses = [session.post(url), session.post(url, "order"), account.get(url)]
            responses += [session.get(url, headers=login) for login in LOGINS if status == 429]
            assert {response.status_code for response in responses} == {status}
            assert sum(visit.path == path for visit in shop.visits) == len(responses)


@pytest.mark.group("slow")
@pytest.mark.parametrize("login", LOGINS, ids=["cookie", "token"])
@pytest.mark.parametrize("status", [403, 500])
def test_a_page_that_fails_only_for_an_account_does_not_move_its_login(login, status, shop):
    """/admin fails only with the login, which is no fault of the exit. So no request may use another address."""
    (name,) = map(str.lower, login)
    shop.policy = lambda visit: (status, {}, "No") if visit.path == "/admin" and name in visit.headers else None
    with connect("six") as forwarder, client(forwarder) as session:
        statuses = [session.get(f"{shop.http}/{path}", headers=login).status_code for path in ("admin", "account")]
    assert statuses == [status, 200]
    assert len(shop.addresses()) == 1


@pytest.mark.group("slow")
@pytest.mark.parametrize("status", [403, 502, 503])
def test_a_client_with_a_cookie_gets_every_page_although_its_exit_fails(status, shop):
    shop.ban_first(1, (status, {}, "Not for you"))
    with connect("six") as forwarder, client(forwarder) as session:
        assert [session.get(url, headers=LOGINS[0]).status_code for url in pages(shop.http, 12)] == [200] * 12
    assert all("cookie" in visit.headers for visit in shop.visits if not visit.was_refused)


@pytest.mark.group("slow")
def test_the_leases_of_retries_do_not_spread_the_requests_of_a_login(shop):
    """The retries of /forbidden make the forwarder take several leases, but requests with a cookie must keep to one.

    That lease may change its exit once meanwhile, as it does on any site.
    """
    with connect("six") as forwarder, client(forwarder) as session:
        assert session.get(f"{shop.http}/forbidden").status_code == 403
        exits = [session.get(url, headers={"Cookie": "login=1"}).text for url in pages(shop.http, 8)]
    assert len(set(exits)) <= 2
