"""Stand-ins for the lease API: an HTTP server that gives the answers that a test has listed, and a base for fakes."""

import json
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

from crawl_leases._kube.api import Item, is_outage
from crawl_leases._kube.availability import Availability

#: Closes the connection after the request, as if the answer was lost.
LOST: tuple[int, dict[str, Any]] = (0, {})

#: A lease that has a proxy.
BOUND = {
    "metadata": {"name": "crawler-x1", "resourceVersion": "7"},
    "status": {
        "phase": "Bound",
        "proxyURL": "http://user:p%40ss@203.0.113.7:3128",
        "exitIP": "203.0.113.7",
        "proxy": {"namespace": "crawlers", "name": "eu-1", "uid": "u1"},
        "lastToken": 5,
    },
}


class SingleRequests:
    """A base class for fakes of the client's `Api`. It accepts no batches, so each report and renewal comes alone.

    A batch is one request with the reports and renewals of several leases. test_batches.py has a fake for those.
    """

    namespace = "crawlers"
    outage = None
    availability = Availability()
    not_before = -math.inf
    is_temporary = staticmethod(is_outage)

    async def batch(self, items: list[Item]) -> None:
        return None


class ReceivedRequest(NamedTuple):
    method: str
    path: str
    body: Any


def _accept(spec: dict[str, Any]) -> dict[str, Any]:
    """Answers a report or a renewal in a batch. The lease keeps the exit that a report names."""
    status = {"phase": "Bound", "remainingSeconds": 300}
    if "binding" in spec:
        status["binding"] = spec["binding"]
    return {"code": 201, "body": {"status": status}}


class FakeServer:
    """The state of the HTTP server: its remaining answers, each as a status and a body, and the requests so far."""

    def __init__(self, answers: list[tuple[int, dict[str, Any]]]) -> None:
        self.answers = answers
        self.batch_answers: list[tuple[int, dict[str, Any]]] = []
        self.requests: list[ReceivedRequest] = []
        #: The time and the header Authorization of each request.
        self.times: list[float] = []
        self.tokens: list[str | None] = []
        self.url = ""
        #: The answer to each list of leases, and the number of those. They are not among the `requests`.
        self.list_answer: tuple[int, dict[str, Any]] = (200, {"items": []})
        self.lists = 0

    def answer(self, path: str, body: Any) -> tuple[int, dict[str, Any]]:
        if not path.endswith("/_batch/report"):
            if self.answers:
                return self.answers.pop(0)
            return 200, {}
        if self.batch_answers:
            return self.batch_answers.pop(0)
        return 201, {"items": [_accept(item["body"]["spec"]) for item in body["items"]]}

    def methods(self) -> list[str]:
        """Returns the HTTP method of each request, without the batches."""
        return [method for method, path, _ in self.requests if "_batch" not in path]

    def write_kubeconfig(self, path: Path, user: dict[str, Any]) -> Path:
        config = {
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": "crawlers"}}],
            "clusters": [{"name": "c", "cluster": {"server": self.url}}],
            "users": [{"name": "u", "user": user}],
        }
        path.write_text(json.dumps(config))
        return path


@contextmanager
def fake_server(*answers: tuple[int, dict[str, Any]]) -> Iterator[FakeServer]:
    """Runs a server that gives these answers in their order, and then always 200.

    Batches take their answers from `batch_answers` instead, and succeed when that list is empty.
    """
    fake = FakeServer(list(answers))

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def answer(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            request = ReceivedRequest(self.command, self.path, json.loads(body) if body else None)
            if "?labelSelector=" in self.path:
                fake.lists += 1
                status, document = fake.list_answer
            else:
                fake.requests.append(request)
                fake.tokens.append(self.headers["Authorization"])
                fake.times.append(time.monotonic())
                status, document = fake.answer(self.path, request.body)
            if status == 0:  # This is the answer LOST.
                self.close_connection = True
                return
            content = json.dumps(document).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            if "Retry-After" in document:
                self.send_header("Retry-After", document["Retry-After"])
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST = do_DELETE = answer

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    fake.url = f"http://127.0.0.1:{server.server_port}"
    # By default, the server would need half a second to notice its shutdown.
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield fake
    finally:
        server.shutdown()
        server.server_close()
