#!/usr/bin/env python3
"""The site that `make test-node` fetches through its proxies: shop.py [PORT].

Its page is JSON with the client's address and the headers of the request. It listens on IPv4 and IPv6.
A request for /hang-up gets no answer.
"""

import json
import socket
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path.startswith("/hang-up"):
            return
        self.send_response(200)
        self.end_headers()
        client = self.client_address[0].removeprefix("::ffff:")
        self.wfile.write(json.dumps({"client": client, "headers": dict(self.headers)}).encode())


class Server(ThreadingHTTPServer):
    address_family = socket.AF_INET6


port = int(sys.argv[1]) if len(sys.argv) > 1 else 80
Server(("::", port), Page).serve_forever()
