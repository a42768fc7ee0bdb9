"""Admits records to a producer's buffer: checks their size, and appends each to the open batch of its partition."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flyq.client.producer.batch import EMPTY_SIZE
from flyq.client.producer.checked_record import CheckedRecord
from flyq.client.producer.columns import RecordColumns
from flyq.client.producer.routing import Route, Router
from flyq.host import raw
from flyq.model.errors import BufferFull, RecordTooLarge
from flyq.records.builder import encode_batch

_MAX_BYTES = 2**61
"""Larger limits act like this one, so that sums of sizes fit into 64 bits."""


class Buffer:
    """The base of `Accumulator`.

    Attributes:
        buffered: The bytes in use.
        appended: The number of records since the last `Accumulator.observe_load`.
    """

    __slots__ = ("_max_request", "appended", "buffer_memory", "buffered")

    def __init__(self, buffer_memory: float, max_request_bytes: float) -> None:
        self.buffer_memory = int(min(buffer_memory, _MAX_BYTES))
        self._max_request = int(min(max_request_bytes, _MAX_BYTES))
        self.buffered = self.appended = 0

    @property
    def max_batch_bytes(self) -> int:
        return min(self._max_request, self.buffer_memory)

    def has_room(self, size: Any) -> bool:
        return bool(self.buffered + size <= self.buffer_memory)

    def append(self, topic: Router, record: CheckedRecord, open_batch: Callable[[Any], Any]) -> Any:
        """Append a record, and return the `Batch` in which it is now the last. `open_batch(queue)` starts a batch.

        Raises `RecordTooLarge`, `UsageError` (no such partition), `BufferFull` or a partitioner's error without
        buffering the record.
        """
        return self._append(topic, record, record.timestamp, open_batch)

    def _append(self, topic: Router, record: CheckedRecord, timestamp: raw.i64, open_batch: Any) -> RecordColumns:
        size: raw.i64 = record.size
        room: raw.i64 = self.buffer_memory - self.buffered
        if size + EMPTY_SIZE > topic.record_limit:
            self.check(topic.name, topic.record_limit, record)
        if size > room:
            raise self._full_error(size)
        limit: raw.i64 = topic.batch_limit - size
        route: Route = topic._route(record.key, record.partition, limit)
        batch: RecordColumns | None = route.open
        if batch is None or batch.size > limit:
            if size + EMPTY_SIZE > room:
                raise self._full_error(size)
            opened: RecordColumns = open_batch(route)
            batch = opened
        batch._set_caller(record.caller)
        batch._add(record.key, record.value, record.headers, timestamp, size, record.partition is not None)
        self.buffered += size
        self.appended += 1
        return batch

    def check(self, topic: Any, record_limit: int, record: CheckedRecord) -> None:
        """Raise `RecordTooLarge` if the record exceeds the producer's limits or the topic's."""
        size, most = record.size, self.max_batch_bytes
        if size + EMPTY_SIZE > most:
            setting = "buffer_memory" if self.buffer_memory < self._max_request else "max_request_bytes"
            raise RecordTooLarge(
                f"a record of {size} bytes exceeds the producer's {setting}={most}",
                {"size": size, "limit": most - EMPTY_SIZE},
            )
        if size + EMPTY_SIZE > record_limit:  # `size` is an upper bound; the broker checks the encoded size
            column = None if record.headers is None else [record.decoded_headers()]
            encoded = len(encode_batch([0], [record.key], [record.value], column, checksum=False))
            if encoded > record_limit:
                raise RecordTooLarge(
                    f"a record of {encoded} bytes, including its batch header, exceeds "
                    f"max.message.bytes={record_limit} of topic {topic}",
                    {"size": encoded, "limit": record_limit},
                )

    def _full_error(self, size: int) -> BufferFull:
        return BufferFull(
            f"the buffer is full: {self.buffered} of buffer_memory={self.buffer_memory} bytes are in use and {size} "
            "more are needed; await room() or use send()"
        )
