"""Sequence numbers of an idempotent producer (P1, P4, P5, P7). No I/O.

A batch is numbered when first sent and keeps its sequence on retries, so that the broker can deduplicate it. A
partition has at most `MAX_UNACKNOWLEDGED_BATCHES` batches that are numbered but not yet acknowledged.

Abandoning a numbered batch would leave a gap in the sequence. If neither that batch nor a later one can be in the log,
the numbers are reused. Otherwise the partition's queue is marked `stale`, and its sequence restarts at 0 under a newer
epoch. Batches that may be in the log are never renumbered: they fail with `DeliveryUnknown` (P5).

There is one exception (P7). If a batch that may be in the log is refused for its content, the next batch takes its
sequence number with another record count. A broker accepts that only if the refused batch is not in the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from operator import attrgetter
from typing import NamedTuple

from flyq.client.producer.batch import Batch
from flyq.client.producer.queues import PartitionQueue
from flyq.model.errors import DeliveryUnknown, FencedProducer, FlyqError
from flyq.records.builder import mark_transactional
from flyq.records.header import stamp_producer

MAX_UNACKNOWLEDGED_BATCHES = 5
"""The limit on a partition's numbered, unacknowledged batches. Brokers remember this many per producer (P3, P4)."""
_SEQUENCE_MASK = 2**31 - 1
_MAX_EPOCH = 2**15 - 1


class Identity(NamedTuple):
    """A producer ID and epoch."""

    producer_id: int
    epoch: int


class Sequencer:
    """Assigns sequence numbers to batches.

    `identity` is the newest producer ID and epoch; a partition keeps its own identity until its queue is `stale`.
    While `needs_identity` is set, the `Sender` must fetch a new identity and pass it to `set_identity`.
    While `_closed_to_new_partitions` is set, only partitions that already use the current identity may keep using it.
    """

    can_restart = True
    """Whether a partition's sequence may restart after the broker has rejected it."""

    def __init__(self) -> None:
        self.identity: Identity | None = None
        self.needs_identity = True
        self._closed_to_new_partitions = False

    @property
    def identity_to_bump(self) -> Identity | None:
        """The identity whose epoch must be raised, or None if a new producer ID is needed."""
        return None if self._closed_to_new_partitions else self.identity

    def set_identity(self, identity: Identity) -> None:
        self.identity = identity
        self.needs_identity = False
        self._closed_to_new_partitions = False

    def release(self) -> Identity | None:
        """Release a closed producer's identity, and return it with the next epoch for another producer to use.

        Returns None if there is no producer ID that can be reused.

        The next epoch restarts every partition at sequence 0, replaces the brokers' state for this ID, and fences
        requests still in flight. Brokers accept a higher epoch without having issued it.
        """
        identity, self._closed_to_new_partitions = self.identity_to_bump, True
        if identity is None or identity.epoch >= _MAX_EPOCH:
            return None
        return Identity(identity.producer_id, identity.epoch + 1)

    def require_new_producer_id(self) -> None:
        """Require a new producer ID for new partitions, because queues were discarded with their sequence numbers.

        If a discarded partition is used again, it must not restart at 0 under the same identity.
        """
        self._closed_to_new_partitions = self.needs_identity = True

    def blocked(self, queue: PartitionQueue) -> bool:
        """Whether the queue needs a new identity before its batches can be numbered."""
        if queue.identity is None:
            return self.identity is None or self._closed_to_new_partitions
        return queue.stale and queue.identity is self.identity

    def number(self, queue: PartitionQueue, batches: Sequence[Batch]) -> None:
        """Assign sequence numbers to the encoded `batches` that have none yet. The queue must not be `blocked`."""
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
            queue.next_sequence = (batch.sequence + batch.count) & _SEQUENCE_MASK

    def close_gap(self, queue: PartitionQueue, dropped: Sequence[Batch]) -> list[Batch]:
        """Close the sequence gap left by `dropped` batches, which have left the queue and will not be resent.

        Removes and returns the queued batches that must fail as a result.
        """
        numbered = [batch for batch in dropped if batch.sequence >= 0]
        if not numbered:
            return []
        later = [batch for batch in queue.batches if batch.sequence >= 0]
        # `unknown` counts the attempts with an unknown outcome, each of which may have written the batch.
        if all(batch.identity is queue.identity and not batch.unknown for batch in (*numbered, *later)):
            queue.next_sequence = numbered[0].sequence
            for batch in later:
                batch.sequence = -1
            return []
        return self.restart_sequence(queue)

    def reuse_uncertain_numbers(self, queue: PartitionQueue, refused: Batch) -> None:
        """Give the numbers of a `refused` batch, which an earlier attempt may have written, to the queued batches (P7).

        The first is sent alone. Until it is acknowledged, those with an unknown outcome may still be in the log.
        """
        if queue.stale or refused.identity is not queue.identity:
            return
        queue.uncertain_counts = queue.uncertain_counts or frozenset([refused.count])
        queue.next_sequence, refused.sequence = refused.sequence, -1
        for batch in takewhile(attrgetter("unknown"), queue.batches):
            batch.send_alone = True
        for batch in queue.batches:
            batch.sequence = -1

    def restart_if_unresolvable(self, queue: PartitionQueue) -> list[Batch]:
        """Restart the sequence, unless the next batch can show whether the refused one is in the log (P7)."""
        if queue.in_flight or (queue.batches and queue.batches[0].unknown and not looks_like_retry(queue)):
            return []
        return self.restart_sequence(queue)

    def restart_sequence(self, queue: PartitionQueue, error: FlyqError | None = None) -> list[Batch]:
        """Mark the queue's sequence as stale, so that it restarts under a newer epoch.

        `error` is the broker's error, if any. Removes and returns the batches that may be in the log.
        """
        queue.stale, queue.uncertain_counts = True, frozenset()
        if isinstance(error, FencedProducer):
            self._closed_to_new_partitions = self._closed_to_new_partitions or queue.identity is self.identity
        self.needs_identity = self.needs_identity or queue.identity is self.identity
        failed = [batch for batch in queue.batches if batch.unknown]
        for batch in failed:
            queue.batches.remove(batch)
        for batch in queue.batches:
            batch.sequence = -1
        return failed


