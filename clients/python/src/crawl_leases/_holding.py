"""One lease, from its create to its release. Everything here runs in the background loop."""

import asyncio
import logging
import uuid
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn
from urllib.parse import unquote, urlsplit

from . import _background
from ._api import Api, Lease
from .errors import ApiError, LeaseError, NoProxyAvailable

log = logging.getLogger("crawl_leases")

#: A lease is renewed after this part of its time.
RENEW_AFTER = 1 / 3
#: Seconds between attempts to get another lease after a failure that says nothing about the time.
RETRY_SECONDS = 5.0
#: A replacement takes a moment, also if the caller does not want to wait for a free proxy.
MIN_REPLACE_SECONDS = 5
#: After so many errors in a row, the lease gets another exit.
MAX_ERRORS = 3
#: The status codes that a report may have. Some sites answer with others, such as 999.
HTTP_STATUS = range(100, 600)
#: Seconds that a release may take. A lease that cannot be released ends by itself.
RELEASE_PATIENCE = 5.0


def _has_ended(error: LeaseError) -> bool:
    """Whether the server says that there is no such lease any more."""
    return isinstance(error, ApiError) and (error.status == 404 or error.reason in ("LeaseExpired", "LeaseRevoked"))


@dataclass(frozen=True)
class Wanted:
    """What the caller asked for."""

    pool: str | None
    target: str | None
    selector: Mapping[str, str] | None
    schemes: tuple[str, ...]
    ttl: int
    wait: int
    name: str | None
    session: str | None = None

    def spec(self) -> dict[str, Any]:
        spec: dict[str, Any] = {
            "ttlSeconds": self.ttl,
            "waitSeconds": self.wait,
            "schemes": list(self.schemes),
        }
        if self.pool:
            namespace, _, name = self.pool.rpartition("/")
            spec["poolRef"] = {"name": name, **({"namespace": namespace} if namespace else {})}
        if self.selector:
            spec["selector"] = {"matchLabels": dict(self.selector)}
        if self.target:
            spec["target"] = self.target
        if self.session:
            spec["session"] = self.session
        return spec


@dataclass(frozen=True)
class Exit:
    """The proxy that a lease has at the moment."""

    #: With user and password, if the proxy needs them.
    url: str = field(repr=False, compare=False)
    #: The address that sites see, if it is known.
    exit_ip: str | None
    proxy_uid: str
    token: int

    @classmethod
    def of(cls, lease: Lease, url: str) -> "Exit":
        status = lease.status
        return cls(url, status.get("exitIP"), status["proxy"]["uid"], int(status.get("lastToken", 0)))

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
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname
        settings = {"server": f"{parts.scheme}://{host}:{parts.port}"}
        if parts.username is not None:
            settings |= {"username": unquote(parts.username), "password": unquote(parts.password or "")}
        return settings


