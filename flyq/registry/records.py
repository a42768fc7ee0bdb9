"""The records of `_schemas`, in the format of Confluent's registry. Keys and values are JSON.

FlyQ adds `Claim` and `DeletedId`, whose key type other registries ignore, and a header with each schema's identity.
"""

from __future__ import annotations

import base64
import logging
import uuid
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from flyq.host.filesystem import Buffer
from flyq.records.builder import BatchBuilder
from flyq.records.decoding.slices import open_slices
from flyq.records.header import iter_headers
from flyq.records.message import StoredRecord
from flyq.registry.guids import content_digest
from flyq.schema.definition import Compatibility, Reference, SchemaType
from flyq.schema.formats.identity import variant_of
from flyq.schema.formats.protobuf_maps import as_legacy

_log = logging.getLogger("flyq.registry")

SCHEMA, CONFIG, MODE, NOOP = "SCHEMA", "CONFIG", "MODE", "NOOP"
DELETE_SUBJECT, CLEAR_SUBJECT = "DELETE_SUBJECT", "CLEAR_SUBJECT"
CONTEXT_PREFIX = ":."
"""Starts a subject in one of Confluent's contexts. Each context has its own ids, so FlyQ ignores their records."""
DEFAULT_CONTEXT = ":.:"
"""As a subject, it stands for all that are in no other context."""
_IDENTITY_HEADER = "flyq.identity"


class Key(msgspec.Struct, frozen=True, gc=False):
    """What a record is about."""

    keytype: str
    subject: str | None = None
    version: int | None = None

    def encode(self) -> bytes:
        """Return the bytes that Confluent's registry writes, because compaction compares them."""
        fields = {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}
        return msgspec.json.encode(fields | {"magic": int(self.keytype == SCHEMA)})


class Version(msgspec.Struct, frozen=True, rename="camel", gc=False):
    """One version of a subject. Only other registries write `metadata` and `rule_set`.

    `md5` is set if the GUID may not follow from the rest.
    `identity` is that of `flyq.schema.formats` when the version was registered, or empty.
    """

    subject: str
    version: int
    id: int
    schema: str
    schema_type: SchemaType = SchemaType.AVRO
    references: tuple[Reference, ...] | None = None
    deleted: bool = False
    metadata: Any = None
    rule_set: Any = None
    md5: str | None = None
    identity: str = ""

    @property
    def key(self) -> Key:
        """The key of its record."""
        return Key(SCHEMA, self.subject, self.version)

    @property
    def content(self) -> tuple[SchemaType, str, tuple[Reference, ...]]:
        """What its id stands for."""
        return self.schema_type, self.schema, self.references or ()

    def has_references_of(self, other: Version) -> bool:
        """Return whether two versions have the same references, in any order."""
        return set(self.references or ()) == set(other.references or ())

    def guid(self) -> str:
        """Return the name of the schema in record headers, which Confluent derives from its content."""
        if self.md5:
            return str(uuid.UUID(bytes=base64.b64decode(self.md5)))
        return str(uuid.UUID(bytes=content_digest(self.schema, self.references or (), self.metadata, self.rule_set)))

    def schema_fields(self) -> dict[str, Any]:
        """Return the JSON fields that do not depend on the subject."""
        optional = {
            "schemaType": None if self.schema_type is SchemaType.AVRO else self.schema_type,
            "references": self.references,
            "metadata": self.metadata,
            "ruleSet": self.rule_set,
        }
        return {name: value for name, value in optional.items() if value} | {"schema": self.schema}

    def fields(self) -> dict[str, Any]:
        """Return the JSON fields that records and responses share."""
        return {"subject": self.subject, "version": self.version, "id": self.id, **self.schema_fields()}


