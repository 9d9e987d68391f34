"""Tests how a proxy machine checks logins, as docs/reference/logins.md specifies, for squid and for the mock cloud.

A binding is one assignment of a proxy to a lease, and has a rising number, its token. Its login is signed with the
machine's key. The operator sends the machine signed lists with the last token given out, the tokens that are still
live, and the denied sites. A probe's login reaches only one host.

So `send_list(last=3, live=(2,))` says that the tokens 1 to 3 have been given out, and that only 2 is still live. The
service is the program beside squid that receives the lists.

The fixture `machine` runs a test with both servers. `machine.statuses` sends a GET and a CONNECT, so `{407}` means that
both were refused for their login, and `{403}` for their target. The last sections test what only squid does, and the
program and the cloud-init template that install it.
"""

import gzip
import json
import os
import pwd
import re
import resource
import socket
import subprocess
import sys
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from crawling import REPOSITORY
from crawling.logins import (
    LIST_HOST,
    PROGRAM,
    PYTHON,
    Login,
    binding_login,
    install,
    login_list,
    probe_login,
    put_list,
    sign,
    signed_list,
)
from crawling.system import TIMEOUT, reserve_port, wait_for
from login_machines import KEY, NEWS, SHOP, UID, Machine, receipt, running_machine, running_site, running_squid

OTHER_KEY = "0123456789abcdef0123456789abcdef"
OTHER_UID = "77777777-3f0e-4c4b-9d53-7d1f0c6e2a11"
MAX_LIST_BYTES = 256 * 1024
SQUID_MARKS = [pytest.mark.group("proxy-servers"), pytest.mark.needs("squid")]


def lease(token: int, uid: str = UID) -> Login:
    """Returns the login of the binding with this token."""
    return binding_login(KEY, uid, token)


def valid_list(uid: str, **fields: Any) -> bytes:
    """Returns a list that is signed with the machine's key. The fields are those of `login_list`."""
    return signed_list(KEY, login_list(uid, **fields))


def needs_squid(test: Callable) -> Callable:
    for mark in SQUID_MARKS:
        test = mark(test)
    return test


