"""`lease` and `alease`, the `with` blocks in which a program holds one proxy and reports on its responses.

If the site has a rate limit, each request waits for its turn, which is the time at which the pace lets it start. We do
not see the program's requests, so reading a property such as `url` counts as the start of one. A report, such as
`ok()`, ends it, and is about the exit that the same thread or task has read last.

`_Lease` has what the blocking `Proxy` and `AsyncProxy` share. It runs in the program's threads, and passes the work on
to a `Holding` in the background loop. `Client` finds the cluster, and `_release_all` ends the leases that remain at
exit.
"""

import asyncio
import atexit
import logging
import math
import os
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from time import monotonic
from types import TracebackType
from typing import Any, ClassVar
from weakref import WeakKeyDictionary, WeakSet

from .. import _background
from .._kube import cluster
from .._kube.api import Api
from .._workers import at_worker_exit
from ..errors import ConfigurationError, LeaseError
from .exit import Exit
from .holding import Holding
from .retry_after import retry_after_seconds
from .wanted import Wanted, session_name, source_of, split_source, switch, whole_seconds

log = logging.getLogger("crawl_leases")

#: The seconds within which the properties that a thread reads count as being for the same request.
SAME_REQUEST_SECONDS = 0.005
#: The longest time that a request is assumed to have taken, if its thread has not read the proxy for it.
UNSEEN_REQUEST_SECONDS = 5.0
#: The number of earlier reads of properties that are remembered for each thread or task.
EARLIER_READS = 8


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
        self._lock = _background.lock()
        self._api: Api | None = None
        self._process = 0

    def __getstate__(self) -> dict[str, object]:
        """A copy opens its own connections."""
        return vars(self) | {"_lock": None, "_api": None}

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state, _lock=_background.lock())

    def api(self) -> Api:
        """Returns the client for the lease API. A forked process gets a new one, with its own connections."""
        with self._lock:
            if self._api is None or self._process != os.getpid():
                kubeconfig, context, namespace = self._arguments
                self._api = Api.shared(cluster.find(kubeconfig, context), namespace)
                self._process = os.getpid()
            return self._api


_default_client = Client()
#: The leases without a name whose release nobody has waited for. Only the background loop changes it.
_unreleased: WeakSet[Holding] = WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_unreleased.clear)


@atexit.register
def _release_all() -> None:
    """Releases the remaining leases, because a greenlet or a daemon thread never leaves its `with` block at exit."""

    async def release() -> None:
        await asyncio.gather(*(holding.release() for holding in list(_unreleased)))

    if _unreleased:
        _background.wait_at_exit(_background.submit(release()))


@dataclass
class _Caller:
    """What one thread or task has done with a lease."""

    #: The exit that it has read last. Its reports are about this one.
    exit: Exit | None = None
    #: When it took the turn for its present request. It is None after the report on that request.
    turn: float | None = None
    #: The properties that it has read in this turn.
    reads: list[str] = field(default_factory=list)
    #: When its last report returned.
    reported: float = -math.inf
    #: If its next request is a retry: when that page was first refused.
    refused_at: float = math.inf
    #: The same for the request that it is sending.
    retry_of: float = math.inf

    @property
    def uses_browser(self) -> bool:
        return self.reads[-1:] == ["playwright"]

    def is_same_request(self, name: str, now: float) -> bool:
        """Whether this read of the property `name` belongs to the request that has just taken its turn."""
        # A dictionary of proxies has the URL once for http and once for https.
        is_repeated = self.reads.count(name) >= (2 if name == "url" else 1)
        return self.turn is not None and now < self.turn + SAME_REQUEST_SECONDS and not is_repeated

    def end_request(self, now: float, *, is_rate_limited: bool = False) -> float:
        """Returns when the request has started."""
        started = max(self.reported, now - UNSEEN_REQUEST_SECONDS) if self.turn is None else self.turn
        self.turn = None
        self.reported = now
        self.refused_at = min(self.refused_at, self.retry_of, now) if is_rate_limited else math.inf
        self.retry_of = math.inf
        return started


