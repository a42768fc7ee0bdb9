"""Writes the keys and values of a produce request with the topic's subjects."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from flyq.gateway.query import flag
from flyq.gateway.rest.produce_input import InputRecord
from flyq.model.errors import InvalidRequest, RecordTooLarge, UsageError
from flyq.model.limits import MIB
from flyq.records.builder import record_size
from flyq.registry.catalog import BrokerCatalog
from flyq.registry.copies import FIELDS, NO_NOTE
from flyq.registry.decoder import RecordDecoder
from flyq.registry.writing import CODECS, RAW, FieldWriter, Schema
from flyq.schema.json_text import key_texts

MAX_ENCODED_BYTES = 32 * MIB
"""A schema's defaults can make records much larger than their JSON."""


def codecs_of(query: Mapping[str, str]) -> dict[str, str | None]:
    """Return the codecs that a request chooses for "key" and "value". Raises `InvalidRequest`."""
    codecs = {field: query.get(f"{field}_codec", RAW if flag(query, "raw") else None) for field in FIELDS}
    for field, codec in codecs.items():
        if codec not in (None, *CODECS):
            raise InvalidRequest(f"`{field}_codec` must be {' or '.join(CODECS)}, not {codec!r:.20}")
    return codecs


class RecordEncoder:
    """For one request."""

    def __init__(self, decoder: RecordDecoder, topic: str, query: Mapping[str, str]) -> None:
        """Create it on the event loop, after `RecordDecoder.update_subjects`. Raises `InvalidRequest`."""
        self._catalog, self._message = BrokerCatalog(decoder), query.get("message", "")
        codecs = codecs_of(query)

        def writer(field: str, message: str = "") -> FieldWriter:
            subject = self._catalog.subject(topic, field)
            return FieldWriter(field, subject, self._catalog, codecs[field], f"?{field}_codec=", message)

        try:
            self._key, self._value = writer("key"), writer("value", self._message)
        except UsageError as error:
            raise InvalidRequest(error.message) from None

    def applies_to(self, records: list[InputRecord]) -> bool:
        return self._key.encodes or self._value.encodes or any(record.notes for record in records)

    def encode(self, records: list[InputRecord]) -> list[InputRecord]:
        """Blocks. Raises `InvalidRequest`, `RecordTooLarge`, or a retriable error."""
        try:
            self._catalog.expect(self._inputs(records))
        except UsageError as error:
            raise InvalidRequest(error.message) from None
        encoded, size = [], 0
        for position, record in enumerate(records):
            try:
                encoded.append(self._encode(record))
            except UsageError as error:
                raise InvalidRequest(f"record {position} {error.message}", {"record": position}) from None
            if (size := size + encoded[-1].size) > MAX_ENCODED_BYTES:
                message = f"with their schemas, the records take more than {MAX_ENCODED_BYTES} bytes; send fewer"
                raise RecordTooLarge(message, {"limit": MAX_ENCODED_BYTES})
        return encoded

    def _inputs(self, records: list[InputRecord]) -> Iterator[tuple[Schema, bytes, str]]:
        keys, values = (writer.latest() if writer.encodes else None for writer in (self._key, self._value))
        for record in records:
            if not record.notes:
                if values is not None and record.value is not None:
                    yield values, record.value, self._message
                if keys is not None and record.key is not None:
                    yield from ((keys, text, "") for text in key_texts(record.key))

    def _encode(self, record: InputRecord) -> InputRecord:
        notes = record.notes or {}
        value = self._value.write(record.value, record.headers, notes.get("value", NO_NOTE))
        key = self._key.write(record.key, record.headers, notes.get("key", NO_NOTE), is_tombstone=value is None)
        return record._replace(key=key, value=value, size=record_size(key, value, record.headers), notes=None)
