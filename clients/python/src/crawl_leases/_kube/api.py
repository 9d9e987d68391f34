"""The lease API: one method for each request, which repeats it while the API server is not available.

The functions at the end turn its refusals into exceptions, and tell an outage from a denial or a full quota.
"""

import asyncio
import json
import logging
import math
import operator
import os
import random
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, NamedTuple
from urllib.parse import quote
from weakref import WeakValueDictionary

from ..errors import ApiError, ApiUnreachable, ConfigurationError, LeaseError, NoProxyAvailable
from .availability import Availability, was_not_passed_on
from .cluster import Cluster
from .http import Http, Response, WatchRefused
from .leftovers import Leftovers
from .process import CLIENT_LABEL, NETWORK_LABEL, this_process
from .reasons import QUOTA_EXCEEDED

log = logging.getLogger("crawl_leases")

GROUP_VERSION = "leases.crawl.example.com/v1alpha1"
#: The seconds that one request may take.
REQUEST_TIMEOUT = 30
#: A batch gets less time, because the next one waits for it.
BATCH_TIMEOUT = 12
MAX_BATCH_ITEMS = 256
#: The deletes that are under way at a time. Each needs a connection, whose handshake takes longer than many deletes.
MAX_DELETES = 32
#: A role, a policy or a gateway that allows no batch answers with one of these status codes.
NO_BATCHES = frozenset({400, 403, 404, 405, 422})
#: The seconds after such a refusal before a batch is tried again.
NO_BATCHES_SECONDS = 300
#: The seconds for which a failing request is repeated. All requests of this module are safe to repeat.
PATIENCE = 30
#: The patience of a request that gets only one attempt.
NO_PATIENCE = 0
#: The seconds between two attempts double within these bounds.
FIRST_DELAY = 0.1
MAX_DELAY = 3.0
#: Status codes of an API server that may answer soon.
TEMPORARY = frozenset({429, 500, 502, 503, 504})
#: Status codes with which a role, an admission policy or a webhook denies a request.
DENIED = frozenset({400, 403, 422})
#: The seconds to wait after NoProxyAvailable, if the server names no time.
DEFAULT_RETRY_AFTER = 5
#: The status codes that a report may have. Some sites answer with others, such as 999.
HTTP_STATUS = range(100, 600)
#: The seconds after an outage in which kube-apiserver may not know its roles and aggregated APIs yet.
STARTUP_SECONDS = 120


@dataclass(frozen=True)
class Lease:
    """What a ProxyLease object says."""

    name: str
    resource_version: str
    phase: str
    status: Mapping[str, Any] = field(repr=False)
    #: Whether the server sets a pace for it.
    keeps_pace: bool = False
    #: Whether the server may exchange its exit while it is in use.
    rotates: bool = False

    @classmethod
    def parse(cls, document: Mapping[str, Any]) -> "Lease":
        metadata = document["metadata"]
        status = document.get("status") or {}
        phase = status.get("phase", "Pending")
        spec = document.get("spec") or {}
        return cls(
            metadata["name"],
            metadata.get("resourceVersion", ""),
            phase,
            status,
            keeps_pace=bool(spec.get("keepsPace")),
            rotates="crawl" in spec,
        )

    def condition(self, kind: str) -> Mapping[str, Any]:
        found = (item for item in self.status.get("conditions") or [] if item.get("type") == kind)
        return next(found, {})


class Item(NamedTuple):
    """A report in a batch, or a renewal if it has no spec."""

    lease_name: str
    spec: Mapping[str, Any] | None
    dry_run: bool = False


_shared: "WeakValueDictionary[object, Api]" = WeakValueDictionary()


