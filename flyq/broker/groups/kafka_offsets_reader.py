"""Read `__consumer_offsets` in Kafka's format, whose keys have topic names instead of the stored topic ids (O5)."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Mapping

from flyq.groups.kafka_offset_records import kafka_batch
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.model.limits import KIB
from flyq.records.header import iter_headers
from flyq.replica.context import ReplicaContext
from flyq.replica.readable import ReadOutcome, StoredRead, stored_read

MAX_DELETED_TOPICS = 10_000
_READ_BYTES = 64 * KIB
"""Limits one translation to about a thousand records."""


class KafkaOffsetsReader:
    """Translates stored offset records to Kafka's format in a worker thread, for one read at a time.

    To limit memory use, a request waits for its turn before it reads any records from the log.
    """

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._topics: Mapping[int, TopicState] = {}
        self._deleted_topic_names: OrderedDict[int, str] = OrderedDict()
        self._one_at_a_time = asyncio.Semaphore()

    def update(self, image: MetadataImage) -> None:
        """Track topic names. Deleted topics are remembered too, to translate the tombstones of their offsets."""
        if image.topics_by_id is not self._topics:
            for topic_id in self._topics.keys() - image.topics_by_id.keys():
                self._deleted_topic_names[topic_id] = self._topics[topic_id].name
            while len(self._deleted_topic_names) > MAX_DELETED_TOPICS:
                self._deleted_topic_names.popitem(last=False)
            self._topics = image.topics_by_id

    async def read(self, source: Callable[[int], ReadOutcome], max_bytes: int) -> StoredRead:
        """Return the translated batches that fit into `max_bytes`. The first batch is returned even if it is larger.

        `source` reads the stored batches from the log. Its argument is the maximum number of bytes to read.
        """
        async with self._one_at_a_time:
            stored = await stored_read(source(min(max_bytes, _READ_BYTES)))
            return await self._context.reads.scan(OFFSETS_TOPIC, self._translate, stored, max_bytes)

    def _translate(self, stored: StoredRead, max_bytes: int) -> StoredRead:
        data, view, next_offset = bytearray(), memoryview(stored.data), stored.next_offset
        for position, header in iter_headers(view):
            batch = kafka_batch(view[position : position + header.size], header, self._topic_name)
            if data and len(data) + len(batch) > max_bytes:
                next_offset = header.base_offset
                break
            data += batch
        return StoredRead(data, next_offset, None)

    def _topic_name(self, topic_id: int) -> str | None:
        topic = self._topics.get(topic_id)
        return self._deleted_topic_names.get(topic_id) if topic is None else topic.name
