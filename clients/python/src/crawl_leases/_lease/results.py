"""Counts the requests of a lease, and reports when its exit begins to work or to fail. Runs in the background loop.

A result is "OK" or "Error". Most results only add to the counts, which leave with the next batch. One that differs
from the result before it also gets a report, and MAX_ERRORS errors in a row make the lease leave its exit.

Each request must be counted once. The counts have all requests, so a report says with `inTraffic` that it is none.

`used` is the exit that a request went through.
"""

import asyncio
import logging
from dataclasses import replace
from time import monotonic
from typing import Any

from .. import _background
from .._kube.api import HTTP_STATUS, PATIENCE
from ..errors import LeaseError
from .exit import Exit
from .sender import COUNTS_SECONDS, ROUTINE, SOON, Message, Spec
from .server_lease import ServerLease
from .states import MAX_ERRORS, Bound, StateMachine

log = logging.getLogger("crawl_leases")

#: The field of the counts for each result that is no refusal.
COUNTED_AS = {"OK": "ok", "Error": "errors"}


class Results:
    def __init__(self, lease: ServerLease) -> None:
        self._lease = lease

    def count(
        self, holding: StateMachine, bound: Bound, used: Exit, result: str, *, has_too_many_errors: bool
    ) -> asyncio.Task[None] | None:
        """Counts a request through the present exit. If that causes a report, returns the task that sees to it."""
        previous_result = bound.last_result
        bound.note_result(result)
        bound.sender.add({COUNTED_AS[result]: 1})

        # A session keeps its exit, unless a site bans it. It only reports, because its password may have changed.
        if has_too_many_errors and self._lease.wanted.session is None:
            bound.forget_result()
            return _background.keep_running(self._leave_after_errors(holding, used))
        if has_too_many_errors or result != previous_result:
            return self._report_result(holding, bound, result, is_first=previous_result is None)
        return None

    def _report_result(self, holding: StateMachine, bound: Bound, result: str, *, is_first: bool) -> asyncio.Task[None]:
        """Tells the server that the exit works or fails. Returns the task that waits for the answer."""
        # Without `then`, the server would take a success for a report that only has counts.
        spec = {"result": result, "inTraffic": True, "then": "Keep"}
        can_wait = result == "OK" and is_first and bound.has_rotated
        due = monotonic() + COUNTS_SECONDS if can_wait else 0
        gap = ROUTINE if result == "OK" else SOON
        message = bound.sender.send(Message(spec, gap, due=due, patience=PATIENCE))
        return _background.keep_running(self._follow_result(holding, bound, message))

    async def _follow_result(self, holding: StateMachine, bound: Bound, message: Message) -> None:
        """Waits for the answer to the report on a result, and reacts if the exit or its password has changed."""
        try:
            if bound.sender.has_left(await message.status()):
                holding.check_lease(bound.exit)
            elif message.spec["result"] == "Error" and holding.state is bound:
                # The password may have changed.
                bound.update_exit(replace(bound.exit, url=await self._lease.api.credentials(self._lease.name)))
        except LeaseError as error:
            log.debug("a result was not reported: %s", error)
            holding.check_lease(bound.exit)

    async def _leave_after_errors(self, holding: StateMachine, used: Exit) -> None:
        """Replaces the exit, unless the errors may come from this machine's own network or from an ended lease."""
        try:
            # If the API server does not answer, it is better to keep the exit.
            await self._lease.api.get(self._lease.name)
        except LeaseError:
            holding.check_lease(used)
        else:
            log.info("lease %s gets another exit after %d errors", self._lease.name, MAX_ERRORS)
            holding.start_replace(used, {"result": "Error"})


def verdict_spec(report: Spec) -> dict[str, Any]:
    """Returns a caller's report on a bad exit in the form that the server accepts."""
    spec = {**report, "inTraffic": True}
    if "httpStatus" in spec and spec["httpStatus"] not in HTTP_STATUS:
        del spec["httpStatus"]
    return spec