class Api:
    """A client for the leases of one namespace. Use it in one event loop only."""

    def __init__(self, cluster: Cluster, namespace: str | None = None) -> None:
        self.namespace = namespace or cluster.namespace
        self._cluster = cluster
        self._http = Http(cluster)
        self._path = f"/apis/{GROUP_VERSION}/namespaces/{quote(self.namespace)}/proxyleases"
        #: The temporary failure of the last request. The next response clears it.
        self._failure: LeaseError | None = None
        self.availability = Availability()
        self._last_outage = -math.inf
        self._no_batches_until = -math.inf
        self._deletes = asyncio.Semaphore(MAX_DELETES)
        #: Until then, an overloaded API server wants no request.
        self.not_before = -math.inf
        self._leftovers = Leftovers(self._http, self._path, cluster.credentials)

    @classmethod
    def shared(cls, cluster: Cluster, namespace: str | None = None) -> "Api":
        """Returns one instance for each process, identity and namespace, so that its users share their batches."""
        key = os.getpid(), cluster.server, cluster.identity, namespace or cluster.namespace
        return _shared.setdefault(key, cls(cluster, namespace))

    @property
    def outage(self) -> LeaseError | None:
        """Why requests cannot succeed now, if the credential plugin, the API server or its store is the cause."""
        plugin = self._cluster.credentials.plugin
        return (plugin.delay if plugin else None) or self._failure or self.availability.error

    async def create(
        self, metadata: Mapping[str, Any], spec: Mapping[str, Any], *, dry_run: bool = False, patience: float = PATIENCE
    ) -> Lease:
        """Creates a lease. It needs a name or a requestID, or else a repeated create would take two proxies."""
        labels = {CLIENT_LABEL: this_process().name}
        # A lease with a name outlasts its process, so that the restarted program gets it back.
        if "name" not in metadata:
            labels[NETWORK_LABEL] = this_process().network
        body = {"kind": "ProxyLease", "metadata": {**metadata, "labels": labels}, "spec": spec}
        # The server may be one release behind, and would refuse fields that it does not know.
        query = "?fieldValidation=Warn" + ("&dryRun=All" if dry_run else "")
        try:
            return Lease.parse(await self._call("POST", query, body, patience, prepare=self._leftovers.before_create))
        except ApiError as error:
            if isinstance(error, NoProxyAvailable) or exceeds_quota(error):
                self._leftovers.note_denial()
            raise

    async def denial(self, spec: Mapping[str, Any]) -> NoProxyAvailable | None:
        """Asks in a dry run why this spec gets no proxy, because a lease that waits does not say why."""
        try:
            await self.create({"generateName": "crawler-"}, {**spec, "waitSeconds": 0}, dry_run=True)
        except NoProxyAvailable as denial:
            return denial
        return None

    async def get(self, name: str) -> Lease:
        return Lease.parse(await self._call("GET", f"/{name}"))

    async def renew(self, name: str, counts: Mapping[str, int]) -> Mapping[str, Any]:
        """Makes one attempt, and returns the status of the renewal."""
        answer = await self._call("POST", f"/{name}/renew", {"kind": "LeaseRenewal", "spec": counts}, NO_PATIENCE)
        return dict(answer["status"])

    async def report(self, name: str, spec: Mapping[str, Any], *, dry_run: bool = False) -> Mapping[str, Any]:
        """Makes one attempt, and returns the status of the report."""
        path = f"/{name}/report{'?dryRun=All' if dry_run else ''}"
        answer = await self._call("POST", path, {"kind": "LeaseReport", "spec": spec}, NO_PATIENCE)
        return answer.get("status") or {}

    async def batch(self, items: list[Item]) -> list[Mapping[str, Any] | LeaseError] | None:
        """Makes one attempt. Returns the status or the error of each item, or None if batches are forbidden."""
        if monotonic() < self._no_batches_until:
            return None
        try:
            body = {"items": [_encode(item) for item in items]}
            answer = await self._call("POST", "/_batch/report", body, NO_PATIENCE, BATCH_TIMEOUT)
        except ApiError as error:
            if error.status not in NO_BATCHES:
                raise
            log.debug("reports are sent one by one, because a batch was refused: %s", error)
            # A kube-apiserver that is starting refuses everything.
            self._no_batches_until = monotonic() + (MAX_DELAY if self.is_temporary(error) else NO_BATCHES_SECONDS)
            return None
        answers = [_decode(item) for item, _ in zip(answer["items"], items, strict=True)]
        if any(map(is_object_missing, answers)):
            self._leftovers.note_missing_lease()
        return answers

    def is_temporary(self, error: LeaseError) -> bool:
        """Whether the request may succeed if it is repeated."""
        if is_outage(error):
            return True
        is_soon_after_outage = monotonic() < self._last_outage + STARTUP_SECONDS
        return is_soon_after_outage and _may_be_starting(error)

    async def credentials(self, name: str) -> str:
        """Returns the URL of the proxy with user and password."""
        answer = await self._call("POST", f"/{name}/credentials", {"kind": "LeaseCredentials"})
        return str(answer["status"]["proxyURL"])

    async def delete(self, name: str, patience: float = PATIENCE) -> None:
        try:
            async with self._deletes:
                await self._call("DELETE", f"/{name}", None, patience)
        except ApiError as error:
            if not is_object_missing(error):
                raise

    async def wait_while_pending(self, lease: Lease) -> Lease:
        """Watches the lease until it has a proxy, or until it has ended."""
        while lease.phase == "Pending":
            pause = random.uniform(0.5, 1)
            await self._wait_while_overloaded()
            try:
                with self._leftovers.while_waiting():
                    decided = await self._watch(lease)
                if decided is not None:
                    return decided
            except WatchRefused as error:
                pause = max(pause, self._note_refusal(error.response).retry_after)
            except (OSError, EOFError, ValueError) as error:
                log.debug("the watch of lease %s ended: %r", lease.name, error)
            await asyncio.sleep(pause)
            lease = await self.get(lease.name)
        return lease

    async def _watch(self, pending: Lease) -> Lease | None:
        """Runs one watch. Returns the lease when it is no longer pending, or None if the watch ends before that."""
        path = f"{self._path}?watch=true&fieldSelector=metadata.name%3D{pending.name}"
        url = f"{path}&resourceVersion={pending.resource_version}"
        # The API server may be gone without having closed the connection.
        async with asyncio.timeout(REQUEST_TIMEOUT), aclosing(self._http.lines(url)) as lines:
            async for line in lines:
                event = json.loads(line)
                if event["type"] not in ("ADDED", "MODIFIED"):
                    break
                lease = Lease.parse(event["object"])
                if lease.phase != "Pending":
                    return lease
        return None

    async def _wait_while_overloaded(self) -> None:
        if (pause := self.not_before - monotonic()) > 0:
            await asyncio.sleep(pause)

    def _note_refusal(self, response: Response) -> ApiError:
        """Returns the error for this response. The Retry-After of a 429 also delays all other requests."""
        error = refusal(response)
        if error.status == 429:
            self.not_before = max(self.not_before, monotonic() + error.retry_after)
        return error

    async def _call(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        patience: float = PATIENCE,
        seconds: int | None = None,
        prepare: Callable[[], Awaitable[None]] | None = None,
    ) -> Any:
        """Sends a request, and returns the JSON of the response.

        Temporary failures are repeated for `patience` seconds. `seconds` limits each attempt. It defaults to
        REQUEST_TIMEOUT. After a 401, one further attempt follows at once, with new credentials. `prepare` runs before
        each attempt.
        """
        content = _as_json(body)
        deadline = monotonic() + patience
        delay = FIRST_DELAY
        token_renewed = False
        while True:
            failure: LeaseError
            await self._wait_while_overloaded()
            if prepare:
                await prepare()
            try:
                response = await self._http.request(
                    method, self._path + path, content, seconds=seconds or REQUEST_TIMEOUT
                )
            except ssl.SSLCertVerificationError as error:
                raise ConfigurationError(f"the certificate of {self._cluster.server} is not trusted: {error}") from None
            except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
                failure = self._unreachable(error)
                retry_after = 0.0
            else:
                self._failure = None
                if response.status < 300:
                    self._leftovers.note_answer()
                    is_create = method == "POST" and path.startswith("?") and "dryRun" not in path
                    self.availability.note_success(has_written=is_create)
                    return json.loads(response.body)
                if response.status == 401 and not token_renewed:
                    token_renewed = True
                    self._cluster.credentials.renew(response.authorized_at)
                    continue
                failure = self._note_refusal(response)
                self.availability.note_failure(failure, is_renewal=False)
                if is_object_missing(failure):
                    self._leftovers.note_missing_lease()
                if not self.is_temporary(failure):
                    raise failure
                retry_after = failure.retry_after

            # The failure is temporary, so wait and try again.
            self._failure = failure
            if is_outage(failure):
                self._last_outage = monotonic()
                # A server that answers with 429 is busy, but has not restarted.
                if getattr(failure, "status", None) != 429:
                    self._leftovers.suspect()
            # Random, so that many clients do not come back at the same moment.
            pause = max(retry_after, delay * random.uniform(0.5, 1))
            delay = min(2 * delay, MAX_DELAY)
            if monotonic() + pause > deadline:
                raise failure
            log.debug("%s %s is repeated in %.1f s: %s", method, path or "proxyleases", pause, failure)
            await asyncio.sleep(pause)

    def _unreachable(self, error: Exception) -> ApiUnreachable:
        """Returns the error for a request without an answer. Its cause tells `was_not_served` if it has never left."""
        failure = ApiUnreachable(f"no answer from {self._cluster.server}: {error!r}")
        failure.__cause__ = error if isinstance(error, ConnectionRefusedError) else None
        return failure


