"""Runs the credential plugin of a kubeconfig, such as `aws eks get-token`."""

import asyncio
import atexit
import base64
import io
import json
import math
import os
import subprocess
import time
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import IO, Any

from .. import _background, _gevent
from ..errors import ConfigurationError
from .kubeconfig import Section

API_VERSIONS = ("client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1")
#: The extension of a cluster that is meant for the plugin.
EXTENSION = "client.authentication.k8s.io/exec"
#: The seconds before its credentials expire at which the plugin runs again, but not in the first half of their time.
EXPIRY_MARGIN = 60
#: The seconds that the plugin may run, including the user's login.
TIMEOUT = 60
#: A plugin that runs for more seconds than this is named as the reason why requests wait.
USUAL_SECONDS = 3
#: The seconds that we wait for the standard error of a failed plugin. A browser that it has started may keep that open.
MESSAGE_SECONDS = 1
STDIN = 0
STDERR = 2

#: All clients of a process share a plugin with the same command and environment, so that the user logs in once.
_plugins: dict[str, "ExecPlugin"] = {}
#: The processes of the plugins that are running.
_processes: set["subprocess.Popen[bytes]"] = set()


class ExecPlugin:
    def __init__(self, config: Section, cluster: Section) -> None:
        command = config.get("command", str)
        if not command:
            raise config.error("command", "is required")
        self._version = config.get("apiVersion", str)
        if self._version not in ("", *API_VERSIONS):
            raise config.error("apiVersion", f"must be {' or '.join(API_VERSIONS)}")
        mode = config.get("interactiveMode", str)
        if mode not in ("", "Never", "IfAvailable", "Always"):
            raise config.error("interactiveMode", "must be Never, IfAvailable or Always")
        self._is_interactive = mode != "Never" and os.isatty(STDIN)
        if mode == "Always" and not self._is_interactive:
            raise config.error("interactiveMode", "is Always, but standard input is not a terminal: use IfAvailable")
        self._command = str(config.path("command")) if "/" in command or os.sep in command else command
        self._args = config.items("args", str)
        self._hint = config.get("installHint", str) or "install it, or correct the kubeconfig"
        self._env = {item.get("name", str): item.get("value", str) for item in config.sections("env")}
        if any(not name or "=" in name for name in self._env):
            raise config.error("env", "must have a valid name in each item")
        spec: dict[str, Any] = {"interactive": self._is_interactive}
        if config.get("provideClusterInfo", bool):
            spec["cluster"] = _cluster_info(cluster)
        info = {"apiVersion": self._version, "kind": "ExecCredential", "spec": spec}
        self._env["KUBERNETES_EXEC_INFO"] = json.dumps(info, default=str)
        #: The last run, which all requests wait for together.
        self._run: _background.Future[None] | None = None
        self._started_at = -math.inf
        self._answered_at = -math.inf
        self._token = ""
        #: The client certificate and its key in PEM, from the last call of `token`.
        self.certificate = b""
        #: The Unix time at which the plugin has to run again.
        self._use_until = 0.0

    @classmethod
    def of(cls, config: Section, cluster: Section) -> "ExecPlugin":
        """Returns the plugin that this process already has for these settings, or else a new one."""
        new = cls(config, cluster)
        key = json.dumps([new._command, new._args, {**os.environ, **new._env}, cluster.get("server", str)])
        return _plugins.setdefault(key, new)

    async def token(self) -> str | None:
        """Returns the token, and first runs the plugin if needed.

        If this is cancelled, the plugin continues, because the user may be logging in.
        """
        if time.time() >= self._use_until:
            if self._run is None or self._run.done():
                self._started_at = time.monotonic()
                self._run = _background.submit(self._run_plugin())
            await asyncio.shield(asyncio.wrap_future(self._run))
        return self._token or None

    def forget(self, authorized_at: float) -> None:
        """Drops the credentials, unless they are newer than those of the request that was refused."""
        if self._answered_at <= authorized_at:
            self._use_until = 0

    @property
    def delay(self) -> ConfigurationError | None:
        """Returns an error for those who cannot wait any longer, if the plugin takes unusually long."""
        if self._run is None or self._run.done() or time.monotonic() < self._started_at + USUAL_SECONDS:
            return None
        return self._error("has not answered yet: complete its login, or log in with kubectl first")

    def _error(self, problem: str) -> ConfigurationError:
        """Builds an error without the arguments and the standard output, because both may have secrets."""
        return ConfigurationError(f"the credential plugin {self._command} {problem}")

    async def _run_plugin(self) -> None:
        process = await _background.in_thread(self._start)
        message = bytearray()
        assert process.stdout is not None and process.stderr is not None
        showing = _background.in_thread(partial(_show, process.stderr, message))
        try:
            async with asyncio.timeout(TIMEOUT):
                output = await _background.in_thread(partial(_read, process, process.stdout))
        except TimeoutError:
            process.kill()
            raise self._error(f"did not end within {TIMEOUT} s: log in with kubectl first") from None
        finally:
            _processes.discard(process)
        # gevent may have taken the exit code, which then reads as 0.
        if process.returncode != 0 or not output:
            await asyncio.wait([showing], timeout=MESSAGE_SECONDS)
            if process.returncode != 0 or message:
                raise self._error(f"failed: {message.decode(errors='replace').strip()}")
        self._store_credentials(output)

    def _start(self) -> "subprocess.Popen[bytes]":
        module = _gevent.original_subprocess() if _gevent.is_active() else subprocess
        try:
            process: subprocess.Popen[bytes] = module.Popen(
                [self._command, *self._args],
                env={**os.environ, **self._env},
                stdin=None if self._is_interactive else subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                bufsize=0,
            )
        except FileNotFoundError:
            raise self._error(f"is not installed: {self._hint}") from None
        except OSError as error:
            raise self._error(f"cannot be run: {error.strerror}") from None
        _processes.add(process)
        return process

    def _store_credentials(self, output: bytes) -> None:
        try:
            document = json.loads(output)
            status = document["status"]
            token = (status.get("token") or "").strip()
            certificate = (status.get("clientCertificateData") or "").strip()
            key = (status.get("clientKeyData") or "").strip()
            expiry = (status.get("expirationTimestamp") or "").strip()
        except (ValueError, KeyError, TypeError, AttributeError):
            raise self._error("gave no credentials: it must print an ExecCredential with a status as JSON") from None
        if self._version and document.get("apiVersion", self._version) != self._version:
            raise self._error(f"must print the apiVersion of the kubeconfig, {self._version}")
        if bool(certificate) != bool(key) or not (token or certificate):
            raise self._error("must print status.token, or both status.clientCertificateData and clientKeyData")
        try:
            expires = datetime.fromisoformat(expiry).timestamp() if expiry else math.inf
        except ValueError:
            raise self._error("must print status.expirationTimestamp as an RFC 3339 time") from None
        self._use_until = expires - min(EXPIRY_MARGIN, (expires - time.time()) / 2)
        self._token = token
        self._answered_at = time.monotonic()
        self.certificate = f"{certificate}\n{key}\n".encode() if certificate else b""