class TransactionSequencer(Sequencer):
    """Numbers the batches of transactions. Each transaction has its own epoch, in which every sequence starts at 0.

    It never requests a new producer ID or epoch, because records sent with one would not be part of the transaction. If
    a partition's sequence cannot continue, its batches fail instead, which aborts the transaction.
    """

    can_restart = False

    def __init__(self) -> None:
        super().__init__()
        self.needs_identity = False
        self._broken = False
        self._queues: dict[tuple[int, int], PartitionQueue] = {}

    def begin(self, identity: Identity) -> None:
        """Start a transaction. No batch may be pending."""
        self.identity = identity
        self._queues.clear()

    @property
    def has_numbered(self) -> bool:
        """Whether a batch of this transaction may have been sent."""
        return bool(self._queues)

    @property
    def numbered_records(self) -> int:
        return sum(queue.next_sequence for queue in self._queues.values())

    def release(self) -> None:
        """Return None: the producer ID belongs to the transactional id, so no other producer may reuse it."""

    def require_new_producer_id(self) -> None:
        """Nothing is needed, because `_queues` keeps the sequence numbers of discarded queues."""

    def blocked(self, queue: PartitionQueue) -> bool:
        return self._broken or self.identity is None

    def number(self, queue: PartitionQueue, batches: Sequence[Batch]) -> None:
        if not batches:
            return
        previous = self._queues.get((queue.topic_id, queue.partition))
        if previous is not queue:
            self._queues[queue.topic_id, queue.partition] = queue
            queue.identity, queue.next_sequence = self.identity, 0 if previous is None else previous.next_sequence
        for batch in batches:
            assert batch.sealed is not None
            mark_transactional(batch.sealed)
        super().number(queue, batches)

    def restart_sequence(self, queue: PartitionQueue, error: FlyqError | None = None) -> list[Batch]:
        self._broken = True
        failed = list(queue.batches)
        queue.batches.clear()
        queue.open = None
        return failed


def looks_like_retry(queue: PartitionQueue) -> bool:
    """Whether a broker could take the next batch for the refused one whose number it gets, and not store it (P7)."""
    if queue.in_flight or not queue.batches:
        return False
    first = queue.batches[0]
    return bool(first.unknown) and first.sequence < 0 and first.count in queue.uncertain_counts


def resolve_uncertainty(queue: PartitionQueue) -> None:
    """Note that a batch was stored in place of a refused one, so no batch that was sent with that is in the log."""
    queue.uncertain_counts = frozenset()
    for batch in queue.batches:
        batch.unknown = 0


def delivery_unknown_error(batch: Batch, error: FlyqError | None) -> DeliveryUnknown:
    """Return the error for a batch that cannot be renumbered, because an earlier attempt may have written it."""
    cause = f" ({error.message})" if error is not None else ""
    return DeliveryUnknown(
        f"{batch.count} records for {batch.topic}-{batch.partition} were not acknowledged and their sequence numbers "
        f"are no longer valid{cause}: they may or may not be in the log, and resending them may create duplicates",
        {"outcome": "unknown", "attempts": batch.attempts},
    )
