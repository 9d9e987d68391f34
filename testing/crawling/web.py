"""Fake web sites and proxies on loopback, for the tests and benchmarks of whole crawls.

Each exit connects from a loopback address of its own, so a site can tell exits apart, and ban or limit them. A test
gives a response as a tuple of its status code, headers and body.

A test enters a `Web`, which starts the proxies. It asks that for a `Site`, and sets the site's fields to make it
misbehave. Every proxy accepts both `PASSWORD` and the logins of leases, so the pool decides which kind a crawler gets.
All servers run in one background thread, which also calls the functions in those fields.

The end of the file has a minimal HTTP/1.1 (`_read`, `_write` and `_copy`) and a certificate. The other fake servers of
this package use them too, and `Web._listen` as well.
"""

import asyncio
import itertools
import os
import ssl
import tempfile
import threading
import time
from base64 import b64decode, b64encode
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from .gate import KEY, Gate, identify
from .logins import LIST_HOST, Login

PASSWORD = "hunter2hunter2"
#: What must never be in a log or a file. The proxies add the password of each lease that they see.
SECRETS = [PASSWORD, b64encode(f"me:{PASSWORD}".encode()).decode()]
#: The number of this worker of pytest-xdist. No two workers have an exit or a site with the same address.
WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
EXITS = [f"127.0.{1 + WORKER}.{number}" for number in range(1, 7)]
#: The sites see this address if a request uses no proxy.
DIRECT = "127.0.0.1"
CAPTCHA = (200, {}, "Solve this captcha")
FORBIDDEN = (403, {}, "Forbidden")
#: Every site refuses the paths that begin like this.
_ALWAYS_REFUSED = {
    "/forbidden": FORBIDDEN,
    "/captcha": CAPTCHA,
    "/limited": (429, {}, "Slow down"),
    "/crash": (500, {}, "Oops"),
}


def _refusal_of_path(path):
    for beginning, refusal in _ALWAYS_REFUSED.items():
        if path.startswith(beginning):
            return refusal
    return None


@dataclass
class Visit:
    """A request that a site has received. `address` is where it came from, which is usually an exit."""

    address: str
    method: str
    path: str
    headers: dict
    body: bytes
    was_refused: bool = False
    #: When it has arrived, by the monotonic clock.
    at: float = field(default_factory=time.monotonic, compare=False)


