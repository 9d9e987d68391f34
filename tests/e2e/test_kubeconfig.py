"""Tests that the Python client reads a kubeconfig as the real kubectl does, or refuses it with the name of the field.

Both send a request to a server that answers with the identity that it has seen.
"""

import asyncio
import json
import os
import shutil
import subprocess
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from identity_server import identity_server, write_certificates

from crawl_leases import ConfigurationError
from crawl_leases._kube.cluster import find
from crawl_leases._kube.http import Http

Fields = dict[str, Any]
SECRET = "hunter2"
VERSION = "client.authentication.k8s.io/v1"
TOKEN = {"token": SECRET}
ALICE = {"client-certificate": "alice.crt", "client-key": "alice.key"}


def plugin(output: str, **fields: Any) -> Fields:
    """Returns a kubeconfig's user with a credential plugin that prints the file `output`."""
    config = {"apiVersion": VERSION, "command": "./plugin", "args": [output, SECRET], "interactiveMode": "Never"}
    return {"exec": config | fields}


def write_output(name: str, **status: str) -> None:
    Path(name).write_text(json.dumps({"apiVersion": VERSION, "kind": "ExecCredential", "status": status}))


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Fills the working directory with certificates, tokens and a credential plugin, and yields the server's URL."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NO_PROXY", "*")
    write_certificates(tmp_path)
    Path("token").write_text("from-file\n")
    Path("commented.crt").write_bytes("# Zürich\n".encode() + Path("root.crt").read_bytes())
    Path("plugin").write_text('#!/bin/sh\nprintf %s "$KUBERNETES_EXEC_INFO" > info\ncat "${OUTPUT:-$1}"\n')
    Path("plugin").chmod(0o700)
    Path("binary.json").write_bytes(SECRET.encode() + b"\xff")
    write_output("token.json", token=f"{SECRET}-from-plugin")
    write_output("empty.json")
    write_output("expiry.json", token=SECRET, expirationTimestamp="soon")
    for name in ("alice", "bob"):
        certificate = Path(f"{name}.crt").read_text()
        key = Path(f"{name}.key").read_text()
        write_output(f"{name}.json", clientCertificateData=certificate, clientKeyData=key)
    with identity_server(tmp_path) as url:
        yield url


def configure(server: str, user: Fields, cluster: Fields) -> None:
    """Writes the kubeconfig `config` with this user. `cluster` adds to or replaces the usual fields of its cluster."""
    cluster = {"server": server, "certificate-authority": "root.crt", "tls-server-name": "server"} | cluster
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "u", "user": user}],
    }
    Path("config").write_text(yaml.safe_dump(config))


def kubectl(*args: str) -> Any:
    command = ["kubectl", "--kubeconfig=config", *(args or ["get", "--raw=/"])]
    return json.loads(subprocess.check_output(command, stdin=subprocess.DEVNULL, timeout=60))


def python(method: str = "GET", path: str = "/", body: bytes = b"") -> Any:
    """Sends a request with the Python client and the kubeconfig `config`, and returns the answer."""
    cluster = find("config")
    response = asyncio.run(Http(cluster).request(method, path, body))
    assert SECRET not in repr(cluster)
    assert "PRIVATE KEY" not in repr(cluster)
    return json.loads(response.body)


IMPERSONATION = {
    "as": "jörg 李",
    "as-uid": "7",
    "as-groups": ["a", "b, c"],
    "as-user-extra": {"example.com/why %": ["one", "two"]},
}


@pytest.mark.parametrize(
    ("user", "cluster"),
    [
        (TOKEN | {"as": "nobody", "unknown": 1, "exec": None}, {"disable-compression": True}),
        (ALICE | IMPERSONATION, {}),
        (ALICE | TOKEN, {}),
        (TOKEN | {"tokenFile": "token"}, {}),
        (TOKEN | {"tokenFile": "missing"}, {}),
        ({"username": "me", "password": SECRET}, {}),
        (plugin("alice.json"), {}),
        (plugin("alice.json", env=[{"name": "OUTPUT", "value": "token.json"}]), {}),
        (plugin("token.json") | TOKEN, {}),
        (plugin("token.json") | ALICE, {}),
        (ALICE, {"certificate-authority": "ca.crt"}),
        (ALICE, {"certificate-authority": "commented.crt"}),
        (ALICE, {"certificate-authority": None, "insecure-skip-tls-verify": True}),
    ],
)
def test_the_server_sees_the_same_identity(server: str, user: Fields, cluster: Fields) -> None:
    configure(server, user, cluster)
    assert python() == kubectl()


def assert_refused(field: str) -> None:
    with pytest.raises(ConfigurationError, match=field) as refused:
        python()
    assert SECRET not in "".join(traceback.format_exception(refused.value))