class _Lease:
    """Leases a proxy for the duration of a `with` block.

    pool: name of the pool, or NAMESPACE/NAME for a shared one. Without it, any proxy of the namespace.
    target: the site, as a host name or URL. Leases for one site get different exit IPs.
    wait: seconds to wait for a free proxy. After them, NoProxyAvailable is raised.
    ttl: seconds after which the lease ends if this process dies. Until then it is renewed.
    session: an identity of your crawler, such as an account. The same session gets the same exit again.
    name: name of the lease. A restarted worker that uses the same name gets the same lease.
    selector: labels that the proxy must have.
    schemes: the kinds of proxies that the HTTP library can use: http, https, socks5.
    pace: whether requests keep the rate that the server sets for the target. It is on for `lease`, whose properties
        wait for their turn. It is off for `alease`, because each request must then `await proxy.ready()`.
    """

    _PACES_BY_DEFAULT: ClassVar[bool]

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
        pace: bool | None = None,
    ) -> None:
        self._client = client or _default_client
        ttl = whole_seconds("ttl", ttl)
        wait = whole_seconds("wait", wait)
        pace = self._PACES_BY_DEFAULT if pace is None else switch("pace", pace)
        _, labels = split_source(source_of(None, selector or None))
        self._wanted = Wanted(pool, target, labels, tuple(schemes), ttl, wait, name, session_name(session), pace)
        self._holding: Holding | None = None
        #: The ID of the process that has entered the `with` block.
        self._process = 0
        self._callers: WeakKeyDictionary[object, _Caller] = WeakKeyDictionary()
        #: Counts the turns whose request has not been reported yet. It is only a counter for all threads, because one
        #: may report the request of another. Nobody waits for it.
        self._open_turns = threading.Semaphore(0)

    @property
    def exit(self) -> Exit:
        """The proxy that the lease has at the moment. It changes after a ban, and if the proxy is gone."""
        return self._read("exit")

    @property
    def url(self) -> str:
        """With user and password, if the proxy needs them."""
        return self._read("url").url

    @property
    def requests(self) -> dict[str, str]:
        """For the argument `proxies` of requests."""
        return self._read("requests").requests

    @property
    def playwright(self) -> dict[str, str]:
        """For the argument `proxy` of Playwright."""
        return self._read("playwright").playwright

    @property
    def aiohttp(self) -> dict[str, Any]:
        """Keyword arguments for a request of aiohttp."""
        return self._read("aiohttp").aiohttp

    @property
    def exit_ip(self) -> str | None:
        """The address that sites see, if it is known. Reading it takes no turn."""
        return self._read_without_turn().exit_ip

    def ok(self, *, bytes: int = 0) -> None:
        """An answer came through the proxy. `bytes` is its size on the wire. Many calls cause few API requests.

        It returns at once, unless the site has a rate and the proxy was not read for this request.
        """
        self._count("OK", _checked_size(bytes))

    def error(self) -> None:
        """No answer came through the proxy. It returns as `ok` does.

        After three calls in a row, the lease gets another exit, unless it has a session.
        """
        self._count("Error", 0)

    def _start(self) -> "Future[None]":
        self._process = os.getpid()
        at_worker_exit(_release_all)
        self._holding = Holding(self._client.api(), self._wanted)
        return _background.submit(self._acquire(self._holding))

    async def _acquire(self, holding: Holding) -> None:
        if not self._wanted.name:
            _unreleased.add(holding)
        try:
            await holding.acquire()
        except LeaseError:
            _unreleased.discard(holding)
            raise

    def _release(self) -> "Future[None]":
        async def release(holding: Holding) -> None:
            await holding.release()
            _unreleased.discard(holding)

        return _background.submit(release(self._held()))

    def _held(self) -> Holding:
        if self._holding is None:
            raise LeaseError("the lease is not held: use it in a `with` block")
        if self._process != os.getpid():
            raise LeaseError("the lease belongs to the parent process: lease a proxy in each process")
        return self._holding

    def _current(self) -> Exit:
        """Returns the present exit. While that changes, only `Proxy` waits for the next one."""
        return self._held().exit

    def _caller(self) -> _Caller:
        return self._callers.setdefault(_task_or_thread(), _Caller())

    def _read(self, name: str) -> Exit:
        """Returns the exit for a request, and remembers that this caller uses it. `name` is the property."""
        caller = self._caller()
        caller.exit = self._take_turn(caller, name)
        caller.reads = [*caller.reads[-EARLIER_READS:], name]  # This comes second, because a new turn clears them.
        return caller.exit

    def _read_without_turn(self) -> Exit:
        """Returns the exit without beginning a request."""
        caller = self._caller()
        if caller.uses_browser:
            return self._current()  # A browser keeps its proxy, so reports are still about the exit that it got.
        caller.exit = self._current()
        return caller.exit

    def _take_turn(self, caller: _Caller, name: str) -> Exit:
        """Returns the exit for a request. Only `Proxy` waits for the turn here, because a property cannot await."""
        return self._current()

    def _begin_request(self, caller: _Caller) -> None:
        """Notes that the caller has got its turn, and sends its request now."""
        caller.turn = monotonic()
        caller.reads = []
        caller.retry_of = caller.refused_at
        caller.refused_at = math.inf
        self._open_turns.release()
        if pacer := self._held().pacer:
            pacer.keeper.note_sent(caller.turn)

    def _close_turn(self) -> bool:
        """Notes that a request is reported. Returns whether it had taken a turn, which `_begin_request` has counted."""
        return self._open_turns.acquire(blocking=False)

    def _after_report(self, had_turn: bool) -> None:
        """Notes when the report has returned. `Proxy` first waits for a turn if the request had none."""
        self._caller().reported = monotonic()

    def _count(self, result: str, size: int) -> None:
        now = monotonic()
        holding = self._held()
        used = self._used()
        started = self._caller().end_request(now)
        _background.call(holding.count, result, used, started, now, size)
        had_turn = self._close_turn()
        self._after_report(had_turn)

    def _count_refusal(self, size: int) -> None:
        _background.call(self._held().add_counts, self._used(), {"refusals": 1, "bytes": _checked_size(size)})

    def _slow_down(self, retry_after: float | str | None, status: int | None) -> "Future[Exit]":
        holding = self._held()
        used = self._used()
        caller = self._caller()
        started = caller.end_request(monotonic(), is_rate_limited=True)
        seconds = retry_after_seconds(retry_after)
        return _background.submit(holding.slow_down(used, started, status, seconds, caller.refused_at))

    def _used(self) -> Exit:
        """Returns the exit that a report of this caller is about."""
        if used := self._caller().exit:
            return used
        try:
            # Not the next one, which this caller cannot have used yet.
            return self._held().exit
        except LeaseError:
            return self._current()  # It has no exit now. `Proxy` waits for one, and `AsyncProxy` raises the error.

    def _replace(self, result: str, **details: float | None) -> "Future[Exit]":
        """Reports `result` on the exit that the caller has used, and asks for another one."""
        caller = self._caller()
        if caller.uses_browser and caller.exit and not self._held().has_exit(caller.exit):
            log.warning(
                "the browser still uses %s, which its lease has left. Open a new context with proxy.playwright, or use "
                "lease_context of crawl_leases.playwright",
                caller.exit.label,
            )
        caller.end_request(monotonic())
        self._close_turn()
        if result == "OK":
            _background.call(self._held().add_counts, self._used(), {"ok": 1})
        given = {key: value for key, value in details.items() if value is not None}
        return _background.submit(self._held().replace(self._used(), {"result": result, **given}))


