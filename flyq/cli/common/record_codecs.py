"""`--key-codec` and `--value-codec` of the commands that print records, and their default: schemas are decoded."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import redirect_stdout
from typing import TYPE_CHECKING, Any

import click
import msgspec

from flyq.cli.common.decoded_json import to_json
from flyq.cli.common.output import note
from flyq.client.decoder_outages import unavailable_schema
from flyq.client.records import ConsumerRecord
from flyq.client.serialization import Access, Deserializer, RecordDeserializer, schemas_of
from flyq.codecs import SchemaCodec, schema
from flyq.host.collector import collector_paused
from flyq.model.errors import FlyqError, NotRegistered, UndecodableRecord, UsageError
from flyq.model.inputs.escapes import escape_json
from flyq.registry.copies import FIELDS, digest, fingerprint
from flyq.registry.record_filter import Decoded, Filter, Term
from flyq.schema.framing import GUID_PREFIX_SIZE, HEADER_NAMES, PREFIX_SIZE, header_prefix, schema_id
from flyq.worker.importing import load_codec, prepare_imports

if TYPE_CHECKING:
    from flyq.cli.common.schema_json import SchemaJson
    from flyq.client.cluster.cluster import Cluster

SCHEMA, RAW = "schema", "raw"
_HELP = (
    "Decode values and print them as JSON: schema, text, json, cbor, or MODULE:NAME of a codec, function or JSON "
    "model. raw prints their bytes.  [default: schema for those that begin with a schema id]"
)
_MAX_UNKNOWN_IDS = 100
"""Binary numbers can look like schema ids, and each costs a request."""


class RecordCodecs:
    """Decodes the fields "key" and "value" to JSON. With `falls_back`, a failure causes only a warning.

    Attributes:
        chosen: The user's codecs, by field. None stands for `schema`.
        automatic: The fields that are decoded if they begin with the id of a known schema.
        warns_of_unknown_ids: Off for a script, because any binary data can begin like an id.
    """

    def __init__(
        self,
        chosen: Mapping[str, Deserializer[Any] | None],
        automatic: Collection[str] = (),
        *,
        falls_back: bool = False,
    ) -> None:
        self.chosen, self.automatic, self._falls_back = chosen, set(automatic), falls_back
        plain = {field: codec for field, codec in chosen.items() if not isinstance(codec, SchemaCodec | None)}
        self._deserializers = {field: _for_field(field, codec) for field, codec in plain.items()}
        self._with_schemas = chosen.keys() - plain.keys()
        external = {field for field, codec in chosen.items() if isinstance(codec, SchemaCodec) and codec._registry}
        self._with_own_registry = set(FIELDS) - plain.keys() - external
        self._converters = {field: _for_field(field, to_json) for field in FIELDS}
        self._prepared: dict[tuple[int, str], Any] = {}
        self._unknown_ids: set[bytes] = set()
        self._fingerprints: dict[bytes, str] = {}
        self._warned: set[object] = set()
        self.warns_of_unknown_ids = sys.stdout.isatty()

    def finds_ids(self, records: Sequence[ConsumerRecord]) -> bool:
        is_framed = any(schema_id(getattr(record, field)) for field in self.automatic for record in records)
        return is_framed or self.finds_guids(records)

    def finds_guids(self, records: Sequence[ConsumerRecord]) -> bool:
        return bool(self.automatic) and any(name in HEADER_NAMES for record in records for name, _ in record.headers)

    async def prepare(self, cluster: Cluster, records: Sequence[ConsumerRecord]) -> None:
        """Decode what needs a registry. Until the next call, the other methods accept only these records."""
        self._prepared = {}
        seconds = 0 if self._falls_back else cluster.settings.request_timeout_ms / 1000
        for record in records:
            for field in (*self._with_schemas, *self.automatic):
                prefix = _prefix(record, field)
                if field not in self.chosen and (not prefix or prefix in self._unknown_ids):
                    continue
                if (deserializer := self._deserializers.get(field) or self._new_deserializer(cluster, field)) is None:
                    continue
                try:
                    self._prepared[id(record), field] = await deserializer.deserialize_waiting(record, seconds)
                except UndecodableRecord as error:
                    if field in self.chosen or not self._leaves_as_bytes(error):
                        self._prepared[id(record), field] = error
                        if error.retry_after is not None and not self._falls_back:
                            return  # the command ends at this record
                else:
                    if prefix not in self._fingerprints and field in self._with_own_registry:
                        await self._add_fingerprint(cluster, prefix)

    async def _add_fingerprint(self, cluster: Cluster, prefix: bytes) -> None:
        try:
            self._fingerprints[prefix] = fingerprint(await schemas_of(cluster).definition(prefix)) if prefix else ""
        except FlyqError:
            if not self._falls_back:
                raise
            self._fingerprints[prefix] = ""

    def _new_deserializer(self, cluster: Cluster, field: str) -> RecordDeserializer | None:
        try:
            codec = self.chosen.get(field) or _json_codec()
        except UsageError as error:
            self._give_up(field, error.message)
            return None
        self._deserializers[field] = _for_field(field, codec, lambda: schemas_of(cluster))
        return self._deserializers[field]

    def _leaves_as_bytes(self, error: UndecodableRecord) -> bool:
        """Handle the failure of an automatic field, unless it is an outage. Its bytes may be any binary data."""
        field, cause = error.details["field"], unavailable_schema(error)
        if cause is not None and cause.is_transient and not cause.is_absent:
            return False
        is_unknown = isinstance(error.__cause__, NotRegistered) or (cause is not None and cause.is_absent)
        if cause is not None or is_unknown:
            self._unknown_ids.add(_prefix(error.record, field))
            if len(self._unknown_ids) >= _MAX_UNKNOWN_IDS:
                self._give_up(field, f"{_MAX_UNKNOWN_IDS} schema ids are unknown")
        if self.warns_of_unknown_ids or not is_unknown:
            message = f"{error.message}; such {field}s stay bytes, as with --{field}-codec raw"
            self._warn_once(type(error.__cause__), message)
        return True

    def _give_up(self, field: str, reason: str) -> None:
        self.automatic.discard(field)
        self._warn_once(field, f"{field}s that begin with a schema id stay bytes: {reason}")

    def _warn_once(self, kind: object, message: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            note(f"flyq: warning: {message}")

    def json(self, record: ConsumerRecord, field: str, *, terminal: bool = False) -> bytes | None:
        """Return a field as JSON, or None if it is to be printed as it is. Raises `UndecodableRecord`."""
        decoded = self._prepared.get((id(record), field))
        if getattr(record, field) is None or (decoded is None and field not in self.chosen):
            return None
        try:
            if isinstance(decoded, UndecodableRecord):
                raise decoded
            data: bytes = getattr(decoded, field).text if self.chosen.get(field) is None else self._own(record, field)
        except UndecodableRecord as error:
            if not self._falls_back:
                raise
            note(f"flyq: warning: {error.message}; printing its bytes")
            return None
        return escape_json(data.decode()).encode() if terminal else data

    def _own(self, record: ConsumerRecord, field: str) -> bytes:
        """Decode a field with the user's codec."""
        with redirect_stdout(sys.stderr):
            decoded = self._prepared.get((id(record), field)) or self._deserializers[field].deserialize(record)
            return getattr(self._converters[field].deserialize(decoded), field) or b"null"

    def field(self, record: ConsumerRecord, name: str) -> Decoded | None:
        """Return an automatic field for a search, or None if it stays bytes. Raises `UndecodableRecord`."""
        if (text := self.json(record, name)) is None:
            return None
        decoded: SchemaJson = getattr(self._prepared[id(record), name], name)
        return Decoded(schema_id(getattr(record, name)), text, speller=decoded.speller)

    def has_key(self, record: ConsumerRecord, typed: bytes) -> bool:
        """An automatic key matches by its bytes, or by what they stand for. Raises `UndecodableRecord`."""
        return Filter(Term(typed)).judge(record, self) is True

    def document(self, record: ConsumerRecord) -> dict[str, Any]:
        """Return the fields to add to a record's JSON form. Raises `UndecodableRecord`."""
        found = {
            f: b"null" if f in self.chosen and getattr(record, f) is None else self.json(record, f) for f in FIELDS
        }
        document: dict[str, Any] = {}
        for field, data in found.items():
            if data is not None:
                document[f"decoded_{field}"] = msgspec.Raw(data)
                if field in self._with_own_registry and (name := self._fingerprints.get(_prefix(record, field))):
                    document[f"{field}_schema"] = name
                if self.chosen.get(field) is not None and (stored := getattr(record, field)) is not None:
                    document[f"{field}_digest"] = digest(stored, data)
        return document


