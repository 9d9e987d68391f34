"""`lease` and `alease`: what crawlers use."""

import asyncio
import os
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

from . import _background, _cluster
from ._api import Api
from ._classifier import retry_after_seconds
from ._exit import Exit
from ._holding import Holding
from ._wanted import Wanted, session_name, whole_seconds
from .errors import LeaseError


class Client:
    """A Kubernetes cluster. Without arguments, it is the one that kubectl uses, or the one of the pod."""

    def __init__(
        self,
        kubeconfig: str | os.PathLike[str] | None = None,
        *,
        context: str | None = None,
        namespace: str | None = None,
    ) -> None:
        self._arguments = (kubeconfig, context, namespace)
        self._lock = threading.Lock()
        self._api: Api | None = None
        self._process = 0

    def api(self) -> Api:
        """Its connections belong to one process."""
        with self._lock:
            if self._api is None or self._process != os.getpid():
                kubeconfig, context, namespace = self._arguments
                self._api = Api(_cluster.find(kubeconfig, context), namespace)
                self._process = os.getpid()
            return self._api


_default_client = Client()


class _Lease:
    """Leases a proxy for the duration of a `with` block.

    pool: name of the pool, or NAMESPACE/NAME for a shared one. Without it, any proxy of the namespace.
    target: the site, as a host name or URL. Leases for one site get different exit IPs.
    wait: seconds to wait for a free proxy. After them, NoProxyAvailable is raised.
    ttl: seconds after which the lease ends if this process dies. Until then it is renewed.
    session: an identity of your crawler, such as an account. The same session gets the same exit again.
    name: name of the lease. A restarted worker that uses the same name gets the same lease.
    selector: labels of the proxies, instead of a pool.
    schemes: the kinds of proxies that the HTTP library can use: http, https, socks5.
    """

    def __init__(
        self,
        pool: str | None = None,
        *,
        target: str | None = None,
        session: str | int | None = None,
        wait: float = 60,
        ttl: float = 300,
        name: str | None = None,
        selector: Mapping[str, str] | None = None,
        schemes: Sequence[str] = ("http", "https"),
        client: Client | None = None,
    ) -> None:
        self._client = client or _default_client
        ttl, wait = whole_seconds("ttl", ttl), whole_seconds("wait", wait)
        self._wanted = Wanted(pool, target, selector, tuple(schemes), ttl, wait, name, session_name(session))
        self._holding: Holding | None = None
        self._process = 0
        #: The exit that a thread or task has read last. Its reports are about this one.
        self._last_read: WeakKeyDictionary[object, Exit] = WeakKeyDictionary()

    @property
    def exit(self) -> Exit:
        """The proxy that the lease has at the moment. It changes after a ban, and if the proxy is gone."""
        current = self._last_read[_caller()] = self._current()
        return current

    @property
    def url(self) -> str:
        """With user and password, if the proxy needs them."""
        return self.exit.url

    @property
    def requests(self) -> dict[str, str]:
        """For the argument `proxies` of requests."""
        return self.exit.requests

    @property
    def playwright(self) -> dict[str, str]:
        """For the argument `proxy` of Playwright."""
        return self.exit.playwright

    @property
    def aiohttp(self) -> dict[str, Any]:
        """Keyword arguments for a request of aiohttp."""
        return self.exit.aiohttp

    @property
    def exit_ip(self) -> str | None:
        """The address that sites see, if it is known."""
        return self.exit.exit_ip

    def ok(self) -> None:
        """An answer came through the proxy. Returns at once; few requests are sent for many calls."""
        _background.submit(self._held().count("OK", self._used()))

    def error(self) -> None:
        """No answer came through the proxy. Returns at once; few requests are sent for many calls.

        After three calls in a row, the lease gets another exit, unless it has a session.
        """
        _background.submit(self._held().count("Error", self._used()))

    def _start(self) -> "Future[None]":
        self._process = os.getpid()
        self._holding = Holding(self._client.api(), self._wanted)
        return _background.submit(self._holding.acquire())

    def _held(self) -> Holding:
        if self._holding is None:
            raise LeaseError("the lease is not held: use it in a `with` block")
        if self._process != os.getpid():
            raise LeaseError("the lease belongs to the parent process: lease a proxy in each process")
        return self._holding

    def _current(self) -> Exit:
        return self._held().exit

    def _used(self) -> Exit:
        if used := self._last_read.get(_caller()):
            return used
        try:
            # Not the next one, which this caller cannot have used yet.
            return self._held().exit
        except LeaseError:
            return self._current()

    def _replace(self, result: str, **details: float | None) -> "Future[Exit]":
        given = {key: value for key, value in details.items() if value is not None}
        return _background.submit(self._held().replace(self._used(), {"result": result, **given}))


class Proxy(_Lease):
    __doc__ = _Lease.__doc__

    def __enter__(self) -> "Proxy":
        acquiring = self._start()
        try:
            _background.wait(acquiring)
        except (KeyboardInterrupt, SystemExit):
            # The process may end before the background loop has deleted the waiting lease.
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        _background.submit(self._held().release()).result()

    def banned(self, *, status: int | None = None) -> None:
        """The site has banned the exit. Lets it rest for this site, and continues on another one."""
        _background.wait(self._replace("Banned", httpStatus=status))

    def rate_limited(self, retry_after: float | str | None = None, *, status: int | None = None) -> None:
        """The site wants fewer requests. Continues on another exit; `retry_after` may be the header of the answer."""
        _background.wait(
            self._replace("RateLimited", httpStatus=status, retryAfterSeconds=retry_after_seconds(retry_after))
        )

    def rotate(self) -> None:
        """Continues on another exit, although nothing is wrong with this one. Counts as `ok()`."""
        _background.wait(self._replace("OK"))

    def _current(self) -> Exit:
        holding = self._held()
        if not holding.is_changing:
            with suppress(LeaseError):
                return holding.exit
        return _background.wait(_background.submit(holding.next_exit()))


class AsyncProxy(_Lease):
    __doc__ = _Lease.__doc__

    async def __aenter__(self) -> "AsyncProxy":
        try:
            await asyncio.wrap_future(self._start())
        except asyncio.CancelledError:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        # The lease is released also if this task is cancelled.
        await asyncio.shield(asyncio.wrap_future(_background.submit(self._held().release())))

    async def banned(self, *, status: int | None = None) -> None:
        """The site has banned the exit. Lets it rest for this site, and continues on another one."""
        await asyncio.wrap_future(self._replace("Banned", httpStatus=status))

    async def rate_limited(self, retry_after: float | str | None = None, *, status: int | None = None) -> None:
        """The site wants fewer requests. Continues on another exit; `retry_after` may be the header of the answer."""
        seconds = retry_after_seconds(retry_after)
        await asyncio.wrap_future(self._replace("RateLimited", httpStatus=status, retryAfterSeconds=seconds))

    async def rotate(self) -> None:
        """Continues on another exit, although nothing is wrong with this one. Counts as `ok()`."""
        await asyncio.wrap_future(self._replace("OK"))

    async def ready(self) -> None:
        """Waits while the lease gets another proxy: after a ban, or if it has ended early."""
        await asyncio.wrap_future(_background.submit(self._held().next_exit()))


lease = Proxy
alease = AsyncProxy


def _caller() -> object:
    """The task or thread that calls."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return task or threading.current_thread()
