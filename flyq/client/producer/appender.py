"""The producer's loops over records that can be appended at once.

They stop at a record that must wait or is refused. The `Writer` tries it again, and waits or reports its error.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from flyq.client.producer import callers, checked_record
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.batch import Delivery
from flyq.client.producer.buffer import Buffer
from flyq.client.producer.checked_record import CheckedRecord, ItemFields
from flyq.client.producer.columns import RecordColumns
from flyq.client.producer.routing import Router
from flyq.host import raw

_NO_TIMESTAMP = checked_record.NO_TIMESTAMP


class Appender:
    """Appends to the open `topics`. `open_batch(queue)` starts a batch.

    `send` accepts records only during the wall-clock millisecond `now_ms`, so the writer's further checks run at least
    once per millisecond. After `disable`, they run for the next record.
    """

    __slots__ = ("_buffer", "_open_batch", "_topics", "now_ms")

    def __init__(self, buffer: Buffer, topics: dict[str, Any], open_batch: Callable[[Any], Any]) -> None:
        self._buffer, self._topics, self._open_batch = buffer, topics, open_batch
        self.now_ms = -1

    def disable(self) -> None:
        self.now_ms = -1

    def send(self, topic: Any, value: Any, key: Any, headers: Any, partition: Any, timestamp: Any) -> Delivery | None:
        """Append a record and return its delivery, or None. Raises `InvalidRecord`."""
        if self.now_ms != raw.wall_ms():
            return None
        record: CheckedRecord = CheckedRecord.__new__(CheckedRecord)
        record._fill(topic, value, key, headers, partition, timestamp, self.now_ms)
        router: Router | None = self._topics.get(topic) if isinstance(topic, str) else None
        if router is None or router._may_refuse(record):
            return None
        record.caller = callers.current_caller()
        batch: RecordColumns | None = self._append_to(router, record, record.timestamp)
        return None if batch is None else Delivery(batch, len(batch.values) - 1)  # type: ignore[arg-type]

    def _try_append(self, record: CheckedRecord, timestamp: raw.i64) -> RecordColumns | None:
        topic: Router | None = self._topics.get(record.topic) if isinstance(record.topic, str) else None
        return None if topic is None else self._append_to(topic, record, timestamp)

    def _append_to(self, topic: Router, record: CheckedRecord, timestamp: raw.i64) -> RecordColumns | None:
        try:
            return self._buffer._append(topic, record, timestamp, self._open_batch)
        except APPLICATION_ERRORS:
            return None

    def append_checked(self, records: list[Any], start: raw.i64, stop: raw.i64, now_ms: raw.i64) -> int:
        """Append `records[start:stop]`, which are `CheckedRecord`s. Return the index of the first that was not."""
        at: raw.i64
        for at in range(start, stop):
            raw.prefetch_item(records, at + 8)
            record: CheckedRecord | None = records[at]
            if record is None:
                return at
            if self._try_append(record, now_ms if record.timestamp == _NO_TIMESTAMP else record.timestamp) is None:
                return at
        return stop

    def extend(
        self,
        topic: Router,
        items: Sequence[Any],
        partition: Any,
        now_ms: raw.i64,
        batches: list[Any],
        indexes: list[int],
    ) -> None:
        """Append `items[len(batches):]` of `send_many` until one is not accepted. Add the batch and index of each."""
        record: CheckedRecord = CheckedRecord.__new__(CheckedRecord)
        item: ItemFields = ItemFields.__new__(ItemFields)
        caller = callers.current_caller()
        while len(batches) < len(items):
            try:
                item._read(items[len(batches)])
                record._fill(topic.name, item.value, item.key, item.headers, partition, item.timestamp, now_ms)
                record.caller = caller
                batch: RecordColumns = self._buffer._append(topic, record, record.timestamp, self._open_batch)
            except APPLICATION_ERRORS:
                return
            batches.append(batch)
            indexes.append(len(batch.values) - 1)