def _as_json(body: Mapping[str, Any] | None) -> bytes:
    """Returns the content of a request, which is empty without a body."""
    if body is None:
        return b""
    # A status code of another integer type, such as NumPy's, must not make a whole batch fail.
    return json.dumps({"apiVersion": GROUP_VERSION, **body}, default=operator.index).encode()


def _encode(item: Item) -> dict[str, Any]:
    subresource, kind = ("renew", "LeaseRenewal") if item.spec is None else ("report", "LeaseReport")
    body = {"apiVersion": GROUP_VERSION, "kind": kind, "spec": item.spec or {}}
    return {"name": item.lease_name, "subresource": subresource, "dryRun": item.dry_run, "body": body}


def _decode(item: Mapping[str, Any]) -> Mapping[str, Any] | LeaseError:
    if item["code"] < 300:
        return dict(item["body"]["status"])
    return refusal(Response(item["code"], {}, json.dumps(item["body"]).encode()))


def as_lease_error(error: Exception) -> LeaseError:
    if isinstance(error, LeaseError):
        return error
    # Not its repr, which may have a whole response with a password.
    failure = LeaseError(f"unexpected {type(error).__name__} in a request to the API server: {error}")
    failure.__cause__ = error
    return failure


def was_not_served(error: object) -> bool:
    """Whether it is certain that the request has had no effect."""
    if isinstance(error, ApiError):
        return error.status < 500 or was_not_passed_on(error)
    return isinstance(error, ApiUnreachable) and isinstance(error.__cause__, ConnectionRefusedError)


