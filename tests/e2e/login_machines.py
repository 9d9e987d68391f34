"""Runs the proxy machines of test_machine_logins.py, and talks to them as the operator and the crawlers do.

A machine's server is a real squid or an instance of the mock cloud. It checks logins with KEY, and belongs to the Proxy
with UID. All HOSTS lead to one small site on loopback. The header of test_machine_logins.py explains lists and tokens.
"""

import itertools
import json
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from crawling.logins import (
    LIST_HOST,
    Login,
    Squid,
    is_listening,
    login_list,
    probe_login,
    put_list,
    sign,
    signed_list,
)
from crawling.system import TIMEOUT, reserve_port, wait_for

KEY = "the key of this machine, with ü and $'\" in it"
UID = "0b9c6a52-3f0e-4c4b-9d53-7d1f0c6e2a11"
SHOP = "shop.example.com"
NEWS = "news.example.org"
#: The names under which the machines find the site.
HOSTS = [SHOP, f"www.{SHOP}", f"my{SHOP}", "example.com", NEWS, f"a.b.{NEWS}", f"good{NEWS}"]
#: The seconds after the end of a binding at which a machine closes its tunnels.
CLOSE_TUNNELS_AFTER = 3


class Page(BaseHTTPRequestHandler):
    """Shows the headers of the request. The page /endless comes byte by byte, and never ends."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        body = json.dumps(dict(self.headers)).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(10**9 if self.path == "/endless" else len(body)))
        self.end_headers()
        with suppress(OSError):
            self.wfile.write(body)
            while self.path == "/endless" and not self.server.has_stopped.wait(0.05):
                self.wfile.write(b".")


@contextmanager
def running_site(host: str = "127.0.0.1", port: int = 0) -> Iterator[int]:
    """Serves `Page` at this address, and yields its port."""

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        request_queue_size = 128
        has_stopped = threading.Event()

    with Server((host, port), Page) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.has_stopped.set()
            server.shutdown()


class MockInstance:
    """An instance in a mock cloud of its own."""

    def __init__(self, folder: Path, site_port: int, close_tunnels_after: int) -> None:
        self._api = ("127.0.0.1", reserve_port())
        self._command = ["mock-cloud", "serve", f"--listen=127.0.0.1:{self._api[1]}", f"--state={folder}"]
        self._command += ["--provision-delay=1ms", f"--close-tunnels-after={close_tunnels_after}"]
        self._command += [f"--connect-to={host}=127.0.0.1:{site_port}" for host in [*HOSTS, f"{SHOP}."]]

    def __enter__(self) -> "MockInstance":
        self._process = subprocess.Popen(self._command)
        try:
            wait_for("the start of the mock cloud", lambda: is_listening(self._api))
            port = reserve_port()
            self._call("POST", "", json.dumps({"name": "machine", "port": port, "leaseKey": KEY}))
            self.address = (wait_for("an address", lambda: self._call("GET", "/machine").get("ip")), port)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def restart(self) -> None:
        self.__exit__()
        self._process = subprocess.Popen(self._command)
        wait_for("the restart of the instance", lambda: is_listening(self.address))

    def _call(self, method: str, path: str, body: str | None = None) -> Any:
        with closing(HTTPConnection(*self._api, timeout=TIMEOUT)) as api:
            api.request(method, f"/v1/zones/zone-a/instances{path}", body, {"Content-Type": "application/json"})
            response = api.getresponse()
            assert response.status < 300, response.read()
            return json.load(response)


class Machine:
    """Talks to a proxy server as the operator and the crawlers do."""

    def __init__(self, server: Any, site_port: int) -> None:
        self.server = server
        self.site_port = site_port
        self._serials = itertools.count(1_798_800_000_000_000)

    def connect(self, source: str = "127.0.0.1") -> socket.socket:
        return socket.create_connection(self.server.address, TIMEOUT, (source, 0))

    def ask(self, connection: socket.socket, line: str, headers: dict[str, str]) -> HTTPResponse:
        """Sends a request with this method and target on the connection, and reads the head of the response."""
        method, target = line.split()
        headers = {"Host": target.split("/")[2] if "//" in target else target, **headers}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        connection.sendall(f"{line} HTTP/1.1\r\n{lines}\r\n".encode())
        response = HTTPResponse(connection, method=method)
        response.begin()
        return response

    def answer(self, line: str, headers: dict[str, str], source: str = "127.0.0.1") -> int:
        """Returns the status of one request on a new connection."""
        with self.connect(source) as connection, self.ask(connection, line, headers) as response:
            if response.status == 407:
                assert response.headers["Proxy-Authenticate"].startswith("Basic")
            return response.status

    def statuses(self, login: Login | dict[str, str], host: str = SHOP, port: int | None = None) -> set[int]:
        """Returns the answers to a plain request and to a CONNECT, which should be the same."""
        headers = login.headers() if isinstance(login, Login) else login
        target = f"{host}:{port or self.site_port}"
        return {self.answer(line, headers) for line in (f"GET http://{target}/", f"CONNECT {target}")}

    def wait_for(self, status: int, login: Login, host: str = SHOP) -> None:
        """Waits until the login gets this status, because squid remembers an earlier verdict for two seconds."""
        wait_for(f"{status} for {login.user} at {host}", lambda: self.statuses(login, host) == {status})

    def put(self, body: Any) -> tuple[int, str]:
        """Sends this body as a list, with the operator's login. Returns the status and the text of the answer."""
        return put_list(self.server.address, probe_login(KEY, UID, LIST_HOST), body)

    def send_list(self, last: int | None, live: tuple[int, ...] = (), uid: str = UID, **fields: Any) -> None:
        """Sends the next list, with the last issued token and the live ones, and checks that the machine accepts it."""
        serial = next(self._serials)
        assert self.put(signed_list(KEY, login_list(uid, serial, last, live, **fields))) == receipt(serial)

    def tunnel(self, login: Login) -> socket.socket:
        """Opens a tunnel to the site, and returns its connection."""
        connection = self.connect()
        with self.ask(connection, f"CONNECT {SHOP}:{self.site_port}", login.headers()) as response:
            assert response.status == 200
        return connection

    def download(self, login: Login) -> socket.socket:
        """Starts a plain request whose response never ends, and returns its connection."""
        connection = self.connect()
        with self.ask(connection, f"GET http://{SHOP}:{self.site_port}/endless", login.headers()) as response:
            assert response.status == 200
        return connection

    def page_through(self, tunnel: socket.socket) -> bytes:
        with self.ask(tunnel, "GET /", {"Host": SHOP}) as response:
            return response.read()


