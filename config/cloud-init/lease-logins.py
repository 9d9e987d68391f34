#!/usr/bin/env python3
"""Makes squid check a login for each lease, on Debian or Ubuntu with Python 3.9 or newer.

You run `install`. squid then runs `check` and `log`, and systemd runs `serve`.
The protocol is in docs/reference/logins.md of proxy-operator.
"""

from __future__ import annotations

import argparse
import base64
import functools
import hmac
import ipaddress
import itertools
import json
import os
import pwd
import re
import shutil
import socket
import subprocess
import sys
import syslog
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote

SQUID_USER = "proxy"
MIN_KEY_LENGTH = 32
MAX_LIST_BYTES = 256 * 1024
#: The number of files that the log consists of. They share its space equally.
LOG_FILES = 8
#: The longest time between two looks at squid's open connections.
SWEEP_SECONDS = 10
#: The most connections that one run of ss closes. With a run for each, thousands would take minutes.
CLOSED_AT_ONCE = 50
LIST_HOST = "logins.invalid"
#: squid's own name, under which it offers its cache manager.
MANAGER_HOST = "squid.invalid"
PROBE = "probe"
USER_NAME = re.compile(r"(probe|[0-9]{1,20})\.([0-9A-Za-z-]+)\.[0-9a-f]{12}")

# These paths are relative to --root.
PROGRAM = "usr/local/lib/lease-logins/lease-logins.py"
LOG_PROGRAM = "usr/local/lib/lease-logins/log"
KEY = "etc/lease-logins/key"
LIST = "var/lib/lease-logins/list.json"
LOG = "var/log/lease-logins/access.log"
SQUID_CONF = "etc/squid/squid.conf"
UNIT = "etc/systemd/system/lease-logins.service"
SQUID_DROP_IN = "etc/systemd/system/squid.service.d/lease-logins.conf"


class UsageError(Exception):
    """A problem that the owner of the machine has to correct."""


