"""Moves the records of a batch into new batches. Callers that wait for the records get the new batches' outcomes."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.checked_record import check_record
from flyq.client.producer.queues import TopicQueues
from flyq.model.errors import FlyqError
from flyq.model.refusals import parts_to_resend
from flyq.records.formats.compression import NONE

_ChooseBatch = Callable[[int, bytes | None, int, bool], Batch]
"""Returns a record's new batch, given its index, key and size, and whether the caller chose its partition."""


def rebatch(batch: Batch, limit: int, topic: TopicQueues | None = None) -> list[Batch]:
    """Divide a batch by size, or among the partitions of a recreated topic.

    Args:
        batch: A batch that is known not to be in the log.
        limit: The largest size of a new batch. A larger record gets a batch of its own.
        topic: If given, records without an explicit partition are partitioned again for this topic.

    Returns:
        The new batches, in order within each partition.
    """
    parts: list[Batch] = []
    last: dict[int, Batch] = {}

    def choose(index: int, key: bytes | None, size: int, is_explicit: bool) -> Batch:
        if topic is None or is_explicit:
            partition = batch.partition
        elif key is None:
            partition = topic.partitioner.for_keyless(topic.count)
        else:
            partition = topic.partitioner.for_key(key, topic.count)
        part = last.get(partition)
        if part is None or part.size + size > limit:
            part = last[partition] = Batch(batch.topic, partition, 0.0, batch.deadline)
            parts.append(part)
        return part

    batch.replace_with(parts, _move_records(batch, choose))
    return parts


def separate_refused(batch: Batch, refused: Mapping[int, FlyqError]) -> tuple[list[Batch], dict[FlyqError, Batch]]:
    """Separate the `refused` records of a batch, whose errors are given by index, from its other records.

    Returns:
        The batches to send again, in order, and for each error the batch that must fail with it.
    """
    failing: dict[FlyqError, Batch] = {}
    destinations: dict[int, Batch] = {}
    for index, error in sorted(refused.items()):
        if error not in failing:
            failing[error] = _part_of(batch)
        destinations[index] = failing[error]
    parts = []
    for indexes in parts_to_resend(batch.count, list(refused), batch.refusals):
        parts.append(part := _part_of(batch))
        destinations |= dict.fromkeys(indexes, part)
    batch.replace_with([*parts, *failing.values()], _move_records(batch, lambda index, *_: destinations[index]))
    for part in parts:
        part.seal(NONE)  # sets `count`, which the sequencer compares with that of the refused batch
    return parts, failing


def _part_of(batch: Batch) -> Batch:
    part = Batch(batch.topic, batch.partition, 0.0, batch.deadline, batch.loop)
    part.attempts, part.unknown, part.identity = batch.attempts, batch.unknown, batch.identity
    part.refusals, part.send_alone = batch.refusals + 1, True
    return part


def _move_records(batch: Batch, choose: _ChooseBatch) -> list[Delivery]:
    # `batch.explicit` holds the start and end of each range of records whose partition the caller chose.
    explicit = {index for run in map(range, batch.explicit[::2], batch.explicit[1::2]) for index in run}
    deliveries: list[Delivery] = []
    caller = None
    for index, (key, value, headers, timestamp) in enumerate(batch.records()):
        record = check_record((batch.topic, value, key, headers, None, None), timestamp)
        part = choose(index, key, record.size, index in explicit)
        part.set_caller(caller := batch.callers.get(index, caller))
        position = part.add(key, value, record.headers, timestamp, index in explicit)
        part.size += record.size
        deliveries.append(Delivery(part, position))
    return deliveries
