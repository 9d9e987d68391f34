"""Deletes leftovers, which are leases that certainly have no holder any more. It runs in the background loop.

A leftover belongs to a dead process of our own pod, or this process has already given it up, and the restore of a
backup has brought it back. In any doubt, a lease stays until it expires.

A sweep lists the leases of our network namespace, and deletes the leftovers. Its failures reach no caller.
"""

import asyncio
import base64
import json
import logging
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Any, NamedTuple

from .. import _background
from .credentials import Credentials
from .http import Http
from .process import CLIENT_LABEL, NETWORK_LABEL, Process, this_process

log = logging.getLogger("crawl_leases")

#: The seconds between two sweeps double within these bounds, until there is a new reason to suspect leftovers.
MIN_PAUSE = 2.0
MAX_PAUSE = 30.0
#: The seconds between two sweeps if the role does not allow them.
FORBIDDEN_PAUSE = 300.0
#: The seconds after the start of a sweep at which creates stop waiting for it.
PATIENCE = 5.0
#: The seconds that one request of a sweep may take.
REQUEST_TIMEOUT = 15
#: The most deletes that are on their way at a time. Each needs a connection.
MAX_DELETES = 8


class Pod(NamedTuple):
    """A pod as the holder of a lease."""

    username: str
    uid: str


def pod_of(token: str | None) -> Pod | None:
    """Returns the pod to which a ServiceAccount's token is bound."""
    with suppress(ValueError, LookupError, TypeError):
        claims = json.loads(base64.urlsafe_b64decode((token or "").split(".")[1] + "=="))
        return Pod(claims["sub"], claims["kubernetes.io"]["pod"]["uid"])
    return None


def is_leftover(lease: Mapping[str, Any], process: Process, pod: Pod | None) -> bool:
    """Whether `process`, which has the token of `pod`, knows that the lease has no holder any more."""
    labels = lease["metadata"].get("labels") or {}
    if labels.get(NETWORK_LABEL) != process.network or "deletionTimestamp" in lease["metadata"]:
        return False
    client = labels.get(CLIENT_LABEL, "")
    if client == process.name:
        request_id = lease["spec"].get("requestID")
        return request_id is not None and not process.has_claim(request_id)
    holder = (lease.get("status") or {}).get("holder") or {}
    is_of_our_pod = pod is not None and pod == (holder.get("username"), holder.get("podUID"))
    return is_of_our_pod and process.sees_end_of(client)


class Leftovers:
    """Decides when to sweep the leases at `path`. It sends nothing before the first create."""

    def __init__(self, http: Http, path: str, credentials: Credentials) -> None:
        self._http = http
        self._path = path
        self._credentials = credentials
        self._has_created = False
        #: Whether a restart or a restore may have happened since the last sweep began. Creates then wait for a sweep.
        self._is_suspicious = False
        #: Whether the last sweep has failed in a way that may pass.
        self._has_failed = False
        self._pause = MIN_PAUSE
        self._started_at = -math.inf
        self._creates_wait_until = -math.inf
        self._sweep: asyncio.Task[None] | None = None

    async def before_create(self) -> None:
        """Frees the exits of leftovers first, because a session would otherwise move to another exit."""
        if not self._has_created:
            pod = pod_of(await self._credentials.token())
            if pod and not self._has_created:
                self._is_suspicious = True
            self._has_created = True
        if self._is_suspicious:
            self._start()
        if self._sweep is not None and monotonic() < self._creates_wait_until:
            await asyncio.wait([self._sweep], timeout=self._creates_wait_until - monotonic())

    def suspect(self) -> None:
        """Notes a sign of a restore, such as an outage."""
        if self._has_created:
            self._is_suspicious = True
            self._pause = MIN_PAUSE

    def note_answer(self) -> None:
        """The API works, so a sweep that is owed can follow."""
        if self._is_suspicious or self._has_failed:
            self._start_if_due()

    def note_missing_lease(self) -> None:
        self.suspect()
        self.note_answer()

    def note_denial(self) -> None:
        if self._has_created:
            self._start_if_due()

    @contextmanager
    def while_waiting(self) -> Iterator[None]:
        """Sweeps now and then while a lease waits for a proxy, because another process may die meanwhile."""

        async def repeat() -> None:
            while True:
                self.note_denial()
                await asyncio.sleep(MIN_PAUSE)

        repeating = _background.keep_running(repeat())
        try:
            yield
        finally:
            repeating.cancel()

    def _start_if_due(self) -> None:
        if monotonic() >= self._started_at + self._pause:
            self._start()

    def _start(self) -> None:
        if self._sweep is None:
            if self._is_suspicious:
                self._creates_wait_until = monotonic() + PATIENCE
            self._is_suspicious = False
            self._has_failed = False
            self._pause = min(2 * self._pause, MAX_PAUSE)
            self._started_at = monotonic()
            self._sweep = _background.keep_running(self._run())

    async def _run(self) -> None:
        try:
            listed = await self._request("GET", f"?labelSelector={NETWORK_LABEL}%3D{this_process().network}")
            pod = pod_of(await self._credentials.token())
            leftovers = [it["metadata"] for it in json.loads(listed)["items"] if is_leftover(it, this_process(), pod)]
            for first in range(0, len(leftovers), MAX_DELETES):
                await asyncio.gather(*map(self._delete, leftovers[first : first + MAX_DELETES]))
        except _Refused as refusal:
            log.debug("leases without a holder cannot be released: status %d", refusal.status)
            if refusal.status == 403:
                self._pause = FORBIDDEN_PAUSE
            else:
                self._has_failed = True
        except Exception as error:
            log.debug("leases without a holder cannot be released: %s", type(error).__name__)
            self._has_failed = True
        finally:
            self._sweep = None

    async def _delete(self, metadata: Mapping[str, Any]) -> None:
        options = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": metadata["uid"]}}
        try:
            await self._request("DELETE", f"/{metadata['name']}", json.dumps(options).encode())
        except _Refused as refusal:
            # Another process has been faster.
            if refusal.status not in (404, 409):
                raise
        else:
            log.info("released lease %s, which a dead process or a restored backup had left", metadata["name"])

    async def _request(self, method: str, path: str, body: bytes = b"") -> bytes:
        """Makes one attempt. It bypasses the `Api`, whose view of an outage must not depend on these requests."""
        response = await self._http.request(method, self._path + path, body, seconds=REQUEST_TIMEOUT)
        if response.status >= 300:
            raise _Refused(response.status)
        return response.body


class _Refused(Exception):
    def __init__(self, status: int) -> None:
        self.status = status
