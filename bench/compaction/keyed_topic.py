"""Writes keyed records to one partition with confluent-kafka, and finds out how far they have been compacted.

Both systems are observed in the same way. The writer adds *markers*: records whose key it repeats at once. A marker
disappears when its segment has been compacted.
"""

from __future__ import annotations

import itertools
import random
from collections import deque
from contextlib import closing

from confluent_kafka import Consumer, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from bench.compaction.plan import Shape

_TIMEOUT_SECONDS = 60
_VALUES = 1000
_MARKER_KEY = b"marker"


def configure(address: str, topic: str, settings: dict[str, object]) -> None:
    """Change some of a topic's settings."""
    entries = [ConfigEntry(k, str(v), incremental_operation=AlterConfigOpType.SET) for k, v in settings.items()]
    admin = AdminClient({"bootstrap.servers": address})
    resource = ConfigResource(ResourceType.TOPIC, topic, incremental_configs=entries)
    for future in admin.incremental_alter_configs([resource]).values():
        future.result(_TIMEOUT_SECONDS)


class Writer:
    """Writes 21-byte keys with 100-byte values. Each key appears twice, in random order, and then the order repeats."""

    def __init__(self, address: str, topic: str, shape: Shape) -> None:
        self.written = 0
        self.markers: deque[int] = deque()
        """The offsets of the markers that were not yet seen to disappear."""
        rng = random.Random(1)
        keys = [b"customer-%012d" % number for number in range(shape.keys)] * 2
        rng.shuffle(keys)
        values = [rng.randbytes(50).hex().encode() for _ in range(_VALUES)]  # they compress to half their size
        self._records = zip(itertools.cycle(keys), itertools.cycle(values))
        self._topic = topic
        self._errors: list[object] = []
        self._producer = Producer(
            {
                "bootstrap.servers": address,
                "enable.idempotence": True,
                "batch.num.messages": shape.batch_records,
                "compression.type": shape.compression,
                "delivery.report.only.error": True,
                "on_delivery": lambda error, message: self._errors.append(error),
            }
        )

    def write(self, count: int) -> None:
        """Send the next records, without waiting for their acknowledgement."""
        produce, topic = self._producer.produce, self._topic
        for key, value in itertools.islice(self._records, count):
            try:
                produce(topic, value, key)
            except BufferError:
                self._send(key, value)
        self.written += count
        self._producer.poll(0)

    def mark(self) -> None:
        """Send a marker and its successor."""
        self.markers.append(self.written)
        self.write_marker_key()
        self.write_marker_key()

    def write_marker_key(self) -> None:
        """Send one record that supersedes none of the ordinary ones."""
        self._send(_MARKER_KEY, b"")
        self.written += 1

    def flush(self) -> None:
        """Wait for all acknowledgements. Raises `RuntimeError` if a record failed."""
        if self._producer.flush(_TIMEOUT_SECONDS) or self._errors:
            raise RuntimeError(f"records were not acknowledged: {self._errors[:1]}")

    def _send(self, key: bytes, value: bytes) -> None:
        while True:
            try:
                self._producer.produce(self._topic, value, key)
                return
            except BufferError:
                self._producer.poll(0.005)


class Progress:
    """Follows a writer's markers. `offset` is that of the last one that has disappeared."""

    def __init__(self, address: str, topic: str, markers: deque[int]) -> None:
        self.offset = 0
        self._topic, self._markers = topic, markers
        # Each fetch returns one batch, and is not followed by another, so that looking costs the broker little.
        small_fetches = {"fetch.message.max.bytes": 1, "queued.min.messages": 1, "fetch.wait.max.ms": 10}
        self._consumer = Consumer(_consumer_settings(address) | small_fetches)

    def advance(self) -> bool:
        """Return whether the oldest marker has disappeared. Its segment is compacted only after it was written."""
        if not self._markers:
            return False
        self._consumer.assign([TopicPartition(self._topic, 0, self._markers[0])])
        message = self._consumer.poll(1)
        self._consumer.unassign()
        if message is None or message.error() or message.offset() == self._markers[0]:
            return False
        self.offset = self._markers.popleft()
        return True

    def close(self) -> None:
        self._consumer.close()


def count_ordinary_records(address: str, topic: str, end: int) -> int:
    """Read the topic up to the offset `end`, and count the records other than markers."""
    with closing(Consumer(_consumer_settings(address) | {"fetch.queue.backoff.ms": 10})) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        count = 0
        messages: list[Message] = []
        while not messages or messages[-1].offset() != end - 1:
            messages = consumer.consume(10_000, 0.1)
            count += sum(message.key() != _MARKER_KEY for message in messages)
        return count


def _consumer_settings(address: str) -> dict[str, object]:
    return {
        "bootstrap.servers": address,
        "group.id": "bench",
        "enable.auto.commit": False,
        "auto.offset.reset": "error",  # a marker may not have been written yet
    }
