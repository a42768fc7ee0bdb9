"""The per-topic and per-partition queues in which a producer's batches wait to be sent."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from flyq.client.cluster.metadata import TopicView
from flyq.client.partitioner import Partitioner
from flyq.client.producer.batch import Batch
from flyq.client.producer.routing import STICKY_BYTES, Route, Router
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition

_BURST_GAP_SECONDS = 0.1
_BURST_IMBALANCE = 0.25
"""In a burst of bulk calls, a turn may grow to this fraction of the bytes that each partition has got."""
_ALL_TIMES, _NO_TIMES = (-1, 2**63 - 1), (1, 0)


class PartitionQueue(Route):
    """The batches of one partition, in order.

    `Sequencer` manages `identity` (producer ID and epoch), `next_sequence` and `stale`, which means that the sequence
    cannot continue and must restart under a newer identity. `uncertain_counts` has the record counts of the refused
    batches that an earlier attempt may have written at the sequence number that is being reused (P7).

    `failing_since` is the time of the first failure since the last acknowledgement, and `failed_at` that of the
    latest.
    """

    __slots__ = (
        "attempts", "batches", "failed_at", "failing_since", "identity", "last_error", "next_sequence", "partition",
        "retry_at", "stale", "topic", "topic_id", "uncertain_counts",
    )  # fmt: skip

    def __init__(self, topic: TopicQueues, partition: int) -> None:
        super().__init__()
        self.topic = topic
        self.topic_id = topic.view.topic_id
        self.partition = partition
        self.batches: deque[Batch] = deque()
        self.attempts = 0
        self.retry_at = 0.0
        self.last_error: FlyqError | None = None
        self.identity: tuple[int, int] | None = None
        self.next_sequence = 0
        self.stale = False
        self.uncertain_counts: frozenset[int] = frozenset()
        self.failing_since: float | None = None
        self.failed_at = float("-inf")

    def close_batch(self) -> None:
        """Stop adding records to the open batch, if there is one."""
        if self.open is not None:
            self.closed_bytes += self.open.size
            self.open = None
            if self.topic.run is self:
                self.topic.run = None

    @property
    def tp(self) -> TopicPartition:
        return TopicPartition(self.topic.name, self.partition)


class TopicQueues(Router):
    """The partition queues and the partitioner of a topic.

    Attributes:
        pending_calls: The number of suspended calls that are about to add records.
        recently_used: Whether a produce request has included the topic since the last periodic metadata refresh.
        old_queues: The queues from before the topic was recreated, until their records have moved to the new queues.
            Nothing is sent meanwhile, so that newer records cannot overtake them.
    """

    __slots__ = (
        "_burst_at", "_burst_bytes", "old_queues", "partitioner_name", "pending_calls", "recently_used", "view",
    )  # fmt: skip

    queues: list[PartitionQueue]

    def __init__(self, view: TopicView, partitioner: Partitioner, batch_size: int, max_batch_bytes: int) -> None:
        super().__init__(view.name, partitioner)
        self.old_queues: list[PartitionQueue] = []
        self.partitioner_name = view.partitioner
        self.view = view
        self.recently_used = False
        self.pending_calls = 0
        self._burst_at, self._burst_bytes = 0.0, 0
        self.update(view, batch_size, max_batch_bytes)

    def update(self, view: TopicView, batch_size: int, max_batch_bytes: int) -> None:
        """Apply new metadata. A recreated topic has new logs, so it gets new queues with new sequence numbers."""
        if view.topic_id != self.view.topic_id:
            self.old_queues += [queue for queue in self.queues if queue.batches or queue.in_flight]
            self.queues = []
        self.view = view
        if len(self.queues) < len(view.partitions):
            self.restart_turns()
        while len(self.queues) < len(view.partitions):
            self.queues.append(PartitionQueue(self, len(self.queues)))
        self.count = len(view.partitions)
        self.run = None
        self.record_limit = min(max_batch_bytes, view.max_message_bytes or max_batch_bytes)
        self.batch_limit = min(batch_size, self.record_limit)
        self.needs_key = view.needs_key
        self.oldest_ms, self.newest_ms = (view.timestamp_range or _ALL_TIMES) if view.may_write else _NO_TIMES

    @property
    def is_idle(self) -> bool:
        """Whether no batch is waiting or in flight, and no call is about to add records."""
        return not (
            self.pending_calls or self.old_queues or any(queue.batches or queue.in_flight for queue in self.queues)
        )

    def start_bulk(self, size: int, now: float) -> int | None:
        """Count a call with `size` bytes of keyless records. Return the bytes of its turns, if more than usual.

        Each partition takes its share of a large call at once. Calls in quick succession spread by taking turns, so
        they are split less and less: a caller that waits for each would otherwise send only small batches.
        """
        earlier = self._burst_bytes if now - self._burst_at < _BURST_GAP_SECONDS else 0
        self._burst_at, self._burst_bytes = now, earlier + size
        turn = max(size, int(earlier * _BURST_IMBALANCE)) // self.count
        return turn if turn > STICKY_BYTES else None


class Span(NamedTuple):
    """`length` records of a batch, from `start` on."""

    batch: Batch
    start: int
    length: int
