"""Moves the records of an unwritten batch into new batches, after a topic's limit was lowered or it was recreated."""

from __future__ import annotations

from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.queues import TopicQueues
from flyq.records.builder import record_size


def rebatch(batch: Batch, limit: int, topic: TopicQueues | None = None) -> list[Batch]:
    """Replace a batch. Its deliveries get their outcomes from the new batches.

    Args:
        batch: A batch that is known not to be in the log.
        limit: The largest size of a new batch. A larger record gets a batch of its own.
        topic: If given, records without an explicit partition are partitioned again for this topic.

    Returns:
        The new batches, in order within each partition.
    """
    explicit = {index for start, count in batch.explicit for index in range(start, start + count)}
    parts: list[Batch] = []
    last: dict[int, Batch] = {}
    deliveries: list[Delivery] = []
    for index, (key, value, headers, timestamp) in enumerate(batch.records()):
        if topic is None or index in explicit:
            partition = batch.partition
        elif key is None:
            partition = topic.partitioner.for_keyless(topic.count)
        else:
            partition = topic.partitioner.for_key(key, topic.count)
        size = record_size(key, value, headers)
        part = last.get(partition)
        if part is None or part.size + size > limit:
            part = last[partition] = Batch(batch.topic, partition, 0.0, batch.deadline)
            parts.append(part)
        position = len(part.values)
        if index in explicit:
            part.explicit.append((position, 1))
        if headers:
            part.headers[position] = headers
        if timestamp != part.timestamp:
            part.begin_run(timestamp)
        if key is not None:
            part.add_keys((key,))
        part.values.append(value)
        part.size += size
        deliveries.append(Delivery(part, position))
    batch.replace_with(parts, deliveries)
    return parts
