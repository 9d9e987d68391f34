"""Starts the real lease server for a simulated crawl, and talks to it through a pipe.

The program is apiserver/examples/simulated_server. In each exchange, we send it one line of JSON with the virtual time
and our commands, such as HTTP requests. It answers with the parts of the responses that are ready by then.
"""

import asyncio
import itertools
import json
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from . import clock

#: A request needs up to this time to reach the server, and its response needs this time to come back.
ONE_WAY_SECONDS = 0.01
#: While a watch is open, the server is asked at this interval whether one of its own timers has caused an event.
POLL_SECONDS = 0.1
#: The queue in which a response arrives: first its status code, then the chunks of its body, and None at the end.
Parts = asyncio.Queue[Any]


class ServerFiles(NamedTuple):
    program: Path
    #: A library that is preloaded into the server, so that its random numbers follow from the seed.
    seeded_random: Path


def compile_seeded_random(folder: Path) -> Path:
    library = folder / "seeded_random.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("seeded_random.c")], check=True)
    return library


class LeaseServer:
    def __init__(self, process: subprocess.Popen[bytes], requests_per_second: float) -> None:
        assert process.stdin and process.stdout
        self._input = process.stdin
        self._output = process.stdout
        self._seconds_per_request = 1 / requests_per_second
        self._busy_until = 0.0
        self._commands: list[dict[str, Any]] = []
        self._has_commands = asyncio.Event()
        self._responses: dict[int, Parts] = {}
        self._ids = itertools.count()
        self.requests = 0

    def send(self, **command: object) -> None:
        """Queues a command for the next exchange with the server."""
        self._commands.append(command)
        self._has_commands.set()

    @asynccontextmanager
    async def request(self, method: str, path: str, body: bytes = b"") -> AsyncIterator[Parts]:
        """Sends an HTTP request, within the server's rate. It yields the queue in which the response arrives."""
        self.requests += 1
        self._busy_until = max(self._busy_until, clock.elapsed()) + self._seconds_per_request
        await asyncio.sleep(self._busy_until - clock.elapsed())
        id = next(self._ids)
        self._responses[id] = Parts()
        self.send(request={"id": id, "method": method, "path": path, "body": body.decode()})
        try:
            yield self._responses[id]
        finally:
            del self._responses[id]
            # This is not urgent, so it travels with the next command.
            self._commands.append({"close": id})

    async def keep_exchanging(self) -> None:
        """Sends the queued commands and delivers the responses, until it is cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS if self._responses else None):
                    await self._has_commands.wait()
            await asyncio.sleep(ONE_WAY_SECONDS)
            parts = self._exchange()
            if parts:
                asyncio.get_running_loop().call_later(ONE_WAY_SECONDS, self._deliver, parts)

    def _exchange(self) -> Any:
        """Blocks until the server has caught up with our time and carried out the commands."""
        step = {"milliseconds": round(1000 * clock.elapsed()), "commands": self._commands}
        self._input.write(json.dumps(step).encode() + b"\n")
        self._input.flush()
        self._commands.clear()
        self._has_commands.clear()
        line = self._output.readline()
        if not line:
            raise RuntimeError("the simulated server has ended; its message is above")
        return json.loads(line)

    def _deliver(self, parts: list[tuple[int, Any]]) -> None:
        for id, part in parts:
            if id in self._responses:
                self._responses[id].put_nowait(part)


@contextmanager
def start_server(files: ServerFiles, seed: int, requests_per_second: float) -> Iterator[LeaseServer]:
    environment = os.environ | {"LD_PRELOAD": str(files.seeded_random), "SIMULATION_SEED": str(seed)}
    with subprocess.Popen([files.program], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield LeaseServer(process, requests_per_second)
        finally:
            process.kill()
