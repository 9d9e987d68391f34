"""Sends the reports and renewals of all leases of an `Api` in batches, one at a time. Runs in the background loop.

Each `Sender` has the messages about one exit of one lease, and says when it needs a batch. The outbox sets a timer for
the earliest of those times, and the batch then takes along whatever the other senders have ready.
"""

import asyncio
import math
import random
from time import monotonic
from weakref import WeakValueDictionary

from .. import _background
from .._kube.api import FIRST_DELAY, MAX_BATCH_ITEMS, MAX_DELAY, Api, Item, as_lease_error, is_denial, was_not_served
from ..errors import LeaseError
from . import single_requests
from .sender import Message, MessageAnswer, Sender

_outboxes: "WeakValueDictionary[Api, Outbox]" = WeakValueDictionary()


class Outbox:
    def __init__(self, api: Api) -> None:
        self._api = api
        #: The senders that have something to send.
        self._senders: set[Sender] = set()
        #: When the last batch has left, and the earliest time for the next one.
        self._left_at = -math.inf
        self._not_before = -math.inf
        #: Batches in a row that have failed as a whole.
        self._failures = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_sending = False

    @classmethod
    def of(cls, api: Api) -> "Outbox":
        return _outboxes.get(api) or _outboxes.setdefault(api, cls(api))

    def plan(self, sender: Sender) -> None:
        """Sets the timer so that this sender gets a batch in time. Call it whenever the sender has changed."""
        self._senders.add(sender)
        if self._is_sending:
            return
        if (due := self._due(sender)) == math.inf:
            self._senders.discard(sender)
        elif self._timer is None or due < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_at(due, self._start)

    def _due(self, sender: Sender) -> float:
        return max(sender.next_batch(self._left_at), self._not_before, self._api.not_before)

    def _start(self) -> None:
        self._timer = None
        self._is_sending = True
        _background.keep_running(self._run())

    async def _run(self) -> None:
        try:
            senders = sorted(self._senders, key=self._due)
            now = monotonic()
            # The message for which the timer was set may have been withdrawn.
            if senders and self._due(senders[0]) <= now:
                await self._send(self._take(senders, now))
        finally:
            self._is_sending = False
            for sender in list(self._senders):
                self.plan(sender)

    def _take(self, senders: list[Sender], now: float) -> list[tuple[Sender, Message]]:
        """Collects the messages for one batch."""
        batch: list[tuple[Sender, Message]] = []
        for sender in senders:
            batch += [(sender, message) for message in sender.take(now)]
            if len(batch) >= MAX_BATCH_ITEMS:
                # `_left_at` stays as it is, so that the remaining messages can follow at once.
                return batch[:MAX_BATCH_ITEMS]
        self._left_at = now
        return batch

    async def _send(self, batch: list[tuple[Sender, Message]]) -> None:
        if not batch:
            return
        for _, message in batch:
            message.count_attempt()
        items = [_item_of(sender, message) for sender, message in batch]
        # Random, so that many clients do not come back at the same moment.
        jitter = random.uniform(0.5, 1)
        answers: list[MessageAnswer] | None
        try:
            answers = await self._api.batch(items)
            self._failures = 0
        except Exception as error:
            answers = [as_lease_error(error)] * len(batch)
            self._failures += 1
            self._not_before = _next_attempt(self._failures, jitter, answers[0])
        if answers is None:
            answers = await single_requests.send(self._api, batch)
        await single_requests.send_denied_counts(self._api, batch, answers)
        self._settle(batch, answers, jitter)

    def _settle(self, batch: list[tuple[Sender, Message]], answers: list[MessageAnswer], jitter: float) -> None:
        """Gives each message its answer. A sender with a temporary failure backs off."""
        failed: dict[Sender, MessageAnswer] = {}
        for (sender, message), answer in zip(batch, answers, strict=True):
            # Soon after an outage a denial counts as temporary, but a role without `report` gets it every time.
            is_final = is_denial(answer) and sender.is_needless(message)
            is_temporary = isinstance(answer, LeaseError) and self._api.is_temporary(answer) and not is_final
            if is_temporary:
                failed[sender] = answer
            if message.is_offer and message.attempts == 1 and was_not_served(answer):
                # The lease has offered to give up its exit. The server has not heard that, so the lease can go on.
                message.expire_unsent()
            sender.settle(message, answer, is_temporary=is_temporary)
        for sender in {sender for sender, _ in batch}:
            if sender in failed:
                sender.back_off(_next_attempt(sender.failures + 1, jitter, failed[sender]))
            else:
                sender.end_backoff()


def _item_of(sender: Sender, message: Message) -> Item:
    spec = None if message.is_renewal else sender.report_of(message)
    return Item(sender.lease_name, spec, message.dry_run)


def _next_attempt(failures: int, jitter: float, failure: MessageAnswer) -> float:
    """Returns the time of the next attempt: after an exponential backoff, or later if the server asks for that."""
    doublings = min(failures - 1, 10)  # The bound keeps the power from overflowing.
    delay = jitter * min(FIRST_DELAY * 2.0**doublings, MAX_DELAY)
    return monotonic() + max(delay, getattr(failure, "retry_after", 0.0))
