"""What this process has to tell the server about one exit of one lease: its counts, reports and renewals. No I/O.

The outbox collects these messages, and sends them in batches. The counts are running totals, and each report has a
sequence number. So whatever gets no answer can be repeated.
"""

import asyncio
import math
import uuid
from collections import Counter
from collections.abc import Callable, Mapping
from time import monotonic
from typing import Any

from ..errors import LeaseError
from .exit import Exit

#: The values for a message's `gap`: the seconds after the previous batch before it may cause the next one.
AT_ONCE = 0.0
SOON = 0.25
ROUTINE = 1.0
#: The most seconds that new counts wait for a batch. After ROUTINE, any batch takes them along.
COUNTS_SECONDS = 5.0
#: A report that only carries the totals.
ONLY_COUNTS = {"result": "OK", "inTraffic": True}

Spec = Mapping[str, Any]
#: The status in the server's answer, or the reason why there is none.
MessageAnswer = Mapping[str, Any] | LeaseError


class Message(asyncio.Future[MessageAnswer]):
    """A report or a renewal. To cancel it withdraws it, unless it is on its way."""

    def __init__(
        self,
        spec: Spec | Callable[[], Spec] | None,
        gap: float,
        *,
        due: float = 0.0,
        early: float = math.inf,
        patience: float = 0.0,
        dry_run: bool = False,
        is_last: bool = False,
        on_failure: Callable[[LeaseError], None] = lambda _: None,
    ) -> None:
        """`spec` is None for a renewal, and a function is called when the batch leaves. A batch that leaves up to
        `early` seconds before `due` takes the message along. It is repeated for `patience` seconds."""
        super().__init__()
        #: The function that makes the spec when the batch leaves. It is None once it has been called.
        self.build = spec if callable(spec) else None
        self.spec: Spec = {} if spec is None or callable(spec) else spec
        self.is_renewal = spec is None
        #: The seconds after the previous batch before this message may cause the next one.
        self.gap = gap
        self.due = due
        self.earliest = due - early
        self.expires = max(due, monotonic()) + patience
        self.dry_run = dry_run
        #: Whether it is the last report before the lease is released.
        self.is_last = is_last
        self.attempts = 0
        #: When its latest attempt has left.
        self.left_at = -math.inf
        #: It gets the error of each attempt that fails, also if another one follows.
        self._on_failure = on_failure
        self.sequence = 0
        #: The totals in its last attempt.
        self.totals: Counter[str] = Counter()

    @property
    def is_offer(self) -> bool:
        """Whether it lets the server exchange the exit, or give it to another crawler."""
        return "rotation" in self.spec and not self.dry_run

    @property
    def is_end(self) -> bool:
        """Whether the lease leaves its exit after this report."""
        return self.is_last or self.spec.get("then") == "Replace"

    def count_attempt(self) -> None:
        self.attempts += 1
        self.left_at = monotonic()

    def answer_alone(self, answer: MessageAnswer, left_at: float) -> None:
        """Takes the answer to an attempt that has left outside a batch."""
        self.left_at = left_at
        self.set_result(answer)

    def note_failure(self, error: LeaseError) -> None:
        if not self.done():
            self._on_failure(error)

    def expire_unsent(self) -> None:
        """Prevents a repetition. Call it only if the message has certainly not reached the server."""
        self.attempts = 0
        self.expires = -math.inf

    async def status(self) -> Mapping[str, Any]:
        answer = await self
        if isinstance(answer, LeaseError):
            raise answer
        return answer


