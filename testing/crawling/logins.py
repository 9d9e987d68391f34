"""The protocol of docs/reference/logins.md, and a real squid that checks a login for each lease.

A binding is one assignment of a proxy to a lease, and its token is a rising number. Its login is signed with the
machine's key. A list tells the machine which tokens are still live. The service is the program that receives lists.
"""

import hmac
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from base64 import b64encode
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Self

from . import REPOSITORY
from .system import TIMEOUT, reserve_port, wait_for

#: The program that sets up a machine, checks its logins and runs the service.
PROGRAM = REPOSITORY / "config/cloud-init/lease-logins.py"
LIST_HOST = "logins.invalid"
#: Under root, squid changes its user, who may be unable to read the tests' own Python.
PYTHON = shutil.which("python3", path="/usr/bin") or sys.executable


def sign(key: str, *parts: object) -> str:
    return hmac.digest(key.encode(), "\n".join(map(str, parts)).encode(), "sha256").hex()


@dataclass(frozen=True)
class Login:
    user: str
    password: str

    def headers(self) -> dict[str, str]:
        return {"Proxy-Authorization": f"Basic {b64encode(f'{self.user}:{self.password}'.encode()).decode()}"}


def binding_login(key: str, uid: str, token: int) -> Login:
    """Returns a lease's login for the Proxy with this UID. Both of its parts have digits of one signature."""
    digits = sign(key, "binding", uid, token)
    return Login(f"{token}.{uid}.{digits[:12]}", digits[12:44])


def probe_login(key: str, uid: str, host: str) -> Login:
    digits = sign(key, "probe", uid, host)
    return Login(f"probe.{uid}.{digits[:12]}", digits[12:44])


def login_list(
    uid: str, serial: int, last: int | None, live: Iterable[int] = (), revoked: Iterable[int] = (), **fields: Any
) -> str:
    """Returns the JSON of a list. `last` is the highest token so far, and `live` has the tokens that are still valid.

    The list has no bindings if `last` is None.
    """
    if last is not None:
        fields["bindings"] = {"lastToken": last, "liveTokens": list(live)}
        if revoked:
            fields["bindings"]["revokedTokens"] = list(revoked)
    return json.dumps({"proxyUID": uid, "serial": serial, "allowedTargets": [], "deniedTargets": [], **fields})


def signed_list(key: str, text: str) -> bytes:
    return f"{sign(key, 'list', text)}\n{text}".encode()


def put_list(address: tuple[str, int], login: Login, body: bytes | Iterable[bytes]) -> tuple[int, str]:
    """Sends a list through the proxy at this address, and returns the status and the body of the answer."""
    with closing(HTTPConnection(*address, timeout=TIMEOUT)) as connection:
        connection.request("PUT", f"http://{LIST_HOST}/list", body, login.headers())
        response = connection.getresponse()
        return response.status, response.read().decode()


def is_listening(address: tuple[str, int]) -> bool:
    try:
        socket.create_connection(address, TIMEOUT).close()
    except ConnectionError:
        return False
    return True


def install(root: Path, key: str, *options: str, encoding: str = "utf-8") -> subprocess.CompletedProcess[str]:
    """Runs the program's `install` so that it writes only into `root`, and starts nothing."""
    with tempfile.NamedTemporaryFile("w", encoding=encoding) as key_file:
        key_file.write(key)
        key_file.flush()
        command = [PYTHON, str(PROGRAM), "--root", str(root), "install", "--key-file", key_file.name, *options]
        return subprocess.run(command, capture_output=True, text=True, check=False)


