"""Tests that the forwarder recognises known block pages in plain HTTP, and accepts the names of blocks from clients.

A client that takes turns posts to `/turn` around each request. It tells the forwarder what the last response was, and
is told which exit to use next, or to stop. An anonymous turn tests another exit without the session's identity.
"""

import gzip

import pytest
import requests
from crawling.failures.answers import block_pages
from crawling.node import connect
from crawling.run import pages
from crawling.system import cooldowns, kubectl, wait_for
from crawling.usage import usage


def block_page(name):
    page = next(page for page in block_pages() if page.code == name)
    return page.status, page.headers, page.body


def client(forwarder, user="-"):
    """A plain session of requests that uses the forwarder. The user name `-` asks for no sticky session."""
    session = requests.Session()
    session.trust_env = False
    session.proxies = {"http": forwarder.replace("//", f"//{user}:x@")}
    return session


def wait_until_named(shop, name):
    why = ["px", "why", "--pool", "six", "--site", shop.host]
    wait_for("the name of the block", lambda: name in kubectl(*why))


@pytest.mark.group("more-crawls", main=["imperva"])
@pytest.mark.parametrize("name", ["imperva", "google", "kasada", "cloudflare-pay-per-crawl", "linkedin"])
def test_a_block_page_is_retried_through_another_exit(shop, name, capfd):
    status, headers, body = block_page(name)
    shop.ban_first(2, (status, {**headers, "Content-Encoding": "gzip"}, gzip.compress(body.encode())))
    with connect("six", "--log-connections") as forwarder, client(forwarder) as session:
        for url in pages(shop.http, 12):
            response = session.get(url)
            assert response.text.startswith("Hello")
            assert "Px-Block" not in response.headers
        wait_until_named(shop, name)
    assert cooldowns(shop) <= set(shop.addresses()[:2])
    log = capfd.readouterr().err
    assert f'"block":"{name}"' in log
    assert log.count(f"({name})") == 1


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(
    ("user", "flags"), [("account", []), ("site={}", []), ("-", ["--keep-exits", "--leases-per-site=1"])]
)
def test_a_client_that_keeps_its_exit_gets_a_challenge_at_once(shop, user, flags, capfd):
    status, headers, body = block_page("kasada")
    shop.policy = lambda _: (status, headers, body)
    with connect("six", *flags) as forwarder, client(forwarder, user.format(shop.host)) as session:
        for url in pages(shop.http, 5):
            response = session.get(url)
            assert response.headers["Px-Block"] == "kasada"
            assert response.text == body
    assert len(shop.visits) == 5
    assert len(shop.addresses()) == 1
    assert cooldowns(shop) == set()
    assert capfd.readouterr().err.count("Only a browser can help") == 1


def test_a_post_is_not_repeated_and_counts_as_a_refusal(shop):
    shop.policy = lambda _: block_page("imperva")
    with connect("six") as forwarder, client(forwarder) as session:
        assert session.post(shop.http, "order").headers["Px-Block"] == "imperva"
    assert len(shop.visits) == 1
    counts = wait_for("the usage", lambda: usage(shop))
    assert (counts["pages"], counts["refusals"]) == (0, 1)


@pytest.mark.group("more-crawls")
def test_a_flag_turns_the_table_off_and_a_site_cannot_set_the_mark(shop):
    status, headers, body = block_page("imperva")
    shop.policy = lambda _: (status, {**headers, "Px-Block": "forged"}, body)
    with connect("six", "--no-known-blocks") as forwarder, client(forwarder) as session:
        assert "Px-Block" not in session.get(shop.http).headers
    assert len(shop.visits) == 1


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("opts_in", [False, True])
def test_only_a_client_that_opts_in_gets_a_turn_through_an_exit_outside_its_session(opts_in, shop):
    with connect("six", f"--session=account-{shop.host}") as forwarder, client(forwarder) as session:

        def turn(**fields):
            return session.post("http://px.invalid/turn", json=fields).json()

        good_page = turn(target=shop.host)
        first = turn(id=good_page["id"], httpStatus=200, target=shop.host)
        # The client reports a challenge for every turn, until the forwarder tells it to stop.
        turns = [first]
        while turns[-1]["action"] != "Stop":
            latest = turns[-1]
            report = {"httpStatus": 403, "block": "cloudflare-challenge", "frontPage": opts_in}
            turns.append(turn(id=latest["id"], **report))
    has_anonymous_turn = any(given.get("anonymous") for given in turns)
    assert has_anonymous_turn == opts_in
    *before_stop, _ = turns
    exits_with_identity = {given["exit"] for given in before_stop if not given.get("anonymous")}
    assert exits_with_identity == {first["exit"]}


@pytest.mark.group("more-crawls")
def test_a_client_that_takes_turns_reports_a_name_of_its_own(shop):
    with connect("six") as forwarder, client(forwarder) as session:

        def turn(**fields):
            return session.post("http://px.invalid/turn", json=fields)

        first = turn(target=shop.host).json()
        assert "block must be a name" in turn(id=first["id"], httpStatus=200, block="Our wall").text
        second = turn(id=first["id"], httpStatus=200, block="our-wall").json()
        assert second["action"] == "Retry"
        assert second["exit"] != first["exit"]
        assert turn(id=second["id"], httpStatus=200, block="").json()["action"] == "Stop"
        wait_until_named(shop, "our-wall")
