"""The per-topic and per-partition queues in which a producer's batches wait to be sent."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from flyq.client.cluster.metadata import TopicView
from flyq.client.partitioner import Partitioner, StickyKeyHash
from flyq.client.producer.batch import Batch
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB

STICKY_BYTES = 16 * KIB
"""Keyless records leave a busy partition once it has got this much, as with Kafka's defaults (KIP-794). Its batch stays
open for its next turn, so that a burst still fills large batches."""
_MAX_SKIPS = 100
"""Otherwise one large record or burst could keep a slow stream from its partition for days."""
_BURST_GAP_SECONDS = 0.1
_BURST_IMBALANCE = 0.25
"""In a burst of bulk calls, a turn may grow to this fraction of the bytes that each partition has got."""


class PartitionQueue:
    """The batches of one partition, in order. `open` is the last batch while it still accepts records, or None.

    `Sequencer` manages `identity` (producer ID and epoch), `next_sequence` and `stale`, which means that the sequence
    cannot continue and must restart under a newer identity. `uncertain_counts` has the record counts of the refused
    batches that an earlier attempt may have written at the sequence number that is being reused (P7).

    `failing_since` is the time of the first failure since the last acknowledgement, and `failed_at` that of the
    latest. `closed_bytes` is the size of all batches that have stopped accepting records. `sticky_bytes` is the size
    of the records that were added while this was the sticky partition, and `skips` counts its skipped turns in a row.
    """

    __slots__ = (
        "attempts", "batches", "closed_bytes", "failed_at", "failing_since", "identity", "in_flight", "last_error",
        "next_sequence", "open", "partition", "retry_at", "skips", "stale", "sticky_bytes", "topic", "topic_id",
        "uncertain_counts",
    )  # fmt: skip

    def __init__(self, topic: TopicQueues, partition: int) -> None:
        self.topic = topic
        self.topic_id = topic.view.topic_id
        self.partition = partition
        self.batches: deque[Batch] = deque()
        self.open: Batch | None = None
        self.in_flight: list[Batch] = []
        self.attempts = 0
        self.retry_at = 0.0
        self.last_error: FlyqError | None = None
        self.identity: tuple[int, int] | None = None
        self.next_sequence = 0
        self.stale = False
        self.uncertain_counts: frozenset[int] = frozenset()
        self.failing_since: float | None = None
        self.failed_at = float("-inf")
        self.closed_bytes = self.sticky_bytes = self.skips = 0

    def close_batch(self) -> None:
        """Stop adding records to the open batch, if there is one."""
        if self.open is not None:
            self.closed_bytes += self.open.size
            self.open = None
            if self.topic.run is self:
                self.topic.run = None

    @property
    def appended_bytes(self) -> int:
        return self.closed_bytes + (0 if self.open is None else self.open.size)

    @property
    def tp(self) -> TopicPartition:
        return TopicPartition(self.topic.name, self.partition)


class TopicQueues:
    """The partition queues and the partitioner of a topic.

    Attributes:
        count: The number of partitions.
        record_limit: The size limit in bytes of a batch that holds a single record.
        batch_limit: The size in bytes up to which a batch is filled.
        run: The sticky partition's queue, which gets keyless records while its batch is open and has room. If None, the
            partitioner chooses.
        run_end: The size of that batch at which the partition's turn ends.
        pending_calls: The number of suspended calls that are about to add records.
        recently_used: Whether a produce request has included the topic since the last periodic metadata refresh.
        old_queues: The queues from before the topic was recreated, until their records have moved to the new queues.
            Nothing is sent meanwhile, so that newer records cannot overtake them.
    """

    __slots__ = (
        "_burst_at", "_burst_bytes", "_sticky", "_sticky_from", "_sticky_total", "batch_limit", "count", "name",
        "old_queues", "partitioner", "partitioner_name", "pending_calls", "queues", "recently_used", "record_limit",
        "run", "run_end", "view",
    )  # fmt: skip

    def __init__(self, view: TopicView, partitioner: Partitioner, batch_size: int, max_batch_bytes: int) -> None:
        self.name = view.name
        self.partitioner = partitioner
        self.queues: list[PartitionQueue] = []
        self.old_queues: list[PartitionQueue] = []
        self.partitioner_name = view.partitioner
        self.view = view
        self.recently_used = False
        self.count = 0
        self.pending_calls = 0
        self.batch_limit = self.record_limit = self.run_end = 0
        self._sticky: PartitionQueue | None = None
        self._sticky_from = 0  # that queue's `appended_bytes` when it was chosen
        self._sticky_total = 0  # the sum of the queues' `sticky_bytes`
        self._burst_at, self._burst_bytes = 0.0, 0
        self.update(view, batch_size, max_batch_bytes)

    def update(self, view: TopicView, batch_size: int, max_batch_bytes: int) -> None:
        """Apply new metadata. A recreated topic has new logs, so it gets new queues with new sequence numbers."""
        if view.topic_id != self.view.topic_id:
            self.old_queues += [queue for queue in self.queues if queue.batches or queue.in_flight]
            self.queues = []
        self.view = view
        if len(self.queues) < len(view.partitions):  # a new partition must not get every record until it has caught up
            self._sticky = None
            self._forget_shares()
        while len(self.queues) < len(view.partitions):
            self.queues.append(PartitionQueue(self, len(self.queues)))
        self.count = len(view.partitions)
        self.run: PartitionQueue | None = None
        self.record_limit = min(max_batch_bytes, view.max_message_bytes or max_batch_bytes)
        self.batch_limit = min(batch_size, self.record_limit)

    @property
    def is_idle(self) -> bool:
        """Whether no batch is waiting or in flight, and no call is about to add records."""
        return not (
            self.pending_calls or self.old_queues or any(queue.batches or queue.in_flight for queue in self.queues)
        )

    def keyless_queue(self, limit: int) -> PartitionQueue:
        """Choose the queue for a keyless record. An open batch larger than `limit` bytes has no room for the record."""
        queue = self.queues[self.partitioner.for_keyless(self.count)]
        if self.partitioner.keyless_run(self.count):  # the partitioner is sticky
            if queue is not self._sticky:
                self._stick_to(queue)
            is_idle = queue.open is None and not queue.in_flight
            is_full = queue.open is not None and queue.open.size > limit
            if is_idle or is_full or queue.appended_bytes - self._sticky_from >= STICKY_BYTES:
                queue = self._next_sticky_queue()
            self.run = queue
            self.run_end = self._sticky_from + STICKY_BYTES - queue.closed_bytes if self.count > 1 else self.batch_limit
        return queue

    def start_bulk(self, size: int, now: float) -> int | None:
        """Count a call with `size` bytes of keyless records. Return the bytes of its turns, if more than usual.

        Each partition takes its share of a large call at once. Calls in quick succession spread by taking turns, so
        they are split less and less: a caller that waits for each would otherwise send only small batches.
        """
        earlier = self._burst_bytes if now - self._burst_at < _BURST_GAP_SECONDS else 0
        self._burst_at, self._burst_bytes = now, earlier + size
        turn = max(size, int(earlier * _BURST_IMBALANCE)) // self.count
        return turn if turn > STICKY_BYTES else None

    def _next_sticky_queue(self) -> PartitionQueue:
        """Switch partitions, skipping those above the mean. A slow partition's batches are larger than the others'."""
        self.run = None
        # A plug-in may prefer some partitions on purpose.
        visits_all = type(self.partitioner).__module__ == StickyKeyHash.__module__
        for _ in range(self.count if visits_all else 1):
            self.partitioner.new_batch(self.count)
            self._stick_to(queue := self.queues[self.partitioner.for_keyless(self.count)])
            if queue.sticky_bytes <= self._sticky_total / self.count + STICKY_BYTES:
                break
            queue.skips += 1
            if queue.skips > _MAX_SKIPS:
                self._forget_shares()
                break
        queue.skips = 0
        return queue

    def _forget_shares(self) -> None:
        self._sticky_total = 0
        for queue in self.queues:
            queue.sticky_bytes = 0

    def _stick_to(self, queue: PartitionQueue) -> None:
        if (previous := self._sticky) is not None:
            added = previous.appended_bytes - self._sticky_from
            previous.sticky_bytes += added
            self._sticky_total += added
        self._sticky, self._sticky_from = queue, queue.appended_bytes


class Span(NamedTuple):
    """`length` records of a batch, from `start` on."""

    batch: Batch
    start: int
    length: int
