"""`flyq consume --latest`: each key's latest record, chosen as by a table."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter

from flyq.client.records import ConsumerRecord
from flyq.client.table.versions import Version, Versions


class LatestRecords:
    def __init__(self) -> None:
        self._versions = Versions()

    def add(self, records: Iterable[ConsumerRecord]) -> None:
        for record in records:
            if record.key is not None:
                self._versions.add((record.topic, record.key), Version(record.timestamp, record.partition, record))

    def in_log_order(self) -> list[ConsumerRecord]:
        """Return the records of the keys that are not deleted."""
        records = (record for record in self._versions if record.value is not None)
        return sorted(records, key=attrgetter("topic", "partition", "offset"))