def _read(process: "subprocess.Popen[bytes]", stdout: IO[bytes]) -> bytes:
    """Returns the output when the process has ended."""
    with stdout:
        output = stdout.read()
    process.wait()
    return output


def _show(stderr: IO[bytes], message: bytearray) -> None:
    """Passes on the prompts of a plugin at once, as kubectl does, and keeps a copy for the error."""
    with stderr:
        while part := stderr.read(io.DEFAULT_BUFFER_SIZE):
            message += part
            # A daemon may have closed its standard error.
            with suppress(OSError):
                os.write(STDERR, part)


@atexit.register
def _end_processes() -> None:
    """A plugin that still waits for a login would keep the terminal, or the port for the browser's answer."""
    for process in list(_processes):
        process.kill()


def _forget_after_fork() -> None:
    """The plugins that are running belong to the parent. Their earlier credentials stay valid."""
    _processes.clear()
    for plugin in _plugins.values():
        plugin._run = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_after_fork)


def _cluster_info(cluster: Section) -> dict[str, Any]:
    copied = ("server", "tls-server-name", "insecure-skip-tls-verify", "disable-compression")
    info = {key: value for key in copied if (value := cluster.values.get(key))}
    if ca := cluster.data("certificate-authority"):
        info["certificate-authority-data"] = base64.b64encode(ca).decode()
    extensions = {item.get("name", str): item.values.get("extension") for item in cluster.sections("extensions")}
    return {**info, "config": extensions.get(EXTENSION)}
