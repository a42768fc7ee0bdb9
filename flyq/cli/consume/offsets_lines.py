"""Decode `__consumer_offsets` records for display."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from flyq.cli.common.group_names import id_text
from flyq.cli.common.record_format import BlockFormatter, Formatter, block_formatter, formatter, record_document
from flyq.cli.common.terminal import json_line
from flyq.client.records import ConsumerRecord
from flyq.groups.offset_records import OffsetRecord, decode_offset_record
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.model.errors import CorruptBatch

if TYPE_CHECKING:
    from flyq.cli.common.record_codecs import RecordCodecs
    from flyq.client.api import Client


class RecordPrinter:
    """A record formatter that decodes `__consumer_offsets` records and leaves other topics to `default_formatter`.

    `form` is the value of the `-f` option. `value` prints the decoded commit, `json` adds the commit to the record's
    JSON as `committed`, and a format string gets the undecoded bytes. `blocks` is a faster form of
    `default_formatter`, if it has one.
    """

    def __init__(
        self, form: str, default_formatter: Formatter, *, terminal: bool = False, blocks: BlockFormatter | None = None
    ) -> None:
        self._blocks = blocks
        self._form = form
        self._terminal = terminal
        self._default_formatter = default_formatter
        self._names: dict[int, str] = {}

    async def fetch_topic_names(self, client: Client, records: Iterable[ConsumerRecord]) -> None:
        """Fetch the names of any unknown topic IDs in these records. Call this before `format_record`."""
        found = [decoded(record) for record in records if record.topic == OFFSETS_TOPIC]
        if any(offset is not None and offset.topic_id not in self._names for offset in found):
            self._names |= {topic.topic_id: topic.name for topic in await client.admin.list_topics()}
            for offset in found:
                if offset is not None:
                    self._names.setdefault(offset.topic_id, "")  # deleted topic: do not look it up again

    def block_formatter_for(self, topics: Iterable[str]) -> BlockFormatter | None:
        """Return a formatter for many records of these topics, or None if they need `format_record`."""
        return None if OFFSETS_TOPIC in topics else self._blocks

    def format_record(self, record: ConsumerRecord) -> bytes:
        if record.topic != OFFSETS_TOPIC or self._form not in ("value", "json"):
            return self._default_formatter(record)
        offset = decoded(record)
        document = None if offset is None else committed_document(offset, self._names)
        if self._form == "json":
            return json_line(record_document(record) | {"committed": document}, terminal=self._terminal)
        return self._default_formatter(record) if document is None else json_line(document, terminal=self._terminal)


def stdout_printer(form: str, codecs: RecordCodecs) -> RecordPrinter:
    """Create the formatter for the current standard output. Raises `UsageError` for an invalid `-f`."""
    terminal = sys.stdout.isatty()
    if codecs.by_field:  # they also replace the decoding of commits
        return RecordPrinter("", formatter(form, terminal=terminal, codecs=codecs))
    return RecordPrinter(
        form, formatter(form, terminal=terminal), terminal=terminal, blocks=None if terminal else block_formatter(form)
    )


def decoded(record: ConsumerRecord) -> OffsetRecord | None:
    """Decode an offset record, or return None for an unknown format, such as that of a newer FlyQ."""
    try:
        return decode_offset_record(record.key, record.value, record.offset)
    except CorruptBatch:
        return None


def committed_document(offset: OffsetRecord, names: Mapping[int, str]) -> dict[str, Any]:
    """Return a commit as JSON values. The field "offset" or "topic" is null if the offset or topic was deleted."""
    document = offset.as_dict(names.get(offset.topic_id) or None)
    document["group"] = id_text(offset.group)
    if offset.entry is not None:
        document["metadata"] = id_text(offset.entry.metadata)
    return document
