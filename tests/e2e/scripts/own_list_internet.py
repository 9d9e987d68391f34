"""Imitates the internet for test-own-list.py: the shop, the default probe URL, and a vendor's proxies and gateway.

It takes port 443 and replaces /etc/hosts, so it may run only in the namespaces that the test has created.
"""

import base64
import os
import re
import select
import socket
import ssl
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from own_list_shell import PASSWORD, run

#: The addresses of the vendor's proxies. The last one is in the user's own network.
EXITS = ["127.8.0.1", "127.8.0.2", "10.8.0.3"]
HOSTS = ["shop.example.com", "www.gstatic.com"]


class Site(BaseHTTPRequestHandler):
    """Answers with the visitor's address. The shop allows each address one page in `spacing` seconds."""

    spacing = 0.0
    last_request_time: dict[str, float] = {}

    def do_GET(self) -> None:
        visitor = self.client_address[0]
        status = 200
        if self.path == "/generate_204":
            visitor = ""
            status = 204
        elif self.path[1:].isdigit():
            if time.monotonic() - self.last_request_time.get(visitor, 0) < self.spacing:
                status = 429
            else:
                self.last_request_time[visitor] = time.monotonic()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(visitor)))
        self.end_headers()
        self.wfile.write(visitor.encode())

    def log_message(self, *_: object) -> None:
        pass


class Gateway(BaseHTTPRequestHandler):
    """A vendor's gateway. A session keeps its exit, and the country chooses the network of the exits."""

    networks = {"de": "127.49.0", "fr": "127.33.0"}
    #: The port to which tunnels lead. One step changes it to imitate a vendor that intercepts TLS.
    site_port = 443

    def do_CONNECT(self) -> None:
        login = base64.b64decode(self.headers["Proxy-Authorization"].split()[1]).decode()
        parts = re.fullmatch(rf"me(?:-country-(\w+)-session-(\w+))?:{PASSWORD}", login)
        assert parts, "the login is wrong"
        country, session = parts.groups()
        network = self.networks.get(country, "127.9.0")
        # Without a session, each connection gets an exit of its own.
        host_number = hash(session or self.client_address) % 250 + 1
        exit = f"{network}.{host_number}"
        with socket.create_connection(("127.0.0.1", self.site_port), source_address=(exit, 0)) as site:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            other_end = {site: self.connection, self.connection: site}
            with suppress(OSError):
                while True:
                    readable, _, _ = select.select(other_end, [], [])
                    ready = readable[0]
                    data = ready.recv(65536)
                    if not data:
                        break
                    other_end[ready].sendall(data)


def start_site(name: str, port: int) -> None:
    """Starts an HTTPS server with a new certificate, which it writes to `~/NAME.crt`."""
    run(f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} \
        -keyout ~/{name}.key -out ~/{name}.crt \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{",DNS:".join(HOSTS)}""")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(Path.home() / f"{name}.crt", Path.home() / f"{name}.key")
    site = ThreadingHTTPServer(("127.0.0.1", port), Site)
    site.socket = tls.wrap_socket(site.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=site.serve_forever, daemon=True).start()


def start_internet(stack: ExitStack) -> None:
    """Starts the site, the gateway and the vendor's proxies in the network namespace, and writes the proxy list."""
    home = Path.home()
    assert home.name.startswith("own-list-"), "only main() may pass --isolated"
    (home / "hosts").write_text(f"127.0.0.1 localhost {' '.join(HOSTS)}\n")
    run(f"""ip link set lo up; ip address add {EXITS[-1]}/32 dev lo
        mount --bind ~/hosts /etc/hosts; mount -t tmpfs tmpfs /var/run""")
    os.environ["SSL_CERT_FILE"] = str(home / "site.crt")
    os.environ["CURL_CA_BUNDLE"] = str(home / "site.crt")
    ThreadingHTTPServer.request_queue_size = 128
    start_site("site", 443)
    gateway = ThreadingHTTPServer(("127.0.0.1", 7777), Gateway)
    threading.Thread(target=gateway.serve_forever, daemon=True).start()
    for address in EXITS:
        config = home / f"{address}.conf"
        config.write_text(f"Listen {address}\nBind {address}\nPort 8888\nConnectPort 443\nBasicAuth me {PASSWORD}\n")
        proxy = subprocess.Popen(["tinyproxy", "-d", "-c", config], stdout=subprocess.DEVNULL)
        stack.callback(proxy.kill)
    (home / "proxies.txt").write_text("".join(f"{address}:8888:me:{PASSWORD}\r\n" for address in EXITS))
