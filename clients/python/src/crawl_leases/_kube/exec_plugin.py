"""Runs the credential plugin of a kubeconfig, such as `aws eks get-token`."""

import asyncio
import base64
import json
import math
import os
import subprocess
import time
from datetime import datetime
from typing import Any

from ..errors import ConfigurationError
from .kubeconfig import Section

API_VERSIONS = ("client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1")
#: The extension of a cluster that is meant for the plugin.
EXTENSION = "client.authentication.k8s.io/exec"
#: The plugin is run again so many seconds before its credentials expire.
EXPIRY_MARGIN = 60
TIMEOUT = 60


class ExecPlugin:
    def __init__(self, config: Section, cluster: Section) -> None:
        command = config.get("command", str)
        if not command:
            raise config.error("command", "is required")
        self._version = config.get("apiVersion", str)
        if self._version not in ("", *API_VERSIONS):
            raise config.error("apiVersion", f"must be {' or '.join(API_VERSIONS)}")
        if config.get("interactiveMode", str) not in ("", "Never", "IfAvailable"):
            raise config.error("interactiveMode", "must be Never or IfAvailable: the plugin gets no terminal")
        self._command = str(config.path("command")) if "/" in command or os.sep in command else command
        self._args = config.items("args", str)
        self._hint = config.get("installHint", str) or "install it, or correct the kubeconfig"
        self._env = {item.get("name", str): item.get("value", str) for item in config.sections("env")}
        if any(not name or "=" in name for name in self._env):
            raise config.error("env", "must have a valid name in each item")
        spec: dict[str, Any] = {"interactive": False}
        if config.get("provideClusterInfo", bool):
            spec["cluster"] = _cluster_info(cluster)
        info = {"apiVersion": self._version, "kind": "ExecCredential", "spec": spec}
        self._env["KUBERNETES_EXEC_INFO"] = json.dumps(info, default=str)
        self._running = asyncio.Lock()
        self._token = ""
        #: The client certificate and its key in PEM, from the last call of `token`.
        self.certificate = b""
        #: Unix time.
        self.use_until = 0.0

    async def token(self) -> str | None:
        async with self._running:
            if time.time() >= self.use_until:
                self._use(await asyncio.to_thread(self._run))
        return self._token or None

    def _error(self, problem: str) -> ConfigurationError:
        """Neither arguments nor standard output belong into it: both may have secrets."""
        return ConfigurationError(f"the credential plugin {self._command} {problem}")

    def _run(self) -> bytes:
        try:
            process = subprocess.run(
                [self._command, *self._args],
                env={**os.environ, **self._env},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=TIMEOUT,
            )
        except FileNotFoundError:
            raise self._error(f"is not installed: {self._hint}") from None
        except OSError as error:
            raise self._error(f"cannot be run: {error.strerror}") from None
        except subprocess.TimeoutExpired:
            raise self._error(f"did not end within {TIMEOUT} s: log in with kubectl first") from None
        if process.returncode != 0:
            raise self._error(f"failed: {process.stderr.decode(errors='replace').strip()}")
        return process.stdout

    def _use(self, output: bytes) -> None:
        try:
            document = json.loads(output)
            names = ("token", "clientCertificateData", "clientKeyData", "expirationTimestamp")
            token, certificate, key, expiry = ((document["status"].get(name) or "").strip() for name in names)
        except (ValueError, KeyError, TypeError, AttributeError):
            raise self._error("gave no credentials: it must print an ExecCredential with a status as JSON") from None
        if self._version and document.get("apiVersion", self._version) != self._version:
            raise self._error(f"must print the apiVersion of the kubeconfig, {self._version}")
        if bool(certificate) != bool(key) or not (token or certificate):
            raise self._error("must print status.token, or both status.clientCertificateData and clientKeyData")
        try:
            self.use_until = datetime.fromisoformat(expiry).timestamp() - EXPIRY_MARGIN if expiry else math.inf
        except ValueError:
            raise self._error("must print status.expirationTimestamp as an RFC 3339 time") from None
        self._token = token
        self.certificate = f"{certificate}\n{key}\n".encode() if certificate else b""


def _cluster_info(cluster: Section) -> dict[str, Any]:
    copied = ("server", "tls-server-name", "insecure-skip-tls-verify", "disable-compression")
    info = {key: value for key in copied if (value := cluster.values.get(key))}
    if ca := cluster.data("certificate-authority"):
        info["certificate-authority-data"] = base64.b64encode(ca).decode()
    extensions = {item.get("name", str): item.values.get("extension") for item in cluster.sections("extensions")}
    return {**info, "config": extensions.get(EXTENSION)}
