#!/usr/bin/env python3
"""A web site on port 80. Its page shows the client's address and the headers of the request."""

import json
import socket
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        client = self.client_address[0].removeprefix("::ffff:")
        self.wfile.write(json.dumps({"client": client, "headers": dict(self.headers)}).encode())


class Server(ThreadingHTTPServer):
    address_family = socket.AF_INET6


Server(("::", 80), Page).serve_forever()
