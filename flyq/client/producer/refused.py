"""Tracks the records that `send_nowait` refused with `BufferFull` in a transaction, until they are sent again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from flyq.model.errors import BufferFull
from flyq.records.message import Message


class RefusedRecords(set[int]):
    """Hashes of each record's topic, key and value before serialization, because a serializer may vary its result."""

    def refused(self, topic: str, key: Any, value: Any) -> None:
        self.add(_fingerprint(topic, key, value))

    def retried(self, topic: str, key: Any, value: Any) -> None:
        self.discard(_fingerprint(topic, key, value))

    def retried_many(self, topic: str, records: Any) -> Any:
        """Like `retried`, for the unchecked argument of `send_many`. Return it, as a list if it was an iterator."""
        records = list(records) if isinstance(records, Iterator) else records
        for record in records if isinstance(records, Iterable) else ():
            self.retried(topic, None, record)  # with a serializer, a tuple can be a value too
            if isinstance(record, Message):
                self.retried(topic, record.key, record.value)
            elif isinstance(record, tuple) and len(record) > 1:
                self.retried(topic, record[0], record[1])
        return records

    def error(self) -> BufferFull:
        return BufferFull(
            f"send_nowait() raised BufferFull for {len(self)} record(s) that the block did not send again; retry with "
            "the same key and value, or use send(), which waits for space"
        )


def _fingerprint(topic: str, key: Any, value: Any) -> int:
    return hash((_content(topic), _content(key), _content(value)))


def _content(field: Any) -> bytes | str:
    return field if isinstance(field, bytes | str) else repr(field)  # a value may be unhashable