class Sender:
    def __init__(self, exit: Exit, on_change: Callable[["Sender"], None]) -> None:
        self.lease_name = exit.lease_name
        self.binding = exit.binding
        self.totals: Counter[str] = Counter()
        #: The status of the last error page. It is sent with the totals, although it is no sum.
        self._latest: dict[str, int] = {}
        #: The totals that the server has confirmed.
        self.confirmed: Counter[str] = Counter()
        #: The batches in a row in which its messages have failed, and when the next attempt may follow.
        self.failures = 0
        self.not_before = -math.inf
        #: The last report that was made only because the totals had changed.
        self.routine_counts: Message | None = None
        self._on_change = on_change
        self._id = uuid.uuid4().hex
        #: The number of its last report, and of the last one that the server has answered.
        self._sequence = 0
        self._answered = 0
        self._messages: list[Message] = []
        #: When the totals first changed after the last batch. It is infinite if they have not.
        self._changed_at = math.inf

    def add(self, counts: Mapping[str, int]) -> None:
        """Adds to the totals. The first change after a batch asks the outbox for the next one."""
        for name, count in counts.items():
            if name == "errorStatus":
                self._latest[name] = count
                continue
            if not count:
                continue
            self.totals[name] += count
            if self._changed_at == math.inf:
                self._changed_at = monotonic()
                self._on_change(self)

    def send(self, message: Message) -> Message:
        self._messages = [*self.waiting, message]
        self._on_change(self)
        return message

    @property
    def waiting(self) -> list[Message]:
        return [message for message in self._messages if not message.done()]

    def hurry(self, message: Message, gap: float = AT_ONCE) -> None:
        message.due = 0.0
        message.earliest = 0.0
        message.gap = gap
        self._on_change(self)

    def renew_soon(self) -> None:
        for message in self.waiting:
            if message.is_renewal:
                self.hurry(message, SOON)

    def leave(self) -> None:
        """The lease leaves the exit. Withdraws its offers, and the reports that have not been built yet."""
        for message in self.waiting:
            if message.build is not None or "rotation" in message.spec:
                message.cancel()

    def has_left(self, status: Mapping[str, Any]) -> bool:
        """Whether this answer to a report shows that the lease no longer has the exit."""
        return status.get("phase") != "Bound" or status.get("binding") != self.binding

    # --- For the outbox ------------------------------------------------------------------------

    def next_batch(self, previous: float) -> float:
        """When it needs a batch, if the last one has left at `previous`."""
        counts_due = max(self._changed_at + COUNTS_SECONDS, previous + ROUTINE)
        messages_due = [max(message.due, previous + message.gap) for message in self.waiting]
        return max(self.not_before, min([counts_due, *messages_due]))

    def take(self, now: float) -> list[Message]:
        """Returns its messages for a batch that leaves now. Repeats come first, and a renewal follows the totals."""
        ready = [message for message in self.waiting if now >= max(message.earliest, self.not_before)]
        for message in ready:
            if message.build is not None:
                message.spec = message.build()
                message.build = None
        reports = [message for message in ready if not message.is_renewal]
        renewals = [message for message in ready if message.is_renewal]
        if any(report.is_offer for report in reports):
            renewals = []  # The answer to an offer decides what the lease has, so a renewal waits for it.

        if any(not report.dry_run for report in reports):
            self._changed_at = math.inf  # Such a report carries the totals.
        elif renewals or now >= max(self._changed_at + ROUTINE, self.not_before):
            # The totals are due, and need a report of their own.
            if self.totals != self.confirmed:
                self.routine_counts = Message(ONLY_COUNTS, ROUTINE)
                reports.append(self.routine_counts)
            self._changed_at = math.inf

        self._assign_sequences(reports)
        return sorted(reports, key=lambda message: message.sequence) + renewals

    def _assign_sequences(self, reports: list[Message]) -> None:
        """Numbers the new reports. A repeated one keeps its number, unless a later report has been answered.

        The server would ignore such a report under its old number.
        """
        for message in reports:
            if message.sequence <= self._answered and not message.dry_run:
                self._sequence += 1
                message.sequence = self._sequence

    def report_of(self, message: Message) -> dict[str, Any]:
        """Returns the spec for the next attempt, with the newest totals."""
        message.totals = self.totals.copy()
        sender = {"id": self._id, "sequence": message.sequence, "totals": dict(message.totals) | self._latest}
        if message.is_last:
            sender["last"] = True
        spec = {**message.spec, "binding": self.binding}
        if not message.dry_run:
            spec["sender"] = sender
        return spec

    def back_off(self, until: float) -> None:
        self.failures += 1
        self.not_before = until

    def end_backoff(self) -> None:
        self.failures = 0
        self.not_before = -math.inf

    def subtract(self, counts: Counter[str]) -> None:
        """Takes counts out of the totals, because the server has got them with a renewal."""
        self.totals -= counts

    def is_needless(self, message: Message) -> bool:
        """Whether it is a report on counts that the server has already."""
        is_about_counts = message.spec == ONLY_COUNTS or (message.is_last and message.spec["result"] == "OK")
        return is_about_counts and self.totals == self.confirmed

    def settle(self, message: Message, answer: MessageAnswer, *, is_temporary: bool) -> None:
        """Takes the answer to an attempt. The message ends, unless the failure is temporary and it has time left."""
        if is_temporary and self.totals != self.confirmed:
            self._changed_at = min(self._changed_at, monotonic())
        # Renewals and dry runs have no sequence number, and a report that was not worth sending has an empty answer.
        if message.sequence and not isinstance(answer, LeaseError) and answer:
            self._confirm(message, answer)
        if isinstance(answer, LeaseError):
            message.note_failure(answer)
        is_repeated = is_temporary and monotonic() < message.expires
        if not message.done() and not is_repeated:
            message.set_result(answer)

    def _confirm(self, report: Message, status: Mapping[str, Any]) -> None:
        """Records that the server has got this report and its totals."""
        self._answered = report.sequence
        self.confirmed = report.totals
        if report is self.routine_counts and self.has_left(status):
            self.renew_soon()  # Nobody waits for this answer, so a renewal has to tell the lease.
