"""Sends the messages of a batch one by one, for servers before 0.5.0 and for roles that may not send a batch. It also
sends the renewals that make up for a slow batch or a denied report.

A sender counts its lease's requests as running totals, which an old server ignores. So the counts that such a server
lacks go with the messages as increments. They are then taken out of the totals, or the server would count them again
after its upgrade.

The outbox calls `send` and `send_denied_counts`. A `Message` is one report or renewal, and its `Sender` has all
messages about one exit of one lease. A report is denied if RBAC does not allow it.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from time import monotonic
from typing import Any

from .._kube.api import Api, as_lease_error, is_denial, is_outage
from ..errors import ApiUnreachable, LeaseError
from .sender import AT_ONCE, ONLY_COUNTS, Message, MessageAnswer, Sender

#: The most requests that are on their way at a time. Each needs a connection.
MAX_REQUESTS = 8


async def send(api: Api, batch: list[tuple[Sender, Message]], *, with_counts: bool = False) -> list[MessageAnswer]:
    """Returns the answer to each message. Those of one sender keep their order, and stop at an outage.

    With `with_counts`, renewals carry increments even if the server reads totals.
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
            if sender.is_understood and not self._with_counts:
                return await self._api.renew(sender.lease_name, {})
            return await _renew_with_counts(self._api, sender)
        # Routine counts are worth a request only before a renewal that does not carry them itself.
        if message is sender.routine_counts and not (sender.is_understood and precedes_renewal):
            return {}
        return await _report(self._api, sender, message)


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
        try:
            answer = await api.renew(lease_name, {})
        except Exception as error:
            answer = as_lease_error(error)
        if isinstance(answer, LeaseError) and api.is_temporary(answer):
            await asyncio.sleep(max(seconds, getattr(answer, "retry_after", 0.0)))
        elif not renewal.done():
            renewal.set_result(answer)


async def _renew_with_counts(api: Api, sender: Sender) -> Mapping[str, Any]:
    counts = sender.totals - sender.confirmed
    status = await api.renew(sender.lease_name, counts)
    sender.subtract(counts)
    return status


async def _report(api: Api, sender: Sender, message: Message) -> Mapping[str, Any]:
    """Sends one report, with the counts in the form that this server's version reads."""
    spec = sender.report_of(message)
    if message.dry_run:
        return await api.report(sender.lease_name, spec, dry_run=True)
    if sender.has_full_counts:
        return await _report_with_increments(api, sender, message, spec)
    return await _report_without_counts(api, sender, message, spec)


async def _report_without_counts(api: Api, sender: Sender, message: Message, spec: dict[str, Any]) -> Mapping[str, Any]:
    """Reports to a server before 0.4.0, which takes counts only in renewals."""
    del spec["sender"]
    has_only_counts = message.spec == ONLY_COUNTS
    counts = sender.totals - sender.confirmed
    is_paced_refusal = "pace" in spec and spec["result"] != "OK"
    if counts and (message.is_end or is_paced_refusal):
        with suppress(LeaseError):
            await _renew_with_counts(api, sender)
    if has_only_counts:
        return {}  # This server would see a success in such a report.
    return await api.report(sender.lease_name, spec)


async def _report_with_increments(
    api: Api, sender: Sender, message: Message, spec: dict[str, Any]
) -> Mapping[str, Any]:
    """Reports both the totals and the increments. The answer shows which of them the server has read."""
    counts = sender.totals - sender.confirmed
    has_only_counts = message.spec == ONLY_COUNTS
    if has_only_counts and not counts and sender.is_understood is False:
        return {}
    is_about_exit = message.is_end or "then" in spec or spec["result"] != "OK"
    if message.is_offer:
        spec["rotation"] = {**spec["rotation"], "traffic": dict(counts)}
    elif counts and (has_only_counts or is_about_exit):
        spec["traffic"] = dict(counts)
    status = await api.report(sender.lease_name, spec)
    has_read_totals = "sequence" in status
    if has_read_totals:
        sender.note_understood()
    elif "traffic" in spec or (message.is_offer and _has_counted_offer(message, status)):
        sender.subtract(counts)
    return status


def _has_counted_offer(message: Message, status: Mapping[str, Any]) -> bool:
    """Whether the server has taken the counts in an offer to exchange the exit.

    It does so only if the lease leaves the exit. If the lease has left already, an earlier attempt has delivered them.
    """
    return status["rotation"]["outcome"] != "Kept" if "rotation" in status else message.attempts > 1