def warn(message: str) -> None:
    """Writes to the journal, because squid discards the errors of its programs."""
    warn_once(message, hour=time.monotonic() // 3600)


@functools.lru_cache(maxsize=32)
def warn_once(message: str, hour: float) -> None:
    """The cache drops a repetition within the hour, so that a full disk does not cause a warning for each request."""
    syslog.syslog(syslog.LOG_WARNING, message)


def write_file(path: Path, text: str, mode: int = 0o644, owner: str | None = None) -> None:
    """Replaces a file in one step, so that neither a reader nor a crash finds half of it."""
    draft = path.with_name(f"{path.name}.draft")
    draft.unlink(missing_ok=True)
    with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(text.encode())
        file.flush()
        os.fsync(file.fileno())
    if owner:
        shutil.chown(draft, owner)
    draft.replace(path)
    folder = os.open(path.parent, os.O_RDONLY)
    os.fsync(folder)
    os.close(folder)


# Logins and lists. A binding is one lease's use of this proxy. Its serial number, the token, is in its user name.


class Key:
    """The secret that the machine shares with the cluster."""

    def __init__(self, path: Path) -> None:
        try:
            self.text = path.read_bytes().decode().strip()
        except UnicodeDecodeError:
            raise UsageError(f"the key in {path} is not UTF-8 text: save it as UTF-8, not as UTF-16") from None
        if len(self.text) < MIN_KEY_LENGTH:
            raise UsageError(
                f"the key in {path} has {len(self.text)} characters, but needs at least {MIN_KEY_LENGTH}: "
                "make one with `openssl rand -hex 32`"
            )

    def sign(self, *parts: str | bytes) -> str:
        message = b"\n".join(part.encode() if isinstance(part, str) else part for part in parts)
        return hmac.digest(self.text.encode(), message, "sha256").hex()

    def login(self, token: str, uid: str, host: str) -> str:
        """Returns USER:PASSWORD. A probe has PROBE in place of a token, and only its login depends on the host."""
        digits = self.sign(PROBE, uid, host) if token == PROBE else self.sign("binding", uid, token)
        return f"{token}.{uid}.{digits[:12]}:{digits[12:44]}"


def normal_host(text: str) -> str:
    host = text.lower().strip("[]").rstrip(".")
    try:
        return str(ipaddress.IPv6Address(host)) if ":" in host else host
    except ValueError:
        return host


def is_within(host: str, targets: frozenset[str]) -> bool:
    labels = host.split(".")
    return any(".".join(labels[start:]) in targets for start in range(len(labels)))


def field(parent: Any, name: str, kind: type, default: Any = None) -> Any:
    value = parent.get(name, default) if isinstance(parent, dict) else None
    if type(value) is not kind or (isinstance(value, int) and value < 0):
        raise ValueError(f"{name} is missing or invalid")
    return value


def entries(parent: Any, name: str, kind: type) -> list[Any]:
    return [field({name: entry}, name, kind) for entry in field(parent, name, list, [])]


@dataclass(frozen=True)
class Bindings:
    #: Higher tokens are newer than the list, and count as live.
    last_token: int = 0
    live_tokens: frozenset[int] = frozenset()
    revoked_tokens: frozenset[int] = frozenset()


@dataclass(frozen=True)
class LoginList:
    """What the operator has told the machine."""

    proxy_uid: str
    serial: int
    allowed_targets: frozenset[str] = frozenset()
    denied_targets: frozenset[str] = frozenset()
    bindings: Bindings = Bindings()
    proxy_deleted: bool = False

    @staticmethod
    def parse(text: bytes, previous: LoginList | None = None) -> LoginList:
        """Raises a ValueError for an invalid list. Missing bindings come from the same Proxy's previous list."""
        fields = json.loads(text)
        parsed = LoginList(
            proxy_uid=field(fields, "proxyUID", str),
            serial=field(fields, "serial", int),
            allowed_targets=frozenset(map(normal_host, entries(fields, "allowedTargets", str))),
            denied_targets=frozenset(map(normal_host, entries(fields, "deniedTargets", str))),
            proxy_deleted=field(fields, "proxyDeleted", bool, False),
        )
        given = fields.get("bindings")
        if given is not None:
            bindings = Bindings(
                last_token=field(given, "lastToken", int),
                live_tokens=frozenset(entries(given, "liveTokens", int)),
                revoked_tokens=frozenset(entries(given, "revokedTokens", int)),
            )
            return replace(parsed, bindings=bindings)
        if previous and previous.proxy_uid == parsed.proxy_uid:
            return replace(parsed, bindings=previous.bindings)
        return parsed

    def to_json(self) -> str:
        fields = {
            "proxyUID": self.proxy_uid,
            "serial": self.serial,
            "allowedTargets": sorted(self.allowed_targets),
            "deniedTargets": sorted(self.denied_targets),
            "bindings": {
                "lastToken": self.bindings.last_token,
                "liveTokens": sorted(self.bindings.live_tokens),
                "revokedTokens": sorted(self.bindings.revoked_tokens),
            },
            "proxyDeleted": self.proxy_deleted,
        }
        return json.dumps(fields)

    def has_ended(self, token: str, uid: str) -> bool:
        if token == PROBE:
            return False
        is_live = int(token) in self.bindings.live_tokens or int(token) > self.bindings.last_token
        return uid != self.proxy_uid or not is_live

    def is_revoked(self, token: str, uid: str) -> bool:
        """Whether the tunnels of an ended binding get no more time."""
        if self is DAMAGED_LIST:
            return False
        return uid != self.proxy_uid or self.proxy_deleted or int(token) in self.bindings.revoked_tokens

    def allows(self, host: str) -> bool:
        is_listed = not self.allowed_targets or is_within(host, self.allowed_targets)
        return is_listed and not is_within(host, self.denied_targets)


#: Stands for a damaged file. It refuses every binding, and any list replaces it.
DAMAGED_LIST = LoginList(proxy_uid="", serial=-1)


class SavedList:
    """The list on disk, which `serve` writes and `check` reads."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.RLock()
        self._version: tuple[int, int, int] | None = None
        self._list = DAMAGED_LIST

    def current(self) -> LoginList | None:
        """Returns None if the machine has never had a list."""
        with self._lock:
            try:
                status = self._path.stat()
                version = (status.st_ino, status.st_mtime_ns, status.st_size)
                if version != self._version:
                    self._list = LoginList.parse(self._path.read_bytes())
                    self._version = version
            except FileNotFoundError:
                return None
            except (OSError, ValueError) as error:
                warn(f"All leases are refused until the next list, because {self._path} is unreadable: {error}")
                return DAMAGED_LIST
            return self._list

    def offer(self, text: bytes) -> int:
        """Saves a list if it is newer, and returns the serial that the machine has now."""
        with self._lock:
            previous = self.current()
            offered = LoginList.parse(text, previous)
            if previous and offered.serial <= previous.serial:
                return previous.serial
            write_file(self._path, offered.to_json(), 0o600)
            return offered.serial


# The subcommands that squid runs. `check` judges each login, and `log` writes the access log.


class LoginVerdict(Enum):
    """An answer to squid. Each has the note `access_`, because squid keeps a note until another one replaces it."""

    # Since version 6, squid reserves the names of notes that do not end with an underscore.
    REFUSED = "ERR access_=none"
    DENIED_SITE = "OK access_=none"
    BINDING = "OK access_=binding"
    PROBE = "OK access_=probe"


def judge(key: Key, logins: LoginList | None, user: str, password: str, host: str) -> str:
    """Returns a verdict. For a signed login, it adds the notes that squid logs."""
    name = USER_NAME.fullmatch(user)
    if not name:
        return LoginVerdict.REFUSED.value
    token, uid = name.groups()
    if not hmac.compare_digest(key.login(token, uid, host).encode(), f"{user}:{password}".encode()):
        return LoginVerdict.REFUSED.value
    if token == PROBE:
        verdict = LoginVerdict.PROBE
    elif logins and logins.has_ended(token, uid):
        verdict = LoginVerdict.REFUSED
    elif logins and not logins.allows(host):
        verdict = LoginVerdict.DENIED_SITE
    else:
        verdict = LoginVerdict.BINDING
    return f"{verdict.value} proxy_uid_={uid} binding_={token}"


def check(options: argparse.Namespace) -> None:
    """Answers squid's questions about logins."""
    key = Key(options.root / KEY)
    saved = SavedList(options.root / LIST)
    for line in sys.stdin.buffer:
        channel, *words = map(unquote, line.decode(errors="replace").rstrip("\n").split(" "))
        answer = LoginVerdict.REFUSED.value
        if len(words) >= 3:
            answer = judge(key, saved.current(), words[0], words[1], normal_host(words[2]))
        print(channel, answer, flush=True)


def log(options: argparse.Namespace) -> None:
    """Writes squid's log, and drops the oldest file when the space is used up."""
    path = options.root / LOG
    files = [path, *(Path(f"{path}.{number}") for number in range(1, LOG_FILES))]
    for command in sys.stdin.buffer:
        # A line for the log begins with L. squid's other commands are about buffers and rotation.
        if not command.startswith(b"L"):
            continue
        line = command[1:]
        try:
            if path.exists() and path.stat().st_size + len(line) > options.log_bytes // LOG_FILES:
                for number in reversed(range(1, LOG_FILES)):
                    if files[number - 1].exists():
                        files[number - 1].replace(files[number])
            with path.open("ab") as file:
                file.write(line)
        except OSError as error:
            # squid would stop if this program did, and a full disk must not cost the proxy.
            warn(f"A line of the log is lost: {error}")


# The service. It receives the operator's lists of live bindings, and closes the tunnels of those that have ended.


class ListServer(ThreadingHTTPServer):
    def __init__(self, port: int, key: Key, saved: SavedList) -> None:
        super().__init__(("127.0.0.1", port), ListHandler)
        self.key = key
        self.saved = saved


class ListHandler(BaseHTTPRequestHandler):
    """Receives the lists that squid forwards."""

    server: ListServer
    timeout = 60

    def do_PUT(self) -> None:
        try:
            status, text = self._receive()
        except (ValueError, RecursionError) as error:
            status = 400
            text = f"the list is not valid: {error}"
        except OSError as error:
            status = 500
            text = f"the machine cannot save the list: {error}"
        if status != 200:
            warn(f"A list was refused: {text}")
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    def _receive(self) -> tuple[int, str]:
        body = b""
        # Even a body that is too large is read to its end, or squid might not pass the answer on.
        for piece in self._body():
            if len(body) <= MAX_LIST_BYTES:
                body += piece
        if self.path != "/list":
            return 404, "lists go to /list"
        if len(body) > MAX_LIST_BYTES:
            return 413, f"the list has more than {MAX_LIST_BYTES} bytes"
        signature, _, rest = body.partition(b"\n")
        if not hmac.compare_digest(signature, self.server.key.sign("list", rest).encode()):
            return 403, "the list is not signed with this machine's key"
        serial = str(self.server.saved.offer(rest))
        return 200, f"{serial} {self.server.key.sign('serial', serial)}"

    def _body(self) -> Iterator[bytes]:
        if self.headers["Transfer-Encoding"] != "chunked":
            yield from self._read(int(self.headers.get("Content-Length", 0)))
            return
        while True:
            size = int(self.rfile.readline(), 16)
            if not size:
                break
            yield from self._read(size)
            self.rfile.readline()
        self.rfile.readline()

    def _read(self, size: int) -> Iterator[bytes]:
        while size > 0:
            piece = self.rfile.read(min(size, MAX_LIST_BYTES))
            if not piece:
                return
            size -= len(piece)
            yield piece


@dataclass(frozen=True)
class Connection:
    """A client's connection to squid that has a tunnel or a running request."""

    client: str
    server: str
    token: str
    uid: str


def open_connections(key: Key, address: str, port: int) -> Iterator[Connection]:
    login = base64.b64encode(key.login(PROBE, "machine", MANAGER_HOST).encode()).decode()
    url = f"http://{MANAGER_HOST}:{port}/squid-internal-mgr/active_requests"
    squid = HTTPConnection(address, port, timeout=60)
    try:
        squid.request("GET", url, headers={"Proxy-Authorization": f"Basic {login}"})
        response = squid.getresponse()
        if response.status != 200:
            raise HTTPException(f"squid's cache manager answers with {response.status}")
        report = response.read().decode(errors="replace")
    finally:
        squid.close()
    for request in report.split("\n\n"):
        ends = re.search(r"^\tremote: (\S+:\d+)\n\tlocal: (\S+:\d+)$", request, re.MULTILINE)
        name = re.search(f"^username {USER_NAME.pattern}$", request, re.MULTILINE)
        if ends and name:
            yield Connection(client=ends[1], server=ends[2], token=name[1], uid=name[2])


def close(connections: list[Connection]) -> None:
    """Lets the kernel close connections, because squid cannot close single ones."""
    ends = " or ".join(f"( src {each.server} dst {each.client} )" for each in connections)
    command = ["ss", "--kill", "--tcp", "--numeric", "--no-header", *ends.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    bindings = f"the ended bindings {sorted({each.token for each in connections})}"
    if done.stdout and not done.stderr:
        warn(f"Closing the connections of {bindings}.")
    else:
        warn(f"ss has not closed a connection of {bindings}. The kernel needs CONFIG_INET_DIAG_DESTROY. {done.stderr}")


def tell_systemd_that_we_listen() -> None:
    """squid starts after this. If it found the port closed at its start, it would refuse the first list."""
    if path := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(b"READY=1", re.sub("^@", "\0", path))


def serve(options: argparse.Namespace) -> None:
    """Receives lists, and closes the connections of bindings that have ended."""
    key = Key(options.root / KEY)
    saved = SavedList(options.root / LIST)
    threading.Thread(target=ListServer(options.service_port, key, saved).serve_forever, daemon=True).start()
    tell_systemd_that_we_listen()
    address = options.listen if options.listen and not options.listen.is_unspecified else "127.0.0.1"
    ended_at: dict[Connection, float] = {}
    while True:
        time.sleep(min(SWEEP_SECONDS, options.close_tunnels_after / 4))
        try:
            connections = list(open_connections(key, str(address), options.port))
            logins = saved.current()
            now = time.monotonic()
            ended = [each for each in connections if logins and logins.has_ended(each.token, each.uid)]
            ended_at = {each: ended_at.get(each, now) for each in ended}
            due = [
                each
                for each, since in ended_at.items()
                if now - since >= options.close_tunnels_after or (logins and logins.is_revoked(each.token, each.uid))
            ]
            for start in range(0, len(due), CLOSED_AT_ONCE):
                close(due[start : start + CLOSED_AT_ONCE])
        except (OSError, HTTPException) as error:
            warn(f"Cannot look for tunnels of ended bindings: {error}")


# The installation

SQUID_SETTINGS = """\
## `lease-logins.py install` has written this file, and replaces it when it runs again.
http_port {http_port}
visible_hostname {manager_host}
auth_param basic program {program} check
# squid keeps one verdict for each user name and these extras. Without the header, a wrong password could share it.
auth_param basic key_extras "%#>rd %#{{Proxy-Authorization}}>h"
auth_param basic realm proxy
auth_param basic casesensitive on
auth_param basic children 1 startup=1 concurrency=1000 queue-size=100000
auth_param basic credentialsttl 2 seconds
authenticate_ttl 10 seconds
authenticate_cache_garbage_interval 10 seconds
{clients}
acl users proxy_auth REQUIRED
acl admitted note access_ binding probe
acl probe note access_ probe
acl has_request has request
acl signed note binding_
acl lists dstdomain -n {list_host}
acl own_names dstdomain -n {list_host} {manager_host}
acl put method PUT
acl inside dst 0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.168.0.0/16
acl inside dst ::/128 ::1 fc00::/7 fe80::/10
acl mail port 25
acl this_machine src {this_machine}
http_access deny manager !this_machine
http_access deny !manager !clients
# squid would never answer a request whose login does not fit into a line of 8 KiB.
acl long_login req_header Proxy-Authorization ^.{{500}}
deny_info 407:ERR_CACHE_ACCESS_DENIED long_login
http_access deny long_login
# No later rule may name `users`, because the verdict can expire while squid waits for DNS.
http_access deny !users
http_access deny !admitted
http_access allow probe lists put
http_access allow probe own_names manager
http_access deny own_names
http_access deny manager
http_access deny inside
http_access deny mail
http_access allow all
cachemgr_passwd none active_requests
cachemgr_passwd disable all
# With the usual limit of failures, squid would refuse the first list after an outage of the service.
cache_peer 127.0.0.1 parent {service_port} 0 name=lists originserver no-query no-digest no-netdb-exchange \\
    connect-fail-limit=1000000000
cache_peer_access lists allow lists
cache_peer_access lists deny all
never_direct allow lists
cache deny all
via off
forwarded_for delete
# squid adds a max-age to Cache-Control. Send only what the client sent.
acl has_cache_control req_header Cache-Control .
request_header_access Cache-Control deny all
request_header_add Cache-Control "%'{{Cache-Control}}>h" has_cache_control
request_header_access Proxy-Authorization deny all
logformat logins %{{%Y-%m-%dT%H:%M:%SZ}}tg %tr %>a %{{proxy_uid_}}note %{{binding_}}note %>rd %>Hs %>st %<st
logfile_daemon {log_program}
# Strangers are not logged, or they could push everything else out of the log.
access_log daemon:{log} logformat=logins has_request signed !manager
# Only critical messages go to the journal, because a client or a site can cause the others with each request.
cache_log /dev/null
debug_options ALL,0
# A tunnel needs two files, and systemd allows only 1,024 by default.
max_filedescriptors 16384
# squid would ping each site, with the site's name in the packet.
pinger_enable off
shutdown_lifetime 1 seconds
"""

SQUID_SERVICE = """\
[Unit]
StartLimitIntervalSec=0

[Service]
Restart=always
RestartSec=2
# A machine without swap hangs when its memory is full. With this limit, the kernel kills the proxy before that.
MemoryMax=70%
# These return the buffers of a closed tunnel to the system.
# Otherwise, a tunnel takes half as much memory again over time.
Environment=MALLOC_MMAP_THRESHOLD_=65535 MALLOC_TOP_PAD_=0
# With -N, squid starts no separate worker, which would ignore these variables.
ExecStart=
ExecStart={squid} -NsYC
"""

SERVICE = """\
[Unit]
Description=Receives the lists of logins for squid, and closes the tunnels of ended leases
Before=squid.service
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={command}
User={user}
Restart=always
RestartSec=1
# ss needs this to close a connection.
AmbientCapabilities=CAP_NET_ADMIN
CapabilityBoundingSet=CAP_NET_ADMIN
NoNewPrivileges=yes
ProtectSystem=strict
ReadWritePaths={state}

[Install]
WantedBy=multi-user.target
"""


def client_rules(networks: list[Any]) -> str:
    """Returns the ACL `clients`. squid misreads networks that overlap, and has names for those with every address."""
    names = [
        str(network) if network.prefixlen else f"ipv{version}"
        for version in (4, 6)
        for network in ipaddress.collapse_addresses(each for each in networks if each.version == version)
    ]
    if names in ([], ["ipv4", "ipv6"]):
        names = ["all"]
    return "\n".join(f"acl clients src {name}" for name in names)


def squid_settings(options: argparse.Namespace, program: str) -> str:
    http_port = str(options.port)
    this_machine = "127.0.0.1"
    if address := options.listen:
        http_port = f"[{address}]:{http_port}" if address.version == 6 else f"{address}:{http_port}"
        if not address.is_unspecified and str(address) != this_machine:
            this_machine += f" {address}"
    return SQUID_SETTINGS.format(
        http_port=http_port,
        this_machine=this_machine,
        program=program,
        clients=client_rules(options.allow),
        list_host=LIST_HOST,
        manager_host=MANAGER_HOST,
        service_port=options.service_port,
        log_program=options.root / LOG_PROGRAM,
        log=options.root / LOG,
    )


def run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise UsageError(f"`{' '.join(command)}` has failed:\n{done.stderr[-2000:]}")


def replace_squid_settings(squid: str, path: Path, text: str) -> None:
    """Lets squid check the new configuration, and keeps a copy of the old one."""
    new = Path(f"{path}.new")
    write_file(new, text)
    run(squid, "-k", "parse", "-f", str(new))
    if path.exists() and path.read_bytes() != text.encode():
        copies = (Path(f"{path}.old-{number}") for number in itertools.count(1))
        copy = next(each for each in copies if not each.exists())
        shutil.copy2(path, copy)
        print(f"The previous configuration is now in {copy}.")
    new.replace(path)


def install(options: argparse.Namespace) -> None:
    """Configures and restarts squid and the service. You can repeat it, also with a new key."""
    root = options.root
    key = Key(options.key_file)
    is_this_machine = root == Path("/")
    if is_this_machine and os.geteuid() != 0:
        raise UsageError("only root can configure squid: use sudo")
    search_path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin"
    squid = shutil.which("squid", path=search_path)
    if not squid or not shutil.which("ss", path=search_path):
        raise UsageError("squid or ss is missing: run `apt-get install squid iproute2`")
    if SQUID_USER not in (user.pw_name for user in pwd.getpwall()):
        raise UsageError(f"there is no user {SQUID_USER}, as whom squid runs on Debian and Ubuntu: use one of these")
    owner = SQUID_USER if os.geteuid() == 0 else None

    os.umask(0o022)
    for name in (PROGRAM, KEY, LIST, LOG, SQUID_CONF, UNIT, SQUID_DROP_IN):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
    for name in (LIST, LOG):
        (root / name).parent.chmod(0o750)
        if owner:
            shutil.chown((root / name).parent, owner)
    program = f"{sys.executable} -I {root / PROGRAM} --root {root}"
    # squid passes no options to the program that writes its log.
    write_file(root / LOG_PROGRAM, f"#!/bin/sh\nexec {program} log --log-bytes {options.log_bytes}\n", 0o755)
    replace_squid_settings(squid, root / SQUID_CONF, squid_settings(options, program))
    # If squid has refused the settings, the earlier program must stay, because the earlier settings name its notes.
    write_file(root / PROGRAM, Path(__file__).read_text(), 0o755)
    write_file(root / KEY, key.text, 0o400, owner)

    command = f"{program} serve --port {options.port} --service-port {options.service_port}"
    command += f" --close-tunnels-after {options.close_tunnels_after}"
    if options.listen:
        command += f" --listen {options.listen}"
    write_file(root / UNIT, SERVICE.format(command=command, user=SQUID_USER, state=(root / LIST).parent))
    write_file(root / SQUID_DROP_IN, SQUID_SERVICE.format(squid=squid))
    if is_this_machine:
        run("systemctl", "daemon-reload")
        run("systemctl", "enable", "lease-logins", "squid")
        run("systemctl", "restart", "lease-logins", "squid")
        print(f"squid now checks a login for each lease on port {options.port}. Its log is {root / LOG}.")


# The command line. argparse names these functions when it refuses a value.


def positive_number(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def port_number(text: str) -> int:
    if positive_number(text) > 65535:
        raise ValueError(text)
    return int(text)


def network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    return ipaddress.ip_network(text, strict=False)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--root", type=Path, default="/", help="keep all files in this folder, and start nothing")
    subcommands = parser.add_subparsers(required=True, metavar="SUBCOMMAND")
    parsers = {}
    for job in (install, check, log, serve):
        parsers[job] = subcommands.add_parser(job.__name__, help=job.__doc__, description=job.__doc__)
        parsers[job].set_defaults(job=job)
    add = parsers[install].add_argument
    add("--key-file", type=Path, required=True, help="a file with the leaseKey of the Proxy's Secret")
    add("--allow", type=network, nargs="+", action="extend", default=[], help="the clients' networks (default: all)")
    for job in (install, serve):
        add = parsers[job].add_argument
        add("--port", type=port_number, required=True, help="squid's port")
        add("--listen", type=ipaddress.ip_address, help="squid's address (default: all)")
        add("--service-port", type=port_number, help="a free port on loopback (default: 3127)")
        add("--close-tunnels-after", type=positive_number, default=900, help="in seconds (default: %(default)s)")
    for job in (install, log):
        add = parsers[job].add_argument
        add("--log-bytes", type=positive_number, default=256 * 2**20, help="the log's space (default: 256 MiB)")
    options = parser.parse_args()
    options.root = options.root.resolve()
    if "port" in options:
        options.service_port = options.service_port or (3126 if options.port == 3127 else 3127)
        if options.service_port == options.port:
            parser.error("--service-port is the same as --port: choose another one")
    return options


def main() -> None:
    options = parse_options()
    syslog.openlog("lease-logins", 0 if "JOURNAL_STREAM" in os.environ else syslog.LOG_PERROR)
    try:
        options.job(options)
    except (UsageError, OSError) as error:
        if options.job is check:
            warn(f"Logins cannot be checked: {error}")
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