def _prefix(record: ConsumerRecord, field: str) -> bytes:
    """Return the bytes that name the schema of a key or value, or b"" if it is not framed."""
    if (data := getattr(record, field)) is None:
        return b""
    in_header = header_prefix(record.headers, field) if record.headers else b""
    return in_header[:GUID_PREFIX_SIZE] or (data[:PREFIX_SIZE] if schema_id(data) else b"")


def _json_codec() -> SchemaCodec[SchemaJson]:
    with collector_paused():
        schema()  # raises `UsageError` without the `schema` extra
        from flyq.cli.common.schema_json import json_codec

    return json_codec()


def codec_options(*, falls_back: bool) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add the two options, and pass them to the command as one `codecs` argument."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @click.option("--value-codec", metavar="CODEC", help=_HELP)
        @click.option("--key-codec", metavar="CODEC", help="The same for keys.")
        @functools.wraps(function)
        def command(key_codec: str | None, value_codec: str | None, **others: Any) -> Any:
            return function(codecs=_load({"key": key_codec, "value": value_codec}, falls_back), **others)

        return command

    return decorate


def _load(names: Mapping[str, str | None], falls_back: bool) -> RecordCodecs:
    with redirect_stdout(sys.stderr):
        if any(":" in (name or "") for name in names.values()):
            prepare_imports()
        codecs = {field: load_codec(f"--{field}-codec", name) for field, name in names.items() if name != RAW}
    chosen = {field: None if names[field] == SCHEMA else codec for field, codec in codecs.items() if codec is not None}
    return RecordCodecs(chosen, codecs.keys() - chosen.keys(), falls_back=falls_back)


def _for_field(field: str, codec: Deserializer[Any] | None, access: Access = None) -> RecordDeserializer:
    return RecordDeserializer(codec, None, access) if field == "key" else RecordDeserializer(None, codec, access)
