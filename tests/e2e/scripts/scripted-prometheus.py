#!/usr/bin/env python3
"""Answers queries as Prometheus does, for tests/e2e/scripts/test-walk-through.sh.

    scripted-prometheus.py PORT FILE

FILE contains the number with which the query for the load is answered. The queries for the age of the data and for
`up` always get a healthy answer. While the file does not exist, all queries fail.
"""

import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote_plus

port = int(sys.argv[1])
load = Path(sys.argv[2])


class Prometheus(BaseHTTPRequestHandler):
    def do_POST(self):
        query = unquote_plus(self.rfile.read(int(self.headers["Content-Length"])).decode())
        if not load.exists():
            self.send_error(503)
            return
        now = time.time()
        if "timestamp(" in query:
            value = now
        elif "avg(up" in query:
            value = 1
        else:
            value = float(load.read_text())
        result = [{"metric": {}, "value": [now, str(value)]}]
        answer = {"status": "success", "data": {"resultType": "vector", "result": result}}
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


ThreadingHTTPServer(("127.0.0.1", port), Prometheus).serve_forever()
