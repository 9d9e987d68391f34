"""A stand-in for kube-apiserver in test_kubeconfig.py, which shows the credentials that a client has sent.

It answers each GET with the name in the client's certificate, and the headers for authorization and impersonation.
"""

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def write_certificates(folder: Path) -> None:
    """Writes NAME.crt and NAME.key for a root CA, an intermediate CA, the server, and the users alice and bob."""
    issuers = {"root": "root", "ca": "root", "server": "ca", "alice": "root", "bob": "root"}
    keys = {name: ec.generate_private_key(ec.SECP256R1()) for name in issuers}
    for name, issuer in issuers.items():
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
            .issuer_name(x509.Name.from_rfc4514_string(f"CN={issuer}"))
            .public_key(keys[name].public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime.now(UTC) - timedelta(days=1))
            .not_valid_after(datetime.now(UTC) + timedelta(days=1))
            .add_extension(x509.BasicConstraints(ca=name in issuers.values(), path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
            .sign(keys[issuer], SHA256())
        )
        (folder / f"{name}.crt").write_bytes(certificate.public_bytes(Encoding.PEM))
        key = keys[name].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        (folder / f"{name}.key").write_bytes(key)
    with (folder / "server.crt").open("ab") as chain:
        chain.write((folder / "ca.crt").read_bytes())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        peer = self.request.getpeercert() if hasattr(self.request, "getpeercert") else None
        headers = sorted((unquote(name).lower(), value) for name, value in self.headers.items())
        common_name = None
        if peer:
            # The subject is a list of lists of pairs, and the common name is its only attribute.
            _, common_name = peer["subject"][0][0]
        identity = {
            "certificate": common_name,
            "headers": [(name, value) for name, value in headers if name.startswith(("authorization", "impersonate"))],
        }
        body = json.dumps(identity).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


@contextmanager
def identity_server(certificates: Path | None, host: str = "127.0.0.1") -> Iterator[str]:
    """Runs the server and yields its URL. It uses TLS if it gets the folder of `write_certificates`."""
    with ThreadingHTTPServer((host, 0), Handler) as server:
        if certificates:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(certificates / "server.crt", certificates / "server.key")
            tls.load_verify_locations(certificates / "root.crt")
            tls.verify_mode = ssl.CERT_OPTIONAL
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        try:
            yield f"{'https' if certificates else 'http'}://{host}:{server.server_port}"
        finally:
            server.shutdown()
