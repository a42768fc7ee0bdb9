"""Sequence numbers of an idempotent producer (P1, P4, P5). No I/O.

A batch is numbered when first sent and keeps its sequence on retries, so that the broker can deduplicate it. A
partition has at most `MAX_NUMBERED` numbered, unacknowledged batches.

Abandoning a numbered batch would leave a gap. If neither it nor a later batch can be in the log, the numbers are
reused. Otherwise the partition is stale and restarts at 0 under a newer epoch. Batches that may be in the log are never
renumbered: they fail with `DeliveryUnknown` (P5).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from flyq.client.producer.batch import Batch
from flyq.client.producer.queues import PartitionQueue
from flyq.model.errors import DeliveryUnknown, FencedProducer, FlyqError
from flyq.records.header import stamp_producer

MAX_NUMBERED = 5
"""Batches of a partition with numbers and without an answer: as many as brokers remember (P3, P4)."""
_MASK = 2**31 - 1
_MAX_EPOCH = 2**15 - 1


class Identity(NamedTuple):
    """A producer ID and epoch."""

    producer_id: int
    epoch: int


class Sequencer:
    """`identity` is the newest one; a partition keeps the one that it began with until it is stale. `wanted`: the
    owner has to get another identity and bring it to `learned`. One that is `_spent` serves only partitions that have
    begun with it."""

    def __init__(self) -> None:
        self.identity: Identity | None = None
        self.wanted = True
        self._spent = False

    @property
    def to_raise(self) -> Identity | None:
        """The identity whose epoch is to be raised; None = a new producer id is to be asked for."""
        return None if self._spent else self.identity

    def learned(self, identity: Identity) -> None:
        self.identity = identity
        self.wanted = False
        self._spent = False

    def release(self) -> Identity | None:
        """Give up the identity of a closed producer, and return the one that another producer may use, if any.

        The next epoch restarts every partition at sequence 0, replaces the state that brokers hold, and fences
        requests still in flight. Brokers accept a higher epoch without having issued it.
        """
        identity, self._spent = self.to_raise, True
        if identity is None or identity.epoch >= _MAX_EPOCH:
            return None
        return Identity(identity.producer_id, identity.epoch + 1)

    def forgot(self) -> None:
        """Partitions were forgotten, and with them their next numbers: should they come back they may not begin at 0
        under this identity, so no partition begins under it any more."""
        self._spent = self.wanted = True

    def blocked(self, queue: PartitionQueue) -> bool:
        """Nothing of the queue can be numbered before another identity is there."""
        if queue.identity is None:
            return self.identity is None or self._spent
        return queue.stale and queue.identity is self.identity

    def number(self, queue: PartitionQueue, batches: Sequence[Batch]) -> None:
        """Give numbers to sealed batches that have none; they are the next of a queue that is not blocked."""
        for batch in batches:
            if batch.sequence >= 0:
                continue
            if queue.stale or queue.identity is None:
                queue.identity = self.identity
                queue.next_sequence = 0
                queue.stale = False
            assert batch.sealed is not None and isinstance(queue.identity, Identity)
            batch.identity, batch.sequence = queue.identity, queue.next_sequence
            stamp_producer(batch.sealed, *queue.identity, batch.sequence)
            queue.next_sequence = (batch.sequence + batch.count) & _MASK

    def gave_up(self, queue: PartitionQueue, dropped: Sequence[Batch]) -> list[Batch]:
        """Batches that are no longer in the queue and will not be sent again. Returns those of the queue that have to
        fail because of it; they are taken out of the queue."""
        numbered = [batch for batch in dropped if batch.sequence >= 0]
        if not numbered:
            return []
        behind = [batch for batch in queue.batches if batch.sequence >= 0]
        if all(batch.identity is queue.identity and not batch.unknown for batch in (*numbered, *behind)):
            queue.next_sequence = numbered[0].sequence
            for batch in behind:
                batch.sequence = -1
            return []
        return self.start_over(queue)

    def start_over(self, queue: PartitionQueue, error: FlyqError | None = None) -> list[Batch]:
        """The queue's sequence cannot go on (`error`: what the broker said): a newer epoch has to be found. Returns as
        `gave_up` does."""
        queue.stale = True
        if isinstance(error, FencedProducer):
            self._spent = self._spent or queue.identity is self.identity
        self.wanted = self.wanted or queue.identity is self.identity
        lost = [batch for batch in queue.batches if batch.sequence >= 0 and batch.unknown]
        for batch in lost:
            queue.batches.remove(batch)
        for batch in queue.batches:
            batch.sequence = -1
        return lost


def unknown_delivery(batch: Batch, error: FlyqError | None) -> DeliveryUnknown:
    """Why a batch fails whose earlier attempts had no answer."""
    said = f" ({error.message})" if error is not None else ""
    return DeliveryUnknown(
        f"{batch.count} records for {batch.topic}-{batch.partition} were not acknowledged and their sequence numbers "
        f"are no longer valid{said}: they may or may not be in the log, and resending them may create duplicates",
        {"outcome": "unknown", "attempts": batch.attempts},
    )
