"""Encodes the edited value of a letter in the same way as its old value."""

from __future__ import annotations

import asyncio

from flyq.model.errors import FlyqError, InvalidRequest, NotAvailable
from flyq.records.message import StoredRecord
from flyq.registry.catalog import BrokerCatalog
from flyq.registry.decoder import RecordDecoder, prefix_of, schema_name
from flyq.schema import framing


async def encode_edit(decoder: RecordDecoder, record: StoredRecord, text: bytes) -> bytes:
    """Return the value to write. Raises `InvalidRequest`, or a retriable error."""
    if not (prefix := prefix_of(record.value, record.headers, "value")):
        return text
    if not decoder.uses(prefix) and (outage := await decoder.catch_up()):
        raise NotAvailable(f"the schema of the letter's value is not known yet: {outage}")
    try:
        return await asyncio.to_thread(_encode, BrokerCatalog(decoder), prefix, record, text)
    except FlyqError as error:
        if error.retriable:
            raise
        raise InvalidRequest(f"the value cannot be edited: {error.message}") from None


def _encode(catalog: BrokerCatalog, prefix: bytes, record: StoredRecord, text: bytes) -> bytes:
    if (schema := catalog.schema(prefix)) is None:
        raise InvalidRequest(f"its schema {schema_name(prefix)} is not in this cluster's registry")
    in_header = framing.header_prefix(record.headers, "value")
    catalog.to_json(schema, in_header + (record.value or b""))  # bytes that only look framed have no such schema
    framed = prefix + catalog.from_json(schema, text, "")
    if not framed.startswith(in_header):  # the header also names a Protobuf message, and is kept
        raise InvalidRequest("it is another Protobuf message than the one that the header __value_schema_id names")
    return framed[len(in_header) :]
