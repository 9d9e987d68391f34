"""Connects the real Python client to the simulation.

`install` redirects the client's requests for the lease API and its tests of proxies. `OurClient` sends a program's
requests through the client's `Adapter`, with the simulated network as its HTTP library. Only this file and
mechanisms.py know the client's private names.
"""

import asyncio
import re
from base64 import b64decode
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

from crawl_leases import Client, ConfigurationError, LeaseError, PageRefused, _background
from crawl_leases._adapter.adapter import Adapter
from crawl_leases._adapter.library import Library
from crawl_leases._kube import api, http
from crawl_leases._pool import Ticket
from crawl_leases._responses.proxy_errors import TunnelFailure

from .lease_server import LeaseServer
from .scenario import Crawler
from .world.messages import NoResponse, NoTunnel, Request, Response
from .world.network import Network, Transport
from .world.pools import Pool

KUBECONFIG = Path(__file__).with_name("kubeconfig.json")


def install(server: LeaseServer, network: Network) -> None:
    """From now on, the client works in the running loop, and reaches only this server and this network."""

    async def open_connection(proxy: str, *_: object, **__: object) -> tuple[object, object]:
        stream = _ControlStream(network, proxy)
        return stream, stream

    _background._loop = asyncio.get_running_loop()
    vars(api)["Http"] = lambda cluster: _ApiTransport(server)
    vars(asyncio)["open_connection"] = open_connection


class OurClient:
    def __init__(self, network: Network, pool: Pool, crawler: Crawler) -> None:
        library = _RedirectingLibrary(network) if crawler.hides_redirects else _Library(network)
        options: dict[str, Any] = pool.proxies.case.adapter_options | crawler.options
        self._adapter = Adapter(library, pool.name, client=Client(KUBECONFIG), **options)

    async def send(self, request: Request) -> Response:
        try:
            return await self._adapter.fetch(request, request.method, request.url)
        except ConfigurationError:
            raise
        except (LeaseError, PageRefused, TimeoutError) as error:
            raise NoResponse(repr(error)) from error

    async def close(self) -> None:
        await self._adapter.close()


class _Library(Library[Request, Response, Transport]):
    """The simulated network, as an HTTP library for the client's `Adapter`."""

    network_errors = (NoResponse,)

    def __init__(self, network: Network) -> None:
        self._network = network

    def open(self, ticket: Ticket) -> Transport:
        return Transport(self._network, ticket.exit.url)

    async def close(self, transport: Transport) -> None:
        transport.close()

    async def send(self, transport: Transport, request: Request, meter: Any) -> Response:
        try:
            response = await transport.send(request)
        except NoTunnel as error:
            answer = error.answer
            if not answer.status:
                raise error from TunnelFailure(None)
            raise error from TunnelFailure.refusal(answer.status, answer.reason, answer.headers.items())
        meter.response(request.method, response.status, response.headers)
        return response

    def request_headers(self, request: Request) -> Mapping[str, str]:
        return request.headers

    def head(self, response: Response) -> tuple[int, Mapping[str, str]]:
        return response.status, response.headers

    async def body(self, response: Response) -> bytes:
        return response.text.encode()

    async def discard(self, response: Response) -> None:
        """A response holds no connection."""

    def was_not_sent(self, error: Exception) -> bool:
        return isinstance(error, NoTunnel)

    def follows(self, request: Request, first: Request, redirect: Response) -> bool:
        return request.call is first.call

    def keep_cookies(self, request: Request, response: Response) -> None:
        response.keep_cookie()

    def renew(self, request: Request) -> Request:
        return request.renewed()

    def control_request(self, request: Request, method: str, url: str) -> Request:
        return Request(method, url, {}, request.timeout, follows_redirects=False)


class _RedirectingLibrary(_Library):
    """A library that follows redirects within one attempt, as Crawlee's does."""

    async def send(self, transport: Transport, request: Request, meter: Any) -> Response:
        while True:
            try:
                response = await super().send(transport, request, meter)
            except NoResponse as error:
                error.request = request
                raise
            hop = response.next_hop()
            if hop is None:
                return response
            request = hop

    def final_url(self, response: Response) -> str | None:
        return response.request.url if response.request.redirects else None

    def last_hop(self, response: Any) -> tuple[Request, str] | None:
        return (response.request, response.request.method) if response.request.redirects else None


class _ApiTransport:
    """Takes the place of the client's `http.Http`, and sends its API requests to the simulated server."""

    def __init__(self, server: LeaseServer) -> None:
        self._server = server

    async def request(
        self, method: str, path: str, body: bytes = b"", *, seconds: float | None = None
    ) -> http.Response:
        async with asyncio.timeout(seconds), self._server.request(method, path, body) as parts:
            status = await parts.get()
            text = ""
            while True:
                chunk = await parts.get()
                if chunk is None:
                    break
                text += chunk
            return http.Response(status, {}, text.encode())

    async def lines(self, path: str) -> AsyncIterator[bytes]:
        async with self._server.request("GET", path) as parts:
            status = await parts.get()
            if status != 200:
                raise http.WatchRefused(http.Response(status, {}, b""))
            # The server puts only whole events into a chunk.
            while True:
                chunk = await parts.get()
                if chunk is None:
                    break
                for line in chunk.encode().splitlines():
                    yield line


class _ControlStream:
    """The reader and the writer of the connection with which the client tests whether a proxy opens a tunnel."""

    def __init__(self, network: Network, proxy: str) -> None:
        self._network = network
        self._proxy = proxy
        self._user = ""

    def write(self, request: bytes) -> None:
        if login := re.search(rb"Basic (\S+)", request):
            self._user = b64decode(login[1]).decode().partition(":")[0]

    async def readline(self) -> bytes:
        status = await self._network.control_connect(self._proxy, self._user)
        if status:
            return b"HTTP/1.1 %d\r\n" % status
        raise ConnectionRefusedError

    def close(self) -> None:
        """The network has already closed the connection."""
