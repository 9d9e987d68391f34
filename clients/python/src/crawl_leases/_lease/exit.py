"""The proxy of a lease, in the forms that HTTP libraries want."""

import re
from base64 import b64encode
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote, unquote_to_bytes, urlsplit

from .._kube.api import Lease


class Secret(str):
    """A string that the `repr` of a header, a dictionary or an exception does not show."""

    def __repr__(self) -> str:
        return "'***'"


@dataclass(frozen=True)
class Exit:
    """The proxy that a lease has at the moment."""

    #: With user and password, if the proxy needs them.
    url: str = field(repr=False, compare=False)
    #: The address that sites see, if it is known.
    exit_ip: str | None
    proxy_uid: str
    #: The serial number under which the server has given this proxy to the lease.
    token: int
    #: The lease that has this exit. A late report must go there, even if another lease has replaced it.
    lease_name: str = field(default="", repr=False, compare=False)
    #: The patterns of the proxy for the hosts that it may and may not be used for, as of the grant.
    allowed_targets: tuple[str, ...] = field(default=(), repr=False, compare=False)
    denied_targets: tuple[str, ...] = field(default=(), repr=False, compare=False)
    #: Whether the proxy always has the same address, although that is not known.
    has_unknown_ip: bool = field(default=False, repr=False, compare=False)
    #: The pool of the proxy, and the fallback pools of the lease.
    pool: str | None = field(default=None, repr=False, compare=False)
    fallback_pools: tuple[str, ...] = field(default=(), repr=False, compare=False)
    #: The "host:port" to which we open a tunnel in order to test whether the proxy works at all.
    probe_target: str | None = field(default=None, repr=False, compare=False)
    #: Whether the server knows that the lease's target has served pages.
    host_has_worked: bool = field(default=False, repr=False, compare=False)
    proxy_name: str = field(default="", compare=False)
    #: Whether this exit has recently failed at the site, and the server hands it out to see whether it works again.
    is_on_trial: bool = field(default=False, repr=False, compare=False)

    @classmethod
    def of(cls, lease: Lease, url: str) -> "Exit":
        status = lease.status
        return cls(
            url,
            exit_ip=status.get("exitIP"),
            proxy_uid=status["proxy"]["uid"],
            token=int(status.get("lastToken", 0)),
            lease_name=lease.name,
            allowed_targets=tuple(status.get("allowedTargets") or ()),
            denied_targets=tuple(status.get("deniedTargets") or ()),
            has_unknown_ip=status.get("fixedExit", False),
            pool=status.get("pool"),
            fallback_pools=tuple(status.get("fallbackPools") or ()),
            probe_target=status.get("probeTarget"),
            host_has_worked=status.get("hostHasWorked", False),
            proxy_name=status["proxy"].get("name", ""),
            is_on_trial=status.get("onTrial", False),
        )

    def allows(self, host: str) -> bool:
        """Whether the target lists of the proxy permit this host."""
        is_allowed = not self.allowed_targets or any(is_within(host, it) for it in self.allowed_targets)
        return is_allowed and not any(is_within(host, it) for it in self.denied_targets)

    @property
    def next_pools(self) -> tuple[str, ...]:
        """The fallback pools that follow the pool of this exit."""
        pools = self.fallback_pools
        return pools[pools.index(self.pool) + 1 :] if self.pool in pools else pools

    @property
    def is_fixed(self) -> bool:
        """Whether all requests come from one address. That is not so at a gateway."""
        return self.exit_ip is not None or self.has_unknown_ip

    @property
    def has_own_login(self) -> bool:
        """Whether the lease has its own login at the proxy (`auth.perLease`), as the start of the user name shows."""
        return f"//{self.token}.{self.proxy_uid}." in self.url

    @property
    def lasting_url(self) -> str:
        """The URL without a login that ends with the lease. A gateway's login stays, because it selects the exit."""
        return self.server if self.has_own_login else self.url

    @property
    def binding(self) -> dict[str, Any]:
        """Names this exit in a report."""
        return {"proxyUID": self.proxy_uid, "token": self.token}

    @property
    def requests(self) -> dict[str, str]:
        """For the argument `proxies` of requests."""
        # With socks5h, the proxy resolves host names.
        url = self.url.replace("socks5://", "socks5h://", 1)
        return {"http": url, "https": url}

    @property
    def playwright(self) -> dict[str, str]:
        """For the argument `proxy` of Playwright. Browsers ignore a password in the URL."""
        parts = urlsplit(self.url)
        settings = {"server": self.server}
        if parts.username is not None:
            settings |= {"username": unquote(parts.username), "password": unquote(parts.password or "")}
        return settings

    @property
    def aiohttp(self) -> dict[str, Any]:
        """Keyword arguments for a request of aiohttp, whose exceptions would show a password in the URL."""
        # aiohttp renames this header to Proxy-Authorization. It would send that one for https sites only.
        headers = {"Authorization": self.authorization} if self.authorization else {}
        return {"proxy": self.server, "proxy_headers": headers}

    @property
    def server(self) -> str:
        """The URL without user and password."""
        parts = urlsplit(self.url)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"

    @property
    def authorization(self) -> str | None:
        """The value of the header Proxy-Authorization, if the proxy needs one."""
        parts = urlsplit(self.url)
        if parts.username is None:
            return None
        login = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        return Secret(f"Basic {b64encode(login).decode()}")

    @property
    def name(self) -> str:
        """A key that tells exits apart. A gateway gets another one each time that a lease receives it."""
        if self.exit_ip:
            return self.exit_ip
        serial = "" if self.is_fixed else f"/{self.token}"
        return f"{self.server} ({self.proxy_uid[:8]}{serial})"

    @property
    def label(self) -> str:
        """Names the proxy in messages, as kubectl does."""
        return self.proxy_name or self.name


def is_within(host: str, domain: str) -> bool:
    return host == domain or host.endswith(f".{domain}")


def hide_password(error: BaseException, exit: Exit) -> None:
    """Removes the login from the exception of a library that was given `exit.url`, and drops causes that show it."""
    if exit.authorization is None:
        return
    # Libraries encode the login in their own way, so it is found by its place.
    login = re.compile(rf"(?<=://)[^/@\s]+@|{re.escape(exit.authorization)}")
    error.args = tuple(login.sub("", part) if isinstance(part, str) else part for part in error.args)
    cause: BaseException | None = error
    seen = set()
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        if login.search(f"{cause} {cause!r}"):
            error.__cause__ = None
            error.__context__ = None
            return
        cause = cause.__cause__ or cause.__context__
