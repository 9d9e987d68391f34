"""The lease API: one method for each request, which repeats it while the API server is not available."""

import asyncio
import json
import logging
import math
import random
import ssl
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from ..errors import ApiError, ApiUnreachable, ConfigurationError, LeaseError, NoProxyAvailable
from .cluster import Cluster
from .http import Http, Response
from .reasons import QUOTA_EXCEEDED, QUOTA_WORDS_OF_OLD_SERVERS

log = logging.getLogger("crawl_leases")

GROUP_VERSION = "leases.crawl.example.com/v1alpha1"
#: Seconds for one request.
REQUEST_TIMEOUT = 30
#: A request is repeated for so many seconds. All requests of this module may be repeated.
PATIENCE = 30
FIRST_DELAY, MAX_DELAY = 0.1, 3.0
#: Status codes of an API server that may answer soon.
TEMPORARY = frozenset({429, 500, 502, 503, 504})
DEFAULT_RETRY_AFTER = 5
#: The status codes that a report may have. Some sites answer with others, such as 999.
HTTP_STATUS = range(100, 600)
#: For so many seconds after an outage, kube-apiserver may not know its roles and aggregated APIs yet.
STARTUP_SECONDS = 120


@dataclass(frozen=True)
class Lease:
    """What a ProxyLease object says."""

    name: str
    resource_version: str
    phase: str
    status: Mapping[str, Any] = field(repr=False)
    #: False if the client has not announced it, or if the server is too old to set a pace.
    keeps_pace: bool = False
    #: The same for rotation.
    rotates: bool = False

    @classmethod
    def parse(cls, document: Mapping[str, Any]) -> "Lease":
        metadata, status = document["metadata"], document.get("status") or {}
        phase, spec = status.get("phase", "Pending"), document.get("spec") or {}
        return cls(
            metadata["name"],
            metadata.get("resourceVersion", ""),
            phase,
            status,
            bool(spec.get("keepsPace")),
            "crawl" in spec,
        )

    def condition(self, kind: str) -> Mapping[str, Any]:
        found = (item for item in self.status.get("conditions") or [] if item.get("type") == kind)
        return next(found, {})


