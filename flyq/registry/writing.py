"""Decides which bytes `flyq produce` and the HTTP API write for a key or value, and which a key lookup compares.

If the topic has a subject, they use it or refuse. A schema id in the input may be another cluster's, so it is never
trusted. There is no I/O here besides that of the `Catalog`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

import msgspec

from flyq.model.errors import FlyqError, SchemaMismatch, UsageError
from flyq.registry.copies import NO_NOTE, Note, fingerprint, is_same_json
from flyq.registry.records import Version
from flyq.schema import framing
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.json_text import key_texts

SCHEMA, RAW = "schema", "raw"
CODECS = (SCHEMA, RAW)

Headers = Iterable[tuple[str, bytes | None]]


class Schema(NamedTuple):
    id: int
    definition: Definition


class Subject(NamedTuple):
    """`ids` has the latest first, and includes the soft-deleted ones. It is empty without a live version."""

    name: str
    ids: Sequence[int] = ()

    @classmethod
    def of(cls, name: str, versions: Iterable[Version]) -> Subject:
        ordered = sorted(versions, key=lambda version: (version.deleted, -version.version))
        is_live = ordered and not ordered[0].deleted
        return cls(name, list(dict.fromkeys(version.id for version in ordered)) if is_live else ())


class Catalog(Protocol):
    """A registry's schemas. Methods raise `FlyqError`, which is retriable unless the data or schema is to blame."""

    def schema(self, prefix: bytes) -> Schema | None:
        """Return the schema that an id or GUID names."""

    def with_fingerprint(self, wanted: str) -> Schema | None: ...

    def to_json(self, schema: Schema, data: bytes) -> bytes:
        """Decode framed bytes."""

    def from_json(self, schema: Schema, text: bytes, message: str) -> bytes:
        """Return a payload. `message` is empty, or the name of a Protobuf message."""


def schema_of(catalog: Catalog, schema_id: int) -> Schema:
    """Return a version of a `Subject`."""
    if (schema := catalog.schema(framing.prefix(schema_id))) is None:
        raise UsageError(f"schema {schema_id} has just been deleted")
    return schema


def encode_key(catalog: Catalog, schema: Schema, key: bytes) -> bytes:
    """Return a typed key with its prefix. Raises `SchemaMismatch`."""
    errors = []
    for text in key_texts(key):
        try:
            return framing.prefix(schema.id) + catalog.from_json(schema, text, "")
        except SchemaMismatch as error:
            errors.append(error)
    raise errors[0]


def stored_keys(catalog: Catalog, subject: Subject, key: bytes) -> dict[int, bytes]:
    """Return, by id, the bytes of a typed key in each version that it fits."""
    found = {}
    for schema_id in subject.ids:
        with suppress(SchemaMismatch):
            found[schema_id] = encode_key(catalog, schema_of(catalog, schema_id), key)
    return found


def searched_keys(catalog: Catalog, subject: Subject, key: bytes) -> list[bytes]:
    """Like `stored_keys`. JSON is stored as its producer has spelled it, so also return it with the usual spaces."""
    found = []
    for schema_id, data in stored_keys(catalog, subject, key).items():
        found.append(data)
        if schema_of(catalog, schema_id).definition.type is SchemaType.JSON:
            prefix = framing.prefix(schema_id)
            found.append(prefix + msgspec.json.format(data.removeprefix(prefix), indent=0))
    return found


