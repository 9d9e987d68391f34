"""Tests how the client finds the API server and its credentials, in kubeconfigs or in the ServiceAccount of a pod."""

import json
import os
import tempfile
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from crawl_leases import ConfigurationError
from crawl_leases._kube.cluster import find, from_pod


def write(path: Path, **fields: list[dict[str, Any]] | str) -> str:
    """Writes a kubeconfig with these fields, and returns its path."""
    path.write_text(json.dumps({key.replace("_", "-"): value for key, value in fields.items()}))
    return str(path)


def test_of_several_kubeconfigs_the_first_with_a_name_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    context = {"cluster": "one", "user": "me", "namespace": "crawlers"}
    first = write(tmp_path / "a", contexts=[{"name": "x", "context": context}], current_context="x")
    second = write(
        tmp_path / "b",
        current_context="other",
        clusters=[{"name": "one", "cluster": {"server": "http://127.0.0.1:1/prefix/"}}],
        users=[{"name": "me", "user": {"tokenFile": "token"}}],
    )
    monkeypatch.setenv("KUBECONFIG", f"{first}:{tmp_path}/missing:{second}")
    cluster = find()
    assert (cluster.server, cluster.namespace) == ("http://127.0.0.1:1/prefix", "crawlers")
    assert cluster.credentials.file == tmp_path / "token"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_kubeconfig_may_have_a_byte_order_mark_and_several_documents(tmp_path: Path, encoding: str) -> None:
    config = tmp_path / "config"
    config.write_text("current-context: zürich\n---\n", encoding, newline="\r\n")
    with pytest.raises(ConfigurationError, match="no context 'zürich'"):
        find(config)


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"users:\n- user:\n    token: hunter2: x\n", "invalid YAML in line 3"),
        (b"users:\n- user:\n    token: *hunter2\n", "invalid YAML in line 3"),
        (b'{\n\t"token": "hunter2"\n}', "invalid YAML in line 2.*indent with spaces"),
        ("users:\n- user:\n    password: hunter2ü\n".encode("cp1252"), "line 3 .* save the file as UTF-8"),
        ("token: hunter2\n".encode("utf-16-le"), "line 1 .* save the file as UTF-8"),
        (b"token: hunter2\nname: 2026-13-01\n", "put it in quotes"),
        (b"token: !!int hunter2\n", "put it in quotes"),
    ],
)
def test_bad_yaml_is_refused_with_its_place_and_without_its_text(tmp_path: Path, content: bytes, problem: str) -> None:
    config = tmp_path / "config"
    config.write_bytes(content)
    with pytest.raises(ConfigurationError, match=problem) as refused:
        find(config)
    assert str(config) in str(refused.value)
    assert "hunter2" not in "".join(traceback.format_exception(refused.value))


def test_without_any_configuration_the_error_lists_the_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(ConfigurationError, match="KUBECONFIG is not set.*automountServiceAccountToken"):
        find()


def test_a_pod_needs_only_its_service_account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "namespace").write_text("crawlers")
    (tmp_path / "token").write_text("t")
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "fd00::1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "6443")
    monkeypatch.setattr("crawl_leases._kube.cluster.tls_context", lambda ca: None)
    (tmp_path / "ca.crt").write_text("")
    cluster = from_pod(tmp_path)
    assert (cluster.server, cluster.namespace) == ("https://[fd00::1]:6443", "crawlers")


def test_the_pod_fills_in_what_the_kubeconfig_leaves_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("namespace", "token", "ca.crt"):
        (tmp_path / name).write_text("crawlers")
    monkeypatch.setattr("crawl_leases._kube.cluster.ACCOUNT_FOLDER", tmp_path)
    monkeypatch.setattr("crawl_leases._kube.cluster.tls_context", lambda ca: None)
    monkeypatch.delenv("POD_NAMESPACE", raising=False)
    contexts = [{"name": "x", "context": {"cluster": "x"}}]
    clusters = [{"name": "x", "cluster": {"server": "http://api.example"}}]
    monkeypatch.setenv("KUBECONFIG", write(tmp_path / "config", contexts=contexts, clusters=clusters))
    assert find().credentials.file == tmp_path / "token"
    assert find(context="x").namespace == "crawlers"
    monkeypatch.setenv("POD_NAMESPACE", "other")
    assert find().namespace == "other"


@pytest.fixture
def pod(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yields the folder of a ServiceAccount, with a home directory in it.

    Root can read any file, so a test that runs as root switches to another user meanwhile.
    """
    user = os.geteuid()
    os.seteuid(54321 if user == 0 else user)
    try:
        with tempfile.TemporaryDirectory(dir="/tmp") as folder:
            for name in ("namespace", "token", "ca.crt"):
                Path(folder, name).write_text("crawlers")
            Path(folder, "home/.kube").mkdir(parents=True)
            write(Path(folder, "home/.kube/config"), current_context="of-root")
            monkeypatch.setattr("crawl_leases._kube.cluster.ACCOUNT_FOLDER", Path(folder))
            monkeypatch.setattr("crawl_leases._kube.cluster.tls_context", lambda ca: None)
            monkeypatch.setenv("HOME", f"{folder}/home")
            monkeypatch.delenv("KUBECONFIG", raising=False)
            yield Path(folder)
    finally:
        os.seteuid(user)


@pytest.mark.parametrize("locked", ["home", "home/.kube", "home/.kube/config"])
def test_a_pod_ignores_an_unreadable_kubeconfig_unless_it_is_named(
    pod: Path, locked: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def assert_refused(**arguments: Any) -> None:
        with pytest.raises(ConfigurationError, match="home/.kube/config cannot be read: Permission denied"):
            find(**arguments)

    (pod / locked).chmod(0)
    assert find().credentials.file == pod / "token"
    assert_refused(kubeconfig="~/.kube/config")
    assert_refused(context="of-root")
    with monkeypatch.context() as named:
        named.setenv("KUBECONFIG", str(pod / "home/.kube/config"))
        assert_refused()
    (pod / "token").unlink()
    assert_refused()


def test_a_pod_needs_no_home_directory(pod: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME")
    # This raises KeyError, as for a user who is not in /etc/passwd.
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert find().credentials.file == pod / "token"
    with pytest.raises(ConfigurationError, match="kubeconfig not found: ~/config"):
        find("~/config")
