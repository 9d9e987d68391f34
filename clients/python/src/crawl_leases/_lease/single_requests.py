"""Sends the messages of a batch one by one, for roles that may not send a batch. It also sends the renewals that make
up for a slow batch or a denied report.

A sender counts its lease's requests as running totals, which travel in reports. If those are denied, a renewal carries
the counts that the server lacks. They are then taken out of the totals, or a later report would count them again.

The outbox calls `send` and `send_denied_counts`. A `Message` is one report or renewal, and its `Sender` has all
messages about one exit of one lease. A report is denied if RBAC does not allow it.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from time import monotonic
from typing import Any

from .._kube.api import Api, as_lease_error, is_denial, is_outage
from ..errors import ApiUnreachable, LeaseError
from .sender import AT_ONCE, Message, MessageAnswer, Sender

#: The most requests that are on their way at a time. Each needs a connection.
MAX_REQUESTS = 8


async def send(api: Api, batch: list[tuple[Sender, Message]], *, with_counts: bool = False) -> list[MessageAnswer]:
    """Returns the answer to each message. Those of one sender keep their order, and stop at an outage.

    With `with_counts`, each renewal carries the counts that the server lacks.
    """
    messages_of: dict[Sender, list[Message]] = {}
    for sender, message in batch:
        messages_of.setdefault(sender, []).append(message)
    run = _Run(api, with_counts=with_counts)
    await asyncio.gather(*(run.send_in_order(sender, messages) for sender, messages in messages_of.items()))
    return [run.answers[message] for _, message in batch]


class _Run:
    """What the senders of one batch share while they send their messages side by side."""

    def __init__(self, api: Api, *, with_counts: bool) -> None:
        self._api = api
        self._with_counts = with_counts
        self._places = asyncio.Semaphore(MAX_REQUESTS)
        self.answers: dict[Message, MessageAnswer] = {}
        #: Once the API server has proved unreachable, all remaining messages get this error without being sent.
        self._unreachable: ApiUnreachable | None = None

    async def send_in_order(self, sender: Sender, messages: list[Message]) -> None:
        """Sends the messages of one sender, and stores their answers. After an outage, the rest get that error."""
        ends_with_renewal = messages[-1].is_renewal
        outage: LeaseError | None = None
        async with self._places:
            for message in messages:
                if known_failure := outage or self._unreachable:
                    self.answers[message] = known_failure
                    continue
                try:
                    self.answers[message] = await self._send_one(sender, message, precedes_renewal=ends_with_renewal)
                except Exception as error:
                    failure = as_lease_error(error)
                    self.answers[message] = failure
                    if is_outage(failure):
                        outage = failure
                    if isinstance(failure, ApiUnreachable) and self._unreachable is None:
                        self._unreachable = failure

    async def _send_one(self, sender: Sender, message: Message, *, precedes_renewal: bool) -> Mapping[str, Any]:
        """Returns the status in the server's answer. It is empty if the message was not worth a request."""
        if message.is_renewal:
            counts = sender.totals - sender.confirmed if self._with_counts else Counter()
            status = await self._api.renew(sender.lease_name, counts)
            sender.subtract(counts)
            return status
        # Routine counts are worth a request only before a renewal, at which the server checks the budget.
        if message is sender.routine_counts and not precedes_renewal:
            return {}
        return await self._api.report(sender.lease_name, sender.report_of(message), dry_run=message.dry_run)


async def send_denied_counts(api: Api, batch: list[tuple[Sender, Message]], answers: list[MessageAnswer]) -> None:
    """If all reports of a sender were denied, another renewal carries its counts. That may change `answers`.

    That renewal follows only an ordinary one, or the last report on an exit. No report may be on its way, or the counts
    could arrive twice.
    """
    denied = _senders_with_only_denials(batch, answers)
    # For each sender, this has the position of the message that the extra renewal follows.
    occasions: dict[Sender, int] = {}
    for index, ((sender, message), answer) in enumerate(zip(batch, answers, strict=True)):
        has_renewed = message.is_renewal and not isinstance(answer, LeaseError)
        if message.is_end or has_renewed:
            occasions[sender] = index
    senders = [it for it in occasions if it in denied and it.totals != it.confirmed]
    if not senders:
        return
    renewals = [(sender, Message(spec=None, gap=AT_ONCE)) for sender in senders]
    renewal_answers = await send(api, renewals, with_counts=True)
    for sender, answer in zip(senders, renewal_answers, strict=True):
        index = occasions[sender]
        _, occasion = batch[index]
        # A renewal gets the newer answer. A last report gets only an outage, so that it is repeated.
        if occasion.is_renewal or (isinstance(answer, LeaseError) and is_outage(answer)):
            answers[index] = answer


def _senders_with_only_denials(batch: list[tuple[Sender, Message]], answers: list[MessageAnswer]) -> set[Sender]:
    """Returns the senders that have reports in the batch, all of which were denied. Dry runs do not count."""
    denied: set[Sender] = set()
    not_denied: set[Sender] = set()
    for (sender, message), answer in zip(batch, answers, strict=True):
        if message.is_renewal or message.dry_run:
            continue
        if is_denial(answer):
            denied.add(sender)
        else:
            not_denied.add(sender)
    return denied - not_denied


async def renew_if_late(api: Api, lease_name: str, renewal: Message, due: float, seconds: float) -> None:
    """Sends the renewal on its own whenever it has had no answer for `seconds`, because a batch may hang."""
    await asyncio.sleep(due + seconds - monotonic())
    while not renewal.done():
        answer: MessageAnswer
        left_at = monotonic()
        try:
            answer = await api.renew(lease_name, {})
        except Exception as error:
            answer = as_lease_error(error)
            renewal.note_failure(answer)
        if isinstance(answer, LeaseError) and api.is_temporary(answer):
            await asyncio.sleep(max(seconds, getattr(answer, "retry_after", 0.0)))
        elif not renewal.done():
            renewal.answer_alone(answer, left_at)
