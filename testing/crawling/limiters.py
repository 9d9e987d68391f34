"""Real rate limiters, such as nginx, that tests and benchmarks use in place of the imitations in limits.py.

Each runs in a process of its own, and keeps its default answers unless an argument says otherwise.
"""

import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from . import REPOSITORY
from .limits import Hit, Limit
from .system import reserve_port, wait_for
from .web import Site, self_signed

NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
HAPROXY = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")


class Limiter(Limit):
    """A real rate limiter in a process. A subclass configures it in `prepare`.

    The process appends a line for each request to hits.log, which is also its standard output. `hits` reads that
    file, so use it only inside the block of `guarding`.
    """

    scheme = "https"

    def prepare(self, folder: Path, site: Site, port: int) -> list[str]:
        """Writes the configuration, and returns the command. The key and the certificate are in site.pem."""
        raise NotImplementedError

    def read(self, line: str) -> Hit:
        """Parses a line of the log. By default it has the request's end, its seconds, its path and its status."""
        end, seconds, path, status = line.split()
        return Hit(float(end) - float(seconds), path, status != "200")

    @property
    def hits(self) -> list[Hit]:
        text = self._unread + self._log.read()
        # The last line may still be incomplete.
        *lines, self._unread = text.split("\n")
        # HAProxy also logs the TLS handshakes with which Crawlee only asks for the protocol.
        self._hits += (self.read(line) for line in lines if line != "error")
        return sorted(self._hits)

    @contextmanager
    def guarding(self, site: Site) -> Iterator[str]:
        """Runs the limiter, and yields its URL. nginx and HAProxy pass requests on to the site, and the others serve
        pages themselves.
        """
        port = reserve_port(site.host)
        self._unread = ""

        def listens() -> bool:
            assert process.poll() is None, f"{command[0]} has ended"
            with suppress(OSError), socket.create_connection((site.host, port)):
                return True
            return False

        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            _, _, key_and_certificate = self_signed()
            (folder / "site.pem").write_bytes(key_and_certificate)
            command = self.prepare(folder, site, port)
            log = folder / "hits.log"
            assert command[0], f"{type(self).__name__} is not installed (see hack/proxy-servers.sh)"
            with (
                log.open("a") as output,
                log.open() as self._log,
                subprocess.Popen(command, cwd=folder, stdout=output) as process,
            ):
                try:
                    wait_for(f"the start of {command[0]}", listens)
                    yield f"{self.scheme}://{site.host}:{port}"
                finally:
                    process.kill()


class Nginx(Limiter):
    """`limit_req` with a rate and a burst, or `limit_conn`. It sends no Retry-After, and its default status is 503."""

    def __init__(self, rate: int = 1, burst: int = 0, *, status: int = 503, connections: int | None = None) -> None:
        super().__init__()
        self._rate = rate
        burst_option = f"burst={burst} nodelay" if burst else ""
        self._rule = f"limit_req zone=rates {burst_option}; limit_req_status {status};"
        if connections:
            self._rule = f"limit_conn connections {connections};"

    def prepare(self, folder: Path, site: Site, port: int) -> list[str]:
        temporary = (f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (folder / "nginx.conf").write_text(f"""
            daemon off;
            master_process off;
            pid nginx.pid;
            error_log stderr crit;
            events {{}}
            http {{
                {" ".join(temporary)}
                log_format hits '$msec $request_time $uri $status';
                access_log hits.log hits;
                limit_req_zone $binary_remote_addr zone=rates:1m rate={self._rate}r/s;
                limit_conn_zone $binary_remote_addr zone=connections:1m;
                server {{
                    listen {site.host}:{port} ssl;
                    ssl_certificate site.pem;
                    ssl_certificate_key site.pem;
                    location / {{ {self._rule} proxy_pass {site.http}; }}
                }}
            }}""")
        return [NGINX, "-p", str(folder), "-c", "nginx.conf"]


class Haproxy(Limiter):
    """Allows an address `count` requests in `seconds`, and counts the refused ones too.

    The action `deny` answers 403, `tarpit` answers 500 after five seconds, and `reject` closes the connection.
    """

    def __init__(self, count: int, seconds: int, action: str = "deny") -> None:
        super().__init__()
        self._seconds = seconds
        self._rule = f"{action} if {{ sc_http_req_rate(0) gt {count} }}"

    def prepare(self, folder: Path, site: Site, port: int) -> list[str]:
        (folder / "haproxy.cfg").write_text(
            f"""
            global
                maxconn 500
                nbthread 1
            listen site
                mode http
                log stdout format raw daemon
                log-format "%Ts.%ms %HP %ST"
                option dontlognull
                error-log-format "error"
                timeout connect 5s
                timeout client 60s
                timeout server 60s
                timeout tarpit 5s
                bind {site.host}:{port} ssl crt site.pem
                stick-table type ip size 10k expire 5m store http_req_rate({self._seconds}s)
                http-request track-sc0 src
                http-request {self._rule}
                server pages {site.http.removeprefix("http://")}
            """.rstrip()
            + "\n"
        )
        return [HAPROXY, "-f", "haproxy.cfg"]

    def read(self, line: str) -> Hit:
        start, path, status = line.split()
        return Hit(float(start), path, status != "200")


class FlaskLimiter(Limiter):
    """A fixed window, such as `60/minute`. It answers 429 without Retry-After."""

    scheme = "http"

    def __init__(self, limit: str) -> None:
        super().__init__()
        self._limit = limit

    def prepare(self, folder: Path, site: Site, port: int) -> list[str]:
        # With `if True`, the program may keep this indentation.
        (folder / "pages.py").write_text(f"""if True:
            import logging, time
            from flask import Flask, request
            from flask_limiter import Limiter
            from flask_limiter.util import get_remote_address
            from werkzeug.serving import run_simple

            app = Flask(__name__)
            Limiter(get_remote_address, app=app, storage_uri="memory://", default_limits=[{self._limit!r}])

            @app.route("/<path:name>")
            def page(name):
                time.sleep({site.delay})
                return name

            @app.after_request
            def log(response):
                print(f"{{time.time()}} 0 {{request.path}} {{response.status_code}}\\n", end="", flush=True)
                return response

            logging.disable(logging.INFO)
            run_simple({site.host!r}, {port}, app, threaded=True)
            """)
        return [sys.executable, "pages.py"]


class ExpressRateLimit(Limiter):
    """Allows `count` requests in its default window of a minute. It answers 429 with Retry-After."""

    scheme = "http"

    def __init__(self, count: int) -> None:
        super().__init__()
        self._count = count

    def prepare(self, folder: Path, site: Site, port: int) -> list[str]:
        modules = subprocess.check_output([REPOSITORY / "hack/setup/node-modules.sh"], text=True).strip()
        (folder / "node_modules").symlink_to(modules)
        (folder / "pages.js").write_text(f"""
            const app = require("express")();
            app.use((request, response, next) => {{
                response.on("finish", () => console.log(Date.now() / 1000, 0, request.path, response.statusCode));
                next();
            }});
            app.use(require("express-rate-limit").rateLimit({{ limit: {self._count} }}));
            app.use((request, response) => setTimeout(() => response.send(request.path), {1000 * site.delay}));
            app.listen({port}, "{site.host}");
            """)
        return [shutil.which("node"), "pages.js"]
