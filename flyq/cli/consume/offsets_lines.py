"""Decode `__consumer_offsets` records for display."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from flyq.cli.common.record_codecs import RecordCodecs
from flyq.cli.common.record_format import BlockFormatter, Formatter, block_formatter, formatter, record_document
from flyq.client.records import ConsumerRecord
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.model.errors import CorruptBatch
from flyq.model.inputs.escapes import json_line
from flyq.model.inputs.typed_names import id_text
from flyq.registry.copies import FIELDS

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.groups.offset_records import OffsetRecord


class RecordPrinter:
    """A record formatter that decodes `__consumer_offsets` records and leaves other topics to `default_formatter`.

    `form` is the value of the `-f` option. `value` prints the decoded commit, `json` adds the commit to the record's
    JSON as `committed`, and a format string gets the undecoded bytes. `blocks` is a faster form of
    `default_formatter`, if it has one.
    """

    def __init__(
        self,
        form: str,
        default_formatter: Formatter,
        *,
        terminal: bool = False,
        blocks: BlockFormatter | None = None,
        codecs: RecordCodecs | None = None,
    ) -> None:
        self._codecs = codecs
        self._blocks = blocks
        self._form = form
        self._terminal = terminal
        self._default_formatter = default_formatter
        self._names: dict[int, str] = {}

    def has_schemas(self, records: Sequence[ConsumerRecord], block: bytes) -> bool:
        """Return whether records need `format_record`, although a block formatter has made `block` of them."""
        if self._codecs is None:
            return False
        if self._form != "json" and b"\0" not in block:  # much faster than a look at each key and value
            return self._codecs.finds_guids(records)
        return self._codecs.finds_ids(records)

    async def prepare(self, client: Client, records: Sequence[ConsumerRecord]) -> None:
        """Fetch the records' schemas, and the names of unknown topic IDs. Call this before `format_record`."""
        if self._codecs is not None:
            await self._codecs.prepare(client._require_open_cluster(), [r for r in records if self._uses_codecs(r)])
        found = [decoded(record) for record in records if record.topic == OFFSETS_TOPIC]
        if any(offset is not None and offset.topic_id not in self._names for offset in found):
            self._names |= {topic.topic_id: topic.name for topic in await client.admin.list_topics()}
            for offset in found:
                if offset is not None:
                    self._names.setdefault(offset.topic_id, "")  # deleted topic: do not look it up again

    def block_formatter_for(self, topics: Iterable[str]) -> BlockFormatter | None:
        """Return a formatter for many records of these topics, or None if they need `format_record`."""
        return None if OFFSETS_TOPIC in topics else self._blocks

    def _uses_codecs(self, record: ConsumerRecord) -> bool:
        return record.topic != OFFSETS_TOPIC or not self._form

    def format_record(self, record: ConsumerRecord) -> bytes:
        if record.topic != OFFSETS_TOPIC or self._form not in ("value", "json"):
            return self._default_formatter(record)
        offset = decoded(record)
        document = None if offset is None else committed_document(offset, self._names)
        if self._form == "json":
            return json_line(record_document(record) | {"committed": document}, terminal=self._terminal)
        return self._default_formatter(record) if document is None else json_line(document, terminal=self._terminal)


def stdout_printer(form: str | None, codecs: RecordCodecs) -> RecordPrinter:
    """Create the formatter for the current standard output. Raises `UsageError` for an invalid `-f`."""
    terminal = sys.stdout.isatty()
    if form not in (None, "json") and not terminal:  # a script has asked for the bytes
        codecs.automatic.clear()
    form = "value" if form is None else form
    if form != "json":
        codecs.automatic &= {"value"} if form == "value" else {field for field in FIELDS if f"%{field[0]}" in form}
    format_record = formatter(form, terminal=terminal, codecs=codecs)
    if codecs.chosen:  # they also replace the decoding of commits
        return RecordPrinter("", format_record, codecs=codecs)
    blocks = None if terminal else block_formatter(form)
    return RecordPrinter(form, format_record, terminal=terminal, blocks=blocks, codecs=codecs)


def decoded(record: ConsumerRecord) -> OffsetRecord | None:
    """Decode an offset record, or return None for an unknown format, such as that of a newer FlyQ."""
    from flyq.groups.offset_records import decode_offset_record  # it loads much of the broker's metadata code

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