class Config(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """The settings of a subject or of the registry. None means inherited. FlyQ always normalizes."""

    compatibility_level: Compatibility | None = None
    normalize: bool | None = None


class Mode(StrEnum):
    """Which changes are allowed."""

    READWRITE = "READWRITE"
    READONLY = "READONLY"
    READONLY_OVERRIDE = "READONLY_OVERRIDE"
    IMPORT = "IMPORT"


class ModeValue(msgspec.Struct, frozen=True):
    """The mode of a subject or of the registry."""

    mode: Mode


class DeletedSubject(msgspec.Struct, frozen=True):
    """Soft-deletes the versions up to `version`, which Redpanda leaves out."""

    subject: str
    version: int = 2**31 - 1


class ClearedSubject(msgspec.Struct, frozen=True):
    """Removes the soft-deleted versions of a subject, or of all. Confluent writes it before an import."""

    subject: str | None = None


class Claim(msgspec.Struct, frozen=True):
    """Ends each of FlyQ's writes, so a topic whose last record is something else has another writer.

    Attributes:
        next_id: Above every id that was given out, including those whose records compaction has removed.
        origin: Names the log in which the claim was written. In a copy of it, later ids may have been lost.
        released: FlyQ has handed the topic to an external registry.
    """

    next_id: int
    origin: str
    released: bool = False


CLAIM_KEY = Key(NOOP, "flyq")
_DELETED_ID_PREFIX = "flyq-deleted-"


class DeletedId(msgspec.Struct, frozen=True, gc=False):
    """Digests of a permanently deleted schema. Records and clients may still have its id."""

    id: int
    identity: str
    guid: str

    @property
    def key(self) -> Key:
        """The key of its record."""
        return Key(NOOP, f"{_DELETED_ID_PREFIX}{self.id}")

    def stood_for(self, version: Version) -> bool:
        """Return whether a version is known to have the deleted schema."""
        if self.identity and self.identity == version.identity:
            return True
        # Another release may compute another identity. A GUID covers the names of references, but not their schemas.
        return self.guid == version.guid() and not (self.identity and version.identity and version.references)


class Record(NamedTuple):
    """A change. A `value` of None deletes the key. `stored_key` is set if the key is not in its usual encoding."""

    key: Key
    value: Any
    stored_key: bytes | None = None


class _Sequenced(msgspec.Struct):
    """Redpanda's keys name the offset that their writer expected. At another offset, the write has lost a race."""

    seq: int | None = None


_IGNORED = Record(Key(NOOP), None)
_decode_key = msgspec.json.Decoder(Key).decode
_VALUE_DECODERS: dict[str, msgspec.json.Decoder[Any]] = {
    SCHEMA: msgspec.json.Decoder(Version),
    CONFIG: msgspec.json.Decoder(Config),
    MODE: msgspec.json.Decoder(ModeValue),
    DELETE_SUBJECT: msgspec.json.Decoder(DeletedSubject),
    CLEAR_SUBJECT: msgspec.json.Decoder(ClearedSubject),
}
_CLAIM_DECODER, _DELETED_ID_DECODER = msgspec.json.Decoder(Claim), msgspec.json.Decoder(DeletedId)


def decode_batches(data: Buffer, start: int = 0) -> list[Record]:
    """Decode the records from offset `start` on. Those that FlyQ cannot use become `NOOP`. Raises `CorruptBatch`."""
    records, problems = [], []
    for record in stored_records(data):
        if record.offset >= start:
            try:
                records.append(_decode(record))
            except (ValueError, OverflowError, RecursionError) as error:
                records.append(_IGNORED)
                problems.append(f"offset {record.offset}: {str(error)[:200]}")
    if problems:
        _log.warning("the registry ignores %d malformed record(s) of its topic, such as %s", len(problems), problems[0])
    return records


def stored_records(data: Buffer) -> Iterator[StoredRecord]:
    """Yield the records of verified batches. It may wait for the memory budget of `flyq.records.decoding.budget`."""
    for position, header in iter_headers(data):
        if header.record_count:
            with open_slices(memoryview(data)[position : position + header.size], header) as slices:
                yield from slices.records()


def _value_decoder(key: Key) -> msgspec.json.Decoder[Any] | None:
    if key == CLAIM_KEY:
        return _CLAIM_DECODER
    if key.keytype == NOOP and (key.subject or "").startswith(_DELETED_ID_PREFIX):
        return _DELETED_ID_DECODER
    return _VALUE_DECODERS.get(key.keytype)


def _decode(record: StoredRecord) -> Record:
    key = _decode_key(record.key or b"")
    clears_all = key == Key(CLEAR_SUBJECT, DEFAULT_CONTEXT)
    if (decoder := _value_decoder(key)) is None or ((key.subject or "").startswith(CONTEXT_PREFIX) and not clears_all):
        return _IGNORED
    value = decoder.decode(record.value) if record.value else None
    if isinstance(value, Version):
        identity = dict(record.headers or ()).get(_IDENTITY_HEADER) or b""
        value = _with_numbering(replace(value, identity=bytes(identity).decode()))
        value.guid()  # refuses a malformed digest or reference
        key = value.key
    if record.key == key.encode():
        return Record(key, value)
    stored_key = bytes(record.key or b"")
    if value is not None and msgspec.json.decode(stored_key, type=_Sequenced).seq not in (None, record.offset):
        return _IGNORED
    return Record(key, value, stored_key)


def _with_numbering(version: Version) -> Version:
    """Keep the meaning of a Protobuf schema from FlyQ 0.12.0, whose identities have no variant, and keep its GUID."""
    if version.schema_type is not SchemaType.PROTOBUF or not version.identity or variant_of(version.identity):
        return version
    if (text := as_legacy(version.schema)) == version.schema:
        return version
    return replace(version, schema=text, md5=base64.b64encode(uuid.UUID(version.guid()).bytes).decode())


def encode_batch(records: Iterable[Record], now_ms: int) -> bytearray:
    """Return one batch, which a log stores whole or not at all."""
    builder = BatchBuilder()
    for key, value, stored_key in records:
        headers = None
        if isinstance(value, Version):
            headers = ((_IDENTITY_HEADER, value.identity.encode()),) if value.identity else None
            value = value.fields() | ({"md5": value.md5} if value.md5 else {}) | {"deleted": value.deleted}
        elif value is not None and key.keytype in (CONFIG, MODE) and key.subject is not None:
            value = {"subject": key.subject} | msgspec.to_builtins(value)
        builder.append(
            stored_key or key.encode(), None if value is None else msgspec.json.encode(value), headers, now_ms
        )
    return builder.build()