@pytest.fixture(params=[pytest.param("squid", marks=SQUID_MARKS), "mock-cloud"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machine]:
    with running_machine(request.param, tmp_path) as machine:
        yield machine


@pytest.fixture
def squid() -> Iterator[Machine]:
    with running_squid() as machine:
        yield machine


def is_closed(connection: socket.socket) -> bool:
    """Whether the other side has closed the connection. It discards all data that has arrived."""
    connection.setblocking(False)
    try:
        while connection.recv(65536):
            pass
    except BlockingIOError:
        return False
    except ConnectionError:
        pass
    finally:
        connection.settimeout(TIMEOUT)
    return True


def passes_in_own_network(request: pytest.FixtureRequest) -> bool:
    """Runs the calling test again, in a new process with a network namespace of its own.

    A test begins with `if passes_in_own_network(request): return`. In the outer process, this returns True after the
    inner one has passed, and raises if that has failed. In the inner process it returns False, so the test goes on.
    """
    if "TEST_HAS_OWN_NETWORK" in os.environ:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return False
    user = ["--map-current-user", "--keep-caps"] if os.geteuid() else []
    test = [sys.executable, "-m", "pytest", "--noconftest", f"{__file__}::{request.node.name}"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    subprocess.run(["unshare", *user, "--net", *test], env={**environment, "TEST_HAS_OWN_NETWORK": "1"}, check=True)
    return True


# Logins


def test_a_login_that_is_missing_or_not_signed_gets_407(machine: Machine) -> None:
    good = lease(7)
    digits = good.user.rpartition(".")[2]
    users = [
        f"8.{UID}.{digits}",
        f"07.{UID}.{digits}",
        f"+7.{UID}.{digits}",
        f"٧.{UID}.{digits}",
        f"7.{OTHER_UID}.{digits}",
        f"7.{UID}.{'0' * 12}",
        f"7.{UID}.",
        f"probe.{UID}.{digits}",
        f"{'9' * 5000}.{UID}.{digits}",
        good.user.upper(),
        f"%37{good.user[1:]}",
        f"{good.user} ",
        f"{good.user}\n",
        f"{good.user} {good.password} {SHOP}",
        *["", "7", "..", "-", "ü", "a b", "%", "\0", "x" * 20_000],
    ]
    passwords = ["", "ü", "0" * 32, good.password[:-1], f"{good.password}0", good.password.upper(), "%" * 5000]
    logins = [Login(user, good.password) for user in users] + [Login(good.user, each) for each in passwords]
    logins += [binding_login(OTHER_KEY, UID, 7), probe_login(OTHER_KEY, UID, SHOP)]
    headers = ["Basic", "Basic !", "Basic /w==", f"Basic {b64encode(good.user.encode()).decode()}", "Bearer 7"]
    for login in [{}, *logins, *({"Proxy-Authorization": header} for header in headers)]:
        assert machine.statuses(login) == {407}, str(login)[:200]
        assert machine.statuses(good) == {200}


def test_simultaneous_requests_with_one_user_name_get_their_own_verdicts(machine: Machine) -> None:
    machine.send_list(last=7, live=(7,), deniedTargets=[NEWS])
    cases = [(lease(7), SHOP, 200), (Login(lease(7).user, "0" * 32), SHOP, 407), (lease(7), NEWS, 403)] * 100
    with ThreadPoolExecutor(8) as threads:
        answers = list(threads.map(lambda case: machine.statuses(*case[:2]), cases))
    assert answers == [{status} for _, _, status in cases]


def test_a_probe_reaches_only_its_host_whatever_the_list_says(machine: Machine) -> None:
    """The list is for another Proxy and denies NEWS, but lists do not apply to the logins of probes."""
    probe = probe_login(KEY, UID, SHOP)
    assert machine.statuses(probe) == {200}
    machine.send_list(last=9, uid=OTHER_UID, deniedTargets=[NEWS], allowedTargets=[SHOP])
    assert machine.statuses(probe_login(KEY, UID, NEWS), NEWS) == {200}
    for spelling in (SHOP.upper(), f"{SHOP}."):
        assert machine.statuses(probe, spelling) == {200}
    for other in (NEWS, f"www.{SHOP}", "example.com", "127.0.0.1"):
        assert machine.statuses(probe, other) == {407}


def test_every_binding_works_before_the_first_list(machine: Machine) -> None:
    for login in (lease(1), lease(1798801000000007), lease(1, OTHER_UID)):
        assert machine.statuses(login) == {200}


def test_a_binding_works_if_it_is_live_or_newer_than_the_list(machine: Machine) -> None:
    # Real tokens are as large as this one.
    base = 1798801000000000
    machine.send_list(last=base + 7, live=(base + 3, base + 6))
    statuses = {base + 3: 200, base + 4: 407, base + 6: 200, base + 7: 407, base + 8: 200, 1: 407}
    for token, status in statuses.items():
        assert machine.statuses(lease(token)) == {status}, token
    for token in (base + 3, base + 8):
        assert machine.statuses(lease(token, OTHER_UID)) == {407}


def test_each_request_of_a_connection_that_is_kept_alive_is_checked(machine: Machine) -> None:
    machine.send_list(last=2, live=(1, 2), deniedTargets=[NEWS])

    def status(connection: socket.socket, headers: dict[str, str], host: str = SHOP) -> int:
        with machine.ask(connection, f"GET http://{host}:{machine.site_port}/", headers) as response:
            response.read()
            return response.status

    for headers, host, refusal in [({}, SHOP, 407), (lease(1).headers(), NEWS, 403)]:
        with machine.connect() as connection:
            assert status(connection, lease(1).headers()) == 200
            assert status(connection, headers, host) == refusal
    with machine.connect() as connection:
        assert status(connection, lease(1).headers()) == 200
        machine.send_list(last=2, live=(2,))
        wait_for("the refusal", lambda: status(connection, lease(1).headers()) == 407)
    assert machine.statuses(lease(2)) == {200}


def test_a_denied_target_gets_403_with_its_subdomains_and_in_every_spelling(machine: Machine) -> None:
    machine.send_list(last=2, live=(2,), deniedTargets=[NEWS, "127.0.0.1", "::1"])
    for host in (NEWS, f"a.b.{NEWS}", NEWS.upper(), f"{NEWS}.", "127.0.0.1", "[::1]", "[0:0:0:0:0:0:0:01]"):
        assert machine.statuses(lease(2), host) == {403}, host
    for host in (SHOP, f"good{NEWS}"):
        assert machine.statuses(lease(2), host) == {200}, host
    assert machine.statuses(lease(1), NEWS) == {407}
    disguised = {**lease(2).headers(), "Host": SHOP}
    assert machine.answer(f"GET http://{NEWS}:{machine.site_port}/", disguised) == 403


def test_only_allowed_targets_work_unless_they_are_denied(machine: Machine) -> None:
    machine.send_list(last=1, live=(1,), allowedTargets=[SHOP, NEWS], deniedTargets=[f"b.{NEWS}"])
    for host in (SHOP, f"www.{SHOP}", f"{SHOP.upper()}.", NEWS):
        assert machine.statuses(lease(1), host) == {200}, host
    for host in (f"my{SHOP}", "example.com", f"a.b.{NEWS}", "127.0.0.1"):
        assert machine.statuses(lease(1), host) == {403}, host
    assert machine.statuses(lease(2), "example.com") == {403}


def test_the_next_list_corrects_a_mistake(machine: Machine) -> None:
    machine.send_list(last=2, live=(2,), deniedTargets=[NEWS])
    assert machine.statuses(lease(1)) == {407}
    assert machine.statuses(lease(2), NEWS) == {403}
    assert machine.statuses(lease(2), SHOP) == {200}
    machine.send_list(last=2, live=(1, 2), deniedTargets=[SHOP])
    machine.wait_for(200, lease(1), NEWS)
    machine.wait_for(200, lease(2), NEWS)
    machine.wait_for(403, lease(2), SHOP)


@pytest.mark.parametrize(
    "kind", [pytest.param("squid", marks=[*SQUID_MARKS, pytest.mark.needs("namespaces")]), "mock-cloud"]
)
def test_only_the_tunnels_of_ended_bindings_are_closed(
    kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """The lists end binding 1, and those of other Proxies.

    Binding 2 is live, and 4 is newer than the lists. The end of 3 is taken back before its tunnel is closed.
    """
    if kind == "squid" and passes_in_own_network(request):
        return
    # On all addresses, as on a real machine, squid's sockets for IPv4 clients belong to IPv6.
    running = running_squid(host=None) if kind == "squid" else running_machine(kind, tmp_path)
    with running as machine, ExitStack() as stack:
        keep = stack.enter_context
        ended = [keep(machine.tunnel(login)) for login in (lease(1), lease(2, OTHER_UID))]
        # The protocol asks only for the end of tunnels. squid also ends a download that uses none.
        if kind == "squid":
            ended.append(keep(machine.download(lease(1))))
        spared = [keep(machine.tunnel(login)) for login in (lease(2), lease(3), lease(4), probe_login(KEY, UID, SHOP))]
        download = keep(machine.download(lease(2)))
        # The first list ends binding 3 by mistake.
        machine.send_list(last=3, live=(2,))
        machine.send_list(last=3, live=(2, 3))
        assert machine.page_through(ended[0])
        wait_for("the end of the connections", lambda: all(map(is_closed, ended)))
        assert all(map(machine.page_through, spared))
        assert not is_closed(download)


@pytest.mark.parametrize(
    "kind", [pytest.param("squid", marks=[*SQUID_MARKS, pytest.mark.needs("namespaces")]), "mock-cloud"]
)
def test_the_tunnels_of_revoked_bindings_get_no_grace(
    kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Binding 1 is revoked, 2 is released, and 3 is live. Then their Proxy is deleted."""
    if kind == "squid" and passes_in_own_network(request):
        return
    with running_machine(kind, tmp_path, close_tunnels_after=900) as machine, ExitStack() as stack:
        keep = stack.enter_context
        revoked = [keep(machine.tunnel(login)) for login in (*[lease(1)] * 200, lease(3, OTHER_UID))]
        spared = [keep(machine.tunnel(login)) for login in (lease(2), lease(3))]
        probe = keep(machine.tunnel(probe_login(KEY, UID, SHOP)))
        machine.send_list(last=3, live=(3,), revoked=(1, 3))
        # A list without bindings keeps the revocations.
        machine.send_list(last=None)
        wait_for("the end of the revoked tunnels", lambda: all(map(is_closed, revoked)))
        assert all(map(machine.page_through, spared))

        machine.send_list(last=2**63 - 1, proxyDeleted=True)
        wait_for("the end of the other tunnels", lambda: all(map(is_closed, spared)))
        assert machine.page_through(probe)


# Lists


def test_a_list_that_is_not_newer_changes_nothing(machine: Machine) -> None:
    """A receipt names the list that the machine has, so each ignored list gets that of the serial number 20."""
    old = valid_list(UID, serial=10, last=1, live=[1])
    assert machine.put(old) == receipt(10)
    assert machine.put(valid_list(UID, serial=20, last=2, live=[2])) == receipt(20)
    assert machine.put(old) == receipt(20)
    assert machine.put(valid_list(UID, serial=20, last=2, live=[1])) == receipt(20)
    assert machine.put(valid_list(OTHER_UID, serial=19, last=0)) == receipt(20)
    assert machine.statuses(lease(1)) == {407}
    assert machine.statuses(lease(2)) == {200}


def test_a_newer_list_of_another_proxy_replaces_the_list(machine: Machine) -> None:
    machine.send_list(last=5, live=(5,))
    machine.send_list(last=2, live=(1,), uid=OTHER_UID, future={"field": [1]})
    assert machine.statuses(lease(5)) == {407}
    assert machine.statuses(lease(1, OTHER_UID)) == {200}
    assert machine.statuses(lease(2, OTHER_UID)) == {407}


def test_a_list_without_bindings_keeps_only_those_of_the_same_proxy(machine: Machine) -> None:
    """With `last=None`, a list says nothing about bindings.

    The machine then keeps the tokens of its earlier list, unless the new one is for another Proxy.
    """
    machine.send_list(last=None)
    assert machine.statuses(lease(1)) == {200}
    machine.send_list(last=3, live=(3,))
    machine.send_list(last=None, deniedTargets=[NEWS])
    assert machine.statuses(lease(2)) == {407}
    assert machine.statuses(lease(3)) == {200}
    assert machine.statuses(lease(3), NEWS) == {403}
    machine.send_list(last=None, uid=OTHER_UID)
    assert machine.statuses(lease(2, OTHER_UID)) == {200}
    assert machine.statuses(lease(4)) == {407}


def test_the_list_survives_a_restart(machine: Machine) -> None:
    old = valid_list(UID, serial=1, last=2, live=[1, 2])
    assert machine.put(old) == receipt(1)
    assert machine.put(valid_list(UID, serial=2, last=2, live=[2])) == receipt(2)
    assert machine.put(valid_list(UID, serial=3, last=None, deniedTargets=[NEWS])) == receipt(3)
    machine.server.restart()
    assert machine.put(old) == receipt(3)
    assert machine.statuses(lease(1)) == {407}
    assert machine.statuses(lease(2)) == {200}
    assert machine.statuses(lease(2), NEWS) == {403}


def test_a_bad_list_is_refused_with_a_reason_and_changes_nothing(machine: Machine) -> None:
    assert machine.put(valid_list(UID, serial=1, last=2, live=[2])) == receipt(1)
    text = login_list(UID, serial=2, last=2, live=[1])
    changes = [
        {"serial": "2"},
        {"serial": 2.5},
        {"serial": True},
        {"serial": None},
        {"proxyUID": 7},
        {"deniedTargets": NEWS},
        {"allowedTargets": [7]},
        {"bindings": []},
        {"bindings": {"liveTokens": [1]}},
        {"bindings": {"lastToken": 2, "liveTokens": ["1"]}},
    ]
    invalid = ["", "{", "[]", "{}", "[" * 100_000, *(json.dumps(json.loads(text) | change) for change in changes)]
    cases = [
        (403, signed_list(OTHER_KEY, text)),
        (403, signed_list(KEY, text).replace(b"[1]", b"[0]")),
        (403, signed_list(KEY, text) + b"\n"),
        (403, f"{sign(KEY, 'serial', text)}\n{text}".encode()),
        (403, f"\n{text}".encode()),
        # The signature's line adds 65 bytes, so this body is one byte too large.
        (413, signed_list(KEY, text.ljust(MAX_LIST_BYTES - 64))),
        *((400, signed_list(KEY, each)) for each in invalid),
    ]
    for expected, body in cases:
        status, reason = machine.put(body)
        assert status == expected, body[:300]
        assert reason
    assert machine.put(valid_list(UID, serial=1, last=0)) == receipt(1)
    assert machine.statuses(lease(1)) == {407}
    assert machine.statuses(lease(2)) == {200}


def test_the_largest_list_is_accepted_whole_or_in_chunks(machine: Machine) -> None:
    def largest(serial: int) -> bytes:
        return signed_list(KEY, login_list(UID, serial, 30_000, range(2, 30_000)).ljust(MAX_LIST_BYTES - 65))

    assert len(largest(1)) == MAX_LIST_BYTES
    assert machine.put(largest(1)) == receipt(1)
    assert machine.put(iter([largest(2)[:1000], largest(2)[1000:]])) == receipt(2)
    assert machine.statuses(lease(29_999)) == {200}
    assert machine.statuses(lease(30_000)) == {407}


def test_only_the_probe_for_that_host_can_send_a_list(machine: Machine) -> None:
    body = valid_list(UID, serial=9, last=9)
    for login in (probe_login(KEY, UID, SHOP), probe_login(OTHER_KEY, UID, LIST_HOST)):
        assert put_list(machine.server.address, login, body)[0] == 407
    assert put_list(machine.server.address, lease(1), body)[0] == 403
    assert machine.put(valid_list(UID, serial=1, last=0)) == receipt(1)


# What only squid does


@needs_squid
@pytest.mark.needs("namespaces", "ipv6")
def test_squid_refuses_private_networks_mail_and_its_own_service(request: pytest.FixtureRequest) -> None:
    if passes_in_own_network(request):
        return
    public = ["198.18.0.1", "[2001:db8::1]"]
    private = ["10.0.0.1", "100.64.0.1", "169.254.7.7", "172.16.0.1", "192.168.0.1", "[fd00::1]"]
    for host in public + private:
        subprocess.run(["ip", "address", "add", host.strip("[]"), "dev", "lo"], check=True)
    private += ["127.0.0.1", "0.0.0.0", "[::1]", "[::]", "[fe80::1]", "[::ffff:10.0.0.1]", "private.example.com"]
    with running_site("::", 80), running_site("::", 25), running_squid(host=None, allow_loopback=False) as squid:
        for host in public:
            assert squid.statuses(lease(1), host, 80) == {200}, host
            assert squid.statuses(lease(1), host, 25) == {403}, host
        for host in private:
            assert squid.statuses(lease(1), host, 80) == {403}, host
        assert squid.statuses(probe_login(KEY, UID, "10.0.0.1"), "10.0.0.1", 80) == {403}
        assert squid.statuses(probe_login(KEY, UID, "2001:db8::1"), "[2001:DB8:0::0001]", 80) == {200}
        assert squid.statuses(lease(1), *squid.server.service_address) == {403}
        squid.send_list(last=1, live=(1,), deniedTargets=["198.18.0.1"])
        for spelling in ("3323068417", "0xc6.18.0.1", "198.18.1", "[::ffff:198.18.0.1]", "198.18.0.1."):
            assert squid.statuses(lease(2), spelling, 80) == {403}, spelling


def dns_question(query: bytes) -> bytes:
    """Returns what follows the header of a DNS query: a name that ends with a zero, then its type and class."""
    header_bytes = 12
    type_and_class_bytes = 4
    end_of_name = query.index(0, header_bytes) + 1
    return query[header_bytes : end_of_name + type_and_class_bytes]


def dns_answer(query: bytes) -> bytes:
    """Answers a question for IPv4 with an A record for 127.0.0.1, and one for IPv6 with no record."""
    question = dns_question(query)
    wants_ipv4 = question.endswith(b"\0\1\0\1")
    records = [bytes.fromhex("c00c 0001 0001 0000003c 0004 7f000001")] if wants_ipv4 else []
    query_id = query[:2]
    flags_and_counts = bytes.fromhex(f"8180 0001 {len(records):04x} 0000 0000")
    return query_id + flags_and_counts + question + b"".join(records)


def answer_only_repeated_questions(dns: socket.socket) -> None:
    """Plays a slow DNS server until all questions have an answer. squid repeats each one after five seconds."""
    seen = set()
    answered = set()
    while True:
        query, sender = dns.recvfrom(512)
        question = dns_question(query)
        if question in seen:
            dns.sendto(dns_answer(query), sender)
            answered.add(question)
        seen.add(question)
        if answered == seen:
            return


@needs_squid
@pytest.mark.needs("namespaces")
def test_a_verdict_that_expires_while_squid_waits_for_dns_still_counts(request: pytest.FixtureRequest) -> None:
    """squid remembers its verdict on a login for two seconds, and the DNS server answers only after five."""
    if passes_in_own_network(request):
        return
    with socket.socket(type=socket.SOCK_DGRAM) as dns:
        dns.bind(("127.0.0.1", 53))
        dns.settimeout(TIMEOUT)
        with running_squid(settings=("dns_nameservers 127.0.0.1",)) as squid, ThreadPoolExecutor() as threads:
            line = f"GET http://slow.example.com:{squid.site_port}/"
            status = threads.submit(squid.answer, line, lease(1).headers())
            answer_only_repeated_questions(dns)
            assert status.result() == 200


@needs_squid
def test_no_lease_reaches_the_cache_manager(squid: Machine) -> None:
    """squid's pages about itself are open only to a probe's login, and only from 127.0.0.1."""
    port = squid.server.address[1]
    for host in ("squid.invalid", "127.0.0.1", LIST_HOST):
        for url in (f"http://{host}:{port}/squid-internal-mgr/active_requests", f"cache_object://{host}/menu"):
            assert squid.answer(f"GET {url}", lease(1).headers()) == 403, url
    assert squid.statuses(lease(1), LIST_HOST, 80) == {403}
    line = f"GET http://squid.invalid:{port}/squid-internal-mgr/active_requests"
    probe = probe_login(KEY, UID, "squid.invalid").headers()
    assert squid.answer(line, {}) == 407
    assert squid.answer(line, probe, source="127.0.0.2") == 403
    assert squid.answer(line, probe) == 200


@needs_squid
def test_squid_serves_only_the_allowed_networks() -> None:
    with running_squid("--allow", "127.0.0.2/32", "127.0.0.2/31", "--allow", "::/0") as squid:
        line = f"CONNECT {SHOP}:{squid.site_port}"
        assert squid.answer(line, lease(1).headers(), source="127.0.0.3") == 200
        assert squid.answer(line, lease(1).headers(), source="127.0.0.1") == 403
        assert squid.answer(line, lease(1).headers(), source="127.0.0.4") == 403


@needs_squid
def test_squid_adds_no_header(squid: Machine) -> None:
    for sent in ({}, {"Cache-Control": 'no-store, x="a b"'}):
        line = f"GET http://{SHOP}:{squid.site_port}/"
        with squid.connect() as connection, squid.ask(connection, line, sent | lease(1).headers()) as response:
            assert json.load(response) == {"Host": f"{SHOP}:{squid.site_port}", "Connection": "keep-alive", **sent}


@needs_squid
def test_squid_runs_no_program_that_pings_sites(squid: Machine) -> None:
    assert squid.statuses(lease(1)) == {200}
    pid = squid.server.processes["squid"].pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    assert children
    assert "pinger\n" not in [Path(f"/proc/{child}/comm").read_text() for child in children]


@needs_squid
def test_squid_holds_more_tunnels_than_the_default_limit_of_files_allows(squid: Machine) -> None:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with ExitStack() as tunnels:
        for _ in range(600):
            tunnels.enter_context(squid.tunnel(lease(2)))
        squid.send_list(last=2, live=(2,))
        assert squid.statuses(lease(1)) == {407}
        assert squid.statuses(probe_login(KEY, UID, SHOP)) == {200}


@needs_squid
def test_no_request_causes_a_message_of_squid(squid: Machine) -> None:
    assert squid.statuses(lease(1)) == {200}
    messages_of_start = squid.server.output()
    assert squid.statuses(lease(2)) == {200}
    assert squid.statuses(lease(2), port=reserve_port()) == {503}
    assert squid.statuses(Login(lease(2).user, "wrong")) == {407}
    assert squid.statuses(Login("two\nlines", "wrong")) == {407}
    assert squid.server.output() == messages_of_start


def test_the_names_of_notes_end_with_an_underscore(tmp_path: Path) -> None:
    """squid 6 reserves all other names, but the tests may run with squid 5."""
    key_file = tmp_path / "etc/lease-logins/key"
    key_file.parent.mkdir(parents=True)
    key_file.write_text(KEY)
    questions = f"0 {lease(7).user} {lease(7).password} {SHOP}\n1 stranger wrong {SHOP}\n"
    answers = subprocess.check_output([PYTHON, PROGRAM, "--root", tmp_path, "check"], input=questions, text=True)
    names = re.findall(r"(\w+)=", answers)
    assert names
    assert all(name.endswith("_") for name in names), answers


def test_a_log_that_cannot_be_written_causes_only_one_warning(tmp_path: Path) -> None:
    command = [PYTHON, PROGRAM, "--root", tmp_path, "log"]
    done = subprocess.run(command, input="Lone\nLtwo\n", capture_output=True, text=True, check=True, env={})
    assert done.stderr.count("A line of the log is lost") == 1


@needs_squid
def test_logins_are_checked_while_the_service_is_down(squid: Machine) -> None:
    """squid goes on with the stored list, even after its own restart. Only new lists need the service."""
    squid.send_list(last=2, live=(2,))
    squid.server.stop_service()
    for _ in range(15):
        assert squid.put(valid_list(UID, serial=2**60, last=0))[0] >= 500
    squid.server.start_service()
    squid.send_list(last=2, live=(2,))
    squid.server.stop_service()
    squid.server.restart_squid()
    assert squid.statuses(lease(1)) == {407}
    assert squid.statuses(lease(2)) == {200}
    assert squid.statuses(probe_login(KEY, UID, SHOP)) == {200}
    squid.server.start_service()
    wait_for("a list that arrives", lambda: squid.put(valid_list(UID, serial=2**60, last=2)) == receipt(2**60))
    squid.wait_for(407, lease(2))


@needs_squid
def test_a_damaged_list_admits_only_probes_until_the_next_one(squid: Machine) -> None:
    squid.send_list(last=2, live=(2,))
    squid.server.list_file.write_text("{")
    assert squid.statuses(lease(1)) == {407}
    assert squid.statuses(probe_login(KEY, UID, SHOP)) == {200}
    squid.send_list(last=2, live=(2,))
    assert squid.statuses(lease(2)) == {200}


@needs_squid
def test_the_log_has_binding_host_and_bytes_but_no_secret(squid: Machine) -> None:
    """The columns are: time, duration, client, the Proxy's UID, token, host, status, bytes sent and bytes received."""
    squid.send_list(last=3, live=(2, 3))
    assert squid.statuses(Login(lease(2).user, "wrong")) == {407}
    assert squid.answer(f"GET http://{NEWS}:{squid.site_port}/", lease(1).headers()) == 407
    assert squid.answer(f"GET http://{NEWS}:{squid.site_port}/hidden?hidden", lease(2).headers()) == 200
    with squid.tunnel(lease(3)) as tunnel, squid.ask(tunnel, "GET /", {"Filler": "x" * 9000}) as response:
        response.read()
    wait_for("the tunnel's line", lambda: any(line[4] == "3" for line in squid.server.log()))
    lines = sorted(squid.server.log(), key=lambda line: line[4])
    assert [line[2:7] for line in lines] == [
        ["127.0.0.1", UID, "1", NEWS, "407"],
        ["127.0.0.1", UID, "2", NEWS, "200"],
        ["127.0.0.1", UID, "3", SHOP, "200"],
        ["127.0.0.1", UID, "probe", LIST_HOST, "200"],
    ]
    assert all(re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", line[0]) for line in lines)
    sent, received = map(int, lines[2][7:])
    assert 9000 < sent < 10_000
    assert 9000 < received < 10_000
    everything = squid.server.log_file.read_text() + squid.server.output()
    for secret in (KEY, "hidden", lease(2).password, lease(2).user[-12:]):
        assert secret not in everything


@needs_squid
def test_the_log_keeps_the_newest_lines_within_its_space() -> None:
    with running_squid("--log-bytes", "8000") as squid:
        for token in range(1, 201):
            assert squid.answer(f"GET http://{SHOP}:{squid.site_port}/", lease(token).headers()) == 200
        # The fifth column of a line is its token.
        wait_for("the last line", lambda: any(line[4] == "200" for line in squid.server.log()))
        text = "".join(file.read_text() for file in squid.server.log_file.parent.iterdir())
    assert 6000 < len(text) <= 8000
    tokens = sorted(int(line.split()[4]) for line in text.splitlines())
    assert tokens == list(range(tokens[0], 201))


# The installation and the template


@needs_squid
def test_install_can_be_repeated_with_a_new_key(squid: Machine) -> None:
    squid.send_list(last=2, live=(2,))
    squid.server.install(f" {OTHER_KEY}\n")
    assert squid.statuses(lease(2)) == {407}
    assert squid.statuses(binding_login(OTHER_KEY, UID, 1)) == {407}
    assert squid.statuses(binding_login(OTHER_KEY, UID, 2)) == {200}
    files = [path for path in squid.server.root.rglob("*") if path.is_file()]
    [key_file] = [path for path in files if OTHER_KEY.encode() in path.read_bytes()]
    assert key_file.stat().st_mode & 0o777 == 0o400
    assert key_file.stat().st_uid == (os.geteuid() or pwd.getpwnam("proxy").pw_uid)


@needs_squid
def test_tunnels_get_15_minutes_by_default(tmp_path: Path) -> None:
    assert install(tmp_path, KEY, "--port", "3128").returncode == 0
    assert "--close-tunnels-after 900\n" in (tmp_path / "etc/systemd/system/lease-logins.service").read_text()


@needs_squid
def test_install_keeps_each_configuration_that_it_replaces(tmp_path: Path) -> None:
    folder = tmp_path / "etc/squid"
    folder.mkdir(parents=True)
    (folder / "squid.conf").write_text("http_port 1\n")
    for port in ("2", "2", "3"):
        assert install(tmp_path, KEY, "--port", port).returncode == 0
    ports = {path.name: re.findall("http_port (.*)", path.read_text()) for path in folder.iterdir()}
    assert ports == {"squid.conf.old-1": ["1"], "squid.conf.old-2": ["2"], "squid.conf": ["3"]}


@needs_squid
def test_install_keeps_configuration_program_and_key_if_squid_refuses_the_new_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert install(tmp_path, OTHER_KEY, "--port", "2").returncode == 0
    program = tmp_path / "usr/local/lib/lease-logins/lease-logins.py"
    program.write_text("an earlier version")
    (tmp_path / "squid").write_text("#!/bin/sh\necho 'FATAL: Bungled' >&2\nexit 1\n")
    (tmp_path / "squid").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    done = install(tmp_path, KEY, "--port", "3")
    assert done.returncode == 1
    assert "FATAL: Bungled" in done.stderr
    assert "http_port 2\n" in (tmp_path / "etc/squid/squid.conf").read_text()
    assert program.read_text() == "an earlier version"
    assert (tmp_path / "etc/lease-logins/key").read_text() == OTHER_KEY


@pytest.mark.parametrize(
    ("key", "options", "message"),
    [
        pytest.param(f" {OTHER_KEY[1:]}\n", [], "has 31 characters, but needs at least 32", id="key"),
        pytest.param(KEY, ["--port", "65536"], "--port: invalid", id="port"),
        pytest.param(KEY, ["--allow", "10.0.0.0/33"], "--allow: invalid", id="network"),
        pytest.param(KEY, ["--service-port", "3128"], "choose another one", id="service-port"),
    ],
)
def test_install_refuses_bad_input_before_it_writes(tmp_path: Path, key: str, options: list[str], message: str) -> None:
    done = install(tmp_path, key, "--port", "3128", *options)
    assert done.returncode != 0
    assert message in done.stderr
    assert key.strip() not in done.stderr
    assert not list(tmp_path.iterdir())


def test_install_names_the_encoding_of_a_key_that_powershell_has_written(tmp_path: Path) -> None:
    done = install(tmp_path, f"{KEY}\r\n", "--port", "3128", encoding="utf-16")
    assert done.returncode == 1
    assert "save it as UTF-8, not as UTF-16" in done.stderr
    assert not list(tmp_path.iterdir())


def test_the_template_has_the_current_program() -> None:
    subprocess.run([REPOSITORY / "hack/generate/squid-per-lease.py", "--check"], check=True)


def test_the_packed_program_runs_and_explains_its_subcommands() -> None:
    template = (REPOSITORY / "config/cloud-init/squid-per-lease.yaml").read_text()
    packed = template.rpartition("content: |")[2].partition("runcmd:")[0]
    program = gzip.decompress(b64decode(packed))
    assert b"Configures and restarts squid" in subprocess.check_output([PYTHON, "-", "--help"], input=program)


@pytest.mark.parametrize("name", ["squid.yaml", "squid-allowlist.yaml"])
def test_the_other_squids_have_the_same_limits_and_restart(name: str) -> None:
    """Only `make test-node` boots these templates."""
    pattern = r"(?m)^ *((?:max_filedescriptors|pinger_enable|cache_log|debug_options|Restart=|MemoryMax|Environment).*)"
    template = (REPOSITORY / "config/cloud-init" / name).read_text()
    assert set(re.findall(pattern, template)) == set(re.findall(pattern, PROGRAM.read_text()))


def test_the_template_fits_ec2_with_64_networks() -> None:
    values = {
        "leaseKeyBase64": b64encode(b"k" * 128).decode(),
        "port": "65535",
        "allowedCIDRs": " ".join(["2001:0db8:ffff:ffff:ffff:ffff:ffff:ffff/128"] * 64),
    }
    template = (REPOSITORY / "config/cloud-init/squid-per-lease.yaml").read_text()
    rendered = re.sub(r"\{\{proxy\.(\w+)\}\}", lambda placeholder: values[placeholder[1]], template)
    assert len(rendered.encode()) <= 16 * 1024, "EC2's limit for user data"
