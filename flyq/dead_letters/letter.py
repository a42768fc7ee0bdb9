"""A dead letter, and filters for letters."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from flyq.client.records import ConsumerRecord
from flyq.model.dead_letters import FailureHeaders
from flyq.model.queues.job_names import job_name


class Letter(NamedTuple):
    """A record of a dead-letter topic. `has_key` says that its key has a schema, and is the one asked for."""

    record: ConsumerRecord
    failure: FailureHeaders
    has_key: bool = False

    @classmethod
    def of(cls, record: ConsumerRecord) -> Letter:
        return cls(record, FailureHeaders.of(record.headers))

    @property
    def id(self) -> str:
        return f"{self.record.partition}:{self.record.offset}"

    @property
    def origin(self) -> tuple[str | None, int | None, int] | None:
        """The topic, partition and offset of the record that failed, if the letter has that offset."""
        failure = self.failure
        offset = failure.source_offset
        return None if offset is None else (failure.source_topic, failure.source_partition, offset)

    @property
    def name(self) -> str | None:
        return job_name(self.record.headers)


class LetterFilter(NamedTuple):
    """Conditions that must all hold. `ids` are (partition, offset) pairs. An empty `name` selects unnamed letters."""

    ids: Collection[tuple[int, int]] = frozenset()
    source_topic: str | None = None
    group: bytes | None = None
    error: str | None = None
    key: bytes | None = None
    headers: tuple[tuple[str, bytes | None], ...] = ()
    since_ms: int | None = None
    until_ms: int | None = None
    error_type: str | None = None
    name: str | None = None

    def matches(self, letter: Letter) -> bool:
        record = letter.record
        return (
            (not self.ids or (record.partition, record.offset) in self.ids)
            and self.source_topic in (None, letter.failure.source_topic)
            and self.group in (None, letter.failure.group)
            and (self.error is None or self.error in (letter.failure.error or ""))
            and self.error_type in (None, letter.failure.error_type)
            and (self.name is None or self.name == (letter.name or ""))
            and (self.key is None or self.key == record.key or letter.has_key)
            and all(
                any(name == wanted and value in (None, found) for name, found in record.headers)
                for wanted, value in self.headers
            )
            and (self.since_ms is None or record.timestamp >= self.since_ms)
            and (self.until_ms is None or record.timestamp < self.until_ms)
        )
