"""Lets a fake proxy check a login for each lease, by the rules of docs/reference/logins.md."""

import asyncio
import json
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from .logins import Login, binding_login, probe_login, sign

#: The seconds for which a tunnel stays open after a list has ended its login. A real machine waits for 15 minutes.
CLOSE_TUNNELS_AFTER = 3
#: The key of all fake proxies of this process.
KEY = secrets.token_hex(32)


class Caller(NamedTuple):
    """The owner of a signed login: the UID of a Proxy, and the token of a binding, which is None for a probe."""

    uid: str
    token: int | None


def identify(login: Login, host: str) -> Caller | None:
    """Returns the owner of a login, or None unless it is signed with the key."""
    match login.user.split("."):
        case ["probe", uid, _] if login == probe_login(KEY, uid, host):
            return Caller(uid, None)
        case [token, uid, _] if token.isdigit() and login == binding_login(KEY, uid, int(token)):
            return Caller(uid, int(token))
    return None


def _is_within(host: str, domains: list[str]) -> bool:
    return any(host == domain or host.endswith(f".{domain}") for domain in domains)


class Gate:
    """Keeps the operator's lists of logins, and closes the tunnels of ended ones. Use it in the proxies' thread.

    A real machine belongs to one Proxy, whereas several test pools share a fake proxy. So each Proxy has its own list.
    """

    def __init__(self) -> None:
        self._lists: dict[str, dict[str, Any]] = {}
        #: The owner of each open tunnel, by the function that closes the tunnel.
        self._tunnels: dict[Callable[[], None], Caller] = {}

    def has_ended(self, caller: Caller) -> bool:
        bindings = self._lists.get(caller.uid, {}).get("bindings")
        if caller.token is None or bindings is None:
            return False
        return caller.token <= bindings["lastToken"] and caller.token not in bindings["liveTokens"]

    def forbids(self, caller: Caller, host: str) -> bool:
        if caller.token is None or caller.uid not in self._lists:
            return False
        allowed = self._lists[caller.uid].get("allowedTargets")
        denied = self._lists[caller.uid].get("deniedTargets", [])
        return _is_within(host, denied) or bool(allowed and not _is_within(host, allowed))

    def receive(self, body: bytes) -> tuple[int, str]:
        """Stores a list if it is newer than the stored one. Returns the status and the text of the answer."""
        signature, _, text = body.decode().partition("\n")
        if signature != sign(KEY, "list", text):
            return 403, "The list is not signed with the key"
        new = json.loads(text)
        uid = new["proxyUID"]
        old = self._lists.get(uid, {"serial": 0})
        if new["serial"] > old["serial"]:
            self._lists[uid] = old | new
            ended = [close for close, caller in self._tunnels.items() if caller.uid == uid and self.has_ended(caller)]
            for close in ended:
                asyncio.get_running_loop().call_later(CLOSE_TUNNELS_AFTER, close)
        serial = self._lists[uid]["serial"]
        return 200, f"{serial} {sign(KEY, 'serial', serial)}"

    @contextmanager
    def tunnel(self, caller: Caller | None, close: Callable[[], None]) -> Iterator[None]:
        """Calls `close` if the caller's login ends during the block. The shared password has no caller."""
        if caller:
            self._tunnels[close] = caller
        try:
            yield
        finally:
            self._tunnels.pop(close, None)
