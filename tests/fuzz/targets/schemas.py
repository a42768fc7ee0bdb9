"""Schemas, the registry's requests and topic, and records that have a schema."""

from contextlib import suppress
from functools import cache

import msgspec

from flyq.cli.admin.schemas.command import _parse_reference
from flyq.client.schemas.registry import Registered, parse_response
from flyq.model.errors import FlyqError
from flyq.records.builder import encode_batch
from flyq.registry.jobs import Action, Item
from flyq.registry.loaded import LoadedSchemas
from flyq.registry.records import Version, decode_batches
from flyq.registry.state import RegistryState
from flyq.registry.submission import decode_submission
from flyq.schema import framing
from flyq.schema.definition import Compatibility, Definition, SchemaType
from flyq.schema.formats.compatibility import incompatibilities
from flyq.schema.formats.parsing import parse, parse_new
from flyq.schema.payloads.loading import load
from flyq.schema.typed_settings import parse_level, parse_type
from tests.fuzz.target import JSON, Target, text

_SCHEMAS = {
    SchemaType.AVRO: """{"type": "record", "name": "a.Order", "aliases": ["Old"], "fields": [
        {"name": "id", "type": "long", "default": 1, "aliases": ["number"]},
        {"name": "tags", "type": {"type": "array", "items": {"type": "enum", "name": "Tag", "symbols": ["A"]}}},
        {"name": "total", "type": ["null", {"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 2}]},
        {"name": "parts", "type": {"type": "map", "values": "Order"}}]}""",
    SchemaType.PROTOBUF: """syntax = "proto3"; package a; message Order { enum Tag { A = 0; }
        int64 id = 1; repeated Tag tags = 2; oneof o { string total = 3; } map<string, Order> parts = 4; }""",
    SchemaType.JSON: """{"type": "object", "required": ["id"], "additionalProperties": false, "properties": {
        "id": {"type": "integer", "minimum": 0}, "tags": {"items": {"enum": ["A"]}},
        "total": {"anyOf": [{"type": "null"}, {"pattern": "^[0-9.]+$"}]},
        "parts": {"additionalProperties": {"$ref": "#"}}}}""",
}
_ORDER = {"id": 7, "tags": ["A"], "total": "1.50", "parts": {"a": {"id": 8, "tags": [], "total": "2.00", "parts": {}}}}
_VERSIONS = [Version(kind, 1, number, schema, kind) for number, (kind, schema) in enumerate(_SCHEMAS.items(), 1)]
_VERSION_JSON = b"""{"subject": "s", "version": 2, "id": 3, "schemaType": "AVRO", "schema": "\\"A\\"",
    "references": [{"name": "A", "subject": "a", "version": 1}]}"""


def _schema_target(kind):
    def register(source):
        parse.cache_clear()
        schema = Definition(kind, source)
        assert parse_new(schema).text
        incompatibilities(schema, {1: Definition(kind, _SCHEMAS[kind])}, Compatibility.FULL)

    tree = None if kind is SchemaType.PROTOBUF else JSON
    return Target(f"{kind.lower()}-schema", text(register), [_SCHEMAS[kind].encode()], tree=tree)


def _request_and_response(data):
    with suppress(FlyqError):
        decode_submission(data).as_version(RegistryState(), "s")
    with suppress(ValueError, RecursionError):  # the client has decoded a response before
        document = msgspec.json.decode(data)
        parse_response(document, Registered)


def _topic_record(data):
    key, value = data.partition(b"\n")[::2]
    RegistryState().apply(decode_batches(encode_batch([0], [key], [value], [None])))


@cache
def _loaded():
    """What the broker's subprocess runs."""
    loaded = LoadedSchemas()
    for version in _VERSIONS:
        loaded.load(framing.prefix(version.id), Definition(version.schema_type, version.schema))
    return loaded


def _framed_record(data):
    for action in (Action.SHOW, Action.SEARCH):
        msgspec.msgpack.encode(_loaded().convert([Item(data[: framing.PREFIX_SIZE], data, action, "")]))


def _argument(argument):
    for read in (_parse_reference, parse_level, parse_type):
        with suppress(FlyqError):
            read(argument)


TARGETS = (
    *map(_schema_target, SchemaType),
    Target("registry-json", _request_and_response, [_VERSION_JSON], tree=JSON),
    Target("registry-topic", _topic_record, [_VERSIONS[0].key.encode() + b"\n" + _VERSION_JSON], ()),
    Target(
        "framed-record",
        _framed_record,
        [framing.prefix(it.id) + load(Definition(it.schema_type, it.schema)).from_json(_ORDER) for it in _VERSIONS],
    ),
    Target("schema-arguments", text(_argument), [b"a.proto=a:2", b"full-transitive", b"Avro"], ()),
)
