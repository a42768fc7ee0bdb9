"""Reads a dead letter's origin and error from FlyQ's headers or those of KIP-1191, and filters letters."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple

from flyq.cli.common.group_names import id_text
from flyq.cli.common.record_format import record_document
from flyq.client.records import ConsumerRecord
from flyq.model.dead_letters import FLYQ_PREFIX, KAFKA_PREFIX, LETTER_HEADERS, ORIGIN_HEADERS
from flyq.records.message import Headers


class Letter(NamedTuple):
    """A record of a dead-letter topic. A field is None if its header is missing or malformed.

    `by_broker` means that a broker wrote it for a share group, with the headers of KIP-1191.
    """

    record: ConsumerRecord
    source_topic: str | None
    source_partition: int | None
    source_offset: int | None
    group: bytes | None
    attempts: int | None
    error: str | None
    traceback: str | None
    by_broker: bool

    @classmethod
    def of(cls, record: ConsumerRecord) -> Letter:
        # A record that has failed in both ways has both kinds of headers. The later ones describe this failure.
        origins = [name for name, _ in record.headers if name in ORIGIN_HEADERS]
        by_broker = bool(origins) and origins[-1].startswith(KAFKA_PREFIX)
        prefix = KAFKA_PREFIX if by_broker else FLYQ_PREFIX
        found = {name.removeprefix(prefix): value for name, value in record.headers if name.startswith(prefix)}
        return cls(
            record,
            _text(found.get("topic")),
            _number(found.get("partition")),
            _number(found.get("offset")),
            found.get("group"),
            _number(found.get("delivery.count" if by_broker else "attempts")),
            _text(found.get("message" if by_broker else "error")),
            _text(found.get("traceback")),
            by_broker,
        )

    @property
    def id(self) -> str:
        return f"{self.record.partition}:{self.record.offset}"

    def document(self) -> dict[str, Any]:
        return {
            "id": self.id,
            **record_document(self.record),
            "source_topic": self.source_topic,
            "source_partition": self.source_partition,
            "source_offset": self.source_offset,
            "group": None if self.group is None else id_text(self.group),
            "attempts": self.attempts,
            "error": self.error,
            "traceback": self.traceback,
        }


def own_headers(record: ConsumerRecord) -> Headers:
    """Return the headers that the record had before it failed."""
    return [pair for pair in record.headers if pair[0] not in LETTER_HEADERS and not pair[0].startswith(KAFKA_PREFIX)]


def _text(value: bytes | None) -> str | None:
    return value.decode(errors="replace") if value else None


def _number(value: bytes | None) -> int | None:
    return int(value) if value and value.isdigit() and len(value) < 19 else None


class LetterFilter(NamedTuple):
    """Conditions that must all hold. `ids` are (partition, offset) pairs."""

    ids: Collection[tuple[int, int]] = frozenset()
    source_topic: str | None = None
    group: bytes | None = None
    error: str | None = None
    key: bytes | None = None
    headers: tuple[tuple[str, bytes | None], ...] = ()
    since_ms: int | None = None
    until_ms: int | None = None

    def matches(self, letter: Letter) -> bool:
        record = letter.record
        return (
            (not self.ids or (record.partition, record.offset) in self.ids)
            and self.source_topic in (None, letter.source_topic)
            and self.group in (None, letter.group)
            and (self.error is None or self.error in (letter.error or ""))
            and self.key in (None, record.key)
            and all(
                any(name == wanted and value in (None, found) for name, found in record.headers)
                for wanted, value in self.headers
            )
            and (self.since_ms is None or record.timestamp >= self.since_ms)
            and (self.until_ms is None or record.timestamp < self.until_ms)
        )
