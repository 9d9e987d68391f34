"""The request that creates a lease. It runs in the background loop, and outlasts a caller that is cancelled."""

import asyncio
import math
from contextlib import suppress

from .. import _background
from .._kube.api import PATIENCE, Api, Lease, exceeds_quota, is_outage
from .._kube.process import this_process
from ..errors import ApiError, NoProxyAvailable
from . import request_ids
from .wanted import Wanted


class Create:
    """A request that has been started. Whatever lease it makes must be deleted in the end."""

    def __init__(self, api: Api, wanted: Wanted, patience: float) -> None:
        """During an outage, the request is repeated for `patience` seconds."""
        self._api = api
        self._wanted = wanted
        self._spec = wanted.spec()
        if wanted.name:
            self._metadata = {"name": wanted.name}
        else:
            self._metadata = {"generateName": "crawler-"}
            self._spec["requestID"] = request_ids.take(api.namespace, wanted)
            this_process().claim(self._spec["requestID"])
        request = api.create(self._metadata, self._spec, patience=patience)
        self._task: asyncio.Task[Lease] = _background.keep_running(request)
        #: Whether `find_lease` searches for the lease if the request gets no answer. It does not search for a lease
        #: with a name, which may belong to another process. Nor does it if the create has begun during an outage: such
        #: a request hardly reaches the server, and the searches would pile up.
        self._searches_for_lease = not wanted.name and api.outage is None

    async def result(self) -> Lease:
        """Waits for the lease. If this is cancelled, the request continues, so that its lease can be deleted."""
        await asyncio.wait([self._task])
        error = self._task.exception()
        is_denied = isinstance(error, NoProxyAvailable) or exceeds_quota(error)
        if is_denied and not self._wanted.name:
            request_ids.put_back(self._spec["requestID"], self._api.namespace, self._wanted)
        return self._task.result()

    def end(self) -> None:
        """Call it once, when the lease has been deleted or has ended. Should it come back, it is then a leftover."""
        if not self._wanted.name:
            this_process().drop_claim(self._spec["requestID"])

    async def find_lease(self) -> Lease | None:
        """Returns the lease that the request has made, even if its answer was lost."""
        # In a long outage, abandoned creates would add up.
        await asyncio.wait([self._task], timeout=PATIENCE)
        was_running = self._task.cancel()
        if not was_running:
            if (error := self._task.exception()) is None:
                return self._task.result()
            if not is_outage(error):
                return None
        if self._searches_for_lease:
            # A dry run returns the lease that has the request ID. If there is none, the name in the answer is unused.
            with suppress(ApiError):
                return await self._api.create(self._metadata, self._spec, dry_run=True, patience=math.inf)
        return None