@pytest.mark.parametrize(
    ("field", "user", "cluster"),
    [
        ("as-groups", TOKEN | {"as-groups": ["a"]}, {}),
        ("as-groups", TOKEN | {"as": "me", "as-groups": "a"}, {}),
        ("as-uid", TOKEN | {"as-uid": "7"}, {}),
        ("as-user-extra.why", TOKEN | {"as": "me", "as-user-extra": {"why": "x"}}, {}),
        ("as has", TOKEN | {"as": "two\nlines"}, {}),
        ("token for", {"token": f"{SECRET}\nmore"}, {}),
        ("tokenFile", {"tokenFile": SECRET}, {}),
        ("username", TOKEN | {"username": "me"}, {}),
        ("client-key", {"client-certificate": "alice.crt"}, {}),
        ("client-key", ALICE | {"client-key": "bob.key"}, {}),
        ("client-key", ALICE | {"client-key": SECRET}, {}),
        ("client-key-data", ALICE | {"client-key": None, "client-key-data": SECRET}, {}),
        ("exec.interactiveMode", plugin("token.json", interactiveMode="Always"), {}),
        ("exec.apiVersion", plugin("token.json", apiVersion=f"{VERSION}alpha1"), {}),
        ("apiVersion", plugin("token.json", apiVersion=f"{VERSION}beta1"), {}),
        ("status.token", plugin("empty.json"), {}),
        ("status.expirationTimestamp", plugin("expiry.json"), {}),
        ("ExecCredential", plugin("binary.json"), {}),
        ("insecure-skip-tls-verify", TOKEN, {"insecure-skip-tls-verify": True}),
        ("insecure-skip-tls-verify", TOKEN, {"insecure-skip-tls-verify": "false", "certificate-authority": None}),
        ("certificate-authority", TOKEN, {"certificate-authority": "token"}),
        ("certificate-authority-data", TOKEN, {"certificate-authority-data": "AAAA"}),
    ],
)
def test_both_refuse(server: str, field: str, user: Fields, cluster: Fields) -> None:
    configure(server, user, cluster)
    assert_refused(field)
    with pytest.raises(subprocess.CalledProcessError):
        kubectl()


def test_what_only_kubectl_can_do_is_refused(server: str) -> None:
    for field in ("proxy-url", "server"):
        configure(server, TOKEN, {field: server.replace("://", f"://me:{SECRET}@")})
        assert_refused(field)
    configure(server, {"auth-provider": {"name": "oidc", "config": {"id-token": SECRET}}}, {})
    assert_refused("auth-provider")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows(server: str, encoding: str) -> None:
    configure(server, ALICE, {})
    Path("config").write_text(Path("config").read_text() + "---\n", encoding, newline="\r\n")
    assert python() == kubectl()


def test_other_hosts_get_no_token_without_tls(server: str) -> None:
    with identity_server(None, "127.0.0.2") as plain:
        configure(plain, TOKEN | {"as": "me"}, {})
        assert python() == kubectl()


def test_a_plugin_learns_the_same_about_the_cluster(server: str) -> None:
    extensions = [{"name": "client.authentication.k8s.io/exec", "extension": {"audience": "a"}}]
    configure(server, plugin("token.json", provideClusterInfo=True), {"extensions": extensions})
    kubectl()
    expected = json.loads(Path("info").rename("expected").read_text())
    python()
    assert json.loads(Path("info").read_text()) == expected


@pytest.mark.parametrize("user", [ALICE, plugin("alice.json")])
def test_a_renewed_certificate_gets_a_new_connection(server: str, user: Fields) -> None:
    configure(server, user, {})
    cluster = find("config")
    http = Http(cluster)
    seen = []
    with asyncio.Runner() as runner:
        for renewed in ([], ["crt"], ["key", "json"]):
            for suffix in renewed:
                shutil.copy(f"bob.{suffix}", f"alice.{suffix}")
            cluster.credentials.renew()
            seen.append(json.loads(runner.run(http.request("GET", "/")).body)["certificate"])
    # The second round has replaced only the certificate, without its key, so the client stays with alice's.
    assert seen == ["alice", "alice", "bob"]


def test_kube_apiserver_sees_the_same_user(server: str) -> None:
    config = kubectl("config", "view", "--flatten", "-ojson", f"--kubeconfig={os.environ['TEST_ADMIN_KUBECONFIG']}")
    config["users"][0]["user"] |= IMPERSONATION
    Path("config").write_text(json.dumps(config))
    seen = python("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", b"{}")["status"]
    assert seen == kubectl("auth", "whoami", "-ojson")["status"]
    assert seen["userInfo"]["username"] == IMPERSONATION["as"]


@pytest.mark.parametrize(
    "cluster",
    [{"certificate-authority": None}, {"certificate-authority": "bob.crt"}, {"tls-server-name": "other"}, "no TLS"],
    ids=["no authority", "other authority", "other name", "no TLS"],
)
def test_the_plugins_do_not_retry_if_tls_fails(server: str, cluster: Fields | str) -> None:
    with identity_server(None) as plain:
        if isinstance(cluster, str):
            configure(plain.replace("http:", "https:"), TOKEN, {})
        else:
            configure(server, TOKEN, cluster)
        for command in (["kubectl-create-lease"], ["kubectl-px", "lease", "hold"]):
            flags = ["--kubeconfig=config", "--pool=eu", "--site=shop.example.com"]
            child = ["--", "true"] if "hold" in command else []
            done = subprocess.run([*command, *flags, *child], capture_output=True, text=True, check=False)
            # A retry would have printed a notice first.
            assert done.stderr.startswith("Unable to connect to the server"), done.stderr
            assert (done.returncode, len(done.stderr.splitlines())) == (1, 1), done.stderr