class FieldWriter:
    """Writes the "key" or "value" of one topic's records.

    `codec` is one of `CODECS`, or None for the default. `option` is how a user chooses it, without its value.
    """

    def __init__(
        self, field: str, subject: Subject, catalog: Catalog, codec: str | None, option: str, message: str = ""
    ) -> None:
        """Raises `UsageError`."""
        self.field, self.subject = field, subject
        self._catalog, self._codec, self._option, self._message = catalog, codec, option, message
        self._matches: dict[tuple[str, bytes], Schema] = {}
        self._latest: Schema | None = None
        if message and codec == RAW:
            raise UsageError(f"a Protobuf message cannot be chosen with {option}{RAW}")
        if (codec == SCHEMA or message) and not subject.ids:
            advice = f"register one with: flyq admin schemas register {subject.name} FILE"
            raise UsageError(f"subject {subject.name} has no schema; {advice}")

    @property
    def encodes(self) -> bool:
        """Whether input without a note is JSON."""
        return bool(self.subject.ids) and self._codec != RAW

    def latest(self) -> Schema:
        """Return the schema with which it `encodes`. Raises `UsageError` if that has no messages to choose from."""
        if self._latest is None:
            self._latest = schema_of(self._catalog, self.subject.ids[0])
        if self._message and (kind := self._latest.definition.type) is not SchemaType.PROTOBUF:
            raise UsageError(f"a message is for Protobuf, but subject {self.subject.name} has the type {kind}")
        return self._latest

    def write(
        self, data: bytes | None, headers: Headers, note: Note = NO_NOTE, *, is_tombstone: bool = False
    ) -> bytes | None:
        """Return the bytes to store. Raises `UsageError` with a text that follows the record's number."""
        try:
            return self._write(data, framing.header_prefix(headers, self.field) if headers else b"", note, is_tombstone)
        except FlyqError as error:
            if error.retriable:
                raise
            raise UsageError(f"has a {self.field} that cannot be written: {error.message}") from None

    def _write(self, data: bytes | None, in_header: bytes, note: Note, is_tombstone: bool) -> bytes | None:
        if note.replaces:
            return self._write_decoded(note, in_header, is_tombstone)
        if self._codec == RAW:
            return data
        if data is None:
            if note.decoded not in (None, b"null"):
                raise self._edited()
            return None
        if in_header or framing.schema_id(data):
            return self._copy(data, in_header, note, is_tombstone)
        if not note.is_unedited(data):
            raise self._edited()
        return self._encode(data, is_tombstone) if self.encodes else data

    def _encode(self, data: bytes, is_tombstone: bool) -> bytes:
        schema = self.latest()
        try:
            if self.field == "value":
                return framing.prefix(schema.id) + self._catalog.from_json(schema, data, self._message)
            key = encode_key(self._catalog, schema, data)
        except SchemaMismatch as error:
            advice = f"the topic uses subject {self.subject.name}; to write bytes as they are, use {self._option}{RAW}"
            raise SchemaMismatch(f"{error.message}; {advice}") from None
        if is_tombstone and len(self.subject.ids) > 1 and len(stored_keys(self._catalog, self.subject, data)) > 1:
            raise UsageError(
                f"the tombstone might miss it, because several versions of subject {self.subject.name} store it as "
                "different bytes; take the key from `flyq consume -f json --key KEY` instead, with its key_schema"
            )
        return key

    def _write_decoded(self, note: Note, in_header: bytes, is_tombstone: bool) -> bytes | None:
        """Write the JSON of a record from a dump, instead of its bytes."""
        assert note.decoded is not None
        if in_header:
            raise UsageError(f"the header __{self.field}_schema_id describes its old bytes, so remove that header")
        if note.fingerprint and self._codec is None:
            schema = self._match(note.fingerprint, b"")
            message = self._message if schema.definition.type is SchemaType.PROTOBUF else ""
            return framing.prefix(schema.id) + self._catalog.from_json(schema, note.decoded, message)
        if not self.encodes:
            raise UsageError(f'it has only a decoded form, and no schema to write that with; put it in "{self.field}"')
        return None if note.decoded == b"null" and not note.fingerprint else self._encode(note.decoded, is_tombstone)

    def _copy(self, data: bytes, in_header: bytes, note: Note, is_tombstone: bool) -> bytes | None:
        """Give bytes that already name a schema the id that their schema has here."""
        prefix = in_header[: framing.GUID_PREFIX_SIZE] or data[: framing.PREFIX_SIZE]
        if self._codec == SCHEMA and note.decoded is not None:
            return self._write_decoded(note, in_header, is_tombstone)
        if note.fingerprint:
            schema = self._match(note.fingerprint, prefix)
        elif not self.encodes and note.is_unedited(data):
            return data  # any binary data can look framed
        else:
            schema = self._unidentified(prefix, note)
        if in_header and self._catalog.schema(prefix) != schema:
            raise UsageError(f"its schema has another GUID here than in the header __{self.field}_schema_id")
        copy = data if in_header else framing.prefix(schema.id) + data[framing.PREFIX_SIZE :]
        if note.decoded is None or (note.fingerprint and note.digest and note.is_unedited(data)):
            return copy
        if not is_same_json(self._catalog.to_json(schema, in_header + copy), note.decoded):
            raise self._edited()
        return copy

    def _unidentified(self, prefix: bytes, note: Note) -> Schema:
        """Without a fingerprint, only a GUID or the decoded form can show that the schema is the same here."""
        schema = self._catalog.schema(prefix)
        can_check = note.decoded is not None or len(prefix) == framing.GUID_PREFIX_SIZE
        if schema is not None and can_check and (not self.encodes or schema.id in self.subject.ids):
            return schema
        raise UsageError(
            "it already names a schema, but nothing shows that this is the right one here; copy records with "
            f"`flyq consume -f json`, or write the bytes as they are with {self._option}{RAW}"
        )

    def _match(self, wanted: str, prefix: bytes) -> Schema:
        """Return the schema with a fingerprint. One that keeps `prefix` comes first, so that a key keeps its bytes."""
        if (found := self._matches.get((wanted, prefix))) is None:
            found = self._matches[wanted, prefix] = self._find(wanted, self._catalog.schema(prefix) if prefix else None)
        return found

    def _find(self, wanted: str, same_id: Schema | None) -> Schema:
        ids = self.subject.ids
        if same_id is not None and fingerprint(same_id.definition) == wanted and (not ids or same_id.id in ids):
            return same_id
        if not ids:
            if (found := self._catalog.with_fingerprint(wanted)) is None:
                raise UsageError(
                    f"this cluster lacks its schema ({wanted:.32}); register that, or write the bytes as they are with "
                    f"{self._option}{RAW}"
                )
            return found
        for schema_id in ids:
            if fingerprint((schema := schema_of(self._catalog, schema_id)).definition) == wanted:
                return schema
        raise UsageError(
            f"its schema ({wanted:.32}) is no version of subject {self.subject.name}; register it there, or write the "
            f"decoded {self.field} with the latest version, using {self._option}{SCHEMA}"
        )

    def _edited(self) -> UsageError:
        return UsageError(
            f'its bytes cannot be read as its decoded form, so one of them may have been edited; remove "{self.field}" '
            f"to write the decoded form, or remove that to write the bytes"
        )