class Proxy(_Lease):
    __doc__ = _Lease.__doc__
    _PACES_BY_DEFAULT = True

    def __enter__(self) -> "Proxy":
        acquiring = self._start()
        try:
            _background.wait(acquiring)
        except (KeyboardInterrupt, SystemExit):
            # The process may end before the background loop has deleted the waiting lease.
            self.__exit__(None, None, None)
            raise
        except BaseException:
            # A timeout of gevent, for example, can come just after the lease was granted.
            _background.call(self._held().start_release)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._release().result()

    def banned(self, *, status: int | None = None, bytes: int = 0) -> None:
        """The site has banned the exit. Starts its cooldown for this site, and continues on another one."""
        self._count_refusal(bytes)
        _background.wait(self._replace("Banned", httpStatus=status))

    def rate_limited(
        self, retry_after: float | str | None = None, *, status: int | None = None, bytes: int = 0
    ) -> None:
        """The site wants fewer requests. `retry_after` may be the header of the answer.

        Returns when the retry may start, with the same exit. If the site refuses it again and another one is free, or
        without a pace, the exit changes.
        """
        self._count_refusal(bytes)
        had_turn = self._close_turn()
        _background.wait(self._slow_down(retry_after, status))
        self._after_report(had_turn)

    def rotate(self) -> None:
        """Continues on another exit, although nothing is wrong with this one. Counts as `ok()`."""
        _background.wait(self._replace("OK"))

    def _take_turn(self, caller: _Caller, name: str) -> Exit:
        holding = self._held()
        now = monotonic()
        if not self._wanted.pace or caller.is_same_request(name, now):
            return self._current()
        current = self._wait_for_turn(holding) if self._has_limit() else self._current()
        self._begin_request(caller)
        return current

    def _wait_for_turn(self, holding: Holding) -> Exit:
        return _background.wait(_background.submit(holding.next_turn(self._caller().refused_at)))

    def _has_limit(self) -> bool:
        """Whether a request may have to wait. That is not known while the exit changes."""
        holding = self._held()
        if (pacer := holding.pacer) is None:
            return holding.is_changing
        return pacer.keeper.pace is not None or pacer.keeper.is_doubtful

    def _after_report(self, had_turn: bool) -> None:
        # A program that reads the proxy once for many requests can only be held back here.
        if not had_turn and (pacer := self._held().pacer) and self._has_limit():
            _background.wait(_background.submit(pacer.wait_turn(refused_at=self._caller().refused_at)))
        super()._after_report(had_turn)

    def _current(self) -> Exit:
        holding = self._held()
        if not holding.is_changing:
            # The background loop may begin a change at this moment. Any other error comes again from `next_exit`.
            with suppress(LeaseError):
                return holding.exit
        return _background.wait(_background.submit(holding.next_exit()))


