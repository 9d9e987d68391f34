"""The client that we compare with, which takes the next proxy for each attempt.

It retries a GET after an error, a 403, a 429 or a 5xx.
"""

import itertools
from contextlib import suppress

from .world.messages import NoResponse, Request, Response
from .world.network import Network, Transport

RETRIES = 2


class RoundRobin:
    def __init__(self, network: Network, proxy_urls: list[str]) -> None:
        self._transports = [Transport(network, url) for url in proxy_urls]
        self._cycle = itertools.cycle(self._transports)

    async def send(self, request: Request) -> Response:
        for _ in range(RETRIES if request.method == "GET" else 0):
            with suppress(NoResponse):
                response = await self._send_through_next(request)
                if response.status not in (403, 429) and response.status < 500:
                    return response
                response.keep_cookie()
            request = request.renewed()
        return await self._send_through_next(request)

    async def _send_through_next(self, request: Request) -> Response:
        transport = next(self._cycle)
        return await transport.send(request)

    async def close(self) -> None:
        for transport in self._transports:
            transport.close()