@dataclass
class Site:
    """A fake web site that records its visits. A test sets its fields to make it refuse, delay or break requests.

    It greets the visitor at every path, but /forbidden… gets 403, /captcha… a captcha, /limited… 429 and /crash… 500.
    """

    host: str
    http: str = ""
    https: str = ""
    #: Gets a visit, and returns None, or a status code, headers and a body.
    policy: Callable = lambda visit: None
    #: Gets an exit, and returns None, or the status code with which its proxy responds in place of the site.
    proxy_error: Callable = lambda exit: None
    #: The response for all pages that are not refused, instead of a greeting.
    page: tuple | None = None
    delay: float = 0
    #: The seconds before a response with a status of 400 or more. With None, `delay` applies to these too.
    refusal_delay: float | None = None
    #: Gets an exit, and returns the seconds until its request arrives. An OSError cuts the connection.
    latency: Callable = lambda exit: 0
    #: The seconds that a proxy needs to open a tunnel to this site.
    tunnel_delay: float = 0
    #: For each exit, the bytes that have passed its tunnels to this site, in both directions.
    bytes: Counter = field(default_factory=Counter)
    visits: list = field(default_factory=list)
    open_connections: int = 0
    proxy_errors: int = 0
    #: The exits for which `proxy_error` has returned a status. One that keeps failing gets a cooldown.
    broken: set = field(default_factory=set)

    def respond(self, visit):
        """Records the visit, and returns its response. So `policy` finds the visit at the end of `visits`."""
        self.visits.append(visit)
        refusal = self.policy(visit) or _refusal_of_path(visit.path)
        visit.was_refused = refusal is not None
        return refusal or self.page or (200, {}, f"Hello, {visit.address}.")

    def longest_pause(self, since: float) -> float:
        """Returns the most seconds between two requests from then on."""
        times = [since, *(visit.at for visit in self.visits if visit.at > since), time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def addresses(self):
        """The addresses that have visited the site, in the order of their first visits."""
        return list(dict.fromkeys(visit.address for visit in self.visits))

    def ban_first(self, count=1, response=FORBIDDEN):
        """Answers the first `count` addresses that visit the site with this response."""
        self.policy = lambda visit: response if visit.address in self.addresses()[:count] else None

    def break_first(self, status):
        """Makes the proxy of the first exit that is used answer with this status, in place of the site."""
        first_exit = None

        def proxy_error(exit):
            nonlocal first_exit
            if first_exit is None:
                first_exit = exit
            return status if exit == first_exit else None

        self.proxy_error = proxy_error

    def make_hostile(self, allowance):
        """Breaks the first of EXITS, forbids robots.txt, and bans the first three exits above `allowance` requests.

        The bans are a 429 with odd values of Retry-After, a captcha, and a 403. It returns a dict, to which the site
        adds each address that it bans.
        """
        requests = Counter()
        bans = {}
        odd_waits = itertools.cycle(["inf", "nan", "-1", "soon", "1e999"])
        # Each kind of ban is a function that returns the next response. The last one is used first.
        unused_bans = [lambda: FORBIDDEN, lambda: CAPTCHA, lambda: (429, {"Retry-After": next(odd_waits)}, "Slow down")]

        def policy(visit):
            requests[visit.address] += 1
            if requests[visit.address] == allowance + 1 and unused_bans:
                bans[visit.address] = unused_bans.pop()
            if visit.address in bans:
                return bans[visit.address]()
            return FORBIDDEN if visit.path == "/robots.txt" else None

        self.policy = policy
        self.proxy_error = {EXITS[0]: 502}.get
        return bans


class Web:
    """Serves sites and proxies in a thread of its own. Use it in a `with` statement."""

    def __enter__(self):
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._servers = []
        self._gate = Gate()
        self._seen_callers = set()
        #: The key for the Secret of a Proxy with `auth.perLease`.
        self.lease_key = KEY
        #: The URLs of all proxies that listen on the address of their exit, as a machine of our own does.
        self.machines = set()
        #: The task of each open connection, because the event loop keeps only weak references to tasks.
        self._tasks = set()
        #: The site at each pair of an address and a port.
        self._sites = {}
        self._hosts = (str(ip_address(f"127.{10 + WORKER}.0.1") + number) for number in itertools.count())
        #: The URL to which the proxies take each pair of a host name and a port.
        self._names = {}
        #: The certificate of all sites, in PEM. It is valid for shop.example.com.
        self._tls, self.certificate, _ = self_signed()
        # The two gateways take their exits from one endless series.
        addresses = (str(ip_address(f"127.{2 + WORKER}.0.1") + number) for number in itertools.count())
        sessions = defaultdict(lambda: next(addresses))
        #: The URLs of six proxies with fixed exits, and of gateways with an exit for each connection or user name.
        self.static = [self._proxy(lambda user, exit=exit: exit, exit) for exit in EXITS]
        self.rotating = self._proxy(lambda user: next(addresses))
        self.sessions = self._proxy(sessions.__getitem__)
        return self

    def __exit__(self, *_):
        for server in self._servers:
            self._loop.call_soon_threadsafe(server.close)

    def new_host(self):
        """Returns a loopback address that no other site has."""
        return next(self._hosts)

    def site(self):
        """Starts a new site on an address of its own, with HTTP and HTTPS."""
        site = Site(self.new_host())
        for scheme, tls in (("http", None), ("https", self._tls)):
            port = self._listen(partial(_serve_site, site), site.host, tls)
            self._sites[site.host, port] = site
            setattr(site, scheme, f"{scheme}://{site.host}:{port}")
        return site

    def aliases(self, site, count):
        """URLs with other hosts, which the proxies take to this site."""
        port = urlsplit(site.http).port
        hosts = list(itertools.islice(self._hosts, count))
        self._sites |= {(host, port): site for host in hosts}
        return [f"http://{host}:{port}/" for host in hosts]

    def name(self, site, hosts):
        """Lets the proxies take these host names to the site, with the usual ports."""
        for host in hosts:
            self._names |= {(host, 80): site.http, (host, 443): site.https}

    def _proxy(self, exit_for, host="127.0.0.1"):
        """Starts a proxy and returns its URL. `exit_for` gets a user name, and chooses its exit for one connection."""

        async def serve(reader, writer):
            await _ProxyConnection(self, exit_for, reader, writer).serve()

        url = f"http://me:{PASSWORD}@{host}:{self._listen(serve, host)}"
        if host != DIRECT:
            self.machines.add(url)
        return url

    def _note_secrets(self, caller, login):
        if caller not in self._seen_callers and caller.token is not None:
            self._seen_callers.add(caller)
            SECRETS.extend([login.password, b64encode(f"{login.user}:{login.password}".encode()).decode()])

    def _look_up(self, url):
        """Returns the URL with an IP address in place of its host name, or None if that name is unknown."""
        site_url = self._names.get((url.hostname, url.port or 80))
        if site_url:
            return urlsplit(site_url + url.path)
        has_host_name = url.hostname[-1].isalpha()
        return None if has_host_name else url

    def _listen(self, serve, host, tls=None):
        """Calls `serve` for each connection to a free port of this host, and returns the port."""

        async def connection(reader, writer):
            self._tasks.add(asyncio.current_task())
            with suppress(OSError, EOFError, ValueError):
                await serve(reader, writer)
            writer.close()
            self._tasks.discard(asyncio.current_task())

        starting = asyncio.start_server(connection, host, 0, ssl=tls)
        server = asyncio.run_coroutine_threadsafe(starting, self._loop).result()
        self._servers.append(server)
        return server.sockets[0].getsockname()[1]


async def _serve_site(site, reader, writer):
    site.open_connections += 1
    try:
        await _answer_requests(site, reader, writer)
    finally:
        site.open_connections -= 1


async def _answer_requests(site, reader, writer):
    """Answers the requests of one connection to the site."""
    while True:
        method, path, headers, body = await _read(reader)
        address = writer.get_extra_info("peername")[0]
        latency = site.latency(address)
        if latency:
            await asyncio.sleep(latency)
            if reader.at_eof() or writer.is_closing():
                return
        status, response_headers, text = site.respond(Visit(address, method, path, headers, body))
        has_refusal_delay = status >= 400 and site.refusal_delay is not None
        await asyncio.sleep(site.refusal_delay if has_refusal_delay else site.delay)
        connection = response_headers.get("Connection") or headers.get("connection", "keep-alive")
        _respond(writer, status, {**response_headers, "Connection": connection}, text)
        if connection == "close":
            return


class _Route(NamedTuple):
    """The two ends of a proxy's connection to a server."""

    exit: str
    address: str
    port: int


class _ProxyConnection:
    """A client's connection to a fake proxy. It carries plain requests, until a CONNECT turns it into a tunnel.

    The target may also be a server on loopback that is no `Site`, such as that of the probes. `site` is None then.
    """

    def __init__(self, web, exit_for, reader, writer):
        self._web = web
        self._exit_for = exit_for
        self._from_client = reader
        self._to_client = writer
        self._exit_by_user = {}
        #: The reader and writer for each route that is idle. A new connection would cost more than a request.
        self._idle = {}

    async def serve(self):
        asyncio.current_task().add_done_callback(lambda _: self._close_idle())
        while True:
            method, target, headers, body = await _read(self._from_client)
            login = Login(*_pop_login(headers))
            wanted = _parse_target(method, target)
            caller = identify(login, wanted.hostname)
            if caller:
                self._web._note_secrets(caller, login)
            own_answer = self._own_answer(login, caller, wanted.hostname, body)
            if own_answer:
                _respond(self._to_client, *own_answer)
                continue
            exit = self._exit_of(login.user)

            url = self._web._look_up(wanted)
            if url is None:
                _respond(self._to_client, 502, {}, "Unknown host")
                continue
            if not ip_address(url.hostname).is_loopback:
                # No test may reach another machine.
                return
            site = self._web._sites.get((url.hostname, url.port))

            error_status = site.proxy_error(exit) if site else None
            if error_status:
                site.proxy_errors += 1
                site.broken.add(exit)
                _respond(self._to_client, error_status, {}, "The proxy is broken")
                continue

            route = _Route(exit, site.host if site else url.hostname, url.port)
            if method == "CONNECT":
                with self._web._gate.tunnel(caller, self._to_client.transport.abort):
                    await self._tunnel(route, site)
                return
            await self._forward(route, site, f"{method} {url.path} HTTP/1.1", headers, body)

    def _own_answer(self, login, caller, host, body):
        """Returns the proxy's response to a list, a wrong login or a forbidden host. Otherwise it returns None."""
        gate = self._web._gate
        if login.password == PASSWORD:
            return None
        if caller is None or gate.has_ended(caller):
            return 407, {"Proxy-Authenticate": 'Basic realm="proxy"'}, "Log in"
        if gate.forbids(caller, host):
            return 403, {}, "The proxy may not be used for this host"
        if host == LIST_HOST:
            status, text = gate.receive(body)
            return status, {}, text
        return None

    def _exit_of(self, user):
        """A user name keeps its exit for as long as this connection lasts."""
        if user not in self._exit_by_user:
            self._exit_by_user[user] = self._exit_for(user)
        return self._exit_by_user[user]

    async def _connect(self, route):
        if route in self._idle:
            return self._idle.pop(route)
        return await asyncio.open_connection(route.address, route.port, local_addr=(route.exit, 0))

    async def _tunnel(self, route, site):
        """Copies bytes in both directions until the tunnel ends, and counts them for the site."""
        from_site, to_site = await self._connect(route)
        await asyncio.sleep(site.tunnel_delay if site else 0)
        self._to_client.write(b"HTTP/1.1 200 OK\r\n\r\n")
        counts = site.bytes if site else Counter()
        await asyncio.gather(
            _copy(self._from_client, to_site, counts, route.exit),
            _copy(from_site, self._to_client, counts, route.exit),
        )

    async def _forward(self, route, site, request_line, headers, body):
        """Passes one plain request on, and its response back."""
        from_site, to_site = await self._connect(route)
        _write(to_site, request_line, headers, body)
        _, status, response_headers, response_body = await _read(from_site)
        if site and response_headers.get("connection") == "keep-alive":
            self._idle[route] = from_site, to_site
        else:
            to_site.close()
        _write(self._to_client, f"HTTP/1.1 {status} Status", response_headers, response_body)

    def _close_idle(self):
        for _, to_site in self._idle.values():
            to_site.close()


def _pop_login(headers):
    """Removes the proxy's login from the headers, and returns its user name and password. Both may be empty."""
    encoded = headers.pop("proxy-authorization", "")[len("Basic ") :]
    user, _, password = b64decode(encoded).decode().partition(":")
    return user, password


def _parse_target(method, target):
    """Parses the target of a request to a proxy, which is HOST:PORT in a CONNECT, and otherwise a whole URL."""
    return urlsplit(f"//{target}" if method == "CONNECT" else target)


async def _read(reader):
    """Reads a request or a response. Returns the first two words of its first line, its headers and its body.

    The names of the headers are in lower case. Those that give the body's length are removed, and `_write` adds one.
    """
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").strip().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    body = await reader.readexactly(int(headers.pop("content-length", 0)))
    is_chunked = headers.pop("transfer-encoding", None)
    if is_chunked:
        body += await _read_chunks(reader)
    return *first.split()[:2], headers, body


async def _read_chunks(reader):
    body = b""
    while True:
        size = int(await reader.readline(), 16)
        chunk_and_line_end = await reader.readexactly(size + len(b"\r\n"))
        body += chunk_and_line_end[:size]
        if size == 0:
            return body


def _write(writer, first, headers, body):
    """Writes a request or a response. `first` is its first line."""
    if "Transfer-Encoding" in headers:
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    else:
        headers = {**headers, "Content-Length": len(body)}
    lines = [f"{name}: {value}" for name, value in headers.items()]
    writer.write("\r\n".join([first, *lines, "", ""]).encode("latin-1") + body)


def _respond(writer, status, headers, text):
    body = text if isinstance(text, bytes) else text.encode()
    _write(writer, f"HTTP/1.1 {status} Status", {"Content-Type": "text/html", **headers}, body)


async def _copy(reader, writer, counts=None, exit=None):
    """Copies a stream until it ends, and adds its bytes to `counts[exit]`."""
    with suppress(OSError):
        while True:
            data = await reader.read(65536)
            if not data:
                break
            if counts is not None:
                counts[exit] += len(data)
            writer.write(data)
    writer.close()


def self_signed(host="shop.example.com"):
    """Returns a context for servers, its certificate, and both the key and the certificate in PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=site")
    now = datetime.now()
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=1,
        not_valid_before=now - timedelta(days=1),
        not_valid_after=now + timedelta(days=2),
    )
    subject = x509.IPAddress(ip_address(host)) if host[-1].isdigit() else x509.DNSName(host)
    builder = builder.add_extension(x509.SubjectAlternativeName([subject]), critical=False)
    certificate = builder.sign(key, SHA256()).public_bytes(Encoding.PEM)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    both = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(both)
        context.load_cert_chain(file.name)
    return context, certificate, both