class Squid:
    """Runs squid and the service as `install` has configured them, but in a temporary folder and without systemd.

    Use it in a `with` statement. Without a `port` it takes a free one, and with `host=None` it listens on all
    addresses. `options` are further options of `install`, and `settings` further lines of squid.conf. Closing tunnels
    needs root or a network namespace of your own.
    """

    def __init__(
        self,
        key: str,
        host: str | None = "127.0.0.1",
        port: int | None = None,
        outgoing_address: str | None = None,
        *,
        allow_loopback: bool = True,
        options: Sequence[str] = (),
        settings: Sequence[str] = (),
    ) -> None:
        reachable_host = host or "127.0.0.1"
        self.address = (reachable_host, port or reserve_port(reachable_host))
        self.service_address = ("127.0.0.1", reserve_port())
        self.root = Path(tempfile.mkdtemp(prefix="squid-"))
        self.log_file = self.root / "var/log/lease-logins/access.log"
        self.list_file = self.root / "var/lib/lease-logins/list.json"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._key = key
        self._allow_loopback = allow_loopback
        self._options = ["--port", str(self.address[1]), "--service-port", str(self.service_address[1]), *options]
        if host:
            self._options += ["--listen", host]
        self._settings = ["pid_filename none", *settings]
        if outgoing_address:
            self._settings.append(f"tcp_outgoing_address {outgoing_address} !lists")

    def __enter__(self) -> Self:
        try:
            self.root.chmod(0o755)
            self.install(self._key)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop_service()
        self.stop_squid()
        # pytest shows this if the test has failed.
        print(self.output())
        shutil.rmtree(self.root)

    def install(self, key: str) -> None:
        """Runs `install`, and starts or restarts both programs."""
        done = install(self.root, key, *self._options)
        assert done.returncode == 0, done.stderr
        settings = (self.root / "etc/squid/squid.conf").read_text()
        if self._allow_loopback:
            settings = settings.replace(" 127.0.0.0/8 ", " ").replace(" ::1 ", " ")
        (self.root / "test.conf").write_text(settings + "\n".join(self._settings) + "\n")
        (self.root / "test.conf").chmod(0o644)
        self.restart()

    def start_squid(self) -> None:
        squid = shutil.which("squid") or "/usr/sbin/squid"
        # The name of squid's shared memory must be unique, because several run at the same time.
        name = f"logins{os.getpid()}x{self.service_address[1]}"
        command = [squid, "-N", "-d", "1", "-n", name, "-f", str(self.root / "test.conf")]
        # This is the limit with which systemd starts a service.
        self._start("squid", ["prlimit", "--nofile=1024:", *command], self.address)

    def start_service(self) -> None:
        unit = (self.root / "etc/systemd/system/lease-logins.service").read_text()
        command = re.findall("^ExecStart=(.*)", unit, re.MULTILINE)[0].split()
        self._start("service", command, self.service_address, "--inh-caps=+net_admin", "--ambient-caps=+net_admin")

    def stop_squid(self) -> None:
        self._stop("squid")

    def stop_service(self) -> None:
        self._stop("service")

    def restart_squid(self) -> None:
        self.stop_squid()
        self.start_squid()

    def restart_service(self) -> None:
        self.stop_service()
        self.start_service()

    def restart(self) -> None:
        """Restarts both programs, as a reboot does."""
        self.stop_squid()
        self.restart_service()
        self.start_squid()

    def log(self) -> list[list[str]]:
        """Returns the fields of each line in the newest file of the log."""
        return [line.split() for line in self.log_file.read_text().splitlines()] if self.log_file.exists() else []

    def output(self) -> str:
        """Returns the messages of both programs."""
        return "".join(path.read_text(errors="replace") for path in sorted(self.root.glob("*.out")))

    def _start(self, name: str, command: list[str], address: tuple[str, int], *capabilities: str) -> None:
        user = ["--reuid=proxy", "--regid=proxy", "--clear-groups", *capabilities] if os.geteuid() == 0 else []
        environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin"}
        with (self.root / f"{name}.out").open("ab") as output:
            command = ["setpriv", *user, *command]
            process = subprocess.Popen(command, stdout=output, stderr=output, cwd=self.root, env=environment)
        self.processes[name] = process
        wait_for(f"the start of {name}", lambda: process.poll() is not None or is_listening(address))
        assert process.poll() is None, self.output()

    def _stop(self, name: str) -> None:
        process = self.processes.pop(name, None)
        if process:
            process.kill()
            process.wait()
            # A squid that is killed leaves its shared memory behind.
            if name == "squid":
                for segment in Path("/dev/shm").glob(f"logins{os.getpid()}x{self.service_address[1]}-*"):
                    segment.unlink()