def receipt(serial: int) -> tuple[int, str]:
    """The status and body with which a machine confirms that its list has this serial number."""
    return 200, f"{serial} {sign(KEY, 'serial', serial)}"


@contextmanager
def running_squid(*options: str, settings: tuple[str, ...] = (), **arguments: Any) -> Iterator[Machine]:
    """Runs squid and the site. `options` go to its installation, `settings` to squid.conf, and the rest to `Squid`."""
    options = ("--close-tunnels-after", str(CLOSE_TUNNELS_AFTER), *options)
    squid = Squid(KEY, options=options, settings=["hosts_file hosts", *settings], **arguments)
    (squid.root / "hosts").write_text(f"127.0.0.1 {' '.join(HOSTS)}\n10.0.0.1 private.example.com\n")
    (squid.root / "hosts").chmod(0o644)
    with running_site() as port, squid:
        yield Machine(squid, port)


@contextmanager
def running_machine(kind: str, folder: Path, close_tunnels_after: int = CLOSE_TUNNELS_AFTER) -> Iterator[Machine]:
    if kind == "squid":
        with running_squid(f"--close-tunnels-after={close_tunnels_after}") as machine:
            yield machine
    else:
        with running_site() as port, MockInstance(folder, port, close_tunnels_after) as instance:
            yield Machine(instance, port)
