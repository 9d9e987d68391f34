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

    async def send_in_order(sender: Sender, messages: list[Message]) -> None:
        failure: LeaseError | None = None
        async with places:
            for message in messages:
                try:
                    if failure:
                        answers[message] = failure
                    elif unreachable:
                        answers[message] = unreachable[0]
                    else:
                        answers[message] = await send_one(sender, message)
                except Exception as error:
                    answer = as_lease_error(error)
                    answers[message] = answer
                    failure = answer if is_outage(answer) else None
                    if isinstance(answer, ApiUnreachable):
                        unreachable.append(answer)

    async def send_one(sender: Sender, message: Message) -> Mapping[str, Any]:
        if message.is_renewal:
            if sender.is_understood and not with_counts:
                return await api.renew(sender.lease_name, {})
            return await _renew_with_counts(api, sender)
        # Routine counts are worth a request only before a renewal that does not carry them itself.
        precedes_renewal = of_sender[sender][-1].is_renewal
        if message is sender.routine_counts and not (sender.is_understood and precedes_renewal):
            return {}
        return await _report(api, sender, message)

    answers: dict[Message, MessageAnswer] = {}
    # Once the API server has proved unreachable, all remaining messages get that error without being sent.
    unreachable: list[LeaseError] = []
    places = asyncio.Semaphore(MAX_REQUESTS)
    of_sender: dict[Sender, list[Message]] = {}
    for sender, message in batch:
        of_sender.setdefault(sender, []).append(message)
    await asyncio.gather(*map(send_in_order, of_sender, of_sender.values()))
    return [answers[message] for _, message in batch]


async def send_denied_counts(api: Api, batch: list[tuple[Sender, Message]], answers: list[MessageAnswer]) -> None:
    """If all reports of a sender were denied, another renewal carries its counts. That may change `answers`.

    That renewal follows only an ordinary one, or the last report on an exit. No report may be on its way, or the counts
    could arrive twice.
    """
    # For each sender with reports in the batch, this says whether all of them were denied.
    is_denied: dict[Sender, bool] = {}
    # For each sender, this has the position of the message that the extra renewal follows.
    occasions: dict[Sender, int] = {}
    for index, ((sender, message), answer) in enumerate(zip(batch, answers, strict=True)):
        if not message.is_renewal and not message.dry_run:
            is_denied[sender] = is_denied.get(sender, True) and is_denial(answer)
        if message.is_end or (message.is_renewal and not isinstance(answer, LeaseError)):
            occasions[sender] = index
    renewals = [(it, Message(None, AT_ONCE)) for it in occasions if is_denied.get(it) and it.totals != it.confirmed]
    if not renewals:
        return
    renewal_answers = await send(api, renewals, with_counts=True)
    for (sender, _), answer in zip(renewals, renewal_answers, strict=True):
        index = occasions[sender]
        _, occasion = batch[index]
        if occasion.is_renewal or (isinstance(answer, LeaseError) and is_outage(answer)):
            answers[index] = answer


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
    counts = sender.totals - sender.confirmed
    if message.dry_run:
        return await api.report(sender.lease_name, spec, dry_run=True)
    has_only_counts = message.spec == ONLY_COUNTS
    is_end = message.is_end
    is_failure = spec["result"] != "OK"
    if not sender.has_full_counts:
        # Servers before 0.4.0 take counts only in renewals, and would see a success in a report that has only counts.
        del spec["sender"]
        is_paced_refusal = "pace" in spec and is_failure
        if counts and (is_end or is_paced_refusal):
            with suppress(LeaseError):
                await _renew_with_counts(api, sender)
        return {} if has_only_counts else await api.report(sender.lease_name, spec)
    if has_only_counts and not counts and sender.is_understood is False:
        return {}
    is_about_exit = is_end or "then" in spec or is_failure
    if message.is_offer:
        spec["rotation"] = {**spec["rotation"], "traffic": dict(counts)}
    elif counts and (has_only_counts or is_about_exit):
        spec["traffic"] = dict(counts)
    status = await api.report(sender.lease_name, spec)
    if "sequence" in status:
        sender.note_understood()
    elif "traffic" in spec or (message.is_offer and _has_counted_offer(message, status)):
        sender.subtract(counts)
    return status


def _has_counted_offer(message: Message, status: Mapping[str, Any]) -> bool:
    """Whether the server has taken the counts in an offer to exchange the exit.

    It does so only if the lease leaves the exit. If the lease has left already, an earlier attempt has delivered them.
    """
    return status["rotation"]["outcome"] != "Kept" if "rotation" in status else message.attempts > 1