class AsyncProxy(_Lease):
    __doc__ = _Lease.__doc__
    _PACES_BY_DEFAULT = False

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
        await asyncio.shield(asyncio.wrap_future(self._release()))

    async def banned(self, *, status: int | None = None, bytes: int = 0) -> None:
        """The site has banned the exit. Starts its cooldown for this site, and continues on another one."""
        self._count_refusal(bytes)
        await asyncio.wrap_future(self._replace("Banned", httpStatus=status))

    async def rate_limited(
        self, retry_after: float | str | None = None, *, status: int | None = None, bytes: int = 0
    ) -> None:
        """The site wants fewer requests. `retry_after` may be the header of the answer.

        Continues on another exit. With `pace=True`, it returns when the retry may start, with the same exit.
        """
        self._count_refusal(bytes)
        await asyncio.wrap_future(self._slow_down(retry_after, status))
        self._after_report(had_turn=True)

    async def rotate(self) -> None:
        """Continues on another exit, although nothing is wrong with this one. Counts as `ok()`."""
        await asyncio.wrap_future(self._replace("OK"))

    async def ready(self) -> None:
        """Waits while the lease gets another proxy. With `pace=True`, it also takes the turn for one request."""
        caller = self._caller()
        await asyncio.wrap_future(_background.submit(self._held().next_turn(caller.refused_at)))
        self._begin_request(caller)


lease = Proxy
alease = AsyncProxy


def _checked_size(size: int) -> int:
    if not isinstance(size, int) or not 0 <= size < 2**40:
        raise ConfigurationError(f"bytes must be the size of one response, such as len(content), not {size!r}")
    return size


def _task_or_thread() -> object:
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return task or threading.current_thread()
