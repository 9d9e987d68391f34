"""Where the API server is, and who we are: from a kubeconfig, or from the ServiceAccount of our pod."""

import os
import ssl
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from ..errors import ConfigurationError
from .credentials import Credentials as Credentials
from .credentials import impersonation
from .kubeconfig import Kubeconfig, Section, exists

ACCOUNT_FOLDER = Path("/var/run/secrets/kubernetes.io/serviceaccount")
#: Only these hosts get credentials without TLS.
LOOPBACK = ("localhost", "127.0.0.1", "::1")


@dataclass
class Cluster:
    """An API server, and how to talk to it."""

    server: str
    namespace: str
    credentials: Credentials
    tls: ssl.SSLContext | None = None
    tls_server_name: str | None = None
    #: The headers that each request gets.
    headers: list[tuple[str, str]] = field(default_factory=list, repr=False)
    #: Makes a context without a client certificate.
    new_tls: Callable[[], ssl.SSLContext] | None = field(default=None, repr=False)
    #: A key that is equal for two clusters that were read from the same settings.
    identity: object = field(default=None, repr=False)
    _certificate: bytes = field(default=b"", repr=False, init=False)

    def current_tls(self) -> ssl.SSLContext | None:
        """Returns the TLS context for a new connection. It is built anew if the client certificate has changed."""
        try:
            certificate = self.credentials.certificate()
            if self.new_tls is not None and certificate != self._certificate:
                tls = self.new_tls()
                if certificate:
                    _load_client_certificate(tls, certificate)
                self.tls = tls
                self._certificate = certificate
        except ConfigurationError:
            # While files are renewed, one may be missing or not match the other.
            if not (self._certificate and self.credentials.certificate_of):
                raise
        return self.tls


def find(kubeconfig: str | os.PathLike[str] | None = None, context: str | None = None) -> Cluster:
    """Finds the cluster in the same places as kubectl: $KUBECONFIG or ~/.kube/config, and then the pod."""
    if kubeconfig is not None:
        return from_kubeconfig([_with_home(kubeconfig)], context)
    listed = [Path(path) for path in os.environ.get("KUBECONFIG", "").split(os.pathsep) if path]
    default = _with_home("~/.kube/config")
    paths = listed or [default]
    if context is None and _is_in_pod():
        # A worker that has dropped its privileges often keeps the home directory of root.
        has_kubeconfig = listed or os.access(default, os.R_OK, effective_ids=os.access in os.supports_effective_ids)
        if not has_kubeconfig or not Kubeconfig(paths).current_context:
            return from_pod(ACCOUNT_FOLDER)
    if listed or context or exists(default):
        return from_kubeconfig(paths, context)
    raise ConfigurationError(
        f"no Kubernetes cluster is configured: KUBECONFIG is not set, and neither {default} nor "
        f"{ACCOUNT_FOLDER}/token exists (does the pod set automountServiceAccountToken: false?)"
    )


def _with_home(path: str | os.PathLike[str]) -> Path:
    """Expands `~`. Unlike `Path.expanduser`, it raises no error for a user without a home directory."""
    return Path(os.path.expanduser(path))  # noqa: PTH111


def _is_in_pod() -> bool:
    return os.access(ACCOUNT_FOLDER / "token", os.F_OK)


def _pod_namespace(folder: Path) -> str:
    file = folder / "namespace"
    return os.environ.get("POD_NAMESPACE") or (file.read_text().strip() if file.exists() else "default")


def from_pod(folder: Path) -> Cluster:
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "kubernetes.default.svc")
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return Cluster(
        server=f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}",
        namespace=_pod_namespace(folder),
        credentials=Credentials(file=folder / "token"),
        tls=tls_context((folder / "ca.crt").read_text(encoding="ascii", errors="ignore")),
        identity=folder,
    )


def from_kubeconfig(paths: list[Path], context_name: str | None) -> Cluster:
    if not any(map(exists, paths)):
        raise ConfigurationError(f"kubeconfig not found: {', '.join(map(str, paths))}")
    config = Kubeconfig(paths)
    context_name = context_name or config.current_context
    if not context_name:
        raise ConfigurationError("the kubeconfig has no current-context")
    context = config.entry("context", context_name)
    cluster = config.entry("cluster", context.get("cluster", str))
    user_name = context.get("user", str)
    user = config.entry("user", user_name) if user_name else Section(context.file, "", {})

    if cluster.get("proxy-url", str):
        raise cluster.error("proxy-url", "is not supported: run `kubectl proxy`, and use its address as the server")
    server = _server(cluster)
    may_send_credentials = server.scheme == "https" or server.hostname in LOOPBACK
    found = Cluster(
        server=server.geturl().rstrip("/"),
        namespace=context.get("namespace", str) or (_pod_namespace(ACCOUNT_FOLDER) if _is_in_pod() else "default"),
        credentials=Credentials.of(user, cluster) if may_send_credentials else Credentials(),
        tls_server_name=cluster.get("tls-server-name", str) or None,
        headers=impersonation(user),
    )
    if server.scheme == "https":
        found.new_tls = partial(_cluster_tls, cluster)
        found.tls = found.current_tls() or found.new_tls()
    ca = cluster.data("certificate-authority") if found.tls else b""
    found.identity = (
        repr([(it.file.absolute().parent, it.values) for it in (cluster, user)]),
        ca,
        found.credentials.plugin,
    )
    return found


def _server(cluster: Section) -> SplitResult:
    try:
        url = urlsplit(cluster.get("server", str))
        is_http = url.scheme in ("http", "https")
        has_address = url.hostname and url.port != 0
        if is_http and has_address and "@" not in url.netloc:
            return url._replace(query="", fragment="")
    except ValueError:
        pass
    raise cluster.error("server", "must be a URL such as https://host:6443, without user name and password")


def tls_context(ca: str | None) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=ca)
    # Python 3.13 refuses CA certificates without a key identifier, which many clusters have.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # As in Go, the CA may be an intermediate one, and the server's name must be an alternative name.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.hostname_checks_common_name = False
    return context


def _cluster_tls(cluster: Section) -> ssl.SSLContext:
    ca = cluster.data("certificate-authority")
    try:
        # Comments between the certificates may have any characters.
        tls = tls_context(ca.decode("ascii", errors="ignore") + "\n" if ca else None)
    except ssl.SSLError:
        raise cluster.error("certificate-authority", "(or -data) must have certificates in PEM") from None
    if cluster.get("insecure-skip-tls-verify", bool):
        if ca:
            raise cluster.error("insecure-skip-tls-verify", "and certificate-authority exclude each other: remove one")
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
    return tls


def _load_client_certificate(tls: ssl.SSLContext, pem: bytes) -> None:
    """Loads the PEM through a file in a private folder, because the ssl module reads only files."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "client.pem")
        file.write_bytes(pem)
        try:
            # Without a password, OpenSSL would ask for one on the terminal.
            tls.load_cert_chain(file, password="")
        except ssl.SSLError:
            raise ConfigurationError(
                "client-certificate and client-key of the kubeconfig or its plugin must be a matching pair "
                "in PEM, without a passphrase"
            ) from None
