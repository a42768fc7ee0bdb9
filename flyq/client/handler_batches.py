"""The lists of records that a batch handler receives. No I/O."""

from __future__ import annotations

from typing import NamedTuple, cast

from flyq.client.records import AnyRecord, ConsumerRecord
from flyq.client.serialization import RecordDeserializer
from flyq.model.errors import UndecodableRecord


class Batching(NamedTuple):
    """The most records in a batch, and how long its first record waits for the others."""

    size: int
    wait_seconds: float


class HandlerBatch(ConsumerRecord, frozen=True, kw_only=True):
    """Two or more records of one partition, in order. A run treats them as one record, at the offset of the first.

    A batch of one record is that record itself, so only such a batch can become a dead letter.
    """

    records: list[ConsumerRecord]


def batch_of(records: list[ConsumerRecord]) -> ConsumerRecord:
    first = records[0]
    if len(records) == 1:
        return first
    return HandlerBatch(first.topic, first.partition, first.offset, first.timestamp, None, None, records=records)


def records_of(batch: ConsumerRecord) -> list[ConsumerRecord]:
    return batch.records if type(batch) is HandlerBatch else [batch]


def last_of(batch: ConsumerRecord) -> ConsumerRecord:
    return batch.records[-1] if type(batch) is HandlerBatch else batch


def undecodable_index(batch: ConsumerRecord, error: BaseException) -> int | None:
    """Return the place in a `HandlerBatch` of the record that `error` says cannot be decoded."""
    if type(batch) is HandlerBatch and isinstance(error, UndecodableRecord):
        return next((index for index, record in enumerate(batch.records) if record is error.record), None)
    return None


def split(batch: HandlerBatch, undecodable: int | None) -> list[ConsumerRecord]:
    """Divide a failed batch around the index of its undecodable record, or else into single records."""
    records = batch.records
    if undecodable is None:
        return list(records)
    parts = records[:undecodable], [records[undecodable]], records[undecodable + 1 :]
    return [batch_of(part) for part in parts if part]


class BatchDeserializer(RecordDeserializer):
    """Turns a batch into the handler's argument. Each call gets a new list, which it may change."""

    def __init__(self, each: RecordDeserializer | None) -> None:
        super().__init__(None, None)
        self._each = each

    def deserialize(self, raw: ConsumerRecord) -> AnyRecord:
        records = records_of(raw)
        return cast(AnyRecord, list(records if self._each is None else map(self._each.deserialize, records)))
