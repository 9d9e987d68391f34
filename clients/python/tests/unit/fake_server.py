"""An API server that gives the answers of a test."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

#: Closes the connection after the request, as if the answer was lost.
LOST: tuple[int, dict[str, Any]] = (0, {})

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


class FakeServer:
    def __init__(self, answers: list[tuple[int, dict[str, Any]]]) -> None:
        self.answers = answers
        self.requests: list[tuple[str, str, Any]] = []
        self.tokens: list[str | None] = []
        self.url = ""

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
    """Answers 200 after the given answers."""
    fake = FakeServer(list(answers))

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def answer(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            fake.requests.append((self.command, self.path, json.loads(body) if body else None))
            fake.tokens.append(self.headers["Authorization"])
            status, document = fake.answers.pop(0) if fake.answers else (200, {})
            if status == 0:
                self.close_connection = True
                return
            content = json.dumps(document).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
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
