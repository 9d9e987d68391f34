"""The simulated connections from a crawler through its proxies to the sites.

The simulation models single connections for three reasons. Vendors limit their number, a gateway gives each connection
another exit, and only a new connection needs a CONNECT.
"""

import asyncio
import hashlib
import logging
from collections import Counter, defaultdict
from dataclasses import dataclass
from random import Random
from urllib.parse import urlsplit

from crawling.failures import answers
from crawling.failures.answers import Answer
from crawling.failures.proxies import CONNECT_SECONDS
from crawling.failures.site import KEEP_ALIVE_SECONDS

from .. import clock
from .messages import NoResponse, NoTunnel, Request, Response
from .pools import PROBE_TARGET, Pool
from .sites import Website

log = logging.getLogger("network")

#: The shortest and the longest time that a request needs to reach its proxy.
LATENCY_SECONDS = 0.002, 0.01
#: A flaky proxy can cut each message of the site, and a TLS handshake has this number of them.
HANDSHAKE_MESSAGES = 2


@dataclass(eq=False)
class Connection:
    pool: Pool
    proxy: str
    user: str
    #: It is empty until the proxy has accepted the connection.
    exit: str = ""
    idle_timer: asyncio.TimerHandle | None = None


class Network:
    def __init__(self, pools: list[Pool], website: Website, chance: Random) -> None:
        self._pools = {address: pool for pool in pools for address in pool.proxies.addresses}
        self._website = website
        self._chance = chance
        #: The open connections of each pool.
        self._accepted: dict[Pool, set[Connection]] = defaultdict(set)
        #: The requests that have reached a proxy, by the name of its pool.
        self.requests: Counter[str] = Counter()
        self.control_connects = 0
        #: A hash of the time, the exit and the result of every request.
        self.trace = hashlib.sha256()

    def new_connection(self, proxy: str, user: str) -> Connection:
        return Connection(self._pools[proxy], proxy, user)

    def is_open(self, connection: Connection) -> bool:
        """Whether the proxy still has this connection. If the vendor is down, this call drops all its connections."""
        if connection.pool.proxies.vendor_failure():
            self._accepted[connection.pool].clear()
        return connection in self._accepted[connection.pool]

    def close(self, connection: Connection) -> None:
        self._accepted[connection.pool].discard(connection)

    async def control_connect(self, proxy: str, user: str) -> int:
        """Tests a proxy with a CONNECT to the probe target. Returns the status, or 0 if the proxy is unreachable."""
        self.control_connects += 1
        connection = self.new_connection(proxy, user)
        try:
            await self._connect(connection, PROBE_TARGET)
            answer = answers.OK
        except NoTunnel as error:
            answer = error.answer
        finally:
            self.close(connection)
        self._record(connection, f"CONNECT {PROBE_TARGET}: {answer}")
        return answer.status

    async def send(self, connection: Connection, request: Request) -> Response:
        if connection.pool.proxies.listens(connection.proxy):
            self.requests[connection.pool.name] += 1
        if connection.idle_timer:
            connection.idle_timer.cancel()
        try:
            response = await self._send_in_time(connection, request)
        except BaseException as error:
            self.close(connection)
            self._record(connection, f"{request.method} {request.url}: {error!r}")
            raise
        self._record(connection, f"{request.method} {request.url}: {response.status}")
        connection.idle_timer = asyncio.get_running_loop().call_later(KEEP_ALIVE_SECONDS, self.close, connection)
        return response

    async def _send_in_time(self, connection: Connection, request: Request) -> Response:
        send = self._send_through_tunnel if request.has_tls else self._send_plainly
        try:
            async with asyncio.timeout(request.timeout):
                await asyncio.sleep(self._chance.uniform(*LATENCY_SECONDS))
                return await send(connection, request)
        except TimeoutError:
            raise NoResponse("the request has timed out") from None

    async def _send_through_tunnel(self, connection: Connection, request: Request) -> Response:
        if not connection.exit:
            await self._connect(connection, request.host)
            await asyncio.sleep(self._website.tunnel_seconds)
            for _ in range(HANDSHAKE_MESSAGES):
                self._pass_back(connection, request)
        response = await self._website.respond(request, connection.exit)
        self._pass_back(connection, request)
        return response

    async def _send_plainly(self, connection: Connection, request: Request) -> Response:
        """Sends a request without TLS. The proxy connects to the site, and answers in its place if that fails."""
        try:
            await self._connect(connection, request.host)
            response = await self._website.respond(request, connection.exit)
        except NoResponse as error:
            answer = error.answer if isinstance(error, NoTunnel) else connection.pool.proxies.case.software.no_response
            if not answer.status:
                raise
            self.close(connection)
            return Response.of(request, answer)
        self._pass_back(connection, request)
        return response

    async def _connect(self, connection: Connection, host: str) -> None:
        """Lets the proxy accept the connection and reach the host, or raises NoTunnel."""
        proxies = connection.pool.proxies
        accepted = self._accepted[connection.pool]
        if not proxies.listens(connection.proxy):
            raise NoTunnel(answers.NO_LISTENER)
        other_connections = 0 if connection in accepted else len(accepted)
        refusal = proxies.refusal(connection.proxy, other_connections)
        if not refusal:
            accepted.add(connection)
            if not connection.exit:
                connection.exit = proxies.exit(connection.proxy, connection.user)
            refusal = self._failure_to_reach(connection, host)
        await asyncio.sleep(CONNECT_SECONDS)
        if refusal:
            raise NoTunnel(refusal)

    def _failure_to_reach(self, connection: Connection, host: str) -> Answer | None:
        """Returns what the proxy answers if its exit cannot reach the host, or None if it can."""
        software = connection.pool.proxies.case.software
        if self._website.is_offline(connection.exit):
            return software.no_connection
        if host == PROBE_TARGET:
            return None
        error = self._website.connect_error(host, connection.exit)
        if not error:
            return None
        return software.no_name if error == answers.NO_NAME else software.no_connection

    def _pass_back(self, connection: Connection, request: Request) -> None:
        """Passes one message of the site back to the crawler, or raises NoResponse if the proxy cuts it."""
        is_gone = not self.is_open(connection) or self._website.is_offline(connection.exit)
        if is_gone or connection.pool.proxies.cuts(connection.proxy, request.host):
            raise NoResponse("the proxy has cut the connection")

    def _record(self, connection: Connection, event: str) -> None:
        line = f"{connection.exit or connection.proxy} {event}"
        self.trace.update(f"{clock.elapsed():.3f} {line}".encode())
        log.info("%s", line)


class Transport:
    """Keeps the connections through one proxy URL alive, as an HTTP library does."""

    def __init__(self, network: Network, proxy_url: str) -> None:
        url = urlsplit(proxy_url)
        self._network = network
        self._proxy = url.hostname or ""
        self._user = url.username or ""
        #: Tunnels are kept by their host. Without TLS, one connection serves all hosts.
        self._idle: dict[str | None, list[Connection]] = defaultdict(list)

    async def send(self, request: Request) -> Response:
        idle = self._idle[request.host if request.has_tls else None]
        while idle and not self._network.is_open(idle[-1]):
            idle.pop()
        connection = idle.pop() if idle else self._network.new_connection(self._proxy, self._user)
        response = await self._network.send(connection, request)
        idle.append(connection)
        return response

    def close(self) -> None:
        for connections in self._idle.values():
            for connection in connections:
                self._network.close(connection)
