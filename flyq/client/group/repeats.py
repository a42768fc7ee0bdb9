"""Remembers the records that must be handled again because a delivery failed after their handlers had returned.

The application takes such a record for handled, so neither its commits nor its seeks may pass it. No I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from flyq.client.group.item import Item
from flyq.client.group.unconfirmed import Source
from flyq.client.handlers.failure import Failure
from flyq.client.records import ConsumerRecord


class Repeat(NamedTuple):
    """`failure` is that of the record, or of an earlier record of its key."""

    source: Source
    record: ConsumerRecord
    failure: Failure


class Repeats:
    def __init__(self) -> None:
        self._repeats: dict[tuple[Source, int], Repeat] = {}

    def add(self, source: Source, records: Iterable[ConsumerRecord], failure: Failure) -> None:
        self._drop_finished()
        self._repeats |= {(source, record.offset): Repeat(source, record, failure) for record in records}

    def waiting(self, running: Iterable[Item]) -> list[Repeat]:
        """Return those without an attempt in progress, which may commit its own record."""
        self._drop_finished()
        started = {(Source(item.owned, item.tracker), item.record.offset) for item in running}
        return [repeat for position, repeat in self._repeats.items() if position not in started]

    def forget(self, repeat: Repeat) -> None:
        del self._repeats[repeat.source, repeat.record.offset]

    def _drop_finished(self) -> None:
        self._repeats = {
            (source, offset): repeat
            for (source, offset), repeat in self._repeats.items()
            if not source.owned.is_removed and not source.tracker.has_finished(offset)
        }
