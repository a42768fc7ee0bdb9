"""A producer's accumulator without a network."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

from flyq.client.cluster.metadata import PartitionView, TopicView
from flyq.client.partitioner import PARTITIONERS
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.batch import Batch
from flyq.client.producer.checked_record import check_record
from flyq.client.producer.queues import PartitionQueue, TopicQueues
from flyq.client.producer.sequences import Sequencer, TransactionSequencer
from flyq.client.retry import Backoff
from flyq.model.errors import FlyqError
from flyq.records.checks.validation import check_produced
from flyq.records.header import parse_header

Numbers = tuple[int, int, int]


def machine(**changes: Any) -> Accumulator:
    defaults: dict[str, Any] = {
        "batch_size": 1000,
        "linger": 0.010,
        "buffer_memory": 100_000,
        "max_request_bytes": 5000,
        "delivery_timeout": 10.0,
        "backoff": Backoff(0.1, 1.0, Random(1)),
    }
    return Accumulator(**(defaults | changes))


def topic(acc: Accumulator, partitions: int = 1, limit: int = 1 << 20, name: str = "t") -> TopicQueues:
    view = TopicView(name, 1, (PartitionView(1, 1),) * partitions, "", limit)
    return acc.topic(view, PARTITIONERS.get("sticky-key-hash")(Random(1)))


def put(acc: Accumulator, t: TopicQueues, value: bytes, now: float = 0.0, **kwargs: Any) -> Batch:
    fields = {"key": None, "headers": None, "timestamp": 1, "partition": 0} | kwargs
    record = check_record(
        (t.name, value, fields["key"], fields["headers"], fields["partition"], None), fields["timestamp"]
    )
    return acc.append(t, record, partial(acc.open_batch, now=now))


class Rig:
    """An accumulator with one record a batch, and one partition."""

    def __init__(self, **changes: Any) -> None:
        self.sequencer = Sequencer()
        defaults: dict[str, Any] = {
            "batch_size": 200,
            "linger": 0.0,
            "buffer_memory": 10**6,
            "max_request_bytes": 10**5,
            "delivery_timeout": 10.0,
            "backoff": Backoff(0.1, 1.0, Random(1)),
            "sequencer": self.sequencer,
        }
        self.acc = Accumulator(**(defaults | changes))
        view = TopicView("t", 1, (PartitionView(1, 1),), "", 1 << 20)
        self.topic: TopicQueues = self.acc.topic(view, PARTITIONERS.get("sticky-key-hash")(Random(1)))
        self.queue: PartitionQueue = self.topic.queues[0]

    def put(self, *values: bytes, now: float = 0.0) -> list[Batch]:
        return [put(self.acc, self.topic, v.ljust(100, b"."), now) for v in values]

    def take(self, now: float = 0.0, room: int = 10**5) -> list[Numbers]:
        transactional = isinstance(self.acc.sequencer, TransactionSequencer)
        return [numbers(batch, transactional) for batch in self.acc.take(self.queue, room, now)]

    def fail(self, error: FlyqError, *, unknown: bool = False, now: float = 0.0) -> list[Batch]:
        return self.acc.failed(self.queue, error, unknown=unknown, now=now)


def numbers(batch: Batch, transactional: bool = False) -> Numbers:
    assert batch.sealed is not None
    header = parse_header(batch.sealed)
    check_produced(bytes(batch.sealed), transactional=transactional)
    assert (batch.identity, batch.sequence) == ((header.producer_id, header.producer_epoch), header.base_sequence)
    return header.producer_id, header.producer_epoch, header.base_sequence