class Api:
    """Use it in one event loop only."""

    def __init__(self, cluster: Cluster, namespace: str | None = None) -> None:
        self.namespace = namespace or cluster.namespace
        self._cluster = cluster
        self._http = Http(cluster)
        self._path = f"/apis/{GROUP_VERSION}/namespaces/{quote(self.namespace)}/proxyleases"
        self._failure: LeaseError | None = None
        self._last_outage = -math.inf

    @property
    def outage(self) -> LeaseError | None:
        """Why requests get no answer at the moment, if the API server or the credential plugin does not give one."""
        plugin = self._cluster.credentials.plugin
        return (plugin.delay if plugin else None) or self._failure

    async def create(
        self, metadata: Mapping[str, Any], spec: Mapping[str, Any], *, dry_run: bool = False, patience: float = PATIENCE
    ) -> Lease:
        """A name or a requestID is needed: without them, a repeated create would take two proxies."""
        body = {"kind": "ProxyLease", "metadata": metadata, "spec": spec}
        return Lease.parse(await self._call("POST", "?dryRun=All" if dry_run else "", body, patience))

    async def denial(self, spec: Mapping[str, Any]) -> NoProxyAvailable | None:
        """A lease that waits does not say why. The response to a create without a wait does."""
        try:
            await self.create({"generateName": "crawler-"}, {**spec, "waitSeconds": 0}, dry_run=True)
        except NoProxyAvailable as denial:
            return denial
        return None

    async def get(self, name: str) -> Lease:
        return Lease.parse(await self._call("GET", f"/{name}"))

    async def renew(self, name: str, counts: Mapping[str, int], patience: float = PATIENCE) -> Mapping[str, Any]:
        """Returns the status of the renewal."""
        body: dict[str, Any] = {"kind": "LeaseRenewal", "spec": dict(counts)}
        if refusals := body["spec"].pop("refusals", 0):
            body["refusals"] = refusals
        answer = await self._call("POST", f"/{name}/renew", body, patience)
        return dict(answer["status"])

    async def report(
        self, name: str, spec: Mapping[str, Any], patience: float = PATIENCE, *, dry_run: bool = False
    ) -> Mapping[str, Any]:
        """Returns the status of the report."""
        path = f"/{name}/report{'?dryRun=All' if dry_run else ''}"
        answer = await self._call("POST", path, {"kind": "LeaseReport", "spec": spec}, patience)
        return answer.get("status") or {}

    async def credentials(self, name: str) -> str:
        """Returns the URL of the proxy with user and password."""
        answer = await self._call("POST", f"/{name}/credentials", {"kind": "LeaseCredentials"})
        return str(answer["status"]["proxyURL"])

    async def delete(self, name: str, patience: float = PATIENCE) -> None:
        try:
            await self._call("DELETE", f"/{name}", None, patience)
        except ApiError as error:
            if error.status != 404:
                raise

    async def wait_while_pending(self, lease: Lease) -> Lease:
        """Watches the lease until it has a proxy, or until it has ended."""
        while lease.phase == "Pending":
            path = f"{self._path}?watch=true&fieldSelector=metadata.name%3D{lease.name}"
            url = f"{path}&resourceVersion={lease.resource_version}"
            try:
                # The API server may be gone without having closed the connection.
                async with asyncio.timeout(REQUEST_TIMEOUT), aclosing(self._http.lines(url)) as lines:
                    async for line in lines:
                        event = json.loads(line)
                        if event["type"] not in ("ADDED", "MODIFIED"):
                            break
                        lease = Lease.parse(event["object"])
                        if lease.phase != "Pending":
                            return lease
            except (OSError, EOFError, ValueError) as error:
                log.debug("the watch of lease %s ended: %r", lease.name, error)
            await asyncio.sleep(random.uniform(0.5, 1))
            lease = await self.get(lease.name)
        return lease

    async def _call(
        self, method: str, path: str, body: Mapping[str, Any] | None = None, patience: float = PATIENCE
    ) -> Any:
        content = json.dumps({"apiVersion": GROUP_VERSION, **body}).encode() if body is not None else b""
        clock = asyncio.get_running_loop().time
        deadline = clock() + patience
        delay = FIRST_DELAY
        token_renewed = False
        while True:
            failure: LeaseError
            try:
                response = await self._http.request(method, self._path + path, content, seconds=REQUEST_TIMEOUT)
            except ssl.SSLCertVerificationError as error:
                raise ConfigurationError(f"the certificate of {self._cluster.server} is not trusted: {error}") from None
            except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
                pause = 0.0
                failure = ApiUnreachable(f"no answer from {self._cluster.server}: {error!r}")
            else:
                self._failure = None
                if response.status < 300:
                    return json.loads(response.body)
                if response.status == 401 and not token_renewed:
                    token_renewed = True
                    self._cluster.credentials.renew(response.authorized_at)
                    continue
                failure = refusal(response)
                is_starting = clock() < self._last_outage + STARTUP_SECONDS and _may_be_starting(failure)
                if not is_outage(failure) and not is_starting:
                    raise failure
                pause = seconds(response.headers.get("Retry-After"), 0)
            self._failure = failure
            if is_outage(failure):
                self._last_outage = clock()
            # Random, so that many clients do not come back at the same moment.
            pause = max(pause, delay * random.uniform(0.5, 1))
            delay = min(2 * delay, MAX_DELAY)
            if clock() + pause > deadline:
                raise failure
            log.debug("%s %s is repeated in %.1f s: %s", method, path or "proxyleases", pause, failure)
            await asyncio.sleep(pause)


def is_outage(error: BaseException) -> bool:
    """Without lease-apiserver, kube-apiserver responds with 503. Without kube-apiserver, nothing responds."""
    return isinstance(error, ApiUnreachable) or (isinstance(error, ApiError) and error.status in TEMPORARY)


def exceeds_quota(error: BaseException | None) -> bool:
    if not isinstance(error, ApiError) or error.status != 403:
        return False
    return QUOTA_EXCEEDED in error.causes if error.causes else QUOTA_WORDS_OF_OLD_SERVERS in str(error)


def _may_be_starting(error: ApiError) -> bool:
    return error.status in (401, 403, 404) and error.reason != "NotFound" and not exceeds_quota(error)


def refusal(response: Response) -> ApiError:
    """The exception for a `Status` object, or for any other text."""
    try:
        status = json.loads(response.body)
        message, reason = str(status["message"]), str(status.get("reason") or "")
        details = status.get("details") or {}
    except (ValueError, KeyError, TypeError):
        text = response.body.decode(errors="replace").strip()[:500]
        message, reason, details = f"status {response.status} from the API server: {text}", "", {}
    listed = details.get("causes") or []
    causes = {cause.get("reason", ""): cause.get("message", "") for cause in listed}
    if reason != "NoProxyAvailable":
        fields = [cause["field"] for cause in listed if cause.get("field")]
        return ApiError(response.status, reason, message, causes=causes, fields=fields)
    return NoProxyAvailable(message, causes, seconds(details.get("retryAfterSeconds"), DEFAULT_RETRY_AFTER))


def seconds(value: Any, default: float) -> float:
    try:
        return float(value) if math.isfinite(float(value)) else default
    except (TypeError, ValueError):
        return default
