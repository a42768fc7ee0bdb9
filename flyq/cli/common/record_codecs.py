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
from flyq.cli.common.terminal import escape_json
from flyq.client.decoder_outages import unavailable_schema
from flyq.client.records import ConsumerRecord
from flyq.client.serialization import Access, Deserializer, RecordDeserializer, schemas_of
from flyq.codecs import SchemaCodec, schema
from flyq.model.errors import NotRegistered, UndecodableRecord, UsageError
from flyq.schema.framing import schema_id
from flyq.worker.importing import load_codec, prepare_imports

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster

FIELDS = ("key", "value")
RAW = "raw"
_HELP = (
    "Decode values and print them as JSON: schema, text, json, cbor, or MODULE:NAME of a codec, function or JSON "
    "model. raw prints their bytes.  [default: schema for those that begin with a schema id]"
)
_MAX_UNKNOWN_IDS = 100
"""Binary numbers can look like schema ids, and each costs a request."""


class RecordCodecs:
    """Decodes the fields "key" and "value" to JSON. With `falls_back`, a failure causes only a warning.

    Attributes:
        chosen: The user's codecs, by field.
        automatic: The fields that are decoded if they begin with the id of a known schema.
        warns_of_unknown_ids: Off for a script, because any binary data can begin like an id.
    """

    def __init__(
        self, chosen: Mapping[str, Deserializer[Any]], automatic: Collection[str] = (), *, falls_back: bool = False
    ) -> None:
        self.chosen, self.automatic, self._falls_back = chosen, set(automatic), falls_back
        plain = {field: codec for field, codec in chosen.items() if not isinstance(codec, SchemaCodec)}
        self._deserializers = {field: _for_field(field, codec) for field, codec in plain.items()}
        self._with_schemas = chosen.keys() - plain.keys()
        self._converters = {field: _for_field(field, to_json) for field in FIELDS}
        self._prepared: dict[tuple[int, str], Any] = {}
        self._unknown_ids: set[int | None] = set()
        self._warned: set[object] = set()
        self.warns_of_unknown_ids = sys.stdout.isatty()

    def finds_ids(self, records: Sequence[ConsumerRecord]) -> bool:
        return any(schema_id(getattr(record, field)) for field in self.automatic for record in records)

    async def prepare(self, cluster: Cluster, records: Sequence[ConsumerRecord]) -> None:
        """Decode what needs a registry. Until the next call, the other methods accept only these records."""
        self._prepared = {}
        for record in records:
            for field in (*self._with_schemas, *self.automatic):
                if (deserializer := self._schema_deserializer(cluster, record, field)) is None:
                    continue
                seconds = 0 if self._falls_back else cluster.settings.request_timeout_ms / 1000
                try:
                    self._prepared[id(record), field] = await deserializer.deserialize_waiting(record, seconds)
                except UndecodableRecord as error:
                    if field in self.chosen or not self._leaves_as_bytes(error):
                        self._prepared[id(record), field] = error
                        if error.retry_after is not None and not self._falls_back:
                            return  # the command ends at this record

    def _schema_deserializer(self, cluster: Cluster, record: ConsumerRecord, field: str) -> RecordDeserializer | None:
        if field not in self.chosen and (
            (found := schema_id(getattr(record, field))) is None or found in self._unknown_ids
        ):
            return None
        if field not in self._deserializers:
            try:
                codec = self.chosen.get(field) or schema()
            except UsageError as error:
                self._give_up(field, error.message)
                return None
            self._deserializers[field] = _for_field(field, codec, lambda: schemas_of(cluster))
        return self._deserializers[field]

    def _leaves_as_bytes(self, error: UndecodableRecord) -> bool:
        """Handle the failure of an automatic field, unless it is an outage. Its bytes may be any binary data."""
        field, cause = error.details["field"], unavailable_schema(error)
        number = schema_id(getattr(error.record, field))
        if cause is not None and cause.is_transient and not cause.is_absent:
            return False
        is_unknown = isinstance(error.__cause__, NotRegistered) or (cause is not None and cause.is_absent)
        if cause is not None or is_unknown:
            self._unknown_ids.add(number)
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
            with redirect_stdout(sys.stderr):
                decoded = decoded or self._deserializers[field].deserialize(record)
                data: bytes = getattr(self._converters[field].deserialize(decoded), field) or b"null"
        except UndecodableRecord as error:
            if not self._falls_back:
                raise
            note(f"flyq: warning: {error.message}; printing its bytes")
            return None
        return escape_json(data.decode()).encode() if terminal else data

    def document(self, record: ConsumerRecord) -> dict[str, Any]:
        """Return the fields to add to a record's JSON form. Raises `UndecodableRecord`."""
        found = {
            f: b"null" if f in self.chosen and getattr(record, f) is None else self.json(record, f) for f in FIELDS
        }
        return {f"decoded_{field}": msgspec.Raw(data) for field, data in found.items() if data is not None}


def is_key(wanted: bytes, stored: bytes | None, decoded: bytes | None) -> bool:
    """A key with a schema matches by its bytes, by its JSON, or by its text if it is a string."""
    if decoded is not None and decoded.startswith(b'"') and msgspec.json.decode(decoded).encode() == wanted:
        return True
    return wanted in (stored, decoded)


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
    chosen = {field: codec for field, codec in codecs.items() if codec is not None}
    return RecordCodecs(chosen, codecs.keys() - chosen.keys(), falls_back=falls_back)


def _for_field(field: str, codec: Deserializer[Any] | None, access: Access = None) -> RecordDeserializer:
    return RecordDeserializer(codec, None, access) if field == "key" else RecordDeserializer(None, codec, access)
