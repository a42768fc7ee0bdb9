"""A record on its way from an application thread to the asyncio producer."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import ref

from flyq.client.producer.batch import EMPTY_SIZE, Batch, Delivery
from flyq.client.producer.checked_record import CheckedRecord
from flyq.host import raw

if TYPE_CHECKING:
    from flyq.client.serialization import Record
    from flyq.sync.deadline import Waiter


class Waits:
    """The threads and callbacks that wait for a queued record. Most records have none.

    Attributes:
        claim: Set if the sender waits and may withdraw the record. The item is the wait, and whether it is for the
            result.
        callbacks: The functions to call on completion, until the record has left the inbox.
        waiters: The threads that wait for the result, once one has.
    """

    __slots__ = ("callbacks", "claim", "waiters")

    def __init__(self, claim: list[tuple[Waiter, bool]] | None = None) -> None:
        self.claim = claim
        self.callbacks: list[Callable[[], None]] = []
        self.waiters: list[ref[Waiter]] | None = None


class QueuedRecord(CheckedRecord):
    """Only the loop changes a record once it is queued, except that its sender may withdraw the claim.

    The garbage collector does not track the compiled class. That is safe, because no cycle outlasts the queueing.
    """

    __slots__ = ("_index", "_outcome", "waits")

    def _begin(self) -> None:
        self.waits: Waits | None = None
        self._outcome: Any = None  # the record's batch, or a delivery if `_index` is -1

    @property
    def space(self) -> int:
        """The bytes that the record takes in the inbox. They include the size of a batch, which it may need."""
        return self._space()

    def _space(self) -> raw.i64:
        return self.size + EMPTY_SIZE

    @property
    def inner(self) -> Delivery | None:
        """The asyncio producer's delivery, once the record has left the inbox. Most records never need one."""
        if (outcome := self._outcome) is not None and self._index >= 0:
            return Delivery(outcome, self._index)
        return outcome  # type: ignore[no-any-return]

    @property
    def batch(self) -> Batch | None:
        """The batch of `inner`."""
        if (outcome := self._outcome) is not None and self._index < 0:
            return outcome._batch  # type: ignore[no-any-return]
        return outcome  # type: ignore[no-any-return]

    def _place(self, outcome: Any, index: raw.i64) -> None:
        self._index = index  # first, because other threads read both
        self._outcome = outcome
        self.free()

    def follow(self, delivery: Delivery) -> None:
        """Take the outcome of this delivery."""
        self._place(delivery, -1)
        if (waits := self.waits) is not None:
            callbacks, waits.callbacks = waits.callbacks, []
            for callback in callbacks:
                self.when_done(callback)

    def free(self) -> None:
        self.value = self.key = self.headers = None

    def when_done(self, callback: Callable[[], None]) -> None:
        if (inner := self.inner) is not None:
            inner.add_done_callback(lambda _: callback())
        else:
            self._own_waits().callbacks.append(callback)

    def add_waiter(self, waiter: Waiter) -> None:
        """Wake a thread once the record is complete."""
        waits = self._own_waits()
        if waits.waiters is None:
            self.when_done(self._wake_waiters)
        still_waiting = [other for other in waits.waiters or () if other()]
        waits.waiters = [*still_waiting, ref(waiter)]

    def _own_waits(self) -> Waits:
        if self.waits is None:
            self.waits = Waits()
        return self.waits

    def read_failure(self) -> None:
        """Count any failure of the completed record as read."""
        inner = self.inner
        assert inner is not None
        inner.exception()

    def give_outcome(self, waiter: Waiter) -> None:
        """Wake a thread that waits for the result. Its failure is read at once, or another flush could raise it."""
        self.read_failure()
        waiter.wake()

    def _wake_waiters(self) -> None:
        for reference in self._own_waits().waiters or ():
            if (waiter := reference()) is not None:
                self.give_outcome(waiter)


def queued_record(fields: Record, now_ms: raw.i64) -> QueuedRecord:
    """Validate the arguments of a send. `now_ms` is the default timestamp. Raises `InvalidRecord`."""
    topic, value, key, headers, partition, timestamp = fields
    record: QueuedRecord = QueuedRecord.__new__(QueuedRecord)
    record._fill(topic, value, key, headers, partition, timestamp, now_ms)
    record._begin()
    return record