class Holding:
    """Keeps a lease, and gets another one if it ends early."""

    def __init__(self, api: Api, wanted: Wanted) -> None:
        self._api = api
        self._wanted = wanted
        self._name = ""
        self._exit: Exit | None = None
        #: Why there is no exit.
        self._failure: LeaseError = LeaseError("the lease is not held: use it in a `with` block")
        #: Held while the exit changes.
        self._changing = asyncio.Lock()
        self._last_result = ""
        #: When the server ends the lease, unless it is renewed.
        self._expires = 0.0
        #: Deletes a lease that was given up.
        self._deletion: asyncio.Task[Any] | None = None
        #: Errors since the last answer.
        self._errors = 0
        #: Results that were not reported yet.
        self._counts: Counter[str] = Counter()
        self._keeper: asyncio.Task[Any] | None = None
        #: The task that replaces the exit.
        self._changer: asyncio.Task[Any] | None = None
        #: The last exit that was replaced because of a report.
        self._replaced: Exit | None = None
        #: When the keeper has to do something next, and whether this was changed.
        self._due = 0.0
        self._rescheduled = asyncio.Event()

    async def acquire(self) -> None:
        async with self._changing:
            await self._create_lease()
        self._keeper = asyncio.create_task(self._keep())

    async def release(self) -> None:
        for task in (self._keeper, self._changer):
            if task is not None:
                task.cancel()
        async with self._changing:
            self._failure = LeaseError("the lease was released")
            if self._exit is None:
                await self._finish_deletion()
                return
            self._exit = None
            try:
                if self._counts:
                    with suppress(ApiError):
                        await self._api.renew(self._name, self._counts, RELEASE_PATIENCE)
                await self._api.delete(self._name, RELEASE_PATIENCE)
            except LeaseError as error:
                log.warning("lease %s was not released, and ends in %d s: %s", self._name, self._wanted.ttl, error)

    @property
    def is_changing(self) -> bool:
        """Whether the lease is getting another exit. The server may have given the old one to others."""
        return self._changing.locked()

    @property
    def exit(self) -> Exit:
        """Raises an exception while there is none."""
        if self._exit is None:
            raise self._failure
        return self._exit

    async def next_exit(self) -> Exit:
        """Like `exit`, but waits while the exit changes."""
        async with self._changing:
            return self.exit

    async def replace(self, used: Exit, report: Mapping[str, Any]) -> Exit:
        """Reports on `used`, and returns another exit. If `used` was replaced already, it stays so."""
        report = {**report, "binding": used.binding}
        if report.get("httpStatus", 200) not in HTTP_STATUS:
            del report["httpStatus"]
        async with self._changing:
            self._changer = asyncio.current_task()
            if used == self._exit:
                await self._replace(used, {**report, "then": "Replace"})
            elif used != self._replaced or "retryAfterSeconds" in report:
                # It was replaced for another reason, or this report may extend its rest.
                with suppress(ApiError):
                    await self._api.report(self._name, report)
            return self.exit

    async def count(self, result: str, used: Exit) -> None:
        """Reports a result at once if it differs from the last one. The others are sent with the next renewal."""
        if used != self._exit:
            return
        self._errors = self._errors + 1 if result == "Error" else 0
        # A session keeps its exit, unless a site bans it. But its password may have changed.
        if self._errors == MAX_ERRORS and self._wanted.session is not None:
            self._errors = 0
            self._last_result = ""
        elif self._errors == MAX_ERRORS:
            log.info("lease %s gets another exit after %d errors", self._name, MAX_ERRORS)
            try:
                # If the API server does not answer, it is better to keep the exit.
                await self._api.get(self._name)
                await self.replace(used, {"result": result})
            except LeaseError as error:
                log.warning("%s", error)
            return
        if result == self._last_result:
            self._counts["ok" if result == "OK" else "errors"] += 1
            return
        self._last_result = result
        try:
            await self._api.report(self._name, {"result": result, "binding": used.binding})
            if result == "Error":
                # The password may have changed.
                url = await self._api.credentials(self._name)
                if used == self._exit:
                    self._exit = replace(used, url=url)
        except ApiError:
            # The lease may have ended. A renewal finds out.
            self._schedule(0)
        except LeaseError as error:
            log.debug("a result was not reported: %s", error)

    # --- Create --------------------------------------------------------------------------------

    async def _create_lease(self) -> None:
        """If it fails or is cancelled, no lease is left."""
        # It may have the same name.
        await self._finish_deletion()
        spec = self._wanted.spec()
        if self._wanted.name:
            metadata = {"name": self._wanted.name}
        else:
            metadata = {"generateName": "crawler-"}
            spec["requestID"] = str(uuid.uuid4())
        creating = asyncio.ensure_future(self._api.create(metadata, spec))
        try:
            created = await asyncio.shield(creating)
            lease = await self._api.wait_while_pending(created)
            if lease.phase != "Bound":
                await self._raise_denial(lease)
            # Only the answer to a create has the password.
            self._use(lease, lease.status["proxyURL"] if lease is created else await self._api.credentials(lease.name))
        except BaseException:
            _background.keep_running(self._discard(creating))
            raise

    async def _raise_denial(self, lease: Lease) -> NoReturn:
        """A lease that has waited in vain does not say why. The answer to a create without a wait does."""
        spec = {**self._wanted.spec(), "waitSeconds": 0}
        await self._api.create({"generateName": "crawler-"}, spec, dry_run=True)
        message = lease.condition("Bound").get("message", f"lease {lease.name} is {lease.phase}")
        raise NoProxyAvailable(message, {}, retry_after=1)

    async def _discard(self, creating: "asyncio.Future[Lease]") -> None:
        with suppress(LeaseError):
            await self._api.delete((await creating).name)

    def _use(self, lease: Lease, url: str) -> None:
        self._name = lease.name
        self._exit = Exit.of(lease, url)
        self._last_result = ""
        self._errors = 0
        self._expires = asyncio.get_running_loop().time() + self._wanted.ttl
        # A lease with a name may have been created earlier.
        self._schedule(0 if self._wanted.name else self._wanted.ttl * RENEW_AFTER)
        if moved := lease.condition("SessionMoved"):
            log.warning("SessionMoved: %s", moved["message"])
        log.debug("lease %s has %r", lease.name, self._exit)

    # --- Renew and replace ---------------------------------------------------------------------

    def _schedule(self, seconds: float) -> None:
        self._due = asyncio.get_running_loop().time() + seconds
        self._rescheduled.set()

    async def _keep(self) -> None:
        """Renews the lease, or gets another one, whenever this is due."""
        while True:
            self._rescheduled.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._due):
                    await self._rescheduled.wait()
                    continue
            self._schedule(RETRY_SECONDS)
            try:
                if self._exit is None:
                    async with self._changing:
                        if self._exit is None:
                            with self._without_exit():
                                await self._create_lease()
                else:
                    await self._renew(self._exit)
            except LeaseError as error:
                log.warning("%s", error)

    async def _renew(self, used: Exit) -> None:
        counts, self._counts = self._counts, Counter()
        try:
            renewal = await self._api.renew(self._name, counts)
        except LeaseError as error:
            is_pending = isinstance(error, ApiError) and error.reason == "LeasePending"
            if not is_pending and not _has_ended(error) and asyncio.get_running_loop().time() < self._expires:
                self._counts += counts
                raise
            log.info("lease %s has lost its proxy: %s", self._name, error)
            await self._refresh_exit(used, keep_lease=is_pending)
            return
        if renewal.get("binding", used.binding) != used.binding:
            await self._refresh_exit(used, keep_lease=True)
            return
        self._expires = asyncio.get_running_loop().time() + renewal["remainingSeconds"]
        self._schedule(renewal["remainingSeconds"] * RENEW_AFTER)
        if renewal.get("drainDeadline"):
            log.info("the proxy of lease %s is being drained", self._name)
            await self.replace(used, {"result": "OK"})

    async def _refresh_exit(self, used: Exit, *, keep_lease: bool) -> None:
        """The lease has ended, or somebody else has given it another exit."""
        async with self._changing:
            if self._exit != used:
                return
            with self._without_exit():
                try:
                    if keep_lease and await self._use_next_exit(await self._api.get(self._name)):
                        return
                except BaseException:
                    self._delete_in_background()
                    raise
                await self._create_lease()

    @contextmanager
    def _without_exit(self) -> Iterator[None]:
        """If the block fails, the keeper gets another lease later."""
        self._exit = None
        try:
            yield
        except LeaseError as error:
            self._failure = error
            self._schedule(max(RETRY_SECONDS, getattr(error, "retry_after", 0)))
            raise

    async def _replace(self, used: Exit, report: Mapping[str, Any]) -> None:
        self._replaced = used
        try:
            await self._api.report(self._name, report)
            lease = await self._api.get(self._name)
            async with asyncio.timeout(max(self._wanted.wait, MIN_REPLACE_SECONDS)):
                if await self._use_next_exit(lease):
                    return
        except ApiError as error:
            log.info("lease %s is replaced: %s", self._name, error)
            if not _has_ended(error):
                self._delete_in_background()
        except TimeoutError:
            with self._without_exit():
                await self._api.delete(self._name)
                await self._raise_denial(lease)
        except BaseException:
            # The server may have given the proxy to others already. The keeper gets another lease.
            self._exit = None
            self._failure = LeaseError("the replacement of the exit was interrupted")
            self._delete_in_background()
            self._schedule(0)
            raise
        with self._without_exit():
            await self._create_lease()

    async def _use_next_exit(self, lease: Lease) -> bool:
        """Waits until the lease has a proxy again. Returns false if it has ended."""
        lease = await self._api.wait_while_pending(lease)
        if lease.phase == "Bound":
            self._use(lease, await self._api.credentials(lease.name))
        return lease.phase == "Bound"

    def _delete_in_background(self) -> None:
        async def delete(name: str) -> None:
            with suppress(LeaseError):
                await self._api.delete(name, RELEASE_PATIENCE)

        self._deletion = _background.keep_running(delete(self._name))

    async def _finish_deletion(self) -> None:
        if self._deletion is not None:
            await asyncio.wait([self._deletion])
