"""A relay in front of kube-apiserver that delays or drops what a crawler writes. Reads and dry runs pass at once."""

import asyncio
import json
import math
import random
import ssl
from base64 import b64decode
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from .system import own_kubeconfig
from .web import Web, _copy, _read, _write


@dataclass
class Faults:
    #: The seconds by which reports and renewals are late at the server. They arrive even if their client has given up.
    report_delay: float = 0
    #: The seconds by which the answers to writes are late.
    answer_delay: float = 0
    #: The seconds by which the answers to exchanges of exits are late.
    exchange_delay: float = 0
    #: This share of the requests is carried out, and then its connection is closed without an answer.
    dropped_share: float = 0
    #: The rate of one queue in which all requests wait, also reads and watches.
    requests_per_second: float = math.inf


def _has_exchange(body: bytes) -> bool:
    """Whether a request, or an item of its batch, asks to exchange the exit of a lease for another one."""
    request = json.loads(body or b"{}")
    batch_of_one = [{"body": request}]
    items = request.get("items", batch_of_one)
    return any("rotation" in item["body"].get("spec", {}) and not item.get("dryRun") for item in items)


def _delay_of_request(faults: Faults, path: str) -> float:
    is_report = urlsplit(path).path.endswith(("/report", "/renew"))
    return faults.report_delay if is_report else 0


def _delay_of_answer(faults: Faults, request_body: bytes) -> float:
    if _has_exchange(request_body) and faults.exchange_delay:
        return faults.exchange_delay
    return faults.answer_delay


class SlowApi:
    """The relay. It takes plain HTTP on loopback, and opens one connection to kube-apiserver for each of its own."""

    def __init__(self, web: Web, kubeconfig: Path, faults: Faults) -> None:
        """Writes a kubeconfig with which the crawler uses the relay."""
        #: The requests that the server has not answered yet.
        self.pending = 0
        self.dropped = 0
        self._faults = faults
        self._random = random.Random(1)
        #: When the latest request leaves the queue.
        self._free_at = 0.0
        config = own_kubeconfig()
        cluster = config["clusters"][0]["cluster"]
        self._server = urlsplit(cluster["server"])
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.load_verify_locations(cadata=b64decode(cluster["certificate-authority-data"]).decode())
        port = web._listen(self._serve, "127.0.0.1")
        config["clusters"][0]["cluster"] = {"server": f"http://127.0.0.1:{port}"}
        kubeconfig.write_text(json.dumps(config))

    async def _serve(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        """Relays the requests of one connection, until it becomes a watch or loses an answer."""
        from_server, to_server = await asyncio.open_connection(self._server.hostname, self._server.port, ssl=self._tls)
        with closing(to_server):
            while True:
                method, path, headers, body = await _read(from_client)
                request_line = f"{method} {path} HTTP/1.1"
                await self._wait_in_queue()
                if "watch=" in path:
                    _write(to_server, request_line, headers, body)
                    await asyncio.gather(_copy(from_client, to_server), _copy(from_server, to_client))
                    return

                changes_nothing = method == "GET" or "dryRun=" in path
                faults = Faults() if changes_nothing else self._faults
                request_delay = _delay_of_request(faults, path)
                answer_delay = _delay_of_answer(faults, body)

                self.pending += 1
                try:
                    await asyncio.sleep(request_delay)
                    _write(to_server, request_line, headers, body)
                    _, status, answer_headers, answer_body = await _read(from_server)
                finally:
                    self.pending -= 1

                if self._random.random() < faults.dropped_share:
                    self.dropped += 1
                    return
                await asyncio.sleep(answer_delay)
                _write(to_client, f"HTTP/1.1 {status} Status", answer_headers, answer_body)

    async def _wait_in_queue(self) -> None:
        """Spaces the requests of all connections, so that they keep to `requests_per_second`."""
        now = asyncio.get_running_loop().time()
        self._free_at = max(self._free_at + 1 / self._faults.requests_per_second, now)
        await asyncio.sleep(self._free_at - now)