def is_denial(error: object) -> bool:
    """Whether a role, an admission policy or a webhook has refused the request."""
    return isinstance(error, ApiError) and error.status in DENIED


def is_outage(error: BaseException) -> bool:
    """Whether the API is unavailable for now.

    Without lease-apiserver, kube-apiserver responds with 503. Without kube-apiserver, nothing responds.
    """
    return isinstance(error, ApiUnreachable) or (isinstance(error, ApiError) and error.status in TEMPORARY)


def is_object_missing(error: object) -> bool:
    """Whether the lease or another object does not exist. A 404 that names none is about the whole API."""
    return isinstance(error, ApiError) and error.status == 404 and bool(error.object_name)


def exceeds_quota(error: BaseException | None) -> bool:
    return isinstance(error, ApiError) and error.status == 403 and QUOTA_EXCEEDED in error.causes


def _may_be_starting(error: LeaseError) -> bool:
    """Whether a kube-apiserver that does not know its roles or aggregated APIs yet could cause this error."""
    is_refusal = isinstance(error, ApiError) and error.status in (401, 403, 404)
    return is_refusal and not is_object_missing(error) and not exceeds_quota(error)


def refusal(response: Response) -> ApiError:
    """The exception for a `Status` object, or for any other text."""
    try:
        status = json.loads(response.body)
        message = str(status["message"])
        reason = str(status.get("reason") or "")
        details = status.get("details") or {}
    except (ValueError, KeyError, TypeError):
        text = response.body.decode(errors="replace").strip()[:500]
        message = f"status {response.status} from the API server: {text}"
        reason = ""
        details = {}
    listed = details.get("causes") or []
    causes = {cause.get("reason", ""): cause.get("message", "") for cause in listed}
    if reason != "NoProxyAvailable":
        fields = [cause["field"] for cause in listed if cause.get("field")]
        retry_after = _parse_seconds(response.headers.get("Retry-After", details.get("retryAfterSeconds")), 0)
        name = str(details.get("name") or "")
        return ApiError(
            response.status, reason, message, causes=causes, fields=fields, retry_after=retry_after, object_name=name
        )
    return NoProxyAvailable(message, causes, _parse_seconds(details.get("retryAfterSeconds"), DEFAULT_RETRY_AFTER))


def _parse_seconds(value: Any, default: float) -> float:
    try:
        return float(value) if math.isfinite(float(value)) else default
    except (TypeError, ValueError):
        return default
